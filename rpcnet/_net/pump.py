"""The pump of a UDP port: reads its datagrams, sends its output and runs the timer of QUIC.

Each ``Endpoint`` has one pump. The QUIC connections of a port are state machines that do nothing on their own, so the
pump drives them. It has three jobs: the *reader* takes datagrams from the socket, a *burst* of them at a time; the
*flusher* sends what has been written; and the *timer* lets QUIC retransmit and time out. The output comes from
*sessions*, the objects that make or answer the calls on one connection.

An *iteration* is one pass of Trio's scheduler. An iteration or a system call costs more than a short call does, so a
server handles a whole burst of calls in one task and one iteration::

    await pump.wait_and_read()  # reads a burst, and queues its calls; the pump is now *busy*
    ...  # handlers run, and their sessions collect the answers (`add_writer`)
    pump.finish()  # no longer busy; one flush sends all the answers, in shared packets

The rules for reading:

* Only one task reads at a time, and that task has the *reading role*. By default it is the pump's own reader task.
  While calls flow, the task that runs the handlers takes the role (``take_reading``), and later gives it back.
* Membership (gossip) and QUIC share the port; the first byte of a datagram tells them apart. Membership datagrams are
  delivered before the sessions get QUIC's events, so that the answer to a gossip ping never waits for a handler.

The rules for writing:

* Output waits in two places: in the sessions (``_writers``), and then in QUIC (``_quic_dirty``). A *flush* moves it
  from the sessions to QUIC, and from QUIC to the socket.
* Who flushes, and when::

    the pump is not busy                  the flusher, which the first write wakes
    busy, and a session has written       `finish` itself
    busy, and only QUIC has output        the flusher, which `finish` wakes
    busy, and `expect_writers` is called  the flusher, which `finish` wakes and tells to wait one more iteration

Other rules:

* If Trio runs as the guest of another event loop (the *host*), callbacks of that loop read, flush and run the timer,
  instead of three Trio tasks (``host_loop.py``).
* One timer serves all connections; nothing polls.
* Ctrl-C interrupts the application's code, never the pump. The tasks of a node are protected from it, so that the node
  can still tell its peers that it is leaving.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable
from functools import cache, partial
from threading import get_ident
from typing import Any, Protocol

import attrs
import trio
from trio.lowlevel import Abort, RaiseCancelT, current_task, enable_ki_protection, reschedule, wait_task_rescheduled

from rpcnet._net.quic.endpoint import QuicEndpoint, QuicLink
from rpcnet._net.rpc.expiries import Expiries
from rpcnet._net.security.health_datagrams import QUESTION_TYPE
from rpcnet._net.security.sealing import Sealer
from rpcnet._net.udp.deadline_timer import DeadlineTimer
from rpcnet._net.udp.unknown_sources import UnknownSourceLimiter
from rpcnet._services.code import Code
from rpcnet._util.bounded_dict import BoundedDict
from rpcnet._util.by_fields import ByFields

from .callback_loop import CallbackLoop
from .host_loop import HostedPort, WatchablePort, host_loop
from .ports import Address, DatagramPort

DatagramSink = Callable[[bytes, Address, float], None]
"""Takes a decrypted membership datagram, its source and when it was read; must not raise."""
RefusalSink = Callable[[Address, float], None]
"""Takes an address at which nothing listens, and when that was read; must not raise."""

# The first byte of a datagram. QUIC always sets its "fixed bit". Membership datagrams are sealed (encrypted), and
# begin with a byte in a range that has this bit clear.
_QUIC_FIXED_BIT = 0x40
_SEALED_FIRST = 0x20
_SEALED_LAST = 0x3F
_LARGE_BLOCK = 8 << 20  # See `_keep_freed_memory`.
_MIN_BURST = 4
_MAX_BURST = 64
"""The number of datagrams in a burst adapts to the traffic, between ``_MIN_BURST`` and this number."""
_MAX_DROPPED = 512
"""How many dropped datagrams a burst may read in addition to its usual size."""
_MAX_BEFORE_START = 1024
"""How many QUIC datagrams a starting server keeps until it can process them."""
_MAX_STARTING = 1024  # The size of `PortPump.starting_at`.
_MAX_KNOWN_CODE = 64  # The size of `PortPump.known_code`.
_STARTING = b"\x1e"
"""The answer of a starting server to the first packet of a connection. Anyone can forge it; see docs/protocol.md."""
_FIRST_PACKET_BYTES = 1200
"""The least size of the datagram that begins a QUIC connection (RFC 9000, 14.1)."""


class Writer(Protocol):
    """A session that collects its output until the pump flushes."""

    def write_out(self) -> None:
        """Pass all collected output to QUIC."""

    def take_only_output(self) -> tuple[QuicLink, int, bytes] | None:
        """Hand the output to the pump, as ``(link, stream id, data)``, so that the pump can send it on a fast path.

        Returns None, and keeps the output, if the output is long or belongs to several streams.
        """


@attrs.frozen(eq=False, repr=False)
class PumpStatistics(ByFields):
    """Counters of a pump since it was created."""

    datagrams_read: int
    """Datagrams read from the port."""
    datagrams_dropped: int
    """Datagrams that are neither QUIC, nor membership, nor a health check of this cluster."""
    strangers_dropped: int
    """Datagrams of unknown sources that were dropped unread because too many arrived."""
    flushes: int
    """How often the output that had been collected was sent."""


@cache  # Once is enough. A second block would come from the kept memory, and would have to be filled with zeros.
def _keep_freed_memory() -> None:
    """Let the C library keep the memory of long messages for the next ones.

    By default, glibc returns such memory to the system and fetches it again, page by page. But once a large block has
    been freed, glibc keeps up to twice the size of that block. So this function allocates and frees one.
    """
    bytes(_LARGE_BLOCK)  # never written, so it takes no memory


class Corkable:
    """Output that can be held back, as with ``TCP_CORK``, so that the writes of one task share a flush.

    So that ``busy`` has a single owner, only this file assigns it; other files call :attr:`cork` and :attr:`uncork`.
    These two run for every call, so they are ``partial`` objects, which are faster than methods because they need no
    Python frame.
    """

    def __init__(self) -> None:
        self.busy: bool = False
        """True while a task processes input and will flush afterwards; writers then need not wake the flusher."""
        self.cork: Callable[[], None] = partial(setattr, self, "busy", True)  # noqa: FBT003 - the value
        """Sets :attr:`busy`. The caller must make sure that a flush follows."""
        self.uncork: Callable[[], None] = partial(setattr, self, "busy", False)  # noqa: FBT003 - the value
        """Clears :attr:`busy` without flushing, for a caller that knows that a flush follows."""


class PortPump(Corkable):
    """Moves datagrams between a port, QUIC and membership.

    Args:
        port: the UDP port, real or simulated.
        quic: all QUIC connections of the port.
        sealer: encrypts (*seals*) and decrypts membership datagrams.
        on_membership: takes decrypted datagrams.
        on_refused: takes addresses that the network reports as not listening; None to ignore them.
        connected: returns the addresses of the peers that this side has dialled or verified; these are never limited.

    The reading role goes through these states, as 1 -> 2 -> 1 or as 1 -> 2 -> 3 -> 1::

      state                                           _offering_reader  _role_is_taken  ended by
      1. the pump's own reader reads                  None              False           the end of a burst
      2. that reader offers the role, in `on_calls`   its task          False           `take_reading`, or return
      3. another task reads, and that reader sleeps   its task          True            `release_reading`

    The pump is the one object that all sessions of a port share. So it also holds some shared state that it does not
    use itself: ``expiries``, ``code_watchers``, ``known_code`` and ``explain``.
    """

    __slots__ = ("_port", "_quic", "_quic_dirty", "_timer", "_writers")  # Slots make the busiest attributes faster.

    busy: bool
    flushed_at: float = -math.inf
    """When QUIC's output was last sent. Data in either direction causes output, because QUIC acknowledges it."""
    on_flush: Callable[[], None] | None = None
    """Called whenever ``flushed_at`` is set. None while nobody waits for that, which saves each flush a call."""

    def __init__(
        self,
        port: DatagramPort,
        quic: QuicEndpoint,
        sealer: Sealer,
        on_membership: DatagramSink,
        on_refused: RefusalSink | None = None,
        *,
        connected: Callable[[], Iterable[Address]] = tuple,
    ) -> None:
        super().__init__()
        self._port = port
        self._quic = quic
        self._sealer = sealer
        self._on_membership = on_membership
        self._on_refused = on_refused
        self._writers: list[Writer] = []
        self._quic_dirty = False
        """Whether QUIC has packets to send, such as acknowledgements, or data that a writer has passed to it."""
        self._before_start: deque[tuple[bytes, Address]] = deque(maxlen=_MAX_BEFORE_START)
        self.starting_at: BoundedDict[Address, float] = BoundedDict(_MAX_STARTING)
        """When a dialled address last said that its server is starting."""
        self._unknown_sources = UnknownSourceLimiter(connected, quic.awaits)
        self._burst = _MIN_BURST  # How many datagrams the next burst may read.
        self._is_crowded = False  # Whether more datagrams wait than the largest burst reads.
        self._read = 0  # This and the next two are counters for `statistics`.
        self._dropped = 0
        self._flushes = 0
        self._role_is_taken = False
        self._offering_reader: trio.lowlevel.Task | None = None
        self._parked_flusher: trio.lowlevel.Task | None = None  # The flusher, while it sleeps.
        self._expects_writers = False
        """Set by :meth:`expect_writers`. The next :meth:`finish` clears it, and sets ``_flusher_must_wait``."""
        self._flusher_must_wait = False
        """Whether the flusher is to wait one more iteration before its next flush. The flusher clears it."""
        self._timer: DeadlineTimer | HostedPort = DeadlineTimer(quic.next_timer, self._on_timer)
        self._hosted: HostedPort | None = None
        self._serving = trio.CancelScope()  # Surrounds the tasks that serve the current socket; `rebind` cancels it.
        self.thread: int = get_ident()
        """The thread of the Trio run that the port belongs to."""
        self.expiries: Expiries = Expiries()
        """The timer for the calls and connections of the port."""
        self.code_watchers: dict[Callable[[Any, int], None], None] = {}
        """A callback for each running scatter (a call to many servers). For each result, it gets the ``ClientSession``
        and the digest of the server's application code, to notice different versions; see ``scatter/code.py``."""
        self.known_code: BoundedDict[int, Code] = BoundedDict(_MAX_KNOWN_CODE)
        """The descriptions of servers' code that scatters have fetched, by digest."""
        self.clock: trio.abc.Clock = trio.lowlevel.current_clock()
        """Tells the time as ``trio.current_time`` does, three times as fast."""
        self.now: float = self.clock.current_time()
        """When the latest burst was read or the timer last fired, in Trio time."""
        self.after_reading: list[Callable[[], None]] | None = None
        """Functions to call at the end of the current burst, so that they share its flush; None between bursts."""
        self.on_calls: Callable[[], None] | None = None
        """Called by the pump's own reader after a burst, so that the RPC server can wake a task to run handlers."""
        self.answer_health: Callable[[bytes], bytes | None] = lambda _: None
        """Returns the answer to a health check that came as a datagram; None for no answer."""
        self.explain: Callable[[str], str] | None = getattr(port, "explain", None)
        """Adds the state of the relay to the message of a failed connection; None if the port is not a tunnel."""
        quic.on_dirty = self._on_quic_dirty

    def statistics(self) -> PumpStatistics:
        return PumpStatistics(
            datagrams_read=self._read + self._quic.read_directly,
            datagrams_dropped=self._dropped,
            strangers_dropped=self._unknown_sources.dropped,
            flushes=self._flushes,
        )

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve the port until cancelled."""
        _keep_freed_memory()
        while True:  # Each iteration serves one socket; `rebind` begins the next iteration.
            with trio.CancelScope() as self._serving:
                await self._serve_socket(task_status)
            task_status = trio.TASK_STATUS_IGNORED

    def rebind(self) -> None:
        """Move a real UDP port to a new port number, if one is free. Only for a client, whose number nobody needs."""
        rebind: Callable[[], None] | None = getattr(self._port, "rebind", None)
        if rebind is not None:
            self._serving.cancel()  # First, so that no task waits for the old socket when it is closed.
            rebind()

    async def _serve_socket(self, task_status: trio.TaskStatus[None]) -> None:
        """Run the reader, the flusher and the timer for the current socket, as tasks or as callbacks of the host."""
        self._hosted = hosted = self._start_in_host()
        try:
            async with trio.open_nursery() as nursery:
                if hosted is None:
                    nursery.start_soon(self._read_by_default, name="rpcnet port reader")
                    nursery.start_soon(self._flush_on_request, name="rpcnet port flusher")
                else:
                    self._timer = hosted
                nursery.start_soon(self._timer.run, name="rpcnet port timer")
                if self._before_start:
                    self._deliver_kept()
                task_status.started()
        finally:
            if hosted is not None:
                hosted.stop()

    def _start_in_host(self) -> HostedPort | None:
        """Let the loop around Trio serve the port; return None if there is none, or it cannot."""
        loop = host_loop.get()
        port = self._port
        if loop is None or not isinstance(port, WatchablePort):
            return None
        hosted = HostedPort(
            loop,
            port,
            read=self._read_in_host,
            flush=self._flush_if_needed,
            due=self._quic.next_timer,
            fire=self._on_timer,
        )
        return hosted if hosted.start(is_asyncio=not isinstance(loop, CallbackLoop)) else None

    def _read_in_host(self) -> None:
        """Read a burst and flush, as the callback of the host for a readable socket."""
        self.busy = True
        self.read_burst()
        if self.on_calls is not None:
            self.on_calls()  # This precedes `finish`, so that the handlers are scheduled before the flush.
        self.finish()

    async def answer_health_checks(self) -> None:
        """Serve the port of a server that is still starting, until cancelled.

        Health checks are answered. QUIC datagrams are not processed yet, but the latest ones are kept for :meth:`run`,
        and a client that begins a connection is told that the server is starting.
        """
        while True:
            await self._port.wait_readable()
            for _ in range(_MAX_BURST):
                datagram = self._port.receive()
                if datagram is None:
                    break
                data, source = datagram
                if data and data[0] & _QUIC_FIXED_BIT:
                    self._before_start.append(datagram)
                    if len(data) >= _FIRST_PACKET_BYTES:
                        self._port.send([(_STARTING, source)])
                else:
                    self._receive_other(data, source)

    def note_dial(self, address: Address) -> None:
        """Note that an address was dialled, so that it may report that its server is starting.

        Only this method adds addresses to ``starting_at``, with minus infinity for "has not reported yet". So forged
        reports from other addresses cannot push the dialled addresses out of that bounded table.
        """
        self.starting_at.renew(address, self.starting_at.get(address, -math.inf))

    def _deliver_kept(self) -> None:
        """Pass the datagrams that arrived while the server was starting to QUIC."""
        self.now = now = self.clock.current_time()
        while self._before_start:
            self._quic.receive(*self._before_start.popleft(), now)
        self._quic.settle(now)  # Pass the resulting events to the sessions.
        self.finish()

    # --- reading

    async def wait_and_read(self) -> None:
        """Wait until the port is readable, then read and deliver a burst; only for the holder of the reading role.

        A checkpoint. Afterwards the pump is busy: the caller processes the input and calls :meth:`finish`.
        """
        await self._port.wait_readable()
        self.busy = True
        self.read_burst()

    def finish(self) -> None:
        """Stop being busy, and send what was written meanwhile, or leave that to the flusher."""
        self.busy = False
        if self._expects_writers:
            self._expects_writers = False
            self._flusher_must_wait = True
            self._wake_flusher()
        elif self._writers:
            self.flush()
        elif self._quic_dirty:
            self._wake_flusher()  # Only QUIC's own output waits, which may yet share a packet with the next write.
        if self._quic.next_due < self._timer.at:  # QUIC now needs its timer earlier than the timer is set.
            self._timer.rearm()

    def read_burst(self) -> None:
        """Read one burst of datagrams, and deliver them to membership and QUIC."""
        self.now = now = self.clock.current_time()
        after: list[Callable[[], None]] = []
        self.after_reading = after
        # The native engine reads the packets of open connections from the socket by itself, and returns whether more
        # may be left to read. Any other engine reads nothing here, and returns True. Only `_read_others` clears
        # `_is_crowded`, so it must also run once after a flood has ended.
        has_other_datagrams = self._quic.read_open(now)
        if has_other_datagrams or self._is_crowded:
            self._read_others(now)
        self._quic.settle(now)  # Pass the events of this burst to the sessions.
        self.after_reading = None
        for function in after:
            function()
        # Reports of closed ports come last, because a packet in this burst may have shown that the peer is alive.
        if self._on_refused is not None:
            for address in self._port.refused():
                self._on_refused(address, now)

    def _read_others(self, now: float) -> None:
        """Read the datagrams that QUIC has not read by itself, and route each one by its first byte."""
        # `held` is the queue of datagrams that the native engine has taken from the socket, and left to this loop. They
        # must all be handled now, whatever the limit, because they no longer make the socket readable. `receive` first
        # empties that queue, then returns further datagrams from the socket, and then None.
        receive = self._quic.reader(now)
        quic_receive = self._quic.receive
        held = self._quic.held
        is_crowded = self._is_crowded
        admits = self._unknown_sources.admits
        if is_crowded:  # More datagrams wait than a burst reads, so rate-limit the unknown sources.
            self._unknown_sources.begin(now)
        count = 0
        limit = self._burst
        highest_limit = self._burst + _MAX_DROPPED
        while count < limit or held:
            datagram = receive()
            if datagram is None:
                break
            count += 1
            data, source = datagram
            if is_crowded and not admits(source, data):
                # A dropped datagram does not use up the burst, so that a flood of them does not cost many iterations.
                limit = min(limit + 1, highest_limit)
                continue
            first = data[0] if data else 0
            if first & _QUIC_FIXED_BIT:
                quic_receive(data, source, now)
            elif _SEALED_FIRST <= first <= _SEALED_LAST:
                payload = self._sealer.open(data)
                if payload is not None:
                    self._unknown_sources.know(source)  # The source has the cluster's key, so do not limit it.
                    self._on_membership(payload, source, now)
            else:
                self._receive_other(data, source)
        self._read += count
        self._adapt(count, limit)

    def _receive_other(self, data: bytes, source: Address) -> None:
        """Answer a health check, note a starting server, and drop any other datagram."""
        if data == _STARTING and source in self.starting_at:
            self.starting_at[source] = self.now
            return
        answer = self.answer_health(data) if data and data[0] == QUESTION_TYPE else None
        if answer is None:
            self._dropped += 1
        else:
            self._port.send([(answer, source)])

    def _adapt(self, count: int, limit: int) -> None:
        """Adapt the size of the next burst, after ``count`` datagrams were read out of a possible ``limit``."""
        was_full = count == limit
        # A full burst of the largest size means a flood. `limit` can exceed that size, by the dropped datagrams.
        self._is_crowded = was_full and limit >= _MAX_BURST
        if was_full:
            self._burst = min(_MAX_BURST, self._burst * 2)
        elif count < self._burst // 4:
            self._burst = max(_MIN_BURST, self._burst // 2)

    def take_reading(self) -> bool:
        """Try to take the reading role, and return whether that succeeded. Only its holder may call ``wait_and_read``.

        The role can only be taken while the pump's own reader offers it, which it does during its call of ``on_calls``.
        That reader then sleeps until :meth:`release_reading`.
        """
        if self._role_is_taken or self._offering_reader is None:
            return False
        self._role_is_taken = True
        return True

    def release_reading(self) -> None:
        """Return the reading role to the pump's own reader."""
        self._role_is_taken = False
        if self._offering_reader is not None:
            task = self._offering_reader
            self._offering_reader = None
            reschedule(task)

    @enable_ki_protection
    async def _read_by_default(self) -> None:
        """Read the port whenever no other task holds the reading role."""
        try:
            while True:
                await self.wait_and_read()
                # `on_calls` only wakes the task or schedules the callback that runs the handlers. So their answers go
                # out with a later flush.
                self.finish()
                if self.on_calls is not None:
                    self._offering_reader = current_task()  # Offer the role: `on_calls` may call `take_reading`.
                    self.on_calls()
                    if self._role_is_taken:
                        await wait_task_rescheduled(self._abort_reader)  # until `release_reading`
                    self._offering_reader = None
        finally:
            self.busy = False

    def _abort_reader(self, _: RaiseCancelT) -> Abort:
        self._offering_reader = None  # Trio is waking the task, so `release_reading` must not wake it a second time.
        return Abort.SUCCEEDED

    # --- writing

    def add_writer(self, writer: Writer) -> None:
        """Register a writer for the next flush. A writer must register only once between two flushes."""
        self._writers.append(writer)
        if not self.busy:
            self._wake_flusher()

    def expect_writers(self) -> None:
        """Make the next :meth:`finish` postpone its flush, because tasks that were just woken are about to write.

        ``finish`` then leaves the flush to the flusher, which waits one more iteration. So the new calls share packets
        with the output that already waits.
        """
        self._expects_writers = True

    def expect_nothing(self) -> None:
        """Undo :meth:`expect_writers`, because a connection is closing and its peer must hear why without delay."""
        self._expects_writers = False

    def send_at_once(self, link: QuicLink, stream_id: int, data: bytes) -> bool:
        """Write to a stream and send immediately, if nothing else waits to be sent.

        Returns whether the data was sent. If it was not, nothing has changed, and the caller must queue the data.
        """
        if self._writers or self._quic_dirty:
            return False
        now = self.clock.current_time()
        if not self._quic.send_at_once(link, stream_id, data, now):
            return False
        self._flushes += 1
        self.flushed_at = now
        if self.on_flush is not None:
            self.on_flush()
        if self._quic.next_due < self._timer.at:
            self._timer.rearm()
        return True

    def flush(self) -> None:
        """Send everything that was written, and set the timer."""
        writers = self._writers
        quic = self._quic
        now = self.clock.current_time()
        if writers:
            self._writers = []
            was_busy = self.busy
            self.busy = True  # This flush sends what the writers write, so they need not wake the flusher.
            # The output of a single stream, with nothing else to send, takes a fast path through the engine.
            only_output = writers[0].take_only_output() if len(writers) == 1 and not self._quic_dirty else None
            if only_output is None:
                for writer in writers:
                    writer.write_out()
            # If `send_at_once` succeeds, the data is on the wire, and nothing is left for the flush below.
            elif not quic.send_at_once(*only_output, now):
                # The fast path was not possible, so pass the data to QUIC for the flush below.
                link, stream_id, data = only_output
                link.send(stream_id, data)
            self.busy = was_busy
        self._flushes += 1
        self.flushed_at = now
        if self.on_flush is not None:
            self.on_flush()
        if self._quic_dirty:
            self._quic_dirty = False
            quic.flush(now)
        if quic.next_due < self._timer.at:
            self._timer.rearm()

    @property
    def has_output(self) -> bool:
        """Whether there is anything to flush."""
        return bool(self._writers) or self._quic_dirty

    def send_sealed(self, payload: bytes, address: Address) -> None:
        """Seal a membership payload and send it immediately."""
        self._unknown_sources.know(address)  # The answer must not be dropped as coming from an unknown source.
        self._port.send([(self._sealer.seal(payload), address)])

    def _on_quic_dirty(self) -> None:
        """Note that QUIC has packets to send, and make sure that a flush follows."""
        self._quic_dirty = True
        if not self.busy:
            self._wake_flusher()

    def _wake_flusher(self) -> None:
        """Ask for a flush soon. If the flusher is awake already, it will find the output by itself."""
        if self._parked_flusher is not None:
            task = self._parked_flusher
            self._parked_flusher = None
            reschedule(task)
        elif self._hosted is not None:
            self._hosted.flush_soon()

    def _flush_if_needed(self) -> None:
        if self.has_output:
            self.flush()

    @enable_ki_protection
    async def _flush_on_request(self) -> None:
        """Flush whenever :meth:`_wake_flusher` asks for it."""
        await trio.lowlevel.checkpoint()
        while True:
            if not self.has_output:
                self._parked_flusher = current_task()
                await wait_task_rescheduled(self._abort_flusher)
            if self._flusher_must_wait:  # Give the tasks that were just woken one iteration to write; see `finish`.
                self._flusher_must_wait = False
                if self.has_output:  # otherwise, a writer has flushed already
                    await trio.lowlevel.checkpoint()
            self._flush_if_needed()

    def _abort_flusher(self, _: RaiseCancelT) -> Abort:
        self._parked_flusher = None
        return Abort.SUCCEEDED

    def _on_timer(self, now: float) -> None:
        self.now = now
        self._quic.on_timer(now)
        self._flush_if_needed()
