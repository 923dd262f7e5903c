"""The worker process's side of calls: turns frames into incoming calls for the usual dispatcher.

A node receives calls, and passes them on to its worker processes over a socket; ``process.py`` is the node's side. The
*dispatcher* is the component that starts handlers, here as in a node. One call takes these steps:

1. ``_accept`` turns its frame into an ``IncomingCall``, and queues that for the dispatcher.
2. ``_claim`` reads the call's *claim*, a serial number that the node has written into a pipe (``claims.py``). If the
   node has read the claim first, it has taken the call back, and the call is refused.
3. The dispatcher runs the handler, and :class:`ForwardedSession` sends the answer.

The process also reports its counters to the node at intervals. They include the state of its caches of ``@loaded``
values. If one process keeps evicting a value (*thrashing*) while another has room, the node *moves the key* of that
value: it sends the calls with that key to the other process from then on (``keys/placement.py``).

The rules of this file:

* Every call is answered when its handler has ended, even a cancelled call, because the node counts the call as running
  until then.
* The claim of a call is read just before its handler starts. So if a handler blocks the event loop, the node can still
  give the calls behind it to another worker process.
* The node has already made all checks that concern the node as a whole, such as whether it drains. They are not
  repeated here.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Any, cast

import attrs
import trio

from rpcnet._core.calls.bodies import encode_error, split_metadata
from rpcnet._core.calls.calls import status_error_of
from rpcnet._core.calls.framing import CALL_WITH_METADATA, ITEM, RESULT, Frame, FrameKind
from rpcnet._core.calls.notes import Note
from rpcnet._core.calls.sharing import split_references
from rpcnet._handlers.call_listing import LocalCalls
from rpcnet._handlers.dispatch import Dispatcher
from rpcnet._handlers.handler_table import HandlerTable
from rpcnet._handlers.handlers import Handler
from rpcnet._handlers.loaded.loaded_entries import Entry
from rpcnet._handlers.loop_watch import LoopWatch
from rpcnet._net.endpoint import CallQueue
from rpcnet._net.host_loop import host_loop
from rpcnet._net.pump import Corkable
from rpcnet._net.rpc.call_stream import CallStream
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._services.keys import NEVER
from rpcnet.config import RpcConfig
from rpcnet.errors import CallCancelled, ResourceExhausted, StatusError, Unavailable
from rpcnet.services import Kind

from . import journals
from .claims import ClaimHolder
from .counters import ClientCounts
from .inspection import answering_in_thread
from .keys.placement import movable_buckets
from .passed_parts import PassedParts
from .process_socket import RUN_TIME_UNIT, CallHeader, Message, ProcessSocket, message_of
from .socket_reader import SocketReader
from .wear import Wear

_REPORT_INTERVAL = 0.25
_CLIENT_INTERVAL = 2.0
"""Seconds between two checks of the client's counters without incoming calls; background tasks make calls too."""


class ForwardedSession:
    """Stands for the connection on which the node has received one call; see ``CallSession``."""

    heard_at = 0.0  # only the node measures the latency of calls

    def __init__(self, server: ProcessServer, header: CallHeader) -> None:
        self._server = server
        self.header = header
        self.peer_name = header.peer_name
        self.peer_id = header.peer_id
        self.peer_address = header.peer_address
        self.wants_tracebacks = header.wants_tracebacks

    def answer(self, call: IncomingCall, body: bytes) -> None:
        """Send the result of a call, together with the run time of its handler."""
        run_time = 0  # unknown
        if call.started_at is not None:
            run_time = int((trio.current_time() - call.started_at) / RUN_TIME_UNIT) + 1  # rounded up, so never 0
        # `end` forgets the call and returns the socket. The run time goes into the frame's 32-bit field `b`.
        self._server.end(call).send(RESULT, call.call_id, 0, min(run_time, 0xFFFF_FFFF), body)

    def refuse(self, call: IncomingCall, error: StatusError) -> None:
        """Send the error that a call ended with."""
        sock = self._server.end(call)
        body = encode_error(error, sock.message_limit)
        sock.send(FrameKind.ERROR, call.call_id, error.status, int(error.never_ran), body)

    def forget(self, call: IncomingCall) -> None:
        """Report that the handler of a cancelled call has ended."""
        self.refuse(call, CallCancelled("cancelled by the caller"))

    def open_stream(self, call: IncomingCall, window: int) -> CallStream:
        """Accept a streaming call."""
        call.stream = stream = self._server.open_stream(call.call_id, window)
        stream.accept(window)
        return stream


def header_of(call: IncomingCall) -> CallHeader:
    """Return what the node knows about a call that this worker process serves."""
    return cast("ForwardedSession", call.session).header


def report_trace(call: IncomingCall, trace_id: int) -> None:
    """Tell the node, which writes the access record, about a trace that begins in this worker process."""
    server = cast("ForwardedSession", call.session)._server  # noqa: SLF001 - of this file
    server._socket.tell(Message.TRACE, (call.call_id, trace_id))  # noqa: SLF001 - of this file


class _SocketPump(Corkable):
    """Reads the socket for the dispatcher, which calls such an object its *pump*.

    In a node, the pump also holds answers back and flushes them together, with ``Corkable`` and :meth:`finish`. Here
    answers are sent immediately, so neither has an effect.

    There are two ways to read. If Trio is the guest of another event loop, the *host loop*, on Linux, then callbacks of
    that loop read the socket, and nothing below applies.

    By default, the task that has the *reading role* reads it. That is either the *pump task*, which runs :meth:`run`,
    or the *leader*, which is the dispatcher's task that starts handlers. A leader that reads saves a task switch:

    1. The pump task has the role, and reads some frames.
    2. It offers the role, and calls the dispatcher's ``on_calls``.
    3. If ``on_calls`` wakes a leader, it calls :meth:`take_reading` for that leader. Otherwise, back to step 1.
    4. The pump task sleeps, and the leader reads, until the leader calls :meth:`release_reading`. Back to step 1.
    """

    def __init__(self, sock: ProcessSocket, take: Callable[[list[Frame]], None]) -> None:
        self._socket = sock
        self._take = take
        self._reader = trio.lowlevel.ParkingLot()
        """Where the pump task waits while the leader has the reading role."""
        self._is_offered = False
        """Whether the leader may take the reading role now. It is only true while ``on_calls`` runs."""
        self._scope = trio.CancelScope()
        """Surrounds the default reader. Whichever task reads the end of the socket cancels it, which ends ``run``."""
        super().__init__()

    async def run(self, nursery: trio.Nursery, on_calls: Callable[[], None]) -> None:
        """Read until the node has closed the socket."""
        if host_loop.get() is not None and sys.platform == "linux":
            await self._read_in_host(nursery, on_calls)
        else:
            await self._read_by_default(on_calls)

    async def _read_in_host(self, nursery: trio.Nursery, on_calls: Callable[[], None]) -> None:
        def take(frames: list[Frame]) -> None:
            self._take(frames)
            on_calls()

        reader = SocketReader()
        await nursery.start(reader.run)
        await reader.keep_receiving(self._socket, take)

    async def _read_by_default(self, on_calls: Callable[[], None]) -> None:
        """Read whenever the leader does not have the reading role."""
        with self._scope:
            while True:
                await self.wait_and_read()
                self._is_offered = True
                on_calls()
                has_kept_role = self.take_reading()  # This also ends the offer.
                if not has_kept_role:
                    await self._reader.park()

    async def wait_and_read(self) -> None:
        """Wait for frames, and handle them. The task that has the reading role calls this."""
        await self._socket.wait_and_receive(self._take)
        if self._socket.has_ended:
            self._scope.cancel()

    def take_reading(self) -> bool:
        """Take the reading role if it is offered, and return whether it was."""
        was_offered = self._is_offered
        self._is_offered = False
        return was_offered

    def release_reading(self) -> None:
        """Hand the reading role back to the pump task."""
        self._reader.unpark()

    def finish(self) -> None:
        pass  # No answers wait for a flush.


class ProcessServer:
    """Serves the calls that a node passes on.

    Args:
        sock: the connection with the node.
        claims: says which calls the node has taken back.
        table: the methods that are served.
        config: the node's limits.
        on_message: takes the messages about this process.
        wear: decides when this process asks to be replaced, from its calls and its memory.
    """

    def __init__(
        self,
        sock: ProcessSocket,
        claims: ClaimHolder,
        table: HandlerTable,
        config: RpcConfig,
        on_message: Callable[[Message, Any], None],
        *,
        wear: Wear,
    ) -> None:
        self._socket = sock
        self._claims = claims
        self._table = table
        self._config = config
        self._on_message = on_message
        self._wear = wear
        self._queue = CallQueue()
        self._calls: dict[int, IncomingCall] = {}
        """The calls that have not been answered, by id."""
        self._parts: PassedParts | None = None
        """Maps the large arguments that the node passes in shared memory; set by :meth:`run`."""
        self._unmapped: dict[IncomingCall, str] = {}
        """The calls whose large arguments in shared memory could not be mapped, each with the text of its error."""
        self._idle = trio.lowlevel.ParkingLot()
        """Where :meth:`_report_counters` waits while there are no calls."""
        self._count_client: Callable[[], ClientCounts] = dict
        """Returns the counters of the calls that this process makes. Until :meth:`run` sets it, there are none."""
        self._counters: list[object] = []
        """The argument of the latest ``Message.COUNTERS``."""

    async def run(self, inspection: int, parts: int, count_client: Callable[[], ClientCounts]) -> None:
        """Serve until the node closes the socket, or until cancelled; then end the handlers.

        Args:
            inspection: the descriptor of the socket of ``inspection.py``.
            parts: the descriptor of the socket of ``passed_parts.py``.
            count_client: returns the counters of the calls that this process makes.
        """
        self._count_client = count_client
        self._parts = PassedParts(parts)
        # Tell the node when a handler with a timeout starts, so that the node can follow that timeout too.
        self._table.timeouts.tell_node = lambda call: self._socket.tell(Message.TIMEOUT, (call.call_id, call.timeout))
        # Let the pool of threads see the queued calls, and tell the dispatcher that starting a call claims it.
        self._table.threads.queued = self._queue.waiting
        self._table.threads.claims_calls = True
        self._wear.check_start()  # This drops the memory limit if the process exceeds it before its first call.
        self._table.loaded.on_load = self._wear.note_load
        with answering_in_thread(inspection, partial(self._inspect, LocalCalls(self._table, self._queue.waiting))):
            await self._serve()

    async def _serve(self) -> None:
        async with trio.open_nursery() as nursery:
            pump = _SocketPump(self._socket, self._take)
            dispatcher = self._dispatcher(nursery, pump)
            try:
                nursery.start_soon(self._socket.keep_sending)
                nursery.start_soon(self._report_counters)
                nursery.start_soon(self._report_counters_while_idle)
                await pump.run(nursery, dispatcher.on_calls)
            finally:
                with trio.CancelScope(shield=True):
                    await dispatcher.end()
                self._send_counters()

    def _inspect(self, local: LocalCalls, asked: list[tuple[int, str]], stacks: bool) -> list[object]:  # noqa: FBT001
        """Answer a request on the inspection socket. May run in a thread.

        Args:
            local: describes the calls of this process.
            asked: for each call, its id on the socket and the id under which the node shows it.
            stacks: whether to include the stacks of the handlers.

        Returns:
            The details of each call, or None for a call that has ended.
        """
        calls = {}
        for call_id, log_id in asked:
            if (call := self._calls.get(call_id)) is not None:
                calls[call_id] = call
                call.log_id = log_id
        details = dict(zip(calls, local.details(calls.values(), stacks=stacks), strict=True))
        return [details.get(call_id) for call_id, _ in asked]

    async def _report_counters_while_idle(self) -> None:
        """Report the counters while there are no calls, because background tasks may make calls of their own."""
        while True:
            await trio.sleep(_CLIENT_INTERVAL)
            if self._idle:  # A parking lot is true while a task waits in it.
                self._send_counters()

    async def _report_counters(self) -> None:
        """Check the counters regularly while there are calls, and when a value was loaded or closed."""
        if self._table.loaded:  # The services have `@loaded` methods, whose values are cached.
            self._table.loaded.on_change = self._idle.unpark_all
            self._send_counters()
        while True:
            if not self._calls:
                await self._idle.park()
            await trio.sleep(_REPORT_INTERVAL)
            self._send_counters()
            self._wear.check_memory()

    def _send_counters(self) -> None:
        """Send ``Message.COUNTERS`` if necessary, and ``Message.ROOM`` if the node wants to know of free cache space.

        The node uses the free space to move keys between processes (``keys/placement.py``).
        """
        batchers = self._table.batchers
        batches = {name: attrs.asdict(batcher.statistics()) for name, batcher in batchers.items()}
        # The calls that lead a batch. Even if such a call is cancelled, it cannot end before its batch does.
        owners = [call.call_id for batcher in batchers.values() for call in batcher.owners]
        waiting = self._table.waiting_calls(())  # without the queue, whose calls the node counts by their claims
        loaded = {name: attrs.astuple(statistics) for name, statistics in self._table.loaded.statistics().items()}
        # The node assumes that each call of a plain `def` handler has a thread or waits for one. Tell it how many do
        # not, for example because they are still in middleware.
        plain = [running for running in self._table.suspended if running.handler.definition.kind is Kind.THREAD]
        _, with_thread, *_ = self._table.threads.usage()
        without_thread = max(len(plain) - with_thread, 0)
        # A *nested* call is a call that a handler makes. It can get a thread in spite of the `lendable` calls: the
        # calls that wait for a thread, and the calls whose handlers are making a call themselves.
        lendable = self._table.threads.lendable
        # The order is that of the parameters of `_take_counters` in `process.py`.
        counters: list[object] = [waiting, batches, owners, loaded, self._count_client(), without_thread, lendable]
        if (stored := self._table.loaded.stored) is not None:
            counters.append(attrs.astuple(stored.statistics()))
        # While a batch runs or calls are queued, the node needs a sign of life, even if nothing has changed.
        if counters != self._counters or owners or self._queue.waiting:
            self._socket.tell(Message.COUNTERS, counters)
        self._counters = counters
        node_moves_keys = self._table.loaded.on_thrashing is not None  # `_take_message` sets the callback in that case.
        if node_moves_keys:
            self._socket.tell(Message.ROOM, {cache.name: cache.room_seconds() for cache in self._table.loaded.caches})

    def _report_thrashing(self, entry: Entry, interval: float) -> None:
        """Tell the node that a loaded value keeps being evicted; see ``keys/placement.py``."""
        for key_bucket in movable_buckets(entry):
            self._socket.tell(Message.THRASHING, (entry.cache.name, key_bucket, interval))

    def _dispatcher(self, nursery: trio.Nursery, pump: _SocketPump) -> Dispatcher:
        return Dispatcher(
            nursery,
            pump=pump,
            queue=self._queue,
            table=self._table,
            config=self._config,
            gate=self._claim,
            rng=Random(),
            watch=LoopWatch(self._config.blocked_warning, trio.lowlevel.current_clock().current_time),
            max_woken=1,  # so that few calls are claimed if one of them takes the GIL or crashes
        )

    def _claim(self, call: IncomingCall, handler: Handler | None) -> None:
        """Read the claim of a call that is about to start, or raise the error with which the call is refused."""
        # An executor's process records the progress of its call in a *journal*, which the node reads after a crash. The
        # node must not take the journal of the previous call for this call's.
        journals.clear()
        if not self._claims.take(header_of(call).claim):
            raise Unavailable("the node has given the call to another worker process")
        # This call is only refused now, and not on its arrival, because claims must be read in their order.
        if self._unmapped and call in self._unmapped:
            raise ResourceExhausted(self._unmapped[call], never_ran=True)
        if handler is not None and handler.definition.end_if_moved and not handler.definition.concurrency:
            # A replacement ends such calls, and they all come again. Counted at their start, they would wear out each
            # successor immediately. Jobs are still counted then, because ``max_calls`` is exact for them.
            call.on_end = lambda _: self._wear.count_call()
        else:
            self._wear.count_call()

    def _take(self, frames: list[Frame]) -> None:
        """Handle the frames that have arrived from the node."""
        for frame in frames:
            kind = frame.kind
            if kind == CALL_WITH_METADATA:
                self._accept(frame)
            elif kind == FrameKind.SPLICED_CALL:
                _, references, rest = split_references(frame.body)
                self._accept(frame._replace(body=rest), references)
            elif kind == FrameKind.STATE:
                self._take_message(*message_of(frame))
            elif (call := self._calls.get(frame.call_id)) is None:
                continue  # it has just ended
            elif kind == FrameKind.CANCEL:
                call.cancel()
            else:  # Any other frame belongs to the stream of a streaming call.
                _take_for_stream(cast("CallStream", call.stream), frame)

    def _take_message(self, message: Message, argument: Any) -> None:
        """Pass a message on to ``on_message``. If the node can move keys, start reporting on the caches first."""
        if message is Message.NODE_RUNS and argument["moves_keys"] and self._table.loaded:
            self._table.loaded.on_thrashing = self._report_thrashing
            self._send_counters()
        self._on_message(message, argument)

    def _accept(self, frame: Frame, references: Sequence[tuple[int, int]] = ()) -> None:
        """Queue a new call for the dispatcher.

        The references stand for large arguments in shared memory, which the frame leaves out (``passed_parts.py``).
        """
        encoded, body = split_metadata(frame.body)
        header = CallHeader.decode(encoded)
        # There are no QUIC streams here, so the stream id is 0. `a` is the number of the method.
        call = self._calls[frame.call_id] = IncomingCall(
            ForwardedSession(self, header), 0, frame.call_id, frame.a, body
        )
        call.own_stream = True  # A streaming method refuses a call without this flag.
        call.metadata = header.metadata
        call.note = Note(*header.note)
        now = trio.current_time()
        call.mark_arrived(now)
        call.deadline = header.deadline - time.monotonic() + now  # converted to Trio's clock
        # The upper half of `b` is the hash of the key by which the call was routed. The lower half says how crowded a
        # process must be for the call to *spill over* to another process.
        spill_over = frame.b & 0xFFFF
        # `keys/placement.py` needs the affinity to move the key. A key that must never leave its process gets none.
        if spill_over != NEVER:
            call.affinity = (frame.b >> 16, spill_over)
        if references:
            try:
                call.body = cast("PassedParts", self._parts).splice(body, references)
            except OSError as error:
                self._unmapped[call] = f"the worker process cannot map a shared argument: {error}"
        self._queue.accept((call,))
        if self._idle:  # `_report_counters` is waiting for a call.
            self._idle.unpark()

    def open_stream(self, call_id: int, window: int) -> CallStream:
        """Return this side's end of a streaming call."""
        return self._socket.open_stream(call_id, credit=self._config.stream_window_bytes, window=window)

    def end(self, call: IncomingCall) -> ProcessSocket:
        """Forget a call, and return the socket for its answer."""
        del self._calls[call.call_id]
        if self._unmapped:
            self._unmapped.pop(call, None)
        self._claims.drop(header_of(call).claim)  # If the call never started, its claim may still be in the pipe.
        if call.stream is not None:
            call.stream.abort()
        if call.on_end is not None:
            call.on_end(call)
        return self._socket


def _take_for_stream(stream: CallStream, frame: Frame) -> None:
    """Pass a frame of a streaming call to its stream: a request, credit for results, or the end of the requests."""
    if frame.kind == ITEM:
        stream.put(frame.body)
    elif frame.kind == FrameKind.CREDIT:
        stream.grant(frame.b)
    else:
        stream.end(status_error_of(frame) if frame.kind == FrameKind.ERROR else None)
