"""One attempt of a call on one peer, which counts as active from the choice of the peer until it ends."""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

import attrs

from rpcnet._net.rpc.call_stream import CallStream
from rpcnet._net.rpc.client_session import ClientSession
from rpcnet._net.rpc.pending_call import PendingCall
from rpcnet.errors import RpcNetError, StatusError

from .targets import Peer, Target, status_of

P = TypeVar("P", bound=Peer)
_NEVER = float("inf")


class Attempt(PendingCall, Generic[P]):
    """An attempt that ``Caller.start_attempt`` has started.

    Unless it ends with a ``result``, its owner must pass it to ``Caller.finish`` or :meth:`cancel` it.

    Args:
        target: what is called.
        body: the encoded arguments.
        deadline: the deadline of the call, in Trio time.
    """

    def __init__(self, target: Target, body: bytes, deadline: float) -> None:
        self.target: Target = target
        self.body: bytes = body
        self.deadline: float = deadline
        self.peer: P | None = None
        """The chosen peer; None if there was no suitable one, or the deadline had passed."""
        self.count_end: Callable[[P, StatusError | None], None] | None = None
        """Counts the end of the attempt; None unless it is active."""

    def succeed(self, result: bytes) -> None:
        self.end(None)
        super().succeed(result)

    def fail(self, error: RpcNetError) -> None:
        self.end(status_of(error))
        super().fail(error)

    def cancel(self) -> None:
        """End the attempt and cancel its handler, unless it has ended; ``on_end`` is not called."""
        if self.count_end is not None:
            super().cancel()
            self.end(status_of(None, self.deadline))

    def end(self, error: StatusError | None) -> None:
        """Count the end of the attempt, with its error or None for a result; only the first end counts."""
        count_end, self.count_end = self.count_end, None
        if count_end is not None and self.peer is not None:
            count_end(self.peer, error)


@attrs.frozen(eq=False)
class OpenCall(Generic[P]):
    """A streaming call that a server has accepted."""

    attempt: Attempt[P]
    """Active until the call is closed."""
    peer: P
    """The peer that serves it."""
    session: ClientSession
    """The connection."""
    stream: CallStream
    """The values."""

    @property
    def left_at(self) -> float:
        """The deadline, if the server has not answered at all, so that reaching it says something about the node."""
        is_unanswered = self.stream.is_unanswered(sends=self.attempt.target.shape.streams_requests)
        return self.attempt.deadline if is_unanswered else _NEVER
