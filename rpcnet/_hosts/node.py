"""The program of a host's node: ``python -m rpcnet._hosts.node DIRECTORY REPORT``.

It reads its settings from its input, and ends when that does. It writes one line of JSON to the descriptor ``REPORT``:
its port, or why it cannot start. ``DIRECTORY`` is that of the keeper, with the copy of the code.
"""

from __future__ import annotations

import gc
import json
import logging
import os
import pickle
import sys
from pathlib import Path

if __name__ == "__main__":
    gc.disable()  # it would slow down these imports, and find nothing to free

import trio

from rpcnet._net.addresses import parse_address
from rpcnet._net.security.identity import import_security
from rpcnet._util.default_log import set_default_log, standard_error_handler, start_default_log
from rpcnet._util.processors import usable_processors
from rpcnet.config import NodeConfig
from rpcnet.errors import RpcNetError
from rpcnet.processes import MAX_WORKERS

from .keeper.copies import CODE, remove_copy
from .plan import NodeSettings

_MISSING_MODULE = "install the package on the host, or pass install=True; add a module of your own with include="


def main(directory: Path, report: int) -> None:
    """Serve until the input ends."""
    keeper = os.getppid()
    os.set_inheritable(report, False)  # noqa: FBT003 - positional only
    try:
        settings: NodeSettings = pickle.load(sys.stdin.buffer)  # noqa: S301 - from the script
        _use_copy(settings, f"{directory / CODE}")
        for name, level in settings.log_levels.items():
            logging.getLogger(name).setLevel(level)
        set_default_log(standard_error_handler())
        start_default_log()
        trio.run(_serve, settings, report)
    except RpcNetError as error:
        is_missing = "ModuleNotFoundError" in str(error) or "there is no module" in str(error)
        _report(report, error=f"cannot start its workers: {error}" + f"\n{_MISSING_MODULE}" * is_missing)
    finally:
        if os.getppid() != keeper:  # it was killed
            remove_copy(directory)


def _use_copy(settings: NodeSettings, copy: str) -> None:
    """Make the worker processes import the copy of the code, even if this host has the same modules."""
    installed = (at for at, entry in enumerate(sys.path) if Path(entry).name in ("site-packages", "dist-packages"))
    later = next(installed, len(sys.path))
    sys.path[later:later] = [copy + root for root in settings.later_roots]
    sys.path[:0] = [copy + root for root in settings.first_roots]
    settings.pool.use_copy(copy, settings.workers or min(usable_processors(), MAX_WORKERS))


async def _serve(settings: NodeSettings, report: int) -> None:
    security = import_security(settings.security.reveal())
    config = NodeConfig(rpc=settings.config)

    async def stop_with_input() -> None:
        await trio.lowlevel.wait_readable(sys.stdin.fileno())
        scope.cancel()

    trio.lowlevel.spawn_system_task(stop_with_input)  # a nursery would put errors into a group
    with trio.CancelScope() as scope:
        async with settings.pool.served(security, config, settings.name, settings.tags) as node:
            _report(report, port=parse_address(node.address)[1])
            try:
                await trio.sleep_forever()
            finally:  # a script that was killed has not cancelled its jobs, and the node would wait for them
                node._running.endpoint.close_connections()  # noqa: SLF001 - private only for users


def _report(descriptor: int, **content: object) -> None:
    with open(descriptor, "w", encoding="ascii", closefd=False) as report:
        report.write(f"{json.dumps(content)}\n")


if __name__ == "__main__":
    gc.freeze()
    gc.enable()
    main(Path(sys.argv[1]), int(sys.argv[2]))
