"""The pool of worker processes behind ``start_workers`` and the executor, together with a node of its own.

Both let an ordinary script run jobs in parallel. The script gets a ``ProcessPool``, and a node that serves it. That
node runs either in a thread of the script, or in a process on a *host*, which is another machine that runs workers for
the script. In the second case, the script pickles the pool and sends it to the host.

Starting such a pool mostly consists of imports. To overlap them, :meth:`LocalPool.launching` first starts the *fork
server*: a process that imports rpcnet once, and from which the worker processes are forked. Meanwhile, the caller
imports the client or the node. That only works as long as this module imports neither of them, nor ``cryptography``.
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
from rpcnet._util.concurrency.threads import current_turn
from rpcnet._util.system.processors import usable_processors
from rpcnet.config import NodeConfig
from rpcnet.errors import ConfigError
from rpcnet.processes import ProcessPool

if TYPE_CHECKING:
    from rpcnet._net.security.identity import Security
    from rpcnet.node import Node


def check_may_start() -> None:
    """Raise an error if no pool may start now: while a worker process imports its script, or in a simulation."""
    check_not_importing()
    if current_turn() is not None:  # Only the threads of a simulation take turns.
        raise ConfigError("a simulation cannot start processes: give the services to one of its nodes")


class LocalPool(ProcessPool):
    """A pool for interactive use.

    It waits for all of its processes, so that the first batch of jobs uses all cores. And it soon kills a process whose
    cancelled handler keeps running, so that Ctrl-C frees the cores.

    Args:
        app: as for ``ProcessPool``.
        warning_filters: whether the processes get the warning filters of this program.
        is_executor: whether the pool belongs to an executor.
        has_journals: whether each process records its results in a file, from which they survive a crash.
        options: further arguments of ``ProcessPool``.
    """

    # `ProcessPool` defines and explains the private attributes that this class sets.
    _waits_for_all = True
    _kill_cancelled_after = 1.0  # Seconds.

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
        """Return the state that is sent to a host.

        ``_inheritance`` is the state of this program that its worker processes adopt, such as ``sys.argv``. The
        authentication key of ``multiprocessing`` is removed from it. With that key, the host could run code in the
        script's ``Manager`` processes.
        """
        return vars(self) | {"_inheritance": attrs.evolve(self._inheritance, authkey=None)}

    @property
    def authkey(self) -> bytes | None:
        """The authentication key of ``multiprocessing``, which only the script's own machine may get."""
        return self._inheritance.authkey

    def use_copy(self, layout: Layout, workers: int, authkey: bytes | None) -> None:
        """Prepare a pool that was sent to a host, so that it runs the host's copy of the program's files.

        Args:
            layout: where that copy is.
            workers: the number of worker processes on this host.
            authkey: the key of ``multiprocessing`` if the host is the script's own machine; otherwise None.
        """
        self.workers = workers
        self._roots = []  # No additional import directories: the host's sys.path already leads to all modules.
        self._inheritance = attrs.evolve(self._inheritance, layout=json.dumps(layout), authkey=authkey)
        script = self._inheritance.script
        if script is not None:
            # The copy contains each file under its original absolute path. The script's path is `bytes`.
            path = os.fsencode(layout.copy) + os.path.normpath(script.path)
            self._inheritance = attrs.evolve(self._inheritance, script=script._replace(path=path))

    @contextmanager
    def launching(self, variables: Callable[[int], Mapping[str, str]], processors: int | None = None) -> Iterator[None]:
        """Start the fork server. The body of the block must enter :meth:`served`, which it may do in any thread.

        If the body fails, the fork server is stopped. Otherwise the server outlives the block, because :meth:`served`
        has taken it over.

        Args:
            variables: takes the number of a worker process, and returns further environment variables for it.
            processors: how many processors the worker processes share; by default all that this process may use.
        """
        from rpcnet._processes.launching import EagerLauncher  # noqa: PLC0415 - only needed once a pool starts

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
    ) -> AsyncGenerator[Node]:
        """Start the worker processes and their node for the duration of a block. Call :meth:`launching` first."""
        from rpcnet.node import Node  # noqa: PLC0415 - must not be imported before the fork server starts

        async with (
            self._launcher.started(),
            Node(name, services=[self], tags=tags, security=security, config=config) as node,
        ):
            yield node
