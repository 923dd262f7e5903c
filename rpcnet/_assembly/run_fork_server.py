"""The program of a fork server and of its forks: ``python -m rpcnet._assembly.run_fork_server APP SOCKET NODE``.

It imports what every worker process needs, but never the application. Each fork renews what those imports have drawn
at random or noted about their process, and then goes on as ``run_worker.py``.
"""

from __future__ import annotations

import gc
import importlib
import os
import random
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress

from rpcnet._handlers.processes import fork_server

_EXECUTOR = "rpcnet.ext.futures"
_START_WORKERS = "rpcnet.ext.sync"
_WORKER_DESCRIPTORS = 5
"""Those on the command line of ``run_worker.py``. A further one is the journal."""


def main(app: str, requests: int, node: int) -> int:
    """Serve until the node ends. Only a fork returns, with its exit code.

    The server skips the exit handlers, which belong to the worker processes.
    """
    if sys.platform != "linux":
        raise NotImplementedError
    if not fork_server.can_fork(requests):  # already now, so that the node need not wait for the imports
        os._exit(0)
    gc.disable()  # it would slow down these imports, and find nothing to free
    from rpcnet._assembly import run_worker, worker_process  # noqa: PLC0415 - after the check
    from rpcnet._handlers.processes import journals  # noqa: PLC0415 - as above
    from rpcnet._services import code  # noqa: PLC0415 - as above

    worker_process.warm_up()
    generators = [found for found in gc.get_objects() if type(found) is random.Random]  # Trio has its own
    # A collection in a fork would copy all pages with these objects. The next modules are not frozen, because they will
    # hold objects of the application, which must be finalized at the exit.
    gc.freeze()
    with suppress(ImportError):  # cloudpickle may only be on the path that a worker process gets later
        importlib.import_module(_EXECUTOR if app.startswith(f"{_EXECUTOR}.") else _START_WORKERS)
    gc.collect()  # into the oldest generation
    gc.enable()
    if not fork_server.can_fork(requests):
        os._exit(0)

    forked = fork_server.ForkServer(requests, node).serve()
    if forked is None:
        os._exit(0)
    _renew_state(generators)
    code.note_start()
    os.environ.update(forked.variables)
    for journal in forked.descriptors[_WORKER_DESCRIPTORS:]:
        os.environ[journals.VARIABLE] = str(journal)
    arguments = [app, *map(str, forked.descriptors[:_WORKER_DESCRIPTORS])]
    del forked  # error trackers report local variables, and this one may have a secret
    return run_worker.main(arguments)


def _renew_state(generators: Sequence[random.Random]) -> None:
    for generator in generators:
        generator.seed()
    if (multiprocessing := sys.modules.get("multiprocessing")) is not None:
        multiprocessing.current_process().authkey = os.urandom(32)
    vars(threading.main_thread())["_native_id"] = threading.get_native_id()  # older Pythons keep that of the parent
    sys.path_importer_cache.clear()  # directories may have been created since the server has looked for them


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
