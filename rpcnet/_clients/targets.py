"""What a call consists of: its target, the data and outcomes of its attempts, and a stream that a server accepted."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Generic, Protocol, TypeAlias, TypeVar

import attrs
import trio

from rpcnet._core.balancing.resilience import RetryState
from rpcnet._core.calls.framing import timeout_to_wire
from rpcnet._core.contracts.compatibility import Contracted
from rpcnet._core.contracts.contracts import Contract
from rpcnet._core.contracts.values import MethodCodec
from rpcnet._net.rpc.call_stream import CallStream
from rpcnet._net.rpc.client_session import ClientSession
from rpcnet.errors import CallCancelled, DeadlineExceeded, RpcNetError, StatusError, Unavailable
from rpcnet.selectors import Selector
from rpcnet.service import BUILTIN_PREFIX, Shape


class Peer(Protocol):
    """A node or server that can be called."""

    @property
    def id(self) -> str:
        """Identifies the peer."""

    @property
    def name(self) -> str:
        """The name that it must prove; empty to accept any peer of the cluster."""

    @property
    def address(self) -> str:
        """The address to connect to."""


OnAttempt: TypeAlias = "Callable[[Target, Peer], tuple[Target, Callable[[BaseException | None], None]]]"
"""Called before each attempt; returns the target to call, and a function for its end, which must not raise."""


@attrs.frozen(eq=False)
class Target:
    """Everything that a stub's method needs for a call; fixed when the stub is made."""

    name: tuple[str, str]
    """The names of service and method."""
    codec: MethodCodec
    """Converts arguments and results."""
    shape: Shape
    """Which sides are streams."""
    idempotent: bool | None
    """Whether it may run twice; None if the caller has no contract and relies on the server."""
    where: Selector
    """Selects the suitable peers by their tags."""
    node: str | None = None
    """The name or id of the only suitable peer."""
    key: str | None = None
    """The affinity key, for strategies that use one."""
    wait_for_worker: float = 0.0
    """Seconds to wait while there is no suitable peer."""
    metadata: bytes = b""
    """The encoded metadata that is sent with every call."""
    contract: Contract | None = None
    """The contract of the caller; None if it has none."""
    on_attempt: OnAttempt | None = None
    """Called before each attempt, if middleware watches them."""
    is_plain: bool = attrs.field(init=False)
    """Whether there is no metadata and nothing watches the attempts, so that a call can be sent immediately."""
    schema: str = attrs.field(init=False)
    """The hash of the method in the contract."""
    plain_schema: str | None = attrs.field(init=False)
    """The same hash, if calls can be sent immediately; otherwise None, which matches no server."""
    contracted: Contracted = attrs.field(init=False)
    """Identifies its contract: by the hash or, for calls by name, by the number of arguments."""

    @is_plain.default
    def _see_whether_it_is_plain(self) -> bool:
        return not self.metadata and self.on_attempt is None

    @schema.default
    def _hash_schema(self) -> str:
        return "" if self.contract is None else self.contract.hashes[self.name[1]]

    @plain_schema.default
    def _hash_plain_schema(self) -> str | None:
        return self.schema or None if self.is_plain else None

    @contracted.default
    def _tell_contract(self) -> Contracted:
        return self.name, self.schema or str(len(self.codec.definition.parameters))

    @property
    def is_builtin(self) -> bool:
        """Whether every server has it, even while draining."""
        return self.name[0].startswith(BUILTIN_PREFIX)

    @property
    def full_name(self) -> str:
        """The full name, ``"service.method"``."""
        return ".".join(self.name)


T = TypeVar("T")
_NEVER = float("inf")
_MAX_NAMED_ATTEMPTS = 20


P = TypeVar("P", bound=Peer)


class Route(Generic[P]):
    """The only suitable peer of a target, and how calls reach it, so that most calls need not look for it.

    Args:
        peer: the peer.
    """

    __slots__ = ("key", "methods", "number", "peer")

    def __init__(self, peer: P) -> None:
        self.peer: P = peer
        self.key: tuple[str, str | None] = (peer.address, peer.name)
        """Identifies the connection."""
        self.methods: object = None
        """The method table of the last call's connection. The connection itself would stay in memory after its end."""
        self.number: int = 0
        """The number of the method in that table."""


Attempt: TypeAlias = Callable[[P], Awaitable[T]]
"""Makes an attempt on a peer."""


class FailedAttempts:
    """The failed attempts of one call, for its error: a call that crashes its workers is only recognized by them."""

    def __init__(self) -> None:
        self._count = 0
        self._outcomes: dict[tuple[str, str], None] = {}
        self._may_have_run = False

    def add(self, peer: str, error: StatusError) -> None:
        """Record an attempt on a peer."""
        self._count += 1
        self._may_have_run |= not error.never_ran
        if len(self._outcomes) < _MAX_NAMED_ATTEMPTS:
            outcome = f"{error.status.name}, never ran" if error.never_ran else error.status.name
            self._outcomes[peer, outcome] = None

    def add_note_to(self, error: StatusError) -> StatusError:
        """Name the attempts in a note of the call's error, unless they add nothing to it; return the error."""
        if self._count > 1 and (self._may_have_run or len(self._outcomes) > 1):
            outcomes = ", ".join(f"{peer} ({outcome})" for peer, outcome in self._outcomes)
            error.add_note(f"{self._count} attempts failed: {outcomes}")
        return error


@attrs.frozen(eq=False)
class Request:
    """The data that all attempts of a call share."""

    target: Target
    """What is called."""
    body: bytes
    """The encoded arguments."""
    deadline: float
    """The caller's deadline."""
    state: RetryState
    """The previous attempts."""
    failed: FailedAttempts = attrs.field(factory=FailedAttempts)
    """How they have ended."""


@attrs.frozen(eq=False)
class OpenCall(Generic[P]):
    """A streaming call that a server has accepted."""

    peer: P
    """The peer that serves it."""
    session: ClientSession
    """The connection."""
    stream: CallStream
    """The values."""
    sends: bool
    """Whether the caller sends values too."""
    deadline: float
    """The caller's deadline."""

    @property
    def left_at(self) -> float:
        """The deadline, if the server has not answered at all, so that reaching it says something about the node."""
        return self.deadline if self.stream.is_unanswered(sends=self.sends) else _NEVER


def time_left(deadline: float) -> int:
    """Return the time to send with a call, in milliseconds: 0 for no deadline, -1 if it has passed (never sent)."""
    if deadline == _NEVER:
        return 0
    left = deadline - trio.current_time()
    return timeout_to_wire(left) if left > 0 else -1


def status_of(error: BaseException | None, deadline: float = _NEVER) -> StatusError:
    """Return the status that counts for an attempt, given its error; None or ``Cancelled`` if the caller gave up.

    If that happened at its deadline, it counts as ``DeadlineExceeded``, the only sign of a node that hangs.
    """
    if isinstance(error, StatusError):
        return error
    if isinstance(error, RpcNetError):
        return Unavailable(str(error), never_ran=True)
    if trio.current_time() >= deadline:
        return DeadlineExceeded("the caller's deadline passed")
    return CallCancelled("the caller gave up")
