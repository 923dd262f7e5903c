"""One end of a tunnel: the TCP connection between a client and a relay, with or without TLS.

A client that cannot use UDP sends its datagrams through a tunnel to a *relay*, which forwards them to the cluster.

A tunnel has two phases. While it is *opening*, its owner exchanges an HTTP request and the messages of the handshake,
in which both sides prove their credentials (``handshake.py``). Afterwards it carries *frames* (``frames.py``), most of
which contain one QUIC datagram. Several frames share one encrypted WebSocket message.

QUIC expects a network that drops datagrams when it is congested. TCP would queue them without limit instead, and every
call would wait behind that queue. So the tunnel behaves like a UDP socket:

* Sending and receiving frames never waits. What the kernel does not take stays in a short queue.
* While the queue is full, frames are dropped, so that QUIC slows down. The queue has room for a burst. But once it has
  not been empty for a while (a *standing* queue, as in CoDel), it has very little room.
* Short frames, such as acknowledgements, have more room than other frames.
* The kernel may keep only little unsent data (``TCP_NOTSENT_LOWAT``), because nothing can be dropped from there.

A stranger can open a tunnel, so the bytes that may arrive while it is opening are limited.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
import sys
import time
from collections import deque
from collections.abc import Iterable

import trio

from .frames import MAX_DATAGRAM_BYTES, MAX_MESSAGE_BYTES, Frame, MessageCodec, TunnelError, decode_frames
from .handshake import TunnelKeys

_QUEUE_BYTES = 1 << 18
"""The room in the queue for a burst. Frames of up to ``_SHORT_BYTES`` always have twice as much."""
_STANDING_BYTES = 1 << 13
"""The room in a queue that has not been empty for ``_STANDING_SECONDS``."""
_STANDING_SECONDS = 0.02
_SHORT_BYTES = 512
_NOT_SENT_BYTES = 1 << 14
_LINUX_NOTSENT_LOWAT = 25
"""A Python that was built with old headers, like that of conda-forge, lacks the name of this option."""
_FULL_MESSAGE_BYTES = MAX_MESSAGE_BYTES - MAX_DATAGRAM_BYTES - 1024
"""A message of this size gets no further frame. The rest is room for its last frame, and for the encryption's tag."""
_READ_BYTES = 1 << 17
_MAX_OPENING_BYTES = 1 << 15
"""How many bytes the other side may send before it has proved its credentials."""
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class Tunnel:
    """A connection between a client and a relay.

    Every method that reads raises :class:`TunnelError` when the connection has ended.

    Args:
        stream: a new connection; the tunnel takes its socket.
        is_client: whether this end is the client.
    """

    keys: TunnelKeys
    """Encrypt and decrypt the messages that carry frames. The handshake sets them."""

    def __init__(self, stream: trio.SocketStream, *, is_client: bool) -> None:
        fallback = _LINUX_NOTSENT_LOWAT if sys.platform == "linux" else None
        option = getattr(socket, "TCP_NOTSENT_LOWAT", fallback)
        if option:
            with contextlib.suppress(OSError):
                stream.setsockopt(socket.IPPROTO_TCP, option, _NOT_SENT_BYTES)
        self._socket = socket.socket(fileno=stream.socket.detach())
        self._socket.settimeout(0.0)
        self._codec = MessageCodec(is_client=is_client)
        self._unsent = bytearray()
        """The queue: bytes that the kernel has not taken yet."""
        self._empty_at = 0.0
        """When the queue was last empty."""
        self._has_unsent = trio.lowlevel.ParkingLot()
        """Where :meth:`keep_sending` sleeps while the queue is empty."""
        self._after_head = b""
        """Bytes that arrived together with the HTTP head, and belong to the WebSocket."""
        self._messages: deque[bytes] = deque()
        """Complete WebSocket messages that nobody has taken yet. Some may arrive together with the handshake."""
        self._opening_bytes = 0
        self.silent_checks = 0
        """How often the owner has checked the tunnel since the other side's last message.

        The owner increases this at regular intervals, and gives the tunnel up at a limit. :meth:`receive` resets it.
        """

    def fileno(self) -> int:
        """Return the descriptor of the socket; -1 if it is closed."""
        return self._socket.fileno()

    @property
    def has_read(self) -> bool:
        """Whether the other side has sent anything."""
        return self._opening_bytes > 0

    def close(self, code: int | None = None) -> None:
        """Close the connection without waiting. Send a Close frame if there is a code, or the other side sent one."""
        if self.fileno() >= 0:
            if frame := self._codec.encode_close(code):
                self.write(frame)
            trio.lowlevel.notify_closing(self._socket)
            self._socket.close()

    # --- opening

    async def start_tls(self, host: str) -> None:
        """Verify a server by the authorities of the system, and encrypt from now on. Raises OSError if that fails."""
        context = await trio.to_thread.run_sync(ssl.create_default_context)  # which reads many files
        self._socket = secure = context.wrap_socket(self._socket, server_hostname=host, do_handshake_on_connect=False)
        while True:
            try:
                return secure.do_handshake()
            except ssl.SSLWantReadError:
                await trio.lowlevel.wait_readable(secure)
            except ssl.SSLWantWriteError:
                await trio.lowlevel.wait_writable(secure)

    async def read_head(self) -> bytes:
        """Return the head of an HTTP request or response."""
        data = bytearray()
        while b"\r\n\r\n" not in data:
            data += await self._read_opening()
            # HTTP begins with a letter. Anything else, such as a TLS handshake, would never complete a head.
            if data and not data[:1].isalpha():
                raise TunnelError("it does not speak plain HTTP")
        head, end, self._after_head = bytes(data).partition(b"\r\n\r\n")
        return head + end

    async def read_message(self) -> bytes:
        """Return the next message of the handshake."""
        while not self._messages:
            data = self._after_head or await self._read_opening()
            self._after_head = b""
            self._messages.extend(self._codec.decode(data, is_opening=True))
        return self._messages.popleft()

    async def _read_opening(self) -> bytes:
        """Send the whole queue, and then read once, within the limit for a tunnel that is opening."""
        while self._unsent:
            await trio.lowlevel.wait_writable(self._socket)
            self._flush()
        await self.wait_readable()
        data = self._read()
        self._opening_bytes += len(data)
        if self._opening_bytes > _MAX_OPENING_BYTES:
            raise TunnelError(f"it has sent more than {_MAX_OPENING_BYTES} bytes before its proof")
        return data

    def write(self, data: bytes) -> None:
        """Send bytes, however full the queue is."""
        if not self._unsent:
            self._empty_at = time.monotonic()
        self._unsent += data
        self._flush()
        if self._unsent:
            self._has_unsent.unpark()

    def write_message(self, message: bytes) -> None:
        self.write(self._codec.encode(message))

    # --- frames

    async def wait_readable(self) -> None:
        """Wait until :meth:`receive` may return something. A checkpoint."""
        # Messages may be waiting already, or the codec may know that the WebSocket has ended, so that `receive` raises.
        if self._messages or self._codec.end is not None:
            await trio.lowlevel.checkpoint()
        else:
            await trio.lowlevel.wait_readable(self._socket)

    def receive(self) -> list[Frame]:
        """Read once, and return the frames that this completes."""
        frames = []
        self._messages.extend(self._codec.decode(self._read()))
        while self._messages:
            frames += decode_frames(self.keys.open(self._messages.popleft()))
            self.silent_checks = 0
        # Answer a WebSocket ping only while the queue is empty, so that pings cannot make the queue grow.
        if self._codec.pong and not self._unsent and self._codec.end is None:
            pong = self._codec.pong
            self._codec.pong = b""
            self.write(pong)
        return frames

    def send(self, frames: Iterable[bytes]) -> int:
        """Send encoded frames, and return how many were dropped."""
        is_standing = self._unsent and time.monotonic() > self._empty_at + _STANDING_SECONDS
        limit = _STANDING_BYTES if is_standing else _QUEUE_BYTES
        # Collect the frames that have room into messages, and write each message when it is full.
        message = []
        size = 0
        queued = len(self._unsent)
        dropped = 0
        for frame in frames:
            backlog = queued + size  # the bytes ahead of this frame: in the queue, and in the unwritten message
            if backlog >= limit and (len(frame) > _SHORT_BYTES or backlog >= 2 * _QUEUE_BYTES):
                dropped += 1
                continue
            message.append(frame)
            size += len(frame)
            if size >= _FULL_MESSAGE_BYTES:
                self.write_message(self.keys.seal(b"".join(message)))
                message = []
                size = 0
                queued = len(self._unsent)  # The kernel may have taken some or all of the queue.
        if message:
            self.write_message(self.keys.seal(b"".join(message)))
        return dropped

    async def keep_sending(self) -> None:
        """Pass the queue to the kernel whenever that has room, until cancelled or closed."""
        with contextlib.suppress(trio.ClosedResourceError):
            while self.fileno() >= 0:
                if self._unsent:
                    await trio.lowlevel.wait_writable(self._socket)
                    self._flush()
                else:
                    await self._has_unsent.park()

    def _read(self) -> bytes:
        """Read from the socket once; return no bytes if nothing has arrived, and raise TunnelError at the end."""
        if self._codec.end is not None:
            raise self._codec.end
        try:
            data = self._socket.recv(_READ_BYTES)
        except _WOULD_BLOCK:
            return b""
        except OSError as error:
            raise TunnelError(f"the connection has broken: {error.strerror or error}") from None
        if not data:
            raise TunnelError("it has closed the connection")
        return data

    def _flush(self) -> None:
        """Pass as much of the queue to the kernel as it takes without waiting."""
        try:
            while self._unsent:
                n_sent = self._socket.send(self._unsent)
                del self._unsent[:n_sent]
        except _WOULD_BLOCK:
            return
        except OSError:  # The connection has broken. The next read finds that out too, and raises.
            self._unsent.clear()
