"""Runs the scripts of ``_idioms.py`` on one kind of pool, and prints what each has printed, logged and raised.

Each script is the module ``__main__`` while it runs. Starting an executor takes longer than all of them together, so
those share one that neither have options nor leave anything in its workers.
"""

import importlib
import io
import json
import logging
import multiprocessing
import sys
import traceback
import warnings
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, redirect_stdout
from contextvars import Context
from pathlib import Path
from types import ModuleType

import _class_idioms  # noqa: F401 - adds its scripts
import joblib
from _idioms import IDIOMS, MODULES

from rpcnet.ext.futures import ClusterExecutor
from rpcnet.ext.futures._warnings.advisor import Advisor


def by_joblib(pool, function, items):
    return joblib.Parallel(-1, pool.joblib_backend())(map(joblib.delayed(function), items))


FORMS = {
    "map": lambda pool, function, items: list(pool.map(function, items)),
    "submit": lambda pool, function, items: [each.result() for each in [pool.submit(function, one) for one in items]],
    "joblib": by_joblib,
}


def outcome_of(name, run):
    script = sys.modules["__main__"] = ModuleType("__main__")
    script.run, script.__file__ = run, str(Path(f"{name}.py").resolve())
    printed, messages, limit = io.StringIO(), io.StringIO(), sys.getrecursionlimit()
    logging.basicConfig(stream=messages, force=True)
    with redirect_stdout(printed):
        try:
            Context().run(exec, compile(IDIOMS[name].text, script.__file__, "exec"), vars(script))
        except Exception:  # noqa: BLE001 - it is the outcome
            messages.write(traceback.format_exc())
    sys.setrecursionlimit(limit)
    for module in MODULES:
        sys.modules.pop(module, None)
    return printed.getvalue(), messages.getvalue()


def forked(name):
    def run(function, items, **options):
        with ProcessPoolExecutor(2, multiprocessing.get_context("fork"), **options) as pool:
            return list(pool.map(function, items))

    return outcome_of(name, run)


def on_executor(name, form, shared, arguments):
    def run(function, items, **options):
        if not pools:
            pools.append(stack.enter_context(ClusterExecutor(1, **options, **arguments)))
        return FORMS[form](pools[0], function, items)

    pools = [] if IDIOMS[name].starts_executor else [shared]
    shared._dispatcher.advisor = Advisor(keeps_globals=shared._dispatcher.keeps_globals)  # each warning comes once
    with ExitStack() as stack:
        return outcome_of(name, run)


def main(arguments, cases):
    warnings.filterwarnings("ignore", "This process .* is multi-threaded")
    for name, text in (MODULES | {name: each.text for name, each in IDIOMS.items()}).items():
        Path(f"{name}.py").write_text(text)
    sys.path[0] = str(Path.cwd())
    importlib.invalidate_caches()
    expected = {name: forked(name) for name in dict(cases)}
    with ClusterExecutor(2, **arguments) as shared:
        return [(name, form, expected[name], on_executor(name, form, shared, arguments)) for name, form in cases]


if __name__ == "__main__":
    json.dump(main(*json.loads(sys.argv[1])), sys.stdout)
