"""Encodes and decodes the bytes of a tunnel, without I/O.

A client that cannot use UDP sends its datagrams to a *relay*, which forwards them to the members of a cluster. The
WebSocket between the two is a *tunnel*. It has three layers: WebSocket frames make up WebSocket *messages*
(:class:`MessageCodec`), each message is encrypted (``handshake.py``), and its plain text is a sequence of whole
*frames* of this file. With sizes in bytes, such a frame is::

    | kind 1 | length of the address 2 | length of the data 2 | a member's address as text | data |

The rules of this file:

* The receiver skips frames of unknown kinds, so that later versions can add kinds.
* A message above the size limit ends the tunnel as soon as that many bytes have arrived.
* WebSocket frames cost time even if they are empty, and anyone on the network path can write them. So their number,
  including pings, is limited for each message, and for the whole handshake.
* Anyone on the path can also write a Close frame. So only its code is used, and only to explain why the tunnel ended.
"""

from __future__ import annotations

import struct

from wsproto.connection import Connection, ConnectionState, ConnectionType
from wsproto.events import BytesMessage, CloseConnection, Ping, Pong

from rpcnet._net.addresses import check_setting
from rpcnet.errors import ConfigError

SUBPROTOCOL = "rpcnet.relay.v1"
MAX_MESSAGE_BYTES = 1 << 16
MAX_DATAGRAM_BYTES = 1 << 14
MAX_LISTED = 8
"""The most addresses in a frame of the kind ``MEMBERS``."""
_MAX_WEBSOCKET_FRAMES = 256

# The kinds of frames.
DATAGRAM = 0
"""A QUIC datagram to or from the member at the address."""
REFUSED = 1
"""From the relay: the host of the member at the address reports that its port is closed."""
FIND = 2
"""From the client: asks for the member whose name is the data, or for any members if the data is empty."""
MEMBERS = 3
"""From the relay: the answer to ``FIND``. The data is a list of addresses, separated by spaces."""
Frame = tuple[int, bytes, bytes]
"""The kind, the address and the data."""
_HEAD = struct.Struct(">BHH")

# The codes of WebSocket Close frames.
CLOSE_NORMAL = 1000
CLOSE_INVALID = 1002
CLOSE_FULL = 1013
CLOSE_UNAUTHENTICATED = 4001
_CLOSE_TEXTS = {
    CLOSE_FULL: "it has reached its limit of clients, in total or with this name",
    CLOSE_UNAUTHENTICATED: "it does not accept these credentials; both sides need the same secret or authority",
}


class TunnelError(Exception):
    """A tunnel has ended, or could not be opened.

    Args:
        message: why; it speaks of the other side as "it".
        code: the code of the Close frame that belongs to this reason.
    """

    def __init__(self, message: str, code: int = CLOSE_INVALID) -> None:
        super().__init__(message)
        self.code = code


def encode_frame(kind: int, address: bytes = b"", data: bytes = b"") -> bytes:
    return _HEAD.pack(kind, len(address), len(data)) + address + data


def decode_frames(message: bytes) -> list[Frame]:
    """Return the frames of a message.

    Raises:
        TunnelError: the last frame is incomplete.
    """
    frames = []
    at = 0
    size = len(message)
    while at + _HEAD.size <= size:
        kind, address_bytes, data_bytes = _HEAD.unpack_from(message, at)
        address_at = at + _HEAD.size
        data_at = address_at + address_bytes
        at = data_at + data_bytes
        frames.append((kind, message[address_at:data_at], message[data_at:at]))
    if at != size:  # Either a piece of a head is left over, or the last frame has claimed more bytes than there are.
        raise TunnelError("it has sent an incomplete frame")
    return frames


def decode_members(data: bytes) -> list[str]:
    """Return the addresses in a frame of the kind ``MEMBERS``.

    Raises:
        TunnelError: an address is invalid.
    """
    try:
        addresses = data.decode().split()[:MAX_LISTED]
        for address in addresses:
            check_setting("member", address, is_dialled=True)
    except UnicodeError, ConfigError:
        raise TunnelError("it has sent an invalid address") from None
    return addresses


class MessageCodec:
    """One end of a WebSocket, after its HTTP handshake."""

    def __init__(self, *, is_client: bool) -> None:
        self._websocket = Connection(ConnectionType.CLIENT if is_client else ConnectionType.SERVER)
        self._begun = bytearray()
        """The bytes of a message that is not complete yet."""
        self._frames = 0
        """The WebSocket frames since the last complete message, or in the whole handshake."""
        self.pong = b""
        """The answer to the latest ping, for the owner to send and clear."""
        self.end: TunnelError | None = None
        """Why there will be no more messages. Earlier messages are still valid; they may hold a client's goodbye."""

    def encode(self, message: bytes) -> bytes:
        """Return the bytes of a message; nothing if the other side has closed the WebSocket."""
        return self._websocket.send(BytesMessage(message)) if self.end is None else b""

    def encode_close(self, code: int | None) -> bytes:
        """Return the Close frame to send; no bytes if there is none.

        If the other side has closed the WebSocket, the frame echoes its code (RFC 6455, 5.5.1). Otherwise it has
        ``code``, and None means to send no frame.
        """
        code = code if self.end is None else self.end.code
        may_close = self._websocket.state in (ConnectionState.OPEN, ConnectionState.REMOTE_CLOSING)
        return self._websocket.send(CloseConnection(code)) if may_close and code is not None else b""

    def decode(self, data: bytes, *, is_opening: bool = False) -> list[bytes]:
        """Take received bytes, and return the messages that they complete. ``is_opening`` is True in the handshake.

        Raises:
            TunnelError: the bytes are invalid, or the WebSocket was closed before them.
        """
        if self.end is not None:
            raise self.end
        messages = []
        self._websocket.receive_data(data)
        for event in self._websocket.events():
            # wsproto reports a long data frame in pieces. Any other event is a whole frame.
            if not isinstance(event, BytesMessage) or event.frame_finished:
                self._frames += 1
            if self._frames > _MAX_WEBSOCKET_FRAMES:
                raise TunnelError(f"it has sent more than {_MAX_WEBSOCKET_FRAMES} WebSocket frames for one message")
            if isinstance(event, BytesMessage):
                if len(self._begun) + len(event.data) > MAX_MESSAGE_BYTES:
                    raise TunnelError(f"it has sent a message of more than {MAX_MESSAGE_BYTES} bytes")
                if event.message_finished:
                    messages.append(b"".join((self._begun, event.data)))
                    self._begun.clear()
                    if not is_opening:  # In the handshake, one limit applies to all messages together.
                        self._frames = 0
                else:
                    self._begun += event.data
            elif isinstance(event, Ping):
                self.pong = self._websocket.send(event.response())  # `send` only returns bytes, for the owner to send.
            elif isinstance(event, CloseConnection):  # wsproto also reports invalid frames in this way
                code = int(event.code)
                # Do not raise yet: the caller first gets the messages from before the Close frame.
                self.end = TunnelError(_CLOSE_TEXTS.get(code, f"the WebSocket has ended with code {code}"), code)
                break
            elif not isinstance(event, Pong):
                raise TunnelError("it has sent text")
        return messages
