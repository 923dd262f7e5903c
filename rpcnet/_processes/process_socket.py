"""The private connection between a node and one of its worker processes: the frames of calls on a socket pair.

The frames are those of the wire protocol (``_core/calls/framing.py``). Each has a kind, the id of a call, two numbers
``a`` and ``b`` whose meaning depends on the kind, and a body:

* A call has the number of its method in ``a``, and its body is a :class:`CallHeader` followed by the arguments. If the
  call is routed by a key, the upper half of ``b`` is the hash of the key. The lower half is then the key's threshold
  for *spilling over*: for going to another process because its own process has too many calls (``keys/placement.py``).
* A result has the run time of its handler in ``b``.
* A STATE frame is a message about the process itself. Its ``a`` is a :class:`Message`, and its body is the argument.

The rules of this file:

* The pair has no address, so no other process can connect to it.
* The node never blocks on its socket: what the socket does not take immediately is sent later by a task. A worker
  process does block, so that an answer has left before the next handler can block its event loop.
* Streams have credit-based flow control, as on a QUIC connection, which bounds what both sides buffer.
* A long body is not copied: it is sent from the memory that it is in, and received into memory that is allocated once.
* After an upgrade of rpcnet, a running node starts worker processes of the newer release. So a worker process must be
  able to serve a node of the previous release, and only uses the messages of that node's ``SOCKET_VERSION``. A node
  refuses worker processes that are older than itself.
"""

from __future__ import annotations

import enum
import marshal
import socket
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, Self

import cbor2
import trio

from rpcnet._core.calls.flow import GrowthBudget
from rpcnet._core.calls.framing import Frame, FrameKind, FrameReader, pack_head
from rpcnet._core.codec.typed_arrays import ALIGNMENT, Parts, for_sending
from rpcnet._net.host_loop import HostLoop, host_loop
from rpcnet._net.quic.engines import frame_splitter
from rpcnet._net.rpc.call_stream import CallStream
from rpcnet._util.hidden import Hidden

SOCKET_VERSION = 3
"""Increase it once for each release that changes the messages."""
OLDEST_NODE_VERSION = 3
OTHER_VERSION = "has a version of rpcnet that does not work with that of its node; restart the node"
CANNOT_FOLLOW = "cannot connect to its node"
"""If the reason in a ``Message.FAILED`` begins with this text, the worker process waits for ``Message.STOP``."""
_READ_BYTES = 120 << 10  # for a larger buffer, malloc would call mmap each time
_JOIN_BYTES = 64 << 10
"""Pieces of output are joined into one system call up to this size. Larger pieces are not worth copying."""
_BUFFER_BYTES = 4 << 20
"""The size of the socket's send buffer.

With the usual 200 KB, the two processes take turns dozens of times for a large body, and a core stays idle.
"""
_DONT_WAIT: int = getattr(socket, "MSG_DONTWAIT", 0)  # Windows only imports this file
_MAX_FRAME_BYTES = (1 << 32) - 1
"""No limit is needed here: the node has checked the size of requests, and checks results when it passes them on."""
RUN_TIME_UNIT = 1e-4
"""Seconds. The field ``b`` of a result is the run time of its handler in this unit, or 0 if that is unknown."""


class Message(enum.IntEnum):
    """The messages about a worker process. Each names its receiver and its argument.

    The messages from ``START`` to ``STOP`` are in the order of the process's life.
    """

    START = 0
    """To the worker process: what to load, and its limits."""
    FAILED = 1
    """To the node: whether a setting is to blame, and the traceback or the reason. See also ``CANNOT_FOLLOW``."""
    ENTERED = 2
    """To the node: the descriptions of the services, which have been entered."""
    NODE_RUNS = 3
    """To the worker process: the node's name and address, and what a client needs."""
    READY = 4
    """To the node: the worker process takes calls. With its ``Code`` or None, and ``stat`` summaries of its files."""
    HEALTH = 5
    """To the node: the services that the application has marked as not ready."""
    LOG = 6
    """To the node: a pickled log record. To the worker process: a number, and a pickled record of the node.

    The worker process confirms such a record by sending its number back (``logs.py``).
    """
    COUNTERS = 7
    """To the node: counts of waiting calls and threads, and the statistics of batches, loaded values and clients."""
    DRAIN = 8
    """To the worker process: no further calls follow. With None, or the arguments of ``WorkerProcess.hand_back``."""
    STOP = 9
    """To the worker process: leave the services and exit. With the seconds for leaving them, or None.

    If the worker process has got seconds, it sends True when it begins to leave the services, and False afterwards.
    """
    WORN_OUT = 10
    """To the node: why the worker process should be replaced, and whether that deserves a warning."""
    METRICS = 11
    """To the worker process: a request. To the node: the application's metrics, or None; also before it stops."""
    ROOM = 12
    """To the node, if it can move keys: for how many seconds each ``@loaded`` method's cache has had room, or None."""
    THRASHING = 13
    """To the node, if it can move keys: a ``@loaded`` value keeps being evicted (``keys/placement.py``).

    The argument is the method, the hash of the value's key, and the seconds between two loads.
    """
    TRACE = 14
    """To a node with an access log: the id of a call, and that of its trace."""
    TIMEOUT = 15
    """To the node: the id of a call whose handler starts now, and its timeout in seconds."""
    RANDOM_STATES = 19
    """To the node: digests of the random generators, once the services have been entered."""
    DESCRIBE_JSON = 20
    """To the worker process: a service and a style. To the node: the same, and the description or an error's name."""
    VERSION = 21
    """To the node, before anything else: the ``SOCKET_VERSION`` of the worker process."""
    HANDOVER = 22
    """In both directions, about exclusive values (``keys/handover_link.py``)."""


class CallHeader(NamedTuple):
    """What the node knows about a call; it takes the place of the metadata in the call's frame."""

    claim: int
    """The serial number that the process must read from a pipe before it starts the call; see ``claims.py``."""
    deadline: float
    """On the clock of ``time.monotonic``, which all processes of a machine share."""
    metadata: bytes
    peer_name: str
    peer_id: str
    peer_tags: dict[str, str]
    peer_address: str
    unused: bool
    """Keeps the positions of the later fields, which a node of 0.13.0 sends as a tuple."""
    wants_tracebacks: bool
    note: tuple[int, bool]
    """The fields of the call's ``Note``."""

    def encode(self) -> bytes:
        """Return the encoded header, preceded by its length.

        This uses ``marshal``, which is several times as fast as cbor2. But it refuses or garbles subclasses, so each
        field must have exactly its declared type.
        """
        encoded = marshal.dumps(tuple(self))
        encoded += bytes(-(4 + len(encoded)) % ALIGNMENT)  # so that the arguments after it need not be moved
        return len(encoded).to_bytes(4) + encoded

    @classmethod
    def decode(cls, encoded: bytes) -> CallHeader:
        """Read what the node has encoded."""
        return cls(*marshal.loads(encoded))  # noqa: S302 - from the node, which has started this process


def _encode_hidden(encoder: cbor2.CBOREncoder, value: object) -> None:
    """Encode a ``Hidden`` secret as its value. cbor2 calls this for any type that it does not know."""
    if not isinstance(value, Hidden):
        raise cbor2.CBOREncodeError(f"cannot encode {type(value).__name__}")
    encoder.encode(value.reveal())


def message_of(frame: Frame) -> tuple[Message, Any]:
    """Decode a STATE frame."""
    return Message(frame.a), cbor2.loads(bytes(frame.body))


class ProcessSocket:
    """One end of the socket pair.

    Args:
        sock: the socket, which this object closes.
        waits: whether sending blocks until the other side has taken everything.
    """

    def __init__(self, sock: socket.socket, *, waits: bool) -> None:
        sock.setblocking(waits)
        with suppress(OSError):  # Linux reduces a size above its limit, and other systems refuse it
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _BUFFER_BYTES)
        self._socket = sock
        self._reader = FrameReader(_MAX_FRAME_BYTES, frame_splitter())
        self._output: deque[bytes | bytearray | memoryview] = deque()
        """The pieces that are waiting to be sent."""
        self._sender = trio.lowlevel.ParkingLot()
        """Where the task of :meth:`keep_sending` waits for output."""
        self._host: HostLoop | None = None
        """The event loop in which Trio runs as a guest, if any.

        :meth:`write` then schedules a callback of that loop, which costs less than waking :meth:`keep_sending`.
        """
        self.unsent_bytes = 0
        """The total size of the pieces that are waiting to be sent."""
        self.has_ended = False
        """Whether the other side has closed its end, and everything before that was read."""
        self.growth = GrowthBudget(0)
        """``CallStream`` expects this attribute and ``next_flush``. With a budget of 0, its window never grows."""
        self.next_flush = float("-inf")

    # --- the interface `StreamOwner`, which a `CallStream` expects of its connection

    message_limit = _MAX_FRAME_BYTES
    peer_name = None
    buffered_at_most = 0  # nothing is unacknowledged here, and there is no delay
    round_trip = 0.0

    @property
    def link(self) -> Self:
        """The object on which a stream counts unacknowledged bytes, which is this socket itself."""
        return self

    def is_congested(self) -> bool:
        """Return False: only credit limits a stream here."""
        return False

    async def wait_for_permit(self) -> None:
        """Return immediately, because the socket is never congested."""

    def flush(self) -> None:
        """Send all queued output now."""
        self.write_out()

    def open_stream(self, call_id: int, *, credit: int, window: int) -> CallStream:
        """Return this side's end of a call."""
        # There are no QUIC streams here: the stream id is 0, and `write` ignores it.
        return CallStream(self, 0, call_id, credit=credit, window=window, watermark=0)

    # --- sending

    def send(self, kind: int, call_id: int, a: int = 0, b: int = 0, body: bytes = b"", *, prefix: bytes = b"") -> None:
        """Send a frame now, whose body begins with the prefix."""
        head = pack_head(len(prefix) + len(body), kind, call_id, a, b) + prefix
        is_short = type(body) is bytes and len(body) <= _JOIN_BYTES
        if is_short and not self._output:
            self._send_directly(head + body)
            return
        # The body is long, or earlier output must be sent first.
        self._queue(head)
        message: bytes | Parts = for_sending(body)
        parts = message.content[0] if isinstance(message, Parts) else (message,)  # the pieces, without joining them
        for part in parts:
            self._queue(part)
        self.write_out()

    def _send_directly(self, frame: bytes) -> None:
        """Bypass the empty queue, unless the socket does not take the whole frame."""
        try:
            sent = self._socket.send(frame)
        except OSError:
            sent = 0  # `write_out` meets the error again, and handles it
        if sent < len(frame):
            self._queue(frame[sent:])
            self.write_out()

    def tell(self, message: Message, argument: object = None) -> None:
        """Send a message about the process now."""
        self.send(FrameKind.STATE, 0, message, 0, cbor2.dumps(argument, default=_encode_hidden))

    def write(self, _stream_id: int, data: bytes, /) -> None:
        """Queue bytes; they are sent in the next iteration of the scheduler, together with others."""
        if not self._output:  # otherwise, sending is already due
            if self._host is None:
                self._sender.unpark()
            else:
                self._host.call_soon(self.write_out)
        self._queue(data)

    def _queue(self, data: bytes | bytearray | memoryview) -> None:
        self._output.append(data)
        self.unsent_bytes += len(data)

    def write_out(self) -> None:
        """Send as much as the socket takes; if the other side is gone, drop everything."""
        output = self._output
        while output:
            # Join small pieces, to save system calls.
            parts = [output.popleft()]
            size = len(parts[0])
            while output and size + len(output[0]) <= _JOIN_BYTES:
                parts.append(output.popleft())
                size += len(parts[-1])
            data = parts[0] if len(parts) == 1 else b"".join(parts)
            try:
                sent = self._socket.send(data)
            except BlockingIOError:
                # The socket is full. The task of `keep_sending` continues when it is writable again.
                output.appendleft(data)
                self._sender.unpark()
                return
            except OSError:
                output.clear()
                self.unsent_bytes = 0
                return
            self.unsent_bytes -= sent
            if sent < size:
                output.appendleft(memoryview(data)[sent:])

    @trio.lowlevel.enable_ki_protection
    async def keep_sending(self) -> None:
        """Send what :meth:`write` has queued, and what the socket did not take, until cancelled."""
        self._host = host_loop.get()
        try:
            while True:
                self.write_out()
                if self._output:
                    await trio.lowlevel.wait_writable(self._socket)
                else:
                    await self._sender.park()
        finally:
            # A worker process never frees this object. If the object still referred to the loop, the loop would keep
            # the services alive, and the services would never close their files.
            self._host = None

    # --- receiving

    def receive(self, *, waits: bool = False) -> list[Frame] | None:
        """Read once, and return the frames that are complete now; None if nothing could be read.

        Raises:
            ProtocolError: the other side has written something that is not a frame.
        """
        flags = 0 if waits else _DONT_WAIT
        try:
            if self._reader.buffered_bytes:
                # A frame is incomplete. If it is long, read directly into the memory of its body.
                frames = self._reader.feed_in_place(partial(self._socket.recv_into, flags=flags))
                if frames is not None:
                    return frames
            data = self._socket.recv(_READ_BYTES, flags)
        except BlockingIOError:
            return None
        except OSError:
            data = b""  # A broken connection counts as its end.
        self.has_ended = not data
        return self._reader.feed(data) if data else None

    async def wait_and_receive(self, take: Callable[[list[Frame]], None]) -> None:
        """Wait until the socket is readable, read once, and pass on the complete frames. A checkpoint."""
        await trio.lowlevel.wait_readable(self._socket)
        if frames := self.receive():
            take(frames)

    def receive_rest(self, take: Callable[[list[Frame]], None]) -> None:
        """Pass on the frames that have already arrived."""
        while (frames := self.receive()) is not None:
            take(frames)

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        """Close the socket; no task may use it any more."""
        self._socket.close()
