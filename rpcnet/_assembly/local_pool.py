"""The pool of ``start_workers``, with a node of its own: in a thread of the script, or in a process on a host.

A start is mostly imports. So :meth:`LocalPool.launching` starts the fork server first, and its caller imports the
client or the node meanwhile. That only works while this module imports neither of them, nor cryptography.
"""

from __future__ import annotations

import json
import os
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Any

import attrs

from rpcnet._services.application import check_not_importing
from rpcnet._services.layout import Layout
from rpcnet._util.processors import usable_processors
from rpcnet._util.threads import current_turn
from rpcnet.config import NodeConfig
from rpcnet.errors import ConfigError
from rpcnet.processes import ProcessPool

if TYPE_CHECKING:
    from rpcnet._net.security.identity import Security
    from rpcnet.node import Node


def check_may_start() -> None:
    """Raise an error if no pool can start now: while a worker process imports its script, or in a simulation."""
    check_not_importing()
    if current_turn() is not None:
        raise ConfigError("a simulation cannot start processes: give the services to one of its nodes")


class LocalPool(ProcessPool):
    """A pool for a person who waits: the first batch uses all cores, and Ctrl-C frees them."""

    _waits_for_all = True
    _kill_cancelled_after = 1.0

    def __init__(
        self,
        app: Any,
        *,
        warning_filters: bool = False,
        is_executor: bool = False,
        has_journals: bool = False,
        **options: Any,
    ) -> None:
        self._passes_warning_filters = warning_filters
        self._is_executor = is_executor
        self._has_journals = has_journals
        super().__init__(app, **options)

    def __getstate__(self) -> dict[str, object]:
        """Return what a host gets. With the key of ``multiprocessing``, it could run code in the script's managers."""
        return vars(self) | {"_inheritance": attrs.evolve(self._inheritance, authkey=None)}

    @property
    def authkey(self) -> bytes | None:
        """That key, which only the script's own machine may get."""
        return self._inheritance.authkey

    def use_copy(self, layout: Layout, workers: int, authkey: bytes | None) -> None:
        """Prepare a pool that was sent to a host, which has a copy of the program's files."""
        self.workers = workers
        self._roots = []  # the host's sys.path leads to all modules
        self._inheritance = attrs.evolve(self._inheritance, layout=json.dumps(layout), authkey=authkey)
        if (script := self._inheritance.script) is not None:
            path = os.fsencode(layout.copy) + os.path.normpath(script.path)
            self._inheritance = attrs.evolve(self._inheritance, script=script._replace(path=path))

    @contextmanager
    def launching(self, variables: Callable[[int], Mapping[str, str]], processors: int | None = None) -> Iterator[None]:
        """Start the fork server for a block that enters :meth:`served`, in any thread. End it if the block fails.

        Otherwise the server outlives the block, because :meth:`served` has taken it over.

        Args:
            variables: returns further environment variables for the process with a number.
            processors: how many the processes share; by default all that may be used.
        """
        from rpcnet._processes.launching import EagerLauncher  # noqa: PLC0415 - other clients do not need it

        self._launcher = EagerLauncher(
            self.app,
            self.workers,
            self._roots,
            variables=variables,
            processors=processors or usable_processors(),
            has_journals=self._has_journals,
        )
        try:
            self._launcher.start_fork_server()
            yield
        except BaseException:
            self._launcher.stop_fork_server()
            raise

    @asynccontextmanager
    async def served(
        self, security: Security, config: NodeConfig, name: str = "local", tags: Mapping[str, str] | None = None
    ) -> AsyncGenerator[Node, None]:
        """After :meth:`launching`, start the processes and their node, and yield that. All end with the block."""
        from rpcnet.node import Node  # noqa: PLC0415 - other clients do not need it

        async with (
            self._launcher.started(),
            Node(name, services=[self], tags=tags, security=security, config=config) as node,
        ):
            yield node
