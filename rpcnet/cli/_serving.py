"""Runs the node of ``rpcnet run`` or ``rpcnet agent`` until it is told to stop, and then shuts it down gracefully.

The *server* is a ``Node``, a ``Server``, or a similar object of the application. It is an async context manager, and
its life has these steps: enter its block, print that it is ready, wait for a signal, *drain*, and exit the block. To
drain means to refuse new calls, so that callers try other nodes, while running calls get ``drain_timeout`` seconds.
The *exit limit* (``_processes/exit_limit.py``) ends the process by force if the shutdown takes too long.

The rules for stopping:

* If a signal arrives while the server is still being entered, the start is cancelled, because nothing was served yet.
* After that, the first signal drains the server. The block then exits, and does not wait for calls a second time.
* Whoever asks for the stop can also kill the process. So the services then get as long as they need for their exit.
* With ``--exit-on-new-address``, a node also stops if its address is useless (``_assembly/guessed_address.py``).
* After ``rpcnet leave``, the node drains and leaves the cluster by itself, and the command only has to end.

The rules for errors and output:

* Exit code 2 means that a setting, key material or the application is invalid, so that a restart does not help until
  that has changed. All other errors have code 1, including an address that is still in use.
* A process manager must not restart a node after ``rpcnet leave``. So if that node has lost work, its code is 3.
* An error that rpcnet raises on purpose is printed as one line. Only errors in the user's code get a traceback.
* The log goes to standard error with timestamps, unless the application has configured logging itself.

The end of the file tells systemd when the server is ready and when it stops; see ``_Manager``.
"""

from __future__ import annotations

import datetime as dt
import enum
import logging
import math
import os
import signal
import socket
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from typing import Any, TypeGuard

import click
import msgspec
import trio

import rpcnet
from rpcnet._builtin.event_forms import as_data, as_line, timed
from rpcnet._handlers.serving_loop import run_serving
from rpcnet._handlers.signal_exits import SignalExit
from rpcnet._net.addresses import is_loopback, parse_address
from rpcnet._processes.exit_limit import exit_code_of, exit_limit
from rpcnet._services.application import ApplicationConfigError, ApplicationFailure, Server, users_traceback
from rpcnet._util.default_log import set_default_log, standard_error_handler, start_default_log
from rpcnet._util.lost_work import watch_lost_work

from ._lines import Output
from ._metrics import metrics_endpoint
from ._options import LOCAL, is_taken
from ._outcomes import may_pass
from ._running import ending_signals, in_background, started_in_background

__all__ = ["LogLevel", "Server", "is_ours", "notify_service_manager", "run_until_signal", "serve"]

log = logging.getLogger("rpcnet.cli")
_SLOW_START = 2.0
"""If the start takes longer than this many seconds, the command prints that the server is still starting."""
_LEFT_WITH_LOSS = 3
"""The exit code of a node that has obeyed ``rpcnet leave``, but has cut off work."""


class LogLevel(enum.Enum):
    """The lowest level of the records in the log."""

    DEBUG = "debug"
    INFO = "info"
    WARNING = "warning"
    ERROR = "error"
    CRITICAL = "critical"


async def serve(
    server: Server,
    *,
    drain_timeout: float,
    output: Output,
    shows_events: bool,
    metrics: str | None = None,
    exits_on_new_address: bool = False,
    on_entered: Callable[[], None] | None = None,
) -> int:
    """Serve until SIGTERM, SIGINT or SIGHUP, then drain.

    Args:
        server: the server, not yet entered.
        drain_timeout: seconds that running calls get to finish.
        output: prints that the server is ready, drains and has stopped.
        shows_events: print every event of the cluster too; requires a node.
        metrics: the TCP address for Prometheus, ``"host:port"``; None for no metrics.
        exits_on_new_address: also stop if the server is a node, and a restart would give it a better address.
        on_entered: called when the server has been entered, before it is reported as ready.

    Returns:
        the exit code of the process.

    Raises:
        ConfigError: metrics cannot be served at that address.
        RpcNetError: the server could not be entered, or crashed.
        SystemExit: a signal handler of the application has raised it. It is raised here after the server has stopped.
    """
    start_default_log()
    if is_ours(server):
        # Tell the node that a command runs it. It is then more patient with seeds that are still starting, for example.
        # `_assembly` is the private object that holds the parts of a node.
        assembly = server._assembly  # noqa: SLF001 - the command is part of the package
        assembly.is_command = True
        exit_limit.note_services(lambda: "" if assembly.lifetimes is None else assembly.lifetimes.unfinished_exit)
    # Bind the address for metrics before the server is entered, so that a mistake in it does not make a node join and
    # leave again. That endpoint also answers health probes, from then on until the server has stopped.
    endpoint = nullcontext() if metrics is None else metrics_endpoint("--metrics", metrics)
    async with endpoint as scrapes:
        # The first signal arrives in `signals`. It also starts the exit limit, which is extended by this argument.
        with ending_signals(drain_timeout + _extra_leave_seconds(server)) as signals:
            serving = _Serving(server, drain_timeout, output, shows_events, scrapes, exits_on_new_address, on_entered)
            async with (
                in_background(output.run),
                in_background(partial(serving.listen, signals)),
                in_background(serving.notify_starting),
            ):
                try:
                    await serving.run()
                    serving.notify_stopped()
                except Exception as error:
                    if not serving.was_told_to_leave:
                        raise
                    _report_failure(error)  # For example, the exit of a service has raised.
                    return _LEFT_WITH_LOSS
                finally:
                    await output.finish()
    serving.signal_exit.raise_if_requested(has_failed=serving.exit_code != 0)
    return serving.exit_code


def _extra_leave_seconds(server: Server) -> float:
    """Return by how much a node's ``leave_timeout`` exceeds the default. The exit limit only allows for the default."""
    if not isinstance(server, rpcnet.Node):
        return 0.0
    return max(server.config.leave_timeout - rpcnet.NodeConfig().leave_timeout, 0.0)


class _Serving(msgspec.Struct, eq=False):
    """The state of one server, from its start to its end. The first fields are the arguments of :func:`serve`.

    Once the server has been entered, ``_serve`` waits for ``_stop_requested``. There are four reasons to stop::

        reason                  noticed by                  who drains                 exit code
        a signal                listen                      _drain                     SIGTERM: 0 or 1; else 128 + n
        the node has left       _notice_leaving             the node, before it left   0, or 3 in place of 1
        sys.exit in a signal    _stop_from_signal_handler   _drain                     its argument; 1 in place of 0
        handler of the app                                                             if work was lost
        a useless address       _notice_new_address         the end of the block       1

    "0 or 1" is 0 if all calls have finished in time (``_is_drained``), and no other work was lost. The first three
    reasons also start the exit limit, and wait for the services. For a useless address, the services keep their time
    limit, and the exit limit starts as after an error, because nobody would kill a process that is late.
    Before the server has been entered, a signal cancels ``_scope`` instead, and nothing needs to be drained.
    """

    server: Server
    drain_timeout: float
    output: Output
    shows_events: bool
    serve_metrics: Callable[..., Awaitable[None]] | None
    """The task that answers Prometheus; None without ``--metrics``."""
    exits_on_new_address: bool = False
    on_entered: Callable[[], None] | None = None
    signal_exit: SignalExit = msgspec.field(default_factory=SignalExit)
    """Delays a ``sys.exit`` in a signal handler of the application until the server has stopped."""
    _scope: trio.CancelScope = msgspec.field(default_factory=trio.CancelScope)
    """Cancels the start of the server."""
    _stop_requested: trio.Event = msgspec.field(default_factory=trio.Event)
    """Set for each of the reasons above."""
    _signal: signal.Signals | None = None
    """The signal that has requested the stop; None if the stop has another reason."""
    _entered: trio.Event = msgspec.field(default_factory=trio.Event)
    """Set when the server's block has been entered. From then on, a signal no longer cancels ``_scope``."""
    _is_drained: bool = True
    """False while calls are being drained, and afterwards if some of them did not finish in time."""
    _wants_restart: bool = False
    """Whether the node stops in order to choose its address again."""
    was_told_to_leave: bool = False
    _has_lost_work: Callable[[], bool] = msgspec.field(default_factory=watch_lost_work)

    @property
    def exit_code(self) -> int:
        """The code from the table above."""
        if self._signal not in (None, signal.SIGTERM):
            return 128 + self._signal
        if self._wants_restart:
            return 1
        if self._is_drained and not self._has_lost_work():
            return 0
        return _LEFT_WITH_LOSS if self.was_told_to_leave else 1

    async def listen(self, signals: AsyncIterator[int]) -> None:
        """Wait for the first signal, and then request the stop."""
        self._signal = signal.Signals(await anext(signals))
        self._wait_for_services()
        self._stop_requested.set()
        if not self._entered.is_set():
            self._scope.cancel()

    async def run(self) -> None:
        """Enter, serve until the end is requested, drain and exit."""
        metrics: AbstractAsyncContextManager[str | None] = nullcontext()
        if self.serve_metrics is not None:
            # With `has_app`, the endpoint serves the application's own metrics too, besides those of the node.
            metrics = started_in_background(
                partial(self.serve_metrics, self.server, entered=self._entered, has_app=True)
            )
        with self._scope:
            async with in_background(self._notify_manager), metrics as url, self.server:
                self._entered.set()
                if self.on_entered is not None:
                    self.on_entered()
                await self._serve(url)

    async def _notify_manager(self) -> None:
        """Notify systemd from the server's entry on. This outlasts the server's block, whose end may drain and save."""
        await self._entered.wait()
        await notify_service_manager(self._stop_requested)

    def _wait_for_services(self) -> None:
        """Lift the time limit for the exit of the services, which may be saving their data."""
        if is_ours(self.server):
            self.server._assembly.waits_for_services = True  # noqa: SLF001 - the command is part of the package

    async def _serve(self, metrics: str | None) -> None:
        """Report that the entered server is ready, wait until it should stop, and drain it. ``metrics`` is a URL."""
        # If a signal handler of the application calls `sys.exit` from now on, the server drains first. The process then
        # exits with the code that the signal handler has given.
        self.signal_exit.defer(partial(self._stop_from_signal_handler, trio.lowlevel.current_trio_token()))
        exit_limit.note_ready()
        self._notify_ready(metrics)
        async with (
            in_background(self._print_events),
            in_background(self._notice_leaving),
            in_background(self._notice_new_address),
        ):
            await self._stop_requested.wait()
            if self._signal is not None:
                self._notify_draining(self._signal)
            # The other reasons to stop drain elsewhere; see the table above.
            if self._signal is not None or self.signal_exit.is_requested:
                await self._drain()

    def _stop_from_signal_handler(self, token: trio.lowlevel.TrioToken) -> None:
        """React to a ``sys.exit`` in a signal handler: request the stop."""
        self._wait_for_services()
        exit_limit.start(self.drain_timeout + _extra_leave_seconds(self.server))
        token.run_sync_soon(self._stop_requested.set)

    async def _notice_leaving(self) -> None:
        """Request the stop when the node has left its cluster, as after ``rpcnet leave``."""
        node = self.server
        if not isinstance(node, rpcnet.Node):
            return
        async with node.events(rpcnet.NodeLeft) as departures:
            async for event in departures:
                if isinstance(event, rpcnet.NodeLeft) and event.node.id == node.id:
                    self._start_exit_limit_after_leaving(node)
                    self._wait_for_services()
                    if not self._stop_requested.is_set():
                        self.was_told_to_leave = True
                        exit_limit.cut_off_code = _LEFT_WITH_LOSS
                    # The node has drained before it left. Draining again only waits for calls that have arrived since,
                    # such as those of callers that are asking for its state.
                    self._is_drained = False
                    with trio.move_on_after(node.config.leave_timeout):
                        await node.drain()
                        self._is_drained = True
                    self._stop_requested.set()

    async def _notice_new_address(self) -> None:
        """Request the stop when the node's address is useless, and a restart would choose another."""
        node = self.server
        if not self.exits_on_new_address or not isinstance(node, rpcnet.Node):
            return
        better = await node._assembly.wait_for_better_address()  # noqa: SLF001 - the command is part of the package
        if not self._stop_requested.is_set():
            log.warning("%s exits, so that a restart advertises %s instead of %s", node.name, better, node.address)
            self._wants_restart = True
            self._stop_requested.set()

    def _start_exit_limit_after_leaving(self, node: rpcnet.Node) -> None:
        """Start the exit limit. The drain timeout counts from the moment when the node began to stop."""
        # `begin_stop` notes that the node is stopping, and returns the time at which that was first noted.
        began_at = node._assembly.begin_stop()  # noqa: SLF001 - the command is part of the package
        seconds_left = max(began_at + self.drain_timeout - trio.current_time(), 0.0)
        exit_limit.start(seconds_left + _extra_leave_seconds(node))

    def _notify_draining(self, reason: signal.Signals) -> None:
        name = reason.name
        timeout = self.drain_timeout
        text = f"draining after {name}, for at most {timeout:g} s; a second signal ends this process at once"
        self._say(text, "draining", signal=name, timeout=timeout)

    async def _drain(self) -> None:
        """Drain the server for at most ``drain_timeout``, and note whether all calls have finished."""
        self._is_drained = False
        if is_ours(self.server):
            # The drain timeout counts from now, so the end of the block does not wait for calls a second time.
            self.server._assembly.begin_stop()  # noqa: SLF001 - the command is part of the package
        with trio.move_on_after(self.drain_timeout):
            await self.server.drain()
            self._is_drained = True

    async def _print_events(self) -> None:
        """Print each event of the cluster, if the command wants that."""
        if self.shows_events and isinstance(self.server, rpcnet.Node):
            async with self.server.events() as events:
                async for event in events:
                    age = trio.current_time() - event.at
                    data = timed(type(event).__name__, as_data(event), age=age, now=dt.datetime.now(dt.UTC))
                    await self.output.tell(as_line(event), data)

    async def notify_starting(self) -> None:
        """Print that the services are still being entered, if that takes long."""
        await trio.sleep(_SLOW_START)
        if is_ours(self.server) and self.server.health.is_starting:
            self._say("starting: live, but not ready until the services have started", "starting")

    def _notify_ready(self, metrics: str | None) -> None:
        """Print the line that says that the server is ready, and how other nodes can join it."""
        address = self.server.address
        name = getattr(self.server, "name", None)
        text = f"ready at {address}" if name is None else f"ready: {name} at {address}"
        details = {"name": name, "address": address, "metrics": metrics}
        if isinstance(self.server, rpcnet.Node):
            is_alone = len(self.server.registry.alive()) == 1
            details["alone"] = is_alone
            if is_alone:
                text += ", alone"
            text += f"; other nodes join with --seed {address}"
            # A second node on the same machine, without a seed, was probably meant to join the first node.
            if is_alone and address != LOCAL and is_loopback(parse_address(address)[0]) and is_taken(LOCAL):
                log.warning("%s is alone; to join the node at %s, start it with --seed %s", name, LOCAL, LOCAL)
        self._say(
            text if metrics is None else f"{text}; metrics at {metrics}",
            "ready",
            **{key: value for key, value in details.items() if value is not None},
        )

    def notify_stopped(self) -> None:
        """Print how the server ended."""
        text = "stopped"
        if not self._is_drained:
            text += f"; calls that took longer than {self.drain_timeout:g} s were cut"
        self._say(text, "stopped", drained=self._is_drained)

    def _say(self, text: str, event: str, **data: Any) -> None:
        """Print ``text``, or with ``--json`` an object with the name of the event, the time and ``data``."""
        time = dt.datetime.now(dt.UTC).isoformat(timespec="milliseconds")
        self.output.say(text, {"event": event, "time": time, **data})


def run_until_signal(
    serve: Callable[[], Awaitable[int]],
    application: Callable[[], object] = tuple,
    log_level: LogLevel | None = None,
    middleware: Callable[[], Sequence[object]] = tuple,
) -> None:
    """Start an event loop, run a serving function in it, and end the command with the exit code that it returns.

    Args:
        serve: the function.
        application: imports and returns the application, which determines whether an asyncio loop is needed.
        log_level: the level for the root logger, unless the application sets another.
        middleware: imports and returns the middleware, which may need asyncio too. By default there is no middleware
            and no application, because ``tuple()`` is empty.

    Raises:
        click.exceptions.Exit: always.
    """
    undo_default_log = set_default_log(standard_error_handler())
    if log_level is not None:
        logging.root.setLevel(log_level.name)
    try:
        code = run_serving(partial(_serve_and_note_end, serve), application(), middleware())
    except KeyboardInterrupt:
        code = 128 + signal.SIGINT
    except Exception as error:  # noqa: BLE001 - from the import of the application
        code = _report_failure(error)
    finally:
        undo_default_log()
    raise click.exceptions.Exit(code)


async def _serve_and_note_end(serve: Callable[[], Awaitable[int]]) -> int:
    """Run the serving function, print its error, and tell the exit limit that the server has stopped.

    This happens inside the event loop, because asyncio waits for its threads before it closes, which may take forever.
    The exit limit then reports these threads.
    """
    exit_limit.note_asyncio_loop()
    code = 1  # The exit limit gets this code if `serve` is cancelled or interrupted.
    try:
        code = await serve()
    except SystemExit as end:
        code = exit_code_of(end)
        raise
    except Exception as error:  # noqa: BLE001 - the server has failed, or a service could not be entered or left
        code = _report_failure(error)
    finally:
        exit_limit.note_stopped(code)
    return code


def _report_failure(error: Exception) -> int:
    """Print the error that ends the command, and return the exit code."""
    code = 1
    if isinstance(error, (rpcnet.ConfigError, rpcnet.SecurityError, ApplicationConfigError)):
        text = f"rpcnet: {error}"
        if not may_pass(error):  # The cause is not a temporary one, such as an address that is still in use.
            code = 2
    elif isinstance(error, rpcnet.RpcNetError):
        text = f"rpcnet: {type(error).__name__}: {error}"
    elif isinstance(error, ApplicationFailure):
        text = str(error)
    else:
        text = users_traceback(error)
    exit_limit.note_stopped(code)  # This comes first, because printing blocks if nobody reads the log.
    click.echo(text, err=True)
    return code


async def notify_service_manager(asked_to_stop: trio.Event) -> None:
    """Notify systemd that the service is ready, feed its watchdog, and report when it stops. Runs until cancelled.

    Args:
        asked_to_stop: set when the service begins to drain.
    """
    path = os.environ.get("NOTIFY_SOCKET")
    if path:
        manager = _Manager(path)
        await manager.tell(b"READY=1")
        await manager.feed_watchdog(asked_to_stop)
        await manager.tell(b"STOPPING=1")
        await manager.feed_watchdog(trio.Event())  # Nothing sets this event, so this continues during the shutdown.


class _Manager:
    """Sends notifications to systemd, at the path from ``NOTIFY_SOCKET``; see sd_notify(3).

    * A failure to notify is logged once, and never ends the node.
    * The messages for systemd's watchdog are sent from Trio's event loop, so systemd restarts a node whose loop is
      blocked. If the socket's queue is full, sending waits, because a lost message would restart a healthy node.
    * Every message opens a new socket, so that systemd itself may restart.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._has_failed = False

    async def tell(self, message: bytes) -> None:
        """Send a message; wait while the queue is full."""
        if sys.platform == "win32":  # Windows has neither systemd nor such sockets.
            return
        is_abstract = self._path.startswith("@")  # The address of an abstract socket begins with a null byte.
        address = f"\0{self._path[1:]}" if is_abstract else self._path
        try:
            with trio.socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
                await manager.connect(address)
                await manager.send(message)
        except OSError as error:
            if not self._has_failed:
                log.warning("cannot notify systemd: NOTIFY_SOCKET=%s: %s", self._path, error)
            self._has_failed = True

    async def feed_watchdog(self, end: trio.Event) -> None:
        """Feed the watchdog, if there is one, until an event is set."""
        interval = _watchdog_interval()
        while not end.is_set():
            with trio.move_on_after(interval):
                await end.wait()
            if interval < math.inf:
                await self.tell(b"WATCHDOG=1")


def _watchdog_interval() -> float:
    """Return the seconds between two watchdog messages: half of what systemd allows; infinity without a watchdog."""
    microseconds = os.environ.get("WATCHDOG_USEC", "")
    is_for_this_process = os.environ.get("WATCHDOG_PID", "") in ("", str(os.getpid()))
    if not is_for_this_process or not microseconds.isdecimal() or int(microseconds) == 0:
        return math.inf
    return int(microseconds) / 1e6 / 2


def is_ours(server: object) -> TypeGuard[rpcnet.Node | rpcnet.Server]:
    """Return whether an object is a node or a server. For a node, this does not import ``Server``."""
    return isinstance(server, rpcnet.Node) or isinstance(server, rpcnet.Server)  # noqa: SIM101
