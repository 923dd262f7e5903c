"""The program of a fork server and its forks: ``python -m rpcnet._assembly.run_fork_server APP PICKLER SOCKET NODE``.

Most of the time that a worker process needs to start goes into importing rpcnet. The fork server pays for that only
once: it imports what every worker process needs, but never the application, and then forks a worker process for each
request of its node. ``_processes/fork_server.py`` has its loop and its protocol.

A fork must look like a freshly started process. So it renews the state that must differ between processes, such as the
seeds of random generators and the start time, and then continues as ``run_worker.py``. If the server finds that forking
would not be safe, it exits, and the node starts its worker processes in the ordinary way.
"""

from __future__ import annotations

import gc
import importlib
import logging
import os
import random
import sys
import time
from collections.abc import Sequence

from rpcnet._processes import fork_server

# The modules behind the two kinds of pools that use a fork server.
_EXECUTOR = "rpcnet.ext.futures"
_START_WORKERS = "rpcnet.ext.sync"


def main(app: str, pickler: str, requests: int, node: int) -> int:
    """Fork worker processes until the node ends. This function only returns in a fork, with that fork's exit code.

    The server itself ends with ``os._exit``. That skips the exit handlers, which belong to the worker processes.

    Args:
        app: the name of the application.
        pickler: the file from which the worker processes would import cloudpickle; empty if there is none.
        requests: the descriptor of the socket for requests.
        node: the process id of the node.
    """
    if sys.platform != "linux":
        raise NotImplementedError
    # Code such as `sitecustomize` may have created state that a fork would not know how to renew.
    if fork_server.has_run_hooks():
        os._exit(0)

    gc.disable()  # The collector would slow down these imports, and find nothing to free.
    from rpcnet._assembly import run_worker, worker_process  # noqa: PLC0415 - after the check
    from rpcnet._processes import journals  # noqa: PLC0415 - as above
    from rpcnet._services import code  # noqa: PLC0415 - as above

    worker_process.warm_up()
    # Find all random generators, so that each fork can seed them again. Libraries such as Trio have their own.
    generators = [value for value in gc.get_objects() if type(value) is random.Random]
    # Hide all existing objects from the garbage collector. A collection in a fork would write to them, and so make the
    # system copy their memory pages. The next imports are not hidden, because their modules will hold objects of the
    # application, which must be finalized at the exit.
    gc.freeze()
    # The executor imports cloudpickle. The program may have another version on its path, whose pickles the version of
    # this process could not load. In that case, each fork has to import the executor itself.
    has_same_pickler = bool(pickler) and pickler == fork_server.find_pickler(sys.path)
    is_executor = app.startswith(f"{_EXECUTOR}.")
    if not is_executor:
        importlib.import_module(_START_WORKERS)
    elif has_same_pickler:
        importlib.import_module(_EXECUTOR)
    gc.collect()  # This moves the new objects into the oldest generation, which is rarely collected.
    gc.enable()
    # A fork would lack the threads of this process, and would share its open files.
    if fork_server.has_threads_or_files(requests):
        os._exit(0)

    forked = fork_server.serve(requests, node)
    if forked is None:  # This is still the server, and the node has ended.
        os._exit(0)

    # From here on, this is a new worker process.
    _renew_state(generators)
    code.note_start()  # Files that are edited after this moment may differ from what this process has imported.
    os.environ.update(forked.variables)
    arguments = [app, *map(str, forked.descriptors)]
    if journals.VARIABLE in forked.variables:
        # The last descriptor is the journal, the file in which this process records its results. The variable has the
        # number that the descriptor has in the node, so it must be replaced with the number in this process.
        os.environ[journals.VARIABLE] = arguments.pop()
    del forked  # Error trackers report local variables, and this variable may contain a secret.
    return run_worker.main(arguments)


def _renew_state(generators: Sequence[random.Random]) -> None:
    """Replace the state that a fork has inherited, but that must be different in every process."""
    for generator in generators:
        generator.seed()
    if (multiprocessing := sys.modules.get("multiprocessing")) is not None:
        multiprocessing.current_process().authkey = os.urandom(32)
    # The field `relativeCreated` of log records counts from this time.
    vars(logging)["_startTime"] = time.time_ns()
    sys.path_importer_cache.clear()  # Directories may have been created since the server has looked for them.


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4])))
