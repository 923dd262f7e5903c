"""Sends the objects that a library's docstring examples leave through an executor, and compares with cloudpickle.

Run it as ``_docstring_values.py PACKAGE [NUMBER OF DOCSTRINGS]`` in an empty directory; it writes ``report.json``. Each
docstring is the module ``__main__`` while its examples run, and those can neither use a socket nor start a process.
"""

import doctest
import importlib
import inspect
import json
import pickle
import random
import re
import signal
import sys
import threading
import warnings
from contextlib import contextmanager, suppress
from pathlib import Path
from types import ModuleType

import cloudpickle
from _equal_values import difference, difference_from_pickle, reloaded

from rpcnet.ext.futures import ClusterExecutor

OUTSIDE = re.compile(r"://|fetch_|download|clipboard|n_jobs|workers|DataSource|\.test\(|['\"](/|~/)\w")
"""Examples that would reach beyond their process and its directory."""
FORBIDDEN = ("socket.", "subprocess.", "os.system", "os.fork", "os.exec", "os.posix_spawn", "urllib.", "webbrowser.")
LEFT_OUT = {"testing", "test", "f2py", "distutils", "ctypeslib", "externals"}
EXAMPLE_SECONDS = 1
MAX_BYTES = 20_000_000
guard = threading.local()


class TooSlow(BaseException):
    pass


def refuse(event, _):
    if getattr(guard, "is_on", False) and event.startswith(FORBIDDEN):
        raise PermissionError(event)


def give_up(*_):
    raise TooSlow


@contextmanager
def within(cpu_seconds):
    signal.setitimer(signal.ITIMER_VIRTUAL, cpu_seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)


def docstrings_of(package):
    """Return the name and the text of each public docstring with examples."""
    names = {}
    unread = [(package, importlib.import_module(package))]
    seen = set()
    for name, value in unread:
        if id(value) in seen:
            continue
        seen.add(id(value))
        text = getattr(value, "__doc__", None)
        if isinstance(text, str) and ">>>" in text:
            names.setdefault(text, name)
        if inspect.isclass(value) or (inspect.ismodule(value) and value.__name__.startswith(package)):
            for member in sorted(set(dir(value)) - LEFT_OUT):
                with suppress(Exception):
                    if not member.startswith("_"):
                        unread.append((f"{name}.{member}", getattr(value, member)))
    return [(name, text) for text, name in names.items()]


def values_of(text, script, package):
    """Run the examples of a docstring, and return their variables and the values of their expressions."""
    values = []
    sys.displayhook = values.append
    script.np = importlib.import_module("numpy")
    if package == "pandas":
        script.pd = importlib.import_module("pandas")
    guard.is_on = True
    with suppress(TooSlow, ValueError), within(EXAMPLE_SECONDS):  # the parser rejects wrong indentation
        for example in doctest.DocTestParser().get_examples(text):
            if not OUTSIDE.search(example.source):
                with suppress(Exception):  # many show an error, or need matplotlib
                    exec(compile(example.source, "example", "single"), vars(script))
                values += [value for name, value in vars(script).items() if not name.startswith("__")]
    guard.is_on = False
    unique = {id(value): value for value in values if value is not None and not inspect.ismodule(value)}
    unique.pop(id(vars(script)), None)  # sending a global changes the result of `globals()`
    return list(unique.values())


def pickle_if_carried(value):
    """Return a pickle by cloudpickle, if that loads, and always as the same value."""
    with suppress(Exception):
        data = cloudpickle.dumps(value)
        if len(data) < MAX_BYTES and difference(pickle.loads(data), pickle.loads(data)) is None:
            return data
    return None


def problems_with(pool, script, value, data):
    script.sent_value = value
    script.compare_value = difference_from_pickle
    read_global = eval("lambda data: compare_value(sent_value, data, is_global=True)", vars(script))
    forms = {
        "argument": lambda: next(pool.map(difference_from_pickle, [value], [data])),
        "global": lambda: pool.submit(read_global, data).result(),
        "result": lambda: difference_from_pickle(*pool.submit(reloaded, data).result()),
    }
    for form, send in forms.items():
        try:
            with within(60):
                problem = send()
        except (Exception, TooSlow) as error:  # noqa: BLE001 - it is the outcome
            problem = repr(error)
        # A pickle that only loads where the example has run is not one that cloudpickle carries.
        if problem is not None and not pool.submit(exec, f"import pickle; pickle.loads({data!r})").exception():
            yield f"{type(value).__name__} as {form}: {problem}"


def main(package, count=None):
    warnings.simplefilter("ignore")
    sys.addaudithook(refuse)
    signal.signal(signal.SIGVTALRM, give_up)
    path = Path("report.json").resolve()
    docstrings = docstrings_of(package)
    if count is not None:
        docstrings = random.Random(0).sample(docstrings, int(count))
    report = {"docstrings": len(docstrings), "values": 0, "problems": []}
    with ClusterExecutor(1) as pool:
        for name, text in docstrings:
            script = sys.modules["__main__"] = ModuleType("__main__")
            for value in values_of(text, script, package):
                if (data := pickle_if_carried(value)) is not None:
                    report["values"] += 1
                    report["problems"] += [f"{name}: {problem}" for problem in problems_with(pool, script, value, data)]
    path.write_text(json.dumps(report, indent=1))


if __name__ == "__main__":
    main(*sys.argv[1:])
