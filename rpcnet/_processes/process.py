"""One worker process as its node sees it: its state, its socket, and the calls that it has not answered yet.

Only the methods of :class:`WorkerProcess` change its state. The supervisor (``supervisor.py``) decides when, and calls
a transition::

    STARTING --become_ready()--> READY --retire()--> STOPPING --it exits--> ENDED

While a process starts, it first *enters* its services, which runs their ``__enter__`` or ``__aenter__``
(``note_entered``). From then on, ``request_stop`` lets the process leave its services, and makes it STOPPING even if it
has never been READY. Before that, ``request_stop`` kills it. A process can exit or be killed in any state.

The node writes each call to the process's socket, where the call may wait for long. So each call also has a *claim*: a
serial number that the process must read before it starts the call (``claims.py``). The node can read the remaining
claims itself. It thereby *takes back* the calls that have not started, and can safely give them to another process.

Claims are read in their order, so the unanswered calls are the started ones, followed by the *backlog* of waiting ones.

In any state, a process can also *stall*, for example because a handler holds the GIL. The supervisor calls
``check_progress`` regularly, which finds these stages:

1. *Stalled* (``stalled_since``): the process had a backlog at two checks in a row, and has started no call in between.
   The supervisor may call ``take_back``, so that other processes of this node run the backlog.
2. *Frozen* (``is_frozen``): the stall has lasted for ``frozen_after`` seconds. If no other process can take the
   backlog, the supervisor may call ``give_back`` once (``has_given_back``), so that the callers try other nodes.
3. The stall ends when the process starts a call, sends a frame of a call, or reports its counters without a backlog.
   ``stalled_since`` is reset immediately, and the two flags at the next check.

A *job* is a call of a method with ``concurrency``. A *plain* call has a handler that is not async, and runs in a
thread. Calls with the same *key* are routed to the same process, which keeps the application's data for that key.

The rules of this file:

* A worker process runs in a POSIX session of its own. So Ctrl-C only reaches the node, which drains first, and the
  processes that a handler has started are killed together with their worker process.
* Anybody can read a command line, so settings and secrets go through the socket.
* A call counts as load until the worker process has answered it, even if the call was cancelled.
* When a worker process ends, its remaining answers are read first. The calls that it has not started end with
  :class:`NotStarted`, and the other calls with ``Unavailable``.
"""

from __future__ import annotations

import contextlib
import enum
import errno
import logging
import math
import os
import re
import signal
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import islice
from typing import IO, Any, NamedTuple, Protocol

import msgspec
import trio

from rpcnet._core.calls.calls import status_error_of
from rpcnet._core.calls.framing import CALL_WITH_METADATA, ITEM, RESULT, Frame, FrameKind
from rpcnet._core.codec.spliced import Spliced
from rpcnet._core.codec.typed_arrays import for_sending
from rpcnet._handlers.processes.app_metrics import Family
from rpcnet._net.rpc.call_stream import CallStream
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._services.code import Code, Stamps, has_changed
from rpcnet._services.loaded import LoadedStatistics
from rpcnet._util.tracebacks import without_traceback
from rpcnet.errors import ProtocolError, RpcNetError, StatusError, Unavailable
from rpcnet.services import MethodDefinition

from . import journals, open_files
from .adoption import AdoptedProcess, reap_group
from .claims import ClaimIssuer
from .counters import Batches, ClientCounts, Loaded, read_batches
from .described import Described
from .inspection import Inspector, LoopProbe
from .launching import Child, Launch
from .logs import log_received
from .passed_parts import pass_parts
from .process_socket import OTHER_VERSION, RUN_TIME_UNIT, SOCKET_VERSION, CallHeader, Message, ProcessSocket, message_of
from .socket_reader import SocketReader

log = logging.getLogger("rpcnet.node")
_CALL_IDS = 1 << 32
"""A frame has 32 bits for the id of a call, which is the call's claim modulo this number."""
_STATE = FrameKind.STATE  # a member of an enum is slower to look up
_STREAM_FRAMES = (ITEM, FrameKind.CREDIT)
"""The frames that belong to a stream, and do not end its call."""
_WARNING_INTERVAL = 60.0
_EXIT_TIMEOUT = 5.0
"""Seconds for which a worker process may live on after it has closed its socket without being asked to."""
_KILLED = -9
"""The exit code after SIGKILL."""
_OVERDUE = "was killed, because its task did not end within task_timeout"
_RAISED = re.compile(r"^  .*\n([\w.]+)(?=:|$)", re.MULTILINE)
"""Finds the class of an exception below its traceback."""


class NotStarted(RpcNetError):
    """The worker process has not started the call and never will, so another one can run it."""


class Route(NamedTuple):
    """A method of the worker processes, with what the node needs to send its calls."""

    service: str
    number: int
    """The number of the method in the handler table of the worker processes."""
    method: MethodDefinition
    is_unary: bool
    uses_threads: bool
    """Whether the handler is a plain function that runs in a thread of the worker process."""
    start_timeout: Callable[[IncomingCall, float], None]
    """Is called with a call and its timeout in seconds, when the process reports that the handler starts."""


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


class SentCall(msgspec.Struct, eq=False):
    """A call in a worker process. It is a *job* if its method has ``concurrency``."""

    process: WorkerProcess
    call_id: int
    """The id of the call on the socket of that process."""
    route: Route
    call: IncomingCall
    """The call as the node has received it from its caller."""
    response: UnaryResponse | CallStream
    sent_at: float


class State(enum.Enum):
    """The states of a worker process, in their order."""

    STARTING = "starting"
    READY = "ready"
    STOPPING = "stopping"
    ENDED = "ended"


class StopLimits(NamedTuple):
    """The seconds that a process gets for the steps of its stop, before it is killed."""

    around_services: float
    """For ending its handlers. It gets the same time again after its services, for its threads and exit handlers."""
    services: float | None
    """For the exit of its services; None if the whole stop must fit into ``around_services``."""


class KeeperOfProcesses(Protocol):
    """Decides which worker process has the key of an exclusive or stored value; see ``_assembly/handover.py``."""

    def add_process(self, process: WorkerProcess, names: Iterable[str]) -> None:
        """Give orders to a process from now on, about the keys that are handed over under these names."""

    def take_message(self, process: WorkerProcess, argument: Any) -> None:
        """Handle a ``Message.HANDOVER``."""

    def remove_process(self, process: WorkerProcess) -> None:
        """Release the keys of a process that has ended."""


class WorkerProcess:
    """A child process that runs handlers.

    Args:
        app: the name of the application.
        index: the number of the worker process in its pool. Its successor has the same index.
        window: bytes of results that a stream may buffer in the node.
        reader: reads the sockets of the process.
        on_message: takes the messages of the process that are for the supervisor.
        on_job_end: takes a job that the process has answered or has died with, and the job's error or None.
        on_change: is called when the load of the process has changed, after a stall has begun, and before a stall ends.
    """

    # The attributes with an immutable initial value are declared here, and the others in `__init__`.

    # Its life
    state = State.STARTING
    has_entered = False
    """Whether the process has entered its services."""
    ready_since: float | None = None
    """When the process became ready; None if it has never been ready."""
    not_ready: frozenset[str] = frozenset()
    """The services that the application has marked as not ready in this process."""
    needs_successor = False
    """Whether the process should be replaced, because it is frozen, or has reached its limit of calls or memory."""
    is_superseded = False
    """Whether its start was given up for a newer reload."""
    kill_at = math.inf
    """When the supervisor kills the process if it has not exited."""
    failure = ""
    """Why the process could not start, or why it has ended, as the rest of a sentence that begins with its name.

    :meth:`kill` sets it before the process has ended. If it is still empty at the end, the exit code supplies it.
    """
    is_misconfigured = False
    """Whether the cause of the failure is a setting, and not an error in the application."""
    lost: Sequence[Route] = ()
    """The method of each call that was running when the process ended."""
    _was_told_to_stop = False
    _stop_limits: StopLimits | None = None
    """The argument of :meth:`request_stop`, once that method has told the process to stop."""
    _version = 0
    """The ``SOCKET_VERSION`` that the process has reported."""
    _services: Sequence[Described] = ()
    """The services as the process has described them. They are only kept until it is ready."""
    _keeper: KeeperOfProcesses | None = None

    # Its code
    code: Code | None = None
    """What the process has imported; None until it is ready, or if it only has rpcnet's own services."""
    digest = 0
    """The digest of :attr:`code`; 0 without code."""
    stamps: Stamps | None = None
    """The ``stat`` summaries of the files that it has imported; None until it is ready, and once a file has changed."""

    # Its load
    last_call = 0
    """The pool's count of calls when this process last got a call. A smaller number means a longer rest."""
    least_time_left: float | None = None
    """The fewest seconds that any of its jobs had left until its deadline on arrival; None before its first job.

    The supervisor reads this to decide whether jobs could wait for the start of a successor.
    """
    _last_keyed_claim = 0
    """The claim of the latest call with a key; 0 if there has been none."""
    _plain_calls = 0
    """The number of unanswered calls whose handlers run in threads."""
    _without_thread = 0
    """How many of the plain calls need no thread at the moment, for example in middleware, as last reported."""
    _lendable = 0
    """How many of the plain calls would not keep a nested call from getting a thread, as last reported.

    A *nested* call is a call that a handler makes. It overtakes the queue for threads, and does not have to wait for
    the handlers that are themselves waiting for a call (``ThreadLimiter.lendable``).
    """
    _batch_owners: Sequence[int] = ()
    """The ids of the calls that run a batched handler on behalf of several calls, as last reported."""

    # Stalls
    stalled_since: float | None = None
    """Since when the process is known not to start its waiting calls; None if it is not stalled."""
    is_frozen = False
    """Whether the stall is so long that the process does not count as ready."""
    has_given_back = False
    """Whether its waiting calls went back to their callers since it has frozen. The supervisor does that only once."""
    _n_taken_back = 0
    """How many claims the node has ever taken back."""
    _n_started_at_check = 0
    """How many calls the process had started at the last :meth:`check_progress`."""
    _had_backlog_at_check = False
    """Whether calls were waiting for the process at the last :meth:`check_progress`."""
    _warned_at = -math.inf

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
        self.app = app
        self.index = index
        self._window = window
        self._reader = reader
        self._now = trio.lowlevel.current_clock().current_time
        self._on_message = on_message
        self._on_job_end = on_job_end
        self._on_change = on_change

        # These are set when the process is spawned.
        self._process: trio.Process | AdoptedProcess | None = None
        self._socket: ProcessSocket
        self._claims: ClaimIssuer
        self._journal: IO[bytes] | None = None
        """The file in which the process of an executor records the results and the deadlines of its tasks, or None.

        The file outlasts a crash, after which its content becomes the result of the call (``journals.py``).
        """
        self.inspector = Inspector()

        self.calls: dict[int, SentCall] = {}
        """The calls that the process has not answered, by id, in the order in which they were sent."""
        self.probe = LoopProbe(self.inspector, self.calls)
        self.jobs: dict[int, SentCall] = {}
        """The jobs among :attr:`calls`."""
        self.jobs_of: defaultdict[int | str, int] = defaultdict(int)
        """Counts each job twice: under its method (``Route.number``), and under its service (``Route.service``)."""
        self.cancelled: dict[int, float] = {}
        """When each cancelled call among :attr:`calls` was cancelled, by id, the earliest first."""

        # The statistics, as the process has last reported them.
        self._waiting_inside: Mapping[str, int] = {}
        """The number of calls that the process has claimed but that wait inside it, by service."""
        self.batches: Batches = {}
        self.client: ClientCounts = {}
        self.loaded: Loaded = {}
        self.store_counts: Sequence[float] = ()
        """The fields of ``StoreStatistics``; empty without stored values."""
        self.metrics: Sequence[Family] = ()
        """The application's own metrics."""
        self._metrics_arrived: trio.Event | None = None
        """Is set when the requested metrics arrive; None while no request is pending."""

    def __str__(self) -> str:
        """Return the name of the process for the log and for errors."""
        name = f"worker process {self.index}"
        if self.app:
            name += f" of {self.app}"
        if self.pid is not None:
            name += f" (pid {self.pid})"
        return name

    @property
    def pid(self) -> int | None:
        """Its process id, once it was spawned."""
        return None if self._process is None else self._process.pid

    @property
    def has_stopped_on_request(self) -> bool:
        """Whether it was told to stop, and has exited with code 0."""
        return self._was_told_to_stop and self.has_clean_exit

    @property
    def has_clean_exit(self) -> bool:
        """Whether it has exited with code 0."""
        return self._process is not None and self._process.returncode == 0

    def has_current_files(self) -> bool:
        """Return whether the files that the process has imported are unchanged, so that a successor can start too.

        Once a change was seen, the answer stays False, and the files are not examined again.
        """
        if self.stamps is not None and has_changed(self.stamps):
            self.stamps = None
        return self.stamps is not None

    # --- transitions

    def note_entered(self, services: Sequence[Described]) -> None:
        """Record that the process has entered its services."""
        self.has_entered = True
        self._services = services

    def begin(self, node: Mapping[str, object], keeper: KeeperOfProcesses | None) -> None:
        """Tell a process that has entered its services that its node runs, and let it open exclusive values."""
        self.tell(Message.NODE_RUNS, node)
        self._keeper = keeper
        if keeper is not None:
            keeper.add_process(self, [name for service in self._services for name in service.get("exclusive", ())])

    def become_ready(self, code: Sequence[Any] | None, stamps: Stamps) -> Sequence[Described]:
        """Let a starting process take calls, given the argument of ``Message.READY``, and return its services."""
        self.code = None if code is None else Code(*code)
        self.stamps = stamps
        self.digest = 0 if self.code is None else self.code.digest
        self.state = State.READY
        self.ready_since = trio.current_time()
        services = self._services
        self._services = ()
        return services

    def note_health(self, not_ready: Sequence[str]) -> None:
        """Record the services that its application has marked as not ready."""
        self.not_ready = frozenset(not_ready)

    def note_failure(self, reason: str, *, is_misconfigured: bool) -> None:
        """Record why the process cannot serve."""
        self.failure = reason
        self.is_misconfigured = is_misconfigured

    def reject(self, reason: str, *, is_misconfigured: bool = True) -> None:
        """Stop a process that has entered its services, but cannot serve. Its start counts as failed when it exits."""
        self.note_failure(reason, is_misconfigured=is_misconfigured)
        self._tell_to_stop()

    def supersede(self) -> None:
        """Kill a starting process, which does not count as a failed start."""
        self.is_superseded = True
        self.kill("was given up for a newer reload")

    def request_successor(self) -> bool:
        """Mark a ready process for replacement. Return False if it is not ready, or was marked already."""
        if self.state is not State.READY or self.needs_successor:
            return False
        self.needs_successor = True
        return True

    def retire(self) -> bool:
        """Give a ready process no more calls, and let it finish its running calls. Return False if it was not ready."""
        if self.state is not State.READY:
            return False
        self.state = State.STOPPING
        self.tell(Message.DRAIN)
        return True

    def request_stop(self, limits: StopLimits) -> bool:
        """Tell the process to leave its services and exit, or kill it if it has not entered them.

        Returns:
            Whether the process was told now. False if it was killed, or was told earlier.
        """
        if not self.has_entered:
            self.kill("was not needed any more")
        elif not self._was_told_to_stop:
            self.state = State.STOPPING
            self._stop_limits = limits
            self.limit_life(limits.around_services)
            self._tell_to_stop()
            return True
        return False

    def _tell_to_stop(self) -> None:
        self._was_told_to_stop = True
        self.tell(Message.STOP, None if self._stop_limits is None else self._stop_limits.services)

    def _note_stop_step(self, *, is_leaving: bool) -> None:
        """Give the next step of the stop its time, because the process begins or has ended to leave its services."""
        limits = self._stop_limits
        if limits is not None and limits.services is not None:
            seconds = limits.services if is_leaving else limits.around_services
            self.kill_at = trio.current_time() + seconds

    def limit_life(self, seconds: float) -> None:
        """Set :attr:`kill_at` to some seconds from now, unless it is earlier."""
        self.kill_at = min(self.kill_at, trio.current_time() + seconds)

    # --- its life

    async def run(self, launch: Launch, settings: Mapping[str, object], reap: Callable[[int], None]) -> None:
        """Spawn the process, and serve its socket until it has ended. Cancelling kills it.

        Args:
            launch: how to spawn the process.
            settings: the argument of ``Message.START``.
            reap: tells ``reaper.py`` which process groups to kill if the node dies. It takes the id of a group to add
                the group, and the negated id to remove it.
        """
        with contextlib.ExitStack() as stack:
            try:
                async with launch.start_lock():
                    process, log_socket = await self._spawn(launch, stack)
            except OSError as error:
                self.state = State.ENDED
                self.failure = f"could not be spawned: {error}"
                if error.errno == errno.EMFILE:
                    self.failure += f"; {open_files.ADVICE}"
                return
            # Register the process before it gets its settings. If the node dies earlier, the process exits by itself.
            reap(process.pid)
            try:
                if self.failure:  # it was killed while it was spawned
                    return
                abilities = {"version": SOCKET_VERSION, "stops_failed_start": True}
                self.tell(Message.START, {**settings, **abilities})
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._socket.keep_sending)
                    nursery.start_soon(self._receive, self._socket)
                    nursery.start_soon(self._receive, log_socket)
                    await process.wait()
                    nursery.cancel_scope.cancel()
            finally:
                # However the process has ended, kill its subprocesses, and read its last log records and answers.
                self._kill_group()
                with trio.CancelScope(shield=True):
                    code = await process.wait()
                    await reap_group(process.pid)  # This collects the zombies of the killed subprocesses.
                reap(-process.pid)
                with contextlib.suppress(ProtocolError):
                    log_socket.receive_rest(self._take)
                    self._socket.receive_rest(self._take)
                self._end(code, settings["name"])

    async def _spawn(
        self, launch: Launch, stack: contextlib.ExitStack
    ) -> tuple[trio.Process | AdoptedProcess, ProcessSocket]:
        """Start the process, and return it together with the socket of its log. The stack closes the descriptors."""
        # A `Child` has the sockets and pipes of one process. The launch has one if it has spawned the process early.
        child = launch.child or Child(has_journal=launch.has_journal)
        stack.enter_context(contextlib.closing(child))
        self._journal = child.journal
        self._socket = ProcessSocket(child.calls, waits=False)
        self._claims = child.claims
        self.inspector.open(child.inspection, stack)
        # This socket carries the descriptors of large arguments in shared memory; see `passed_parts.py`.
        child.parts.settimeout(0)
        self._parts_socket = child.parts
        self._process = await child.start(launch)
        return self._process, ProcessSocket(child.log, waits=False)

    async def _receive(self, sock: ProcessSocket) -> None:
        """Read a socket until it ends. This task is cancelled when the process exits."""
        try:
            await self._reader.keep_receiving(sock, self._take)
        except ProtocolError as error:
            self.kill(f"wrote something else to its socket: {error}")
        # The socket usually ends because the process exits, or was just killed. If so, this sleep is cancelled.
        await trio.sleep(_EXIT_TIMEOUT)
        if not self._was_told_to_stop:
            self.kill("closed its socket")

    def tell(self, message: Message, argument: object = None) -> None:
        """Send a message to a process that was spawned."""
        self._socket.tell(message, argument)

    def kill(self, reason: str) -> None:
        """Kill the process and its subprocesses. The reason becomes :attr:`failure`, unless there is an earlier one."""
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
        """Record the exit of the process, given its exit code and the node's name, and end all its calls."""
        self.state = State.ENDED
        if self.failure == _OVERDUE and code != _KILLED:
            self.failure = ""  # The process had already ended for another reason when the node tried to kill it.
        has_timed_out = self.failure == _OVERDUE
        self.failure = self.failure or cause_of_exit(code)
        if self._keeper is not None:
            self._keeper.remove_process(self)
        self.take_back()  # This ends the calls that have not started. All calls that remain were running.
        self._take_metrics(None)  # wakes the tasks in `fetch_metrics`
        cause = self.failure.partition(":")[0]  # the rest can be a traceback, which is only for the log
        self.lost = [sent.route for sent in self.calls.values()]
        for call_id in list(self.calls):
            error = Unavailable(f"{self} {cause} (on {node})")
            result = None
            if self._journal is not None and len(self.lost) == 1:
                # The call succeeds with what the journal has, so that the executor keeps the finished results. The
                # process of an executor runs one call at a time, so the journal belongs to this call.
                result = journals.as_result(self._journal, error.message, has_timed_out=has_timed_out)
            if result is not None:
                self._end_call(call_id, error).succeed(result)
            else:
                self._end_call(call_id, error).fail(error)

    async def fetch_metrics(self) -> None:
        """Ask the process to update :attr:`metrics`, unless a request is pending, and wait for that. A checkpoint."""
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
        """Send a call to the process; return None if too many calls or bytes already wait for the process.

        Args:
            route: the method.
            header: returns the header for the call and its claim.
            call: has the encoded arguments and the key.
            room: how many bytes may wait to be sent.
        """
        # The ids wrap around, so skip any id that a very old call, such as a stream, still uses.
        while (self._claims.issued + 1) % _CALL_IDS in self.calls:
            self._claims.issued += 1
        claim = None if self._socket.unsent_bytes > room else self._claims.issue()
        if claim is None:
            return None
        call_id = claim % _CALL_IDS
        key = 0
        if call.affinity is not None:
            # The frame has one 32-bit field for two numbers: the hash of the key (`key_bucket`), and how crowded a
            # process must be for the call to go to another one (`spill_over`).
            key_bucket, spill_over = call.affinity
            key = key_bucket << 16 | spill_over
            # `issued` is now the claim of this call. `has_keyed_backlog` checks whether the process has read it.
            self._last_keyed_claim = self._claims.issued
            call.process = self
        prefix = header(call, claim).encode()
        request: object = call.body
        if type(request) is Spliced:  # Parts of the arguments are in shared memory, and are passed as descriptors.
            kind, body = pass_parts(self._parts_socket, prefix, request)
            self._socket.send(kind, call_id, route.number, key, body)
        else:
            self._socket.send(CALL_WITH_METADATA, call_id, route.number, key, call.body, prefix=prefix)
        response: UnaryResponse | CallStream
        if route.is_unary:
            response = UnaryResponse()
        else:
            # The credit for the call's stream of requests is 0 until the process grants some; see `_take`.
            response = self._socket.open_stream(call_id, credit=0, window=self._window)
        sent = self.calls[call_id] = SentCall(self, call_id, route, call, response, self._now())
        if route.method.concurrency is not None:
            self.jobs[call_id] = sent
            self.least_time_left = min(self.least_time_left or math.inf, call.deadline - sent.sent_at)
        self._count(route, 1)
        return sent

    def _count(self, route: Route, change: int) -> None:
        """Update the counters of the load. The change is 1 for a call that was sent, and -1 for one that has ended."""
        if route.uses_threads:
            self._plain_calls += change
        if route.method.concurrency is not None:
            self.jobs_of[route.number] += change
            self.jobs_of[route.service] += change
        self._on_change(self)

    def busy_threads(self, route: Route) -> int:
        """Return the number of calls that have a thread or wait for one, and so are ahead of a new call of a method."""
        busy = self._plain_calls - self._without_thread
        # A job waits at its caller until this node offers it a slot, and it may be a nested call (one that a handler
        # makes). A nested call overtakes some of the plain calls, so these are not ahead of the job.
        if route.method.concurrency:
            busy -= self._lendable
        return max(busy, 0)  # the reported numbers may be out of date

    def hand_back(self, elsewhere: Sequence[str] | None, seconds: float) -> None:
        """Tell the process that the node drains, so that it returns calls that can run elsewhere to their callers.

        ``ActiveCalls.hand_back`` explains the arguments.
        """
        if self.has_entered:
            self.tell(Message.DRAIN, [elsewhere, seconds])

    def cancel(self, call_id: int) -> None:
        """Cancel the handler of a call that has not ended."""
        self.cancelled[call_id] = trio.current_time()
        self._socket.send(FrameKind.CANCEL, call_id)

    def has_overdue_handler(self, cancelled_before: float) -> bool:
        """Return whether a call that was cancelled before the given time is still running.

        A call that runs a batch does not count, because it must go on for the other calls in that batch.
        """
        for call_id, cancelled_at in self.cancelled.items():
            if call_id not in self._batch_owners:
                return cancelled_at <= cancelled_before  # The other calls were cancelled later.
        return False

    @property
    def has_backlog(self) -> bool:
        """Whether there are calls that the process has not started."""
        return bool(self.calls) and self._claims.unclaimed > 0

    @property
    def owns_keys(self) -> bool:
        """Whether the process has ever had a call with a key."""
        return self._last_keyed_claim > 0

    @property
    def has_keyed_backlog(self) -> bool:
        """Whether there are calls with a key that the process has not started."""
        last_read_claim = self._claims.issued - self._claims.unclaimed
        return self._last_keyed_claim > last_read_claim

    def waiting_calls(self) -> Counter[str]:
        """Return, by service, how many calls the process has not started, or has last reported as waiting inside it."""
        if not self.calls:
            return Counter()
        # Claims are read in their order, so the unclaimed calls are the newest calls.
        unclaimed = islice(reversed(self.calls.values()), self._claims.unclaimed)
        return Counter(sent.route.service for sent in unclaimed) + Counter(self._waiting_inside)

    def forwarded(self) -> list[tuple[IncomingCall, int, bool]]:
        """Return each unanswered call, with its id in the process and whether the process has started it."""
        # Claims are read in their order, so the started calls are the oldest calls.
        n_started = len(self.calls) - self._claims.unclaimed if self.calls else 0
        return [
            (sent.call, call_id, position < n_started) for position, (call_id, sent) in enumerate(self.calls.items())
        ]

    def check_progress(self, now: float, frozen_after: float) -> float:
        """Detect the start or the end of a stall. Return for how many seconds the process has been stalled, or 0.

        A stall begins if calls were already waiting at the previous check, and the process has started none since.

        Args:
            now: the time.
            frozen_after: the seconds of a stall after which the process is frozen.
        """
        unclaimed = self._claims.unclaimed
        # Each claim that has left the pipe was either read by the process, or taken back by the node.
        n_started = self._claims.issued - unclaimed - self._n_taken_back
        has_progressed = n_started != self._n_started_at_check
        had_backlog = self._had_backlog_at_check
        self._n_started_at_check = n_started
        self._had_backlog_at_check = unclaimed > 0
        if has_progressed:
            self._end_stall()
        elif unclaimed and had_backlog and self.stalled_since is None:
            self.stalled_since = now
            self._on_change(self)

        seconds = 0.0 if self.stalled_since is None else now - self.stalled_since
        self.is_frozen = seconds >= frozen_after
        if not self.is_frozen:
            self.has_given_back = False
        if self.is_frozen and self.calls and now >= self._warned_at + _WARNING_INTERVAL:
            self._warned_at = now
            log.warning("%s starts no calls: a handler holds the GIL or blocks its event loop", self)
        return seconds

    def _end_stall(self) -> None:
        if self.stalled_since is not None:
            # The order matters: `PoolTakers.on_change` only discards its lists of processes if it sees this process as
            # stalled. It builds the new lists later, when they are needed.
            self._on_change(self)
            self.stalled_since = None

    def give_back(self) -> None:
        """Return the waiting calls of a frozen process to their callers."""
        self.has_given_back = True
        self.take_back(lambda: Unavailable(f"{self} is blocked, and no other is ready", never_ran=True))

    @property
    def has_started_calls(self) -> bool:
        """Whether the process has started a call that it has not answered."""
        return len(self.calls) > self._claims.unclaimed

    def take_back(self, error: Callable[[], RpcNetError] = NotStarted) -> None:
        """End the calls that the process has not started, each with a new error from the given factory.

        The process still has the frames of these calls, and refuses them when it runs again. That answer ends its
        stall.
        """
        for claim in self._claims.take_back():
            self._n_taken_back += 1
            call_id = claim % _CALL_IDS
            if call_id in self.calls:
                self._forget(call_id).fail(error())

    def _forget(self, call_id: int) -> UnaryResponse | CallStream:
        """Remove a call from the load of the process, and return its response, which the caller must end."""
        self.cancelled.pop(call_id, None)
        self.jobs.pop(call_id, None)
        sent = self.calls.pop(call_id)
        if sent.call.process is self:
            sent.call.process = None
        self._count(sent.route, -1)
        return sent.response

    def _end_call(self, call_id: int, error: StatusError | None) -> UnaryResponse | CallStream:
        """Like :meth:`_forget`, but for a call that has run, so the outcome of a job is reported."""
        if call_id in self.jobs:
            self._on_job_end(self, self.jobs[call_id], error)
        return self._forget(call_id)

    # --- what the process sends

    def _take(self, frames: list[Frame]) -> None:
        """Handle the frames that have arrived from the process."""
        for frame in frames:
            kind = frame.kind
            if kind == _STATE:
                self._take_message(*message_of(frame))
                continue
            self._end_stall()  # Any frame of a call shows that the process runs.
            sent = self.calls.get(frame.call_id)
            if sent is None:
                continue  # The call was taken back.
            if kind == RESULT:
                self._take_result(sent.call, frame)
            elif kind not in _STREAM_FRAMES:
                error = status_error_of(frame)
                self._end_call(frame.call_id, error).fail(error)
            elif isinstance(sent.response, UnaryResponse):
                raise ProtocolError(f"{FrameKind(kind).name} frame for a unary call")
            elif kind == ITEM:
                sent.response.put(frame.body)
            else:
                sent.response.grant(frame.b)  # credit for more requests

    def _take_result(self, call: IncomingCall, frame: Frame) -> None:
        """End a call with its result, and record which version of the code has computed it."""
        call.code = self.digest
        # The field `b` is the run time of the handler, or 0 if that is unknown.
        if frame.b and call.arrived_at is not None:
            # The node's clock may have stood still while the handler ran, so the computed start could lie before the
            # arrival.
            call.mark_started(max(self._now() - frame.b * RUN_TIME_UNIT, call.arrived_at))
        self._end_call(frame.call_id, None).succeed(for_sending(frame.body))

    def _take_message(self, message: Message, argument: Any) -> None:
        """Handle a message about the process, or pass it on to the supervisor."""
        if message is Message.LOG:
            log_received(argument)
        elif message is Message.VERSION:
            self._version = argument
        elif self._version < SOCKET_VERSION:
            # The process has an older rpcnet than the node. It fails to start, and `True` blames the configuration.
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
        elif message is Message.HANDOVER and self._keeper is not None:
            self._keeper.take_message(self, argument)
        elif message is Message.STOP:
            self._note_stop_step(is_leaving=argument)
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
        store: Sequence[float] = (),
    ) -> None:
        """Take the argument of ``Message.COUNTERS``."""
        self.store_counts = store
        self.client = client
        self._without_thread = without_thread
        self._lendable = lendable
        self.loaded = {name: LoadedStatistics(*counts) for name, counts in loaded.items()}
        # `has_overdue_handler` measures how long a cancelled call takes to stop. A call that runs a batch for other
        # calls cannot stop before that batch ends, so its measurement starts again now. `_batch_owners` is still from
        # the previous report, whose batches may have run until now. Removing and adding keeps the dict sorted by time.
        for call_id in self._batch_owners:
            if self.cancelled.pop(call_id, None) is not None:
                self.cancelled[call_id] = trio.current_time()
        self._waiting_inside = waiting
        self.batches = read_batches(batches)
        self._batch_owners = owners
        self._on_change(self)
        if self.stalled_since is not None and not self._claims.unclaimed:
            self._end_stall()  # The process runs, and no call waits for it.


def why_not_started(process: WorkerProcess | None) -> str:
    """Describe a failed start for a caller. The traceback and the text of an exception are only for the log."""
    if process is None:
        return "a new worker process was not started"
    if process.is_misconfigured:
        return f"the new {process} cannot start: {process.failure}"
    if "\n" not in process.failure:  # There is no traceback, only a phrase such as "exited with code 1".
        return f"the new {process} {process.failure}"
    classes = _RAISED.findall(process.failure)  # In a chain of exceptions, the last one has ended the start.
    raised = classes[-1] if classes else "an exception"
    return f"the new {process} has failed with {raised}, whose traceback is in the node's log"


def cause_of_exit(code: int) -> str:
    """Return how a process has ended, as the rest of a sentence about it."""
    if code >= 0:
        return f"exited with code {code}"
    try:
        name = signal.Signals(-code).name
    except ValueError:  # most real-time signals have no name
        return f"was killed by signal {-code}"
    if name == "SIGKILL":
        return "was killed by SIGKILL, perhaps for lack of memory"
    return f"was killed by {name}"
