"""The program of a fork server and its forks: ``python -m rpcnet._assembly.run_fork_server APP PICKLER SOCKET NODE``.

It imports what every worker process needs, but never the application. Each fork renews what those imports have drawn
at random or noted about their process, and then goes on as ``run_worker.py``.
"""

from __future__ import annotations

import gc
import importlib
import logging
import os
import random
import sys
import threading
import time
from collections.abc import Sequence

from rpcnet._processes import fork_server

_EXECUTOR = "rpcnet.ext.futures"
_START_WORKERS = "rpcnet.ext.sync._workers"


def main(app: str, pickler: str, requests: int, node: int) -> int:
    """Serve until the node ends. Only a fork returns, with its exit code.

    The server skips the exit handlers, which belong to the worker processes.

    Args:
        app: the name of the application.
        pickler: the file of cloudpickle on the path of the worker processes.
        requests: the descriptor of the socket for requests.
        node: the process id of the node.
    """
    if sys.platform != "linux":
        raise NotImplementedError
    if fork_server.has_run_hooks():
        os._exit(0)
    gc.disable()  # it would slow down these imports, and find nothing to free
    from rpcnet._assembly import run_worker, worker_process  # noqa: PLC0415 - after the check
    from rpcnet._processes import journals  # noqa: PLC0415 - as above
    from rpcnet._services import code  # noqa: PLC0415 - as above

    worker_process.warm_up()
    generators = [found for found in gc.get_objects() if type(found) is random.Random]  # Trio has its own
    # A collection in a fork would copy all pages with these objects. The next modules are not frozen, because they will
    # hold objects of the application, which must be finalized at the exit.
    gc.freeze()
    # The program may have put another version on its path, whose pickles this one could not load.
    has_same_pickler = bool(pickler) and pickler == fork_server.find_pickler(sys.path)
    is_executor = app.startswith(f"{_EXECUTOR}.")
    if not is_executor:
        importlib.import_module(_START_WORKERS)
    elif has_same_pickler:
        importlib.import_module(_EXECUTOR)
    gc.collect()  # into the oldest generation
    gc.enable()
    if fork_server.has_threads_or_files(requests):
        os._exit(0)

    forked = fork_server.serve(requests, node)
    if forked is None:
        os._exit(0)
    _renew_state(generators)
    code.note_start()
    os.environ.update(forked.variables)
    arguments = [app, *map(str, forked.descriptors)]
    if journals.VARIABLE in forked.variables:  # it has the number that the last descriptor has in the node
        os.environ[journals.VARIABLE] = arguments.pop()
    del forked  # error trackers report local variables, and this one may have a secret
    return run_worker.main(arguments)


def _renew_state(generators: Sequence[random.Random]) -> None:
    for generator in generators:
        generator.seed()
    if (multiprocessing := sys.modules.get("multiprocessing")) is not None:
        multiprocessing.current_process().authkey = os.urandom(32)
    vars(threading.main_thread())["_native_id"] = threading.get_native_id()  # older Pythons keep that of the parent
    vars(logging)["_startTime"] = time.time_ns() if sys.version_info >= (3, 13) else time.time()  # for relativeCreated
    sys.path_importer_cache.clear()  # directories may have been created since the server has looked for them


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4])))
