"""The parent of ``rpcnet gateway --processes``: it owns the port, and keeps the processes running that serve it.

Only the parent listens. It passes the descriptor of each connection to the next *child* process in turn, and never sees
a request. Each child runs a gateway server with its own client of the cluster (``_child.py``).

The two usual alternatives have drawbacks. With ``SO_REUSEPORT``, a second gateway could silently share the port, and a
child that ends would reset the connections in its backlog. With one inherited socket, the child that wakes first would
take all connections of a client's pool.

The rules of this file:

* A child receives connections only after it has discovered the cluster. If no child has done so yet, the waiting
  children receive them anyway: health probes need an answer, and with ``--wait-for-worker`` a child holds a request
  until a worker appears.
* If a child ends, the connections that it has not taken yet go to the other children.
* A child that ends is replaced, with exponential backoff. But if a child exits with an error at its start while no
  other child serves, the reason applies to all children. The command then exits with that code.
* A signal starts the *drain*, in which the children finish their requests. Each child has a POSIX session of its own,
  so a terminal's Ctrl-C does not reach it, and it gets the signal only from the parent.
* If the parent dies, the children are killed by the *reaper*, a small helper process.

Apart from the port, the children share nothing. Each has its own limits, so a full child refuses a request even if
another has room. Each imports ``--client-middleware``, as the parent does, and has its number in
``RPCNET_WORKER_INDEX``. Each reads the certificates and keys at its start, so these must be regular files without a
passphrase, and a TLS session can only be resumed in the child that began it.

A blocked child is not replaced, but gets no further connections once about 40 wait for it. SIGTERM to one child drains
and replaces it.
"""

from __future__ import annotations

import contextlib
import enum
import os
import signal
import socket
import subprocess
import sys
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager
from functools import partial

import trio

from rpcnet._core.calls.framing import Frame
from rpcnet._handlers.processes.app_metrics import Family
from rpcnet._processes.app_metrics import COLLECT_TIMEOUT, Part, merged
from rpcnet._processes.launching import Launcher, spawn
from rpcnet._processes.process import cause_of_exit
from rpcnet._processes.process_socket import ProcessSocket
from rpcnet._processes.stop_signals import STOP_SIGNALS, stop_signals
from rpcnet._processes.supervisor import pause_before_restart, running_reaper

from ._child import Message, PassedConnections, argument_of, tell
from ._connections import ACCEPT_PAUSE
from ._errors import log

_EXIT_TIMEOUT = 10.0
"""Seconds after the drain timeout at which a child is killed."""
_QUEUE_BYTES = 16 << 10
"""The send buffer for passing connections. Linux fits about 40 into it, so a child that is blocked gets no more."""
_RETRY_INTERVAL = 0.01
"""Seconds between attempts to pass on a connection. The limit on descriptors in transit has no event to wait for."""
_ACCEPTS_IN_A_ROW = 64
_CLEAN_CODES = (0, 129, 130)
"""The exit codes of a complete drain after SIGTERM, SIGHUP and SIGINT."""


class _State(enum.Enum):
    """The life of a child."""

    STARTING = enum.auto()
    WAITING = enum.auto()
    """It serves HTTP, but has not reached the cluster yet."""
    JOINED = enum.auto()
    """It serves HTTP, and knows the cluster."""
    ENDING = enum.auto()
    """It drains or has exited, and takes no further connections."""


class _Child:
    """A process that may not run yet, with the parent's ends of its sockets."""

    def __init__(self, index: int, address: tuple[str, int], stack: contextlib.ExitStack) -> None:
        self.index = index
        self.state = _State.STARTING
        self.process: trio.Process | None = None
        self.serving_since: float | None = None
        """When the child began to serve, or reached the cluster; None if it never has served."""
        self.last_line = ""
        """The child's last report of what it is waiting for."""
        self.metrics: list[Family] = []
        """The metrics that the child has last sent."""
        self.metrics_arrived = trio.Event()
        """Not set while a request for the metrics is unanswered."""
        self.metrics_arrived.set()
        # There are two socket pairs: one for messages, and one for the descriptors of connections.
        ours, self._their_messages = map(stack.enter_context, socket.socketpair())
        self.messages = ProcessSocket(ours, waits=False)  # Sending never blocks the parent.
        self._connections, theirs = map(stack.enter_context, socket.socketpair(type=socket.SOCK_DGRAM))
        self._connections.setblocking(False)  # noqa: FBT003 - it takes no keywords
        self._connections.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _QUEUE_BYTES)
        self._untaken = stack.enter_context(PassedConnections(theirs.detach(), address))
        """The child's end of the socket for connections, whose ``accept`` receives the next passed connection.

        The parent keeps it open for :meth:`take_back`.
        """

    @property
    def is_serving(self) -> bool:
        return self.state in (_State.WAITING, _State.JOINED)

    async def start(self, launcher: Launcher, settings: object, reap: Callable[[int], None]) -> trio.Process:
        """Start the process, and send it its settings. ``reap`` registers a process id with the reaper."""
        launch = launcher.launch(self.index)
        descriptors = [self._their_messages.fileno(), self._untaken.fileno()]
        command = [*launch.command, *map(str, descriptors)]
        self.process = await spawn(
            command, stdin=subprocess.DEVNULL, env=launch.environment, cwd=launch.directory, pass_fds=descriptors
        )
        self._their_messages.close()  # The child has its own copy now.
        # Register the child with the reaper before it gets its settings. If the parent dies earlier, the child
        # never gets the settings, and exits by itself.
        reap(self.process.pid)
        tell(self.messages, Message.START, (launch.path, self._untaken.getsockname(), settings))
        return self.process

    def offer(self, connection: socket.socket) -> bool:
        """Pass on a connection; return False if too many wait for this child."""
        if sys.platform == "win32":
            raise NotImplementedError
        try:
            socket.send_fds(self._connections, [b"c"], [connection.fileno()])  # A descriptor needs a byte to carry it.
        except OSError:
            return False
        return True

    def take_back(self) -> Iterator[socket.socket]:
        """Yield the connections that the process has not taken, by reading them from the child's end of the socket."""
        with contextlib.suppress(OSError):  # none is left
            while True:
                yield self._untaken.accept()[0]

    def send_signal(self, number: int) -> None:
        if self.process is not None:
            self.process.send_signal(number)

    def kill_group(self) -> None:
        """Kill the process, and those that its middleware has started."""
        if sys.platform != "win32" and self.process is not None:
            with contextlib.suppress(OSError):  # all have ended
                os.killpg(self.process.pid, signal.SIGKILL)


class GatewayParent:
    """Runs the processes of a gateway.

    Args:
        listener: the gateway's listening socket.
        count: the number of children.
        main: the module that the children run, which creates a ``GatewayChild``.
        settings: the settings that each ``GatewayChild`` receives.
        drain_timeout: seconds that the children give their requests after a signal.
        started: called once, when all children know the cluster.
        waiting: called with a line that says what the children are still waiting for.
    """

    def __init__(
        self,
        listener: socket.socket,
        count: int,
        *,
        main: str,
        settings: object,
        drain_timeout: float,
        started: Callable[[], None],
        waiting: Callable[[str], None],
    ) -> None:
        self._listener = listener
        self._address = listener.getsockname()[:2]
        self._count = count
        self._launcher = Launcher("gateway", count, main=main)
        self._settings = settings
        self._drain_timeout = drain_timeout
        self._started = started
        self._waiting = waiting
        self._children: deque[_Child] = deque()
        """The first child is next in turn for a connection."""
        self._ended_metrics: list[Family] = []
        """The sum of the final metrics of the children that have ended."""
        self._has_started = False
        """Whether ``started`` has been called."""
        self._stopping = trio.Event()
        self._exit_code = 0

    async def run(self, beside: AbstractAsyncContextManager[object]) -> int:
        """Serve until a signal arrives and the children have ended, and return the exit code.

        The context manager ``beside`` is open meanwhile, for example to serve the metrics.
        """
        call_soon: Callable[..., None] = trio.lowlevel.current_trio_token().run_sync_soon
        on_first = partial(call_soon, self._on_first_signal)
        on_second = partial(call_soon, self._on_second_signal)
        with stop_signals(STOP_SIGNALS, self._drain_timeout, on_first, on_second):
            async with beside, running_reaper() as reap, trio.open_nursery() as self._tasks:
                self._tasks.start_soon(self._serve_and_drain)
                # Each task here keeps one child running. The block ends when all children have ended for good.
                async with trio.open_nursery() as nursery:
                    for index in range(self._count):
                        nursery.start_soon(self._keep_running, index, reap)
                self._tasks.cancel_scope.cancel()  # This also ends the countdown in `_serve_and_drain`.
        return self._exit_code

    async def metrics(self) -> list[Family]:
        """Return the merged metrics of all children. For a child that answers too late, its previous metrics count."""
        asked = [child for child in self._children if child.state is not _State.STARTING]
        for child in asked:
            # A child that has not answered an earlier request yet is not asked again.
            if child.metrics_arrived.is_set():
                child.metrics_arrived = trio.Event()
                tell(child.messages, Message.METRICS)
        with trio.move_on_after(COLLECT_TIMEOUT):
            for child in asked:
                await child.metrics_arrived.wait()
        # A part is (labels, metrics). `merged` adds up what it can, and uses the labels to tell the processes apart in
        # the other metrics. The children that have ended have None as their labels, which leaves those others out.
        parts: list[Part] = [(None, self._ended_metrics)]
        parts += [({"process": str(child.index)}, child.metrics) for child in self._children]
        return merged(parts)

    # --- the shutdown

    def _on_first_signal(self, number: int) -> None:
        """Start the drain."""
        self._stopping.set()
        if number != signal.SIGTERM:
            self._exit_code = self._exit_code or 128 + number  # As shells report an end by a signal.

    def _on_second_signal(self, number: int) -> None:
        """End the children immediately after a SIGINT. A child that is draining cuts that short on SIGINT too."""
        if number != signal.SIGINT:
            return
        self._exit_code = self._exit_code or 128 + number
        for child in self._children:
            if child.state is _State.ENDING:
                child.send_signal(signal.SIGINT)
            else:  # it has not reacted to the first signal either
                child.kill_group()

    async def _serve_and_drain(self) -> None:
        """Accept connections until the gateway stops. Then let the children drain, and kill any that are late."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._accept)
            await self._stopping.wait()
            nursery.cancel_scope.cancel()
        self._listener.close()
        for child in self._children:
            child.send_signal(signal.SIGTERM)
        # If all children end in time, `run` cancels this task during the sleep.
        await trio.sleep(self._drain_timeout + _EXIT_TIMEOUT)
        for child in self._children:
            log.warning("gateway process %d has not ended after the drain, and is killed", child.index)
            child.kill_group()

    # --- connections

    async def _accept(self) -> None:
        """Accept connections and pass them on, until cancelled. A burst is taken without a checkpoint for each."""
        self._listener.setblocking(False)  # noqa: FBT003 - it takes no keywords
        while True:
            await trio.lowlevel.wait_readable(self._listener)
            try:
                for _ in range(_ACCEPTS_IN_A_ROW):
                    await self._pass_on(self._listener.accept()[0])
            except BlockingIOError, ConnectionError:
                pass  # none waits, or its client has given up
            except OSError as error:
                log.warning("cannot accept a connection: %s", error)
                await trio.sleep(ACCEPT_PAUSE)

    async def _pass_on(self, connection: socket.socket) -> None:
        """Give a connection to a child. It is only a checkpoint if it has to wait for one."""
        with connection:
            while not self._stopping.is_set() and not self._offer(connection):  # noqa: ASYNC110 - there is no event
                await trio.sleep(_RETRY_INTERVAL)

    def _offer(self, connection: socket.socket) -> bool:
        """Give a connection to the next child that can take it, and return whether there was such a child."""
        wanted = _State.WAITING
        if any(child.state is _State.JOINED for child in self._children):
            wanted = _State.JOINED
        for _ in range(len(self._children)):
            child = self._children[0]
            self._children.rotate(-1)
            if child.state is wanted and child.offer(connection):
                return True
        return False

    def _retire(self, child: _Child) -> None:
        """Give a child no further connections, and pass those that it has not taken to the other children."""
        child.state = _State.ENDING
        for connection in child.take_back():
            self._tasks.start_soon(self._pass_on, connection)

    # --- the life of a child

    async def _keep_running(self, index: int, reap: Callable[[int], None]) -> None:
        """Run the child with an index, and replace it whenever it ends, until the gateway stops."""
        pause = 0.0
        while not self._stopping.is_set():
            serving_since = None
            try:
                with contextlib.ExitStack() as stack:
                    child = _Child(index, self._address, stack)
                    code = await self._run_child(child, reap)
                serving_since = child.serving_since
                cause = cause_of_exit(code)
            except OSError as error:
                code = 1
                cause = f"could not be started: {error}"
            if self._stopping.is_set():
                self._note_exit(code)
                return
            # A negative code means that a signal has killed the child, which says nothing about the other children.
            has_failed_to_start = code > 0 and serving_since is None
            if has_failed_to_start and not any(other.is_serving for other in self._children):
                log.error("gateway process %d %s; no other one serves, so the gateway ends", index, cause)
                self._exit_code = code
                self._stopping.set()
                return
            pause = pause_before_restart(pause, serving_since)
            log.warning("gateway process %d %s; it is replaced in %g s", index, cause, pause)
            with trio.move_on_after(pause):
                await self._stopping.wait()

    def _note_exit(self, code: int) -> None:
        """Let the command fail if a child may have lost requests during the shutdown."""
        # A negative code means that a signal has killed the child. While a child serves, it handles SIGTERM and SIGINT.
        # So if one of these has killed it, it was not serving, and has lost no request.
        is_clean = code in _CLEAN_CODES or -code in STOP_SIGNALS
        if not is_clean and self._exit_code in _CLEAN_CODES:
            self._exit_code = 1

    async def _run_child(self, child: _Child, reap: Callable[[int], None]) -> int:
        """Start a child, process its messages until it has exited, and return its exit code."""

        def take(frames: list[Frame]) -> None:
            for frame in frames:
                self._on_message(child, frame)

        async def keep_receiving() -> None:
            while not child.messages.has_ended:
                await child.messages.wait_and_receive(take)

        process = await child.start(self._launcher, self._settings, reap)
        self._children.append(child)
        if self._stopping.is_set():  # it has missed the signal
            process.terminate()
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(child.messages.keep_sending)
                nursery.start_soon(keep_receiving)
                code = await process.wait()
                nursery.cancel_scope.cancel()
        finally:
            child.kill_group()
            reap(-process.pid)  # A negative id makes the reaper forget the process.
            self._children.remove(child)
        # The child has exited. Read its last messages, pass on its connections, and keep its final metrics.
        child.messages.receive_rest(take)
        self._retire(child)
        self._ended_metrics = merged([(None, self._ended_metrics), (None, child.metrics)])
        child.metrics_arrived.set()  # `metrics` may be waiting for this child.
        return code

    def _on_message(self, child: _Child, frame: Frame) -> None:
        match Message(frame.a):  # `tell` puts the kind of the message into this field of the frame.
            case Message.WAITING:
                self._on_waiting(child, argument_of(frame))
            case Message.JOINED if child.state is not _State.ENDING:
                self._on_joined(child)
            case Message.DRAINING:
                self._retire(child)
            case Message.METRICS:
                child.metrics = argument_of(frame)
                child.metrics_arrived.set()

    def _on_waiting(self, child: _Child, line: str) -> None:
        """Record that a child serves HTTP. Report what it waits for, unless another child has reported the same."""
        if child.state is _State.STARTING:
            child.state = _State.WAITING
            child.serving_since = trio.current_time()
        # An empty line only says that the child has begun to serve.
        if not line:
            return
        is_news = all(other.last_line != line for other in self._children)
        child.last_line = line
        if is_news:
            self._waiting(line)

    def _on_joined(self, child: _Child) -> None:
        child.state = _State.JOINED
        child.serving_since = trio.current_time()
        joined = [other for other in self._children if other.state is _State.JOINED]
        if len(joined) == self._count and not self._has_started:
            self._has_started = True
            self._started()
