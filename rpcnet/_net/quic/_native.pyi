# The functions of the native QUIC engine; rpcnet/_net/quic/native_endpoint.py is their only user.
from collections.abc import Callable
from typing import Any, Self, TypeAlias, final

__version__: str

_Address: TypeAlias = tuple[str, int]
_Settings: TypeAlias = dict[str, float]
Event: TypeAlias = StreamData | StreamReset | StreamStopped | StreamsAvailable | Connected | Ticket

def split_frames(
    data: bytes, offset: int, max_body_bytes: int, max_kind: int, /
) -> tuple[list[tuple[int, int, int, int, bytes]], int]: ...

# engine/src/events.rs describes the following classes.
@final
class Poll:
    events: list[Event]
    closed: Closed | None
    unacknowledged_bytes: int
    has_output: bool
    timer: float | None

@final
class StreamData:
    stream_id: int
    data: bytes
    is_end: bool

@final
class StreamReset:
    stream_id: int
    code: int

@final
class StreamStopped:
    stream_id: int
    code: int

@final
class StreamsAvailable: ...

@final
class Connected: ...

@final
class Closed:
    code: int
    is_application: bool
    message: str
    by_peer: bool
    is_silent: bool

@final
class OverAllowance: ...

@final
class Transmit:
    data: bytes
    segment_bytes: int
    destination: _Address
    is_probe: bool

@final
class Written:  # only on Linux
    is_accepted: bool
    timer: float | None

@final
class SocketInput:  # only on Linux
    connections: list[int]
    taken: int
    refused: int
    others: list[Datagram]
    may_have_more: bool

@final
class Datagram:  # only on Linux
    data: bytes
    address: tuple[Any, ...]
    ancillary: list[tuple[int, int, bytes]]

@final
class Ticket: ...

@final
class Traffic:
    received: int
    received_bytes: int
    sent: int
    sent_bytes: int
    refused: int
    is_batching: bool

@final
class Incoming:
    @property
    def is_proved(self) -> bool: ...

@final
class Endpoint:
    def __new__(
        cls,
        seed: bytes,
        reset_key: bytes,
        now: float,
        wall_now: float,
        max_sessions: int,
        ticket_lifetime: float,
        is_signed: Callable[[bytes, int, bytes, bytes], bool],
    ) -> Self: ...
    def set_credentials(self, chain: list[bytes], key: bytes, sign: Callable[[bytes], bytes]) -> None: ...
    def clear_sessions(self) -> None: ...
    @property
    def session_count(self) -> int: ...
    def connect(
        self,
        address: _Address,
        settings: _Settings,
        ticket: Ticket | None,
        is_early: bool,
        now: float,
        wall_now: float,
    ) -> int: ...
    # Only on Linux:
    def use_socket(self, descriptor: int) -> None: ...
    def leave_socket(self) -> None: ...
    def traffic(self) -> Traffic: ...
    def read_socket(self, now: float) -> SocketInput: ...
    # Returns the number of the connection that got the datagram, or bytes to answer with:
    def receive(self, data: bytes, source: _Address, now: float) -> int | OverAllowance | Incoming | bytes | None: ...
    def accept(
        self,
        incoming: Incoming,
        settings: _Settings,
        allowance: int,
        issues_tickets: bool,
        accepts_early_data: bool,
        wall_now: float,
    ) -> int | bytes | None: ...
    def retry(self, incoming: Incoming) -> bytes | None: ...
    def ignore(self, incoming: Incoming) -> None: ...
    def find(self, connection_id: bytes, data: bytes) -> int | None: ...

class Connection:
    def __new__(cls, endpoint: Endpoint, number: int) -> Self: ...
    @property
    def number(self) -> int: ...
    def release(self) -> None: ...
    @property
    def peer_chain(self) -> list[bytes]: ...
    @property
    def is_resumed(self) -> bool: ...
    @property
    def can_send_early(self) -> bool: ...
    @property
    def lost_early(self) -> bool: ...
    def lift_allowance(self) -> None: ...
    def confirm_tickets(self, expires_at: float) -> None: ...
    def open_stream(self, *, unidirectional: bool) -> int | None: ...
    def allow_more_streams(self, count: int) -> None: ...
    def write(self, stream_id: int, data: bytes, *, end: bool) -> bool: ...
    def abandon(self, stream_id: int, code: int) -> None: ...
    def refuse(self, stream_id: int, code: int) -> None: ...
    def poll(self) -> Poll: ...
    @property
    def has_output(self) -> bool: ...
    def datagrams_to_send(self, now: float) -> list[tuple[bytes, _Address]]: ...
    def next_burst(self, now: float) -> Transmit | None: ...
    def send_now(self, now: float) -> int: ...  # only on Linux
    def write_now(self, stream_id: int, data: bytes, now: float) -> Written: ...  # only on Linux
    def get_timer(self) -> float | None: ...
    def handle_timer(self, now: float) -> None: ...
    def send_ping(self, uid: int) -> None: ...
    def idle_time_left(self, now: float) -> float: ...
    @property
    def idle_timeout(self) -> float: ...
    def close_now(self, code: int, reason: str) -> None: ...
    def get_peer_address(self) -> _Address | None: ...
    @property
    def connection_ids(self) -> list[bytes]: ...
    @property
    def smoothed_rtt(self) -> float: ...
    @property
    def congestion_window(self) -> int: ...
    @property
    def bytes_in_flight(self) -> int: ...
    @property
    def unacknowledged_bytes(self) -> int: ...
    @property
    def open_streams(self) -> int: ...

# The native codec; see rpcnet/_core/codec/native.py.
@final
class Codec:
    def __new__(cls, plan: object, limits: object) -> Self: ...
    def encode(self, value: object, may_block: bool, /) -> Any: ...
    def encode_piece(self, value: object, /) -> Any: ...
    def decode(self, body: bytes, /) -> Any: ...
    @staticmethod
    def copier(plan: object, /) -> Copier: ...

@final
class Copier:
    def copied(self, value: Any, originals: dict[int, Any], /) -> Any: ...
    def difference(self, one: Any, other: Any, /) -> str | None: ...
