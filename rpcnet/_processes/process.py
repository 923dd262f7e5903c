"""One worker process as its node sees it: its life, and its calls in progress.

Only a process changes its own state. The supervisor decides when, and calls a transition::

    STARTING --become_ready()--> READY --retire()--> STOPPING --it exits--> ENDED

While it starts, it first enters its services (``note_entered``). From then on ``request_stop`` lets it leave them;
before that, it is killed. It can exit or be killed in any state. A stall is independent of the state.

The rules of this file:

* A worker process runs in a session of its own. So Ctrl-C only reaches the node, which drains first, and the
  processes that a handler has started are killed together with their worker process.
* The command line has only the name of the application and descriptors. Settings and secrets go through the socket.
* A call counts until the worker process has answered it, even if it was cancelled.
* When a worker process ends, its answers are read first. Calls that it has not started end with :class:`NotStarted`,
  and the others with ``Unavailable``, or with their journal (``journals.py``).
"""

from __future__ import annotations

import contextlib
import enum
import errno
import logging
import math
import os
import signal
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from typing import IO, Any, NamedTuple

import attrs
import trio

from rpcnet._core.calls.calls import status_error_of
from rpcnet._core.calls.framing import CALL_WITH_METADATA, ITEM, RESULT, Frame, FrameKind
from rpcnet._core.codec.spliced import Spliced
from rpcnet._core.codec.typed_arrays import for_sending
from rpcnet._handlers.processes.app_metrics import Family
from rpcnet._net.rpc.call_stream import CallStream
from rpcnet._net.rpc.server_session import IncomingCall
from rpcnet._services.code import Code, Stamps, has_changed
from rpcnet._services.loaded import LoadedStatistics
from rpcnet._util.tracebacks import without_traceback
from rpcnet.errors import ProtocolError, RpcNetError, StatusError, Unavailable
from rpcnet.service import MethodDefinition

from . import journals, open_files
from .adoption import AdoptedProcess, reap_group
from .claims import ClaimIssuer
from .counters import Batches, ClientCounts, Loaded, read_batches
from .described import Described
from .inspection import Inspector
from .launching import Child, Launch
from .logs import log_received
from .passed_parts import pass_parts
from .process_socket import OTHER_VERSION, RUN_TIME_UNIT, SOCKET_VERSION, CallHeader, Message, ProcessSocket, message_of
from .socket_reader import SocketReader

log = logging.getLogger("rpcnet.node")
_CALL_IDS = 1 << 32
_STATE = FrameKind.STATE  # in Python 3.11, looking up a member of an enum is slow
_OF_STREAMS = (ITEM, FrameKind.CREDIT)
_WARNING_INTERVAL = 60.0
_EXIT_TIMEOUT = 5.0
"""Seconds for which a worker process may live on after it has closed its socket without being asked to."""
_KILLED = -9
"""The exit code after SIGKILL."""
_OVERDUE = "was killed, because its task did not end within task_timeout"


class NotStarted(RpcNetError):
    """The worker process has not started the call and never will, so another one can run it."""


class Route(NamedTuple):
    """A method of the worker processes."""

    service: str
    number: int
    """In their table."""
    method: MethodDefinition
    is_unary: bool
    uses_threads: bool
    start_timeout: Callable[[IncomingCall, float], None]


class UnaryResponse:
    """The response that a worker process owes for a unary call. It ends like a ``CallStream``, but costs far less."""

    has_ended = False
    result = b""
    error: RpcNetError | None = None
    on_end: Callable[[], None] | None = None
    _ended: trio.Event | None = None
    """None until a task waits, which most calls never need."""

    def succeed(self, result: bytes) -> None:
        self.result = result
        self._end()

    def fail(self, error: RpcNetError) -> None:
        self.error = error
        self._end()

    def _end(self) -> None:
        self.has_ended = True
        if self._ended is not None:
            self._ended.set()
        if self.on_end is not None:
            self.on_end()

    async def wait_end(self) -> bytes:
        """Return the result, or raise the error. A checkpoint if it waits."""
        if not self.has_ended:
            if self._ended is None:
                self._ended = trio.Event()
            await self._ended.wait()
        if self.error is not None:
            raise without_traceback(self.error)
        return self.result


@attrs.define(eq=False)
class SentCall:
    """A call in a worker process. It is a *job* if its method has ``concurrency``."""

    process: WorkerProcess
    call_id: int
    """On the socket of that process."""
    route: Route
    call: IncomingCall
    response: UnaryResponse | CallStream
    sent_at: float


class State(enum.Enum):
    """The states of a worker process, in their order."""

    STARTING = "starting"
    READY = "ready"
    STOPPING = "stopping"
    ENDED = "ended"


class WorkerProcess:
    """A child process that runs handlers.

    Args:
        app: the name of the application.
        index: the number of the worker process in its pool.
        window: bytes of results that a stream may buffer here.
        reader: reads its sockets.
        on_message: takes the messages about the process.
        on_job_end: takes a job that it has answered or died with, and the error.
        on_change: is called when its load has changed, after a stall has begun, and before one ends.
    """

    calls: dict[int, SentCall]
    """Those that it has not answered, by id."""
    jobs: dict[int, SentCall]
    """The jobs among them."""
    jobs_of: defaultdict[int | str, int]
    """How many they are, by the number of their method and by the name of their service."""
    last_call = 0
    """How many calls the pool had had when it got its last one."""
    least_time_left: float | None = None
    """The fewest seconds that any of its jobs has had until its deadline; None if it has had no job."""
    lost: Sequence[Route] = ()
    """The methods of the calls with which it has ended."""
    code: Code | None = None
    """What it has imported; None until it is ready, or if it only has rpcnet's own services."""
    digest = 0
    stamps: Stamps | None = None
    """Those of its files; None until it is ready, and once they have changed."""
    _lendable = 0
    """As last reported by its ``ThreadLimiter``."""

    def __init__(
        self,
        app: str,
        index: int,
        window: int,
        *,
        reader: SocketReader,
        on_message: Callable[[WorkerProcess, Message, Any], None],
        on_job_end: Callable[[WorkerProcess, SentCall, StatusError | None], None],
        on_change: Callable[[WorkerProcess], None],
    ) -> None:
        self.app, self.index, self._window = app, index, window
        self._reader = reader
        self._now = trio.lowlevel.current_clock().current_time
        self._on_message, self._on_job_end, self._on_change = on_message, on_job_end, on_change
        self._process: trio.Process | AdoptedProcess | None = None
        self._socket: ProcessSocket
        self._claims: ClaimIssuer
        self._journal: IO[bytes] | None = None
        self._n_taken_back = self._last_keyed = self._plain_calls = self._without_thread = self._version = 0
        self._progress = (0, False)
        """At the last check: how many calls it had started, and whether others waited."""
        self._metrics_arrived: trio.Event | None = None
        self._waiting_inside: Mapping[str, int] = {}
        self.inspector, self.calls, self.jobs, self.jobs_of = Inspector(), {}, {}, defaultdict(int)
        self.state = State.STARTING
        self.cancelled: dict[int, float] = {}
        """When some calls were cancelled, the earliest first."""
        self._batch_owners: Sequence[int] = ()
        """The calls that run a batch for others, as last reported."""
        self.has_entered = False
        """Whether it has entered its services."""
        self._services: Sequence[Described] = ()
        """As it has described them, until it is ready."""
        self.ready_since: float | None = None
        self.not_ready: frozenset[str] = frozenset()
        """The services that its application has marked as not ready."""
        self.stalled_since: float | None = None
        """Since when it is known not to start the calls that wait for it."""
        self.is_frozen = False
        """Whether the stall is so long that it does not count as ready."""
        self.has_given_back = False
        """Whether its waiting calls went back to their callers during this stall."""
        self._warned_at = -math.inf
        self.batches: Batches = {}
        self.client: ClientCounts = {}
        self.loaded: Loaded = {}
        """As last reported."""
        self.metrics: Sequence[Family] = ()
        """Those of the application, as last reported."""
        self.needs_successor = False
        """Whether it is worn out or frozen."""
        self.is_superseded = False
        """Whether its start was given up for a newer reload."""
        self.kill_at = math.inf
        self._was_told_to_stop = False
        self.failure = ""
        """Why it could not start, or why it has ended."""
        self.is_misconfigured = False
        """Whether a setting is the reason, and not an error in the application."""

    def __str__(self) -> str:
        """Return its name for the log and for errors."""
        app = self.app and f" of {self.app}"
        return f"worker process {self.index}{app}" + ("" if self.pid is None else f" (pid {self.pid})")

    @property
    def pid(self) -> int | None:
        """Its process id, once it was spawned."""
        return None if self._process is None else self._process.pid

    @property
    def has_stopped_on_request(self) -> bool:
        """Whether it was told to stop, and has exited with code 0."""
        return self._was_told_to_stop and self._process is not None and self._process.returncode == 0

    def has_current_files(self) -> bool:
        """Return whether the files on disk are those that it has imported, so that a successor should start too."""
        if self.stamps is not None and has_changed(self.stamps):
            self.stamps = None
        return self.stamps is not None

    # --- transitions

    def note_entered(self, services: Sequence[Described]) -> None:
        """Record that it has entered its services."""
        self.has_entered, self._services = True, services

    def become_ready(self, code: Sequence[Any] | None, stamps: Stamps) -> Sequence[Described]:
        """Let a starting process take calls, given the argument of ``Message.READY``, and return its services."""
        self.code, self.stamps = None if code is None else Code(*code), stamps
        self.digest = 0 if self.code is None else self.code.digest
        self.state, self.ready_since = State.READY, trio.current_time()
        services, self._services = self._services, ()
        return services

    def note_health(self, not_ready: Sequence[str]) -> None:
        """Record the services that its application has marked as not ready."""
        self.not_ready = frozenset(not_ready)

    def note_failure(self, reason: str, *, is_misconfigured: bool) -> None:
        """Record why it cannot serve."""
        self.failure, self.is_misconfigured = reason, is_misconfigured

    def reject(self, reason: str) -> None:
        """Stop a starting process whose services do not fit the node. Its start counts as failed when it has exited."""
        self.note_failure(reason, is_misconfigured=True)
        self._tell_to_stop()

    def supersede(self) -> None:
        """Kill a starting process, which does not count as a failed start."""
        self.is_superseded = True
        self.kill("was given up for a newer reload")

    def request_successor(self) -> bool:
        """Mark a ready process for replacement; return whether that is new."""
        is_new = self.state is State.READY and not self.needs_successor
        self.needs_successor |= is_new
        return is_new

    def retire(self) -> bool:
        """Let a ready process drain; return whether it was ready."""
        if self.state is not State.READY:
            return False
        self.state = State.STOPPING
        self.tell(Message.DRAIN)
        return True

    def request_stop(self) -> bool:
        """Tell it once to leave its services and exit, or kill it if it has none; return whether it was told now."""
        if not self.has_entered:
            self.kill("was not needed any more")
        elif not self._was_told_to_stop:
            self.state = State.STOPPING
            self._tell_to_stop()
            return True
        return False

    def _tell_to_stop(self) -> None:
        self._was_told_to_stop = True
        self.tell(Message.STOP)

    def limit_life(self, seconds: float) -> None:
        """Set :attr:`kill_at` to some seconds from now, unless it is earlier."""
        self.kill_at = min(self.kill_at, trio.current_time() + seconds)

    # --- its life

    async def run(self, launch: Launch, settings: Mapping[str, object], reap: Callable[[int], None]) -> None:
        """Spawn the process, and serve its socket until it has ended. Cancelling kills it.

        Args:
            launch: how to spawn it.
            settings: the argument of ``Message.START``.
            reap: takes the lines for ``reaper.py``.
        """
        with contextlib.ExitStack() as stack:
            try:
                async with launch.turn():
                    process, log_socket = await self._spawn(launch, stack)
            except OSError as error:
                self.state, self.failure = State.ENDED, f"could not be spawned: {error}"
                if error.errno == errno.EMFILE:
                    self.failure += f"; {open_files.ADVICE}"
                return
            reap(process.pid)  # before the settings, without which the worker process exits by itself
            try:
                if self.failure:  # it was killed while it was spawned
                    return
                self.tell(Message.START, {**settings, "version": SOCKET_VERSION})
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._socket.keep_sending)
                    nursery.start_soon(self._receive, self._socket)
                    nursery.start_soon(self._receive, log_socket)
                    await process.wait()
                    nursery.cancel_scope.cancel()
            finally:
                self._kill_group()
                with trio.CancelScope(shield=True):
                    code = await process.wait()
                    await reap_group(process.pid)
                reap(-process.pid)
                with contextlib.suppress(ProtocolError):
                    log_socket.receive_rest(self._take)
                    self._socket.receive_rest(self._take)
                self._end(code, settings["name"])

    async def _spawn(
        self, launch: Launch, stack: contextlib.ExitStack
    ) -> tuple[trio.Process | AdoptedProcess, ProcessSocket]:
        child = stack.enter_context(contextlib.closing(launch.child or Child(has_journal=launch.has_journal)))
        self._journal = child.journal
        self._socket, self._claims = ProcessSocket(child.calls, waits=False), child.claims
        self.inspector.open(child.inspection, stack)
        child.parts.settimeout(0)
        self._parts_socket = child.parts
        self._process = await child.start(launch)
        return self._process, ProcessSocket(child.log, waits=False)

    async def _receive(self, sock: ProcessSocket) -> None:
        try:
            await self._reader.keep_receiving(sock, self._take)
        except ProtocolError as error:
            self.kill(f"wrote something else to its socket: {error}")
        await trio.sleep(_EXIT_TIMEOUT)
        if not self._was_told_to_stop:
            self.kill("closed its socket")

    def tell(self, message: Message, argument: object = None) -> None:
        """Send a message to a process that was spawned."""
        self._socket.tell(message, argument)

    def kill(self, reason: str) -> None:
        """Kill the process, and those that it has started."""
        self.failure = self.failure or reason
        if self._process is not None and self._process.returncode is None:
            self._kill_group()

    def check_deadline(self) -> None:
        """Kill the process if it has missed the deadline in its journal."""
        if self._journal is not None and journals.is_overdue(self._journal):
            self.kill(_OVERDUE)

    def _kill_group(self) -> None:
        if sys.platform != "win32" and self._process is not None:  # pragma: no branch: for mypy
            with contextlib.suppress(OSError):  # nothing is left of it
                os.killpg(self._process.pid, signal.SIGKILL)

    def _end(self, code: int, node: object) -> None:
        self.state = State.ENDED
        if self.failure == _OVERDUE and code != _KILLED:
            self.failure = ""  # It had ended by itself, while the node was too busy to notice.
        has_timed_out = self.failure == _OVERDUE
        self.failure = self.failure or cause_of_exit(code)
        self.take_back()
        self._take_metrics(None)
        cause = self.failure.partition(":")[0]  # the rest can be a traceback, which is only for the log
        self.lost = [sent.route for sent in self.calls.values()]
        for call_id in list(self.calls):
            error = Unavailable(f"{self} {cause} (on {node})")
            result = None
            if self._journal is not None and len(self.lost) == 1:
                result = journals.as_result(self._journal, error.message, has_timed_out=has_timed_out)
            if result is not None:
                self._end_call(call_id, error).succeed(result)
            else:
                self._end_call(call_id, error).fail(error)

    async def fetch_metrics(self) -> None:
        """Ask for :attr:`metrics`, unless that has been done, and wait for the answer. A checkpoint."""
        if self._metrics_arrived is None:
            self._metrics_arrived = trio.Event()
            self.tell(Message.METRICS)
        await self._metrics_arrived.wait()

    def _take_metrics(self, reported: Sequence[Any] | None) -> None:
        if reported is not None:
            self.metrics = [Family(*fields) for fields in reported]
        if self._metrics_arrived is not None:
            self._metrics_arrived.set()
            self._metrics_arrived = None

    # --- calls

    def start_call(
        self, route: Route, header: Callable[[IncomingCall, int], CallHeader], call: IncomingCall, room: int
    ) -> SentCall | None:
        """Send a call; return None if too much waits for the worker process already.

        Args:
            route: the method.
            header: returns the header for the call and its claim.
            call: has the encoded arguments and the key.
            room: how many bytes may wait to be sent.
        """
        while (self._claims.issued + 1) % _CALL_IDS in self.calls:  # a stream has outlasted all ids
            self._claims.issued += 1
        claim = None if self._socket.unsent_bytes > room else self._claims.issue()
        if claim is None:
            return None
        call_id = claim % _CALL_IDS
        key = 0
        if call.affinity is not None:
            key, self._last_keyed = call.affinity[0] << 16 | call.affinity[1], self._claims.issued
        prefix = header(call, claim).encode()
        request: object = call.body
        if type(request) is Spliced:
            kind, body = pass_parts(self._parts_socket, prefix, request)
            self._socket.send(kind, call_id, route.number, key, body)
        else:
            self._socket.send(CALL_WITH_METADATA, call_id, route.number, key, call.body, prefix=prefix)
        response: UnaryResponse | CallStream
        if route.is_unary:
            response = UnaryResponse()
        else:
            response = self._socket.open_stream(call_id, credit=0, window=self._window)
        sent = self.calls[call_id] = SentCall(self, call_id, route, call, response, self._now())
        if route.method.concurrency is not None:
            self.jobs[call_id] = sent
            self.least_time_left = min(self.least_time_left or math.inf, call.deadline - sent.sent_at)
        self._count(route, 1)
        return sent

    def _count(self, route: Route, change: int) -> None:
        self._plain_calls += change * route.uses_threads
        if route.method.concurrency is not None:
            self.jobs_of[route.number] += change
            self.jobs_of[route.service] += change
        self._on_change(self)

    def busy_threads(self, route: Route) -> int:
        """Return the calls that have a thread or wait for one, and that a call of a method could not pass."""
        return max(self._plain_calls - self._without_thread - (self._lendable if route.method.concurrency else 0), 0)

    def hand_back(self, elsewhere: Sequence[str] | None, seconds: float) -> None:
        """Tell it that the node drains; see ``ActiveCalls.hand_back``."""
        if self.has_entered:
            self.tell(Message.DRAIN, [elsewhere, seconds])

    def cancel(self, call_id: int) -> None:
        """Cancel the handler of a call that has not ended."""
        self.cancelled[call_id] = trio.current_time()
        self._socket.send(FrameKind.CANCEL, call_id)

    def has_overdue_handler(self, cancelled_before: float) -> bool:
        """Return whether a call that was cancelled before a time goes on, and not for the other calls of its batch."""
        since = (at for call_id, at in self.cancelled.items() if call_id not in self._batch_owners)
        return next(since, math.inf) <= cancelled_before

    @property
    def has_backlog(self) -> bool:
        """Whether there are calls that it has not started."""
        return bool(self.calls) and self._claims.unclaimed > 0

    @property
    def owns_keys(self) -> bool:
        """Whether it has had a call with a key."""
        return self._last_keyed > 0

    @property
    def has_keyed_backlog(self) -> bool:
        """Whether there are calls with a key that it has not started."""
        return self._last_keyed > self._claims.issued - self._claims.unclaimed

    def waiting_calls(self) -> Counter[str]:
        """Return by service how many calls it has not started, or has last reported as waiting."""
        if not self.calls:
            return Counter()
        unclaimed = islice(reversed(self.calls.values()), self._claims.unclaimed)
        return Counter(sent.route.service for sent in unclaimed) + Counter(self._waiting_inside)

    def forwarded(self) -> list[tuple[IncomingCall, int, bool]]:
        """Return each call that it has not answered, with its id there and whether it has started."""
        n_started = len(self.calls) - self._claims.unclaimed if self.calls else 0
        return [(sent.call, call_id, at < n_started) for at, (call_id, sent) in enumerate(self.calls.items())]

    def check_progress(self, now: float, frozen_after: float) -> float:
        """Note a stall if a call that waited at the last check is still the next one; return its seconds so far."""
        unclaimed = self._claims.unclaimed
        before, self._progress = self._progress, (self._claims.issued - unclaimed - self._n_taken_back, unclaimed > 0)
        if self._progress[0] != before[0]:
            self._end_stall()
        elif unclaimed and before[1] and self.stalled_since is None:
            self.stalled_since = now
            self._on_change(self)
        seconds = 0.0 if self.stalled_since is None else now - self.stalled_since
        self.is_frozen = seconds >= frozen_after
        self.has_given_back &= self.is_frozen
        if self.is_frozen and self.calls and now >= self._warned_at + _WARNING_INTERVAL:
            self._warned_at = now
            log.warning("%s starts no calls: a handler holds the GIL or blocks its event loop", self)
        return seconds

    def _end_stall(self) -> None:
        if self.stalled_since is not None:
            self._on_change(self)
            self.stalled_since = None

    def give_back(self) -> None:
        """Return the waiting calls of a frozen process to their callers."""
        self.has_given_back = True
        self.take_back(lambda: Unavailable(f"{self} is blocked, and no other is ready", never_ran=True))

    @property
    def has_started_calls(self) -> bool:
        """Whether it has started a call that it has not answered."""
        return len(self.calls) > self._claims.unclaimed

    def take_back(self, error: Callable[[], RpcNetError] = NotStarted) -> None:
        """End the calls that it has not started. It answers them when it runs again, which ends a stall."""
        for claim in self._claims.take_back():
            self._n_taken_back += 1
            if claim % _CALL_IDS in self.calls:
                self._forget(claim % _CALL_IDS).fail(error())

    def _forget(self, call_id: int) -> UnaryResponse | CallStream:
        self.cancelled.pop(call_id, None)
        self.jobs.pop(call_id, None)
        self._count((sent := self.calls.pop(call_id)).route, -1)
        return sent.response

    def _end_call(self, call_id: int, error: StatusError | None) -> UnaryResponse | CallStream:
        if call_id in self.jobs:
            self._on_job_end(self, self.jobs[call_id], error)
        return self._forget(call_id)

    def _take(self, frames: list[Frame]) -> None:
        for frame in frames:
            kind = frame.kind
            if kind == _STATE:
                self._take_message(*message_of(frame))
                continue
            self._end_stall()
            if (sent := self.calls.get(frame.call_id)) is None:
                continue  # it was taken back
            if kind == RESULT:
                self._take_result(sent.call, frame)
            elif kind not in _OF_STREAMS:
                error = status_error_of(frame)
                self._end_call(frame.call_id, error).fail(error)
            elif isinstance(sent.response, UnaryResponse):
                raise ProtocolError(f"{FrameKind(kind).name} frame for a unary call")
            elif kind == ITEM:
                sent.response.put(frame.body)
            else:
                sent.response.grant(frame.b)

    def _take_result(self, call: IncomingCall, frame: Frame) -> None:
        call.code = self.digest
        if frame.b and call.arrived_at is not None:
            # The node's clock may have stood still while the handler ran.
            call.started_at = max(self._now() - frame.b * RUN_TIME_UNIT, call.arrived_at)
        self._end_call(frame.call_id, None).succeed(for_sending(frame.body))

    def _take_message(self, message: Message, argument: Any) -> None:
        if message is Message.LOG:
            log_received(argument)
        elif message is Message.VERSION:
            self._version = argument
        elif self._version < SOCKET_VERSION:
            self._on_message(self, Message.FAILED, (True, OTHER_VERSION))
            self._tell_to_stop()
        elif message is Message.TRACE:
            call_id, trace_id = argument
            if sent := self.calls.get(call_id):
                sent.call.trace_id = trace_id
        elif message is Message.TIMEOUT:
            call_id, timeout = argument
            if sent := self.calls.get(call_id):
                sent.route.start_timeout(sent.call, timeout)
        elif message is Message.COUNTERS:
            self._take_counters(*argument)
        elif message is Message.METRICS:
            self._take_metrics(argument)
        else:
            self._on_message(self, message, argument)

    def _take_counters(  # noqa: PLR0917 - the fields of a message
        self,
        waiting: Mapping[str, int],
        batches: Mapping[str, Any],
        owners: Sequence[int],
        loaded: Mapping[str, Any],
        client: ClientCounts,
        without_thread: int,
        lendable: int,
    ) -> None:
        self.client, self._without_thread, self._lendable = client, without_thread, lendable
        self.loaded = {name: LoadedStatistics(*counts) for name, counts in loaded.items()}
        for call_id in self._batch_owners:  # the time to stop only begins when nobody waits for its batch
            if self.cancelled.pop(call_id, None) is not None:
                self.cancelled[call_id] = trio.current_time()
        self._waiting_inside, self.batches, self._batch_owners = waiting, read_batches(batches), owners
        self._on_change(self)
        if self.stalled_since is not None and not self._claims.unclaimed:
            self._end_stall()


def cause_of_exit(code: int) -> str:
    """Return how a process has ended, as the rest of a sentence about it."""
    if code >= 0:
        return f"exited with code {code}"
    try:
        name = signal.Signals(-code).name
    except ValueError:  # most real-time signals have no name
        return f"was killed by signal {-code}"
    return f"was killed by {name}" + ", perhaps for lack of memory" * (name == "SIGKILL")
