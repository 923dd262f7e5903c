"""The program of a host's node: ``python -m rpcnet._hosts.node DIRECTORY REPORT``.

The user's *script* starts workers on another machine, the *host*. There a small program, the *keeper* (``keeper/``),
stores a copy of the script's code in its temporary directory ``DIRECTORY``, and starts this program, which then:

1. reads its settings from its input;
2. puts the copy of the code on ``sys.path``;
3. starts the worker processes and the node;
4. sends the descriptor of its UDP socket to the keeper, over the Unix socket with the descriptor ``REPORT``. The keeper
   then knows that the node is ready, and where to send the script's datagrams. If the start has failed, this program
   sends a line of JSON with the reason instead;
5. serves until its input ends.

The copy has each file under its original absolute path: the script's ``/home/ada/shop/prices.py`` is
``<copy>/home/ada/shop/prices.py``. But ``sys.path`` and ``__file__`` name the file's *home*, the directory on this host
with the program's data files. An import hook in the workers then reads the source from the copy; see
``_services/layout.py``.
"""

from __future__ import annotations

import gc
import json
import logging
import os
import pickle
import socket
import sys
from pathlib import Path
from typing import TYPE_CHECKING, cast

if __name__ == "__main__":
    gc.disable()  # it would slow down the imports of the start, and find nothing to free

import trio

from rpcnet._net.security.identity import import_security
from rpcnet._services.layout import Layout
from rpcnet._util.default_log import set_default_log, standard_error_handler, start_default_log
from rpcnet._util.system.processors import usable_processors
from rpcnet.config import NodeConfig
from rpcnet.errors import RpcNetError
from rpcnet.processes import MAX_WORKERS

from . import early_imports  # noqa: F401 - imports standard modules before the script's modules can hide them
from .keeper.copies import CODE, RUNNING, remove_copy
from .plan import NodeSettings

if TYPE_CHECKING:
    from rpcnet._net.udp.udp import UdpPort

_MISSING_MODULE = (
    "install the package on the host, or pass install=True or install=[...]; add a module of your own with include="
)


def main(directory: Path, report: socket.socket) -> None:
    """Serve until the input ends."""
    keeper = os.getppid()
    report.set_inheritable(False)
    try:
        settings: NodeSettings = pickle.load(sys.stdin.buffer)  # noqa: S301 - from the script
        shared, tree = pickle.load(sys.stdin.buffer)  # noqa: S301 - from the keeper
        _use_copy(settings, _layout(settings, directory, shared, tree))
        for name, level in settings.log_levels.items():
            logging.getLogger(name).setLevel(level)
        set_default_log(standard_error_handler())
        start_default_log()
        # The pool creates the worker processes. `launching` starts their fork server, and `_serve` starts the rest.
        with settings.pool.launching(settings.variables.of_worker, _processors(settings)):
            trio.run(_serve, settings, report)
    except RpcNetError as error:
        is_missing = "ModuleNotFoundError" in str(error) or "there is no module" in str(error)
        problem = f"cannot start its workers: {error}"
        if is_missing:
            problem += f"\n{_MISSING_MODULE}"
        report.sendall(f"{json.dumps(problem)}\n".encode())
    finally:
        if os.getppid() != keeper:  # the keeper was killed, and so cannot clean up
            remove_copy(directory)


def _layout(settings: NodeSettings, directory: Path, shared: list[str], tree: str) -> Layout:
    """Return where the project's files are on this host.

    Args:
        settings: the settings of the node.
        directory: the keeper's temporary directory.
        shared: the script's directories that this host has too, as on a network file system.
        tree: the directory with the host's copies of the files in ``mirror=``; empty if there are no such copies.
    """
    copy = str(directory / CODE)
    # Each pair is a directory in the copy of the code, and its home.
    if tree:
        homes = [(copy, tree)]  # The data files are among the mirrored files.
    elif settings.stays_in_copy:
        homes = []  # The data files were copied with the code, by `include=`.
    else:
        # The data files are in the script's own directories, as far as this host shares them. A few packages have
        # another path in the copy, and `renamed` maps that path to the original. All others keep their path.
        homes = [(copy + name, place) for name, place in settings.renamed.items() if place in shared]
        homes += [(copy + place.rstrip("/"), place.rstrip("/")) for place in shared]
    return Layout(
        host=settings.name,
        copy=copy,
        homes=homes,
        project=settings.project,
        shared=shared,
        tree=tree,
        # The directory in which workers leave a mark while they run tasks. Only a mirror needs these marks.
        running=str(directory / RUNNING) if settings.project.mirrored else "",
        has_chosen_directory=settings.has_chosen_directory,
    )


def _use_copy(settings: NodeSettings, layout: Layout) -> None:
    """Put the copy of the code on ``sys.path``, which the workers take over, and adapt the pool to this host.

    The workers then import the copy, even if this host has the same modules.
    """

    def entry(root: str) -> str:
        """Return the entry of ``sys.path`` on this host for a *root*, an entry of the script's ``sys.path``."""
        copied = layout.copy + root
        if Path(copied).is_file():
            return copied  # The import hook does not handle a zip archive, which therefore needs its real path.
        Path(copied).mkdir(parents=True, exist_ok=True)  # The program may import nothing from this root.
        return layout.at_home(copied)

    # The roots keep the places that they had in the script: the first roots before the standard library, and the later
    # roots after it. Both come before the packages that are installed on this host.
    installed = (at for at, path in enumerate(sys.path) if Path(path).name in ("site-packages", "dist-packages"))
    later = next(installed, len(sys.path))
    sys.path[later:later] = map(entry, settings.later_roots)
    sys.path[:0] = map(entry, settings.first_roots)
    settings.pool.use_copy(layout, settings.workers or min(_processors(settings), MAX_WORKERS), settings.authkey)


def _processors(settings: NodeSettings) -> int:
    """Return how many CPUs this host may use.

    Slurm does not always bind a job to the CPUs that it has granted, so its variable is a further limit. That limit is
    only for remote hosts, and not for the script's own machine.
    """
    granted = "" if settings.is_local else os.environ.get("SLURM_CPUS_PER_TASK", "")
    return min(usable_processors(), max(int(granted), 1)) if granted.isdecimal() else usable_processors()


async def _serve(settings: NodeSettings, report: socket.socket) -> None:
    """Run the node, give its UDP socket to the keeper, and stop when the input ends."""
    if sys.platform == "win32":
        raise NotImplementedError
    security = import_security(settings.security.reveal())
    config = NodeConfig(rpc=settings.config)

    async def stop_with_input() -> None:
        await trio.lowlevel.wait_readable(sys.stdin.fileno())
        scope.cancel()  # The scope is opened below, before this task first runs.

    trio.lowlevel.spawn_system_task(stop_with_input)  # a nursery would put errors into a group
    with trio.CancelScope() as scope:
        async with settings.pool.served(security, config, settings.name, settings.tags) as node:
            gc.freeze()  # The start is over. Later collections skip the objects that it has created.
            gc.enable()
            endpoint = node._running.endpoint  # noqa: SLF001 - private only for users
            socket.send_fds(report, [b"."], [cast("UdpPort", endpoint.pump._port).fileno()])  # noqa: SLF001 - as above
            try:
                await trio.sleep_forever()
            finally:  # a script that was killed has not cancelled its jobs, and the node would wait for them
                endpoint.close_connections()


if __name__ == "__main__":
    with socket.socket(fileno=int(sys.argv[2])) as to_keeper:
        main(Path(sys.argv[1]), to_keeper)
