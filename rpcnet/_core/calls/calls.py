"""The calls in flight on one connection, as the client and the server track them.

The rules of this file:

* The client numbers its calls, and does not reuse a number while the server may still refer to it.
* Each call ends once at both ends: by RESULT, ERROR, CANCEL, or with the connection. A RESULT or ERROR for a cancelled
  call only says that its handler has ended. A CANCEL for a call that has ended is ignored.
* A server never runs more calls of one peer than it advertised. Further calls are answered with ``ResourceExhausted``
  and do not run.
* Small calls share a long-lived stream, a *lane*. A cancelled call on a lane counts towards that limit until the server
  has answered it, which the server does when the handler has ended.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, repeat

from rpcnet.errors import ProtocolError, ResourceExhausted, StatusError, Unavailable

from .bodies import decode_error
from .framing import Frame, FrameKind

_MAX_ID = 0xFFFF_FFFF
RETURNED = 2
"""In the header field ``b`` of an ERROR frame: the node has no free slot, and returns the call to its caller."""
MISSING_PART = 3
"""In the same field: the call refers to a shared part of its arguments that the server does not have."""


class Returned(ResourceExhausted):
    """A node has no room for a call that could go elsewhere. This is no failure: the call goes back into its queue."""

    def __init__(self, message: str = "the node has no free slot") -> None:
        super().__init__(message, never_ran=True)
        self.is_local = True  # So that it counts against no node.


class MissingPart(Unavailable):
    """A server does not have a shared part to which a call refers (``sharing.py``). The client sends it again."""

    def __init__(self, message: str = "the call refers to a part that this connection has not shared") -> None:
        super().__init__(message, never_ran=True)


def status_error_of(frame: Frame) -> StatusError:
    """Build the exception for an ERROR frame.

    ``frame.a`` is the status. ``frame.b`` is 1 if no handler ran, or else ``RETURNED``, ``MISSING_PART`` or 0.
    """
    if frame.b == RETURNED and frame.a == Returned.status:
        return Returned()
    if frame.b == MISSING_PART and frame.a == MissingPart.status:
        return MissingPart()
    return decode_error(frame.a, frame.body, never_ran=frame.b == 1)


class OutgoingCalls[T](dict[int, T | None]):
    """The calls that one side has in flight on a connection, by number; ``T`` is the type of the waiting callers.

    A cancelled call has None instead of a caller, and counts as in flight until its handler has ended.

    Args:
        first: the number of the first call.
    """

    __slots__ = ("_numbers",)

    def __init__(self, first: int = 1) -> None:
        super().__init__()
        # The numbers count up to the greatest one, and then start again at 1, for ever.
        self._numbers = chain(range(first, _MAX_ID + 1), chain.from_iterable(repeat(range(1, _MAX_ID + 1))))

    def begin(self, waiter: T) -> int:
        """Register a new call and return its number."""
        number = next(self._numbers)
        while number in self:
            number = next(self._numbers)
        self[number] = waiter
        return number

    def cancel(self, call_id: int) -> None:
        """Forget the waiter of a call, which counts as in flight until :meth:`end`."""
        if call_id in self:
            self[call_id] = None

    def end(self, call_id: int) -> T | None:
        """Remove a call that was answered or cancelled, and return its waiter; None if nobody waits any more."""
        return self.pop(call_id, None)

    def end_all(self) -> Iterator[T]:
        """Remove every call, oldest first."""
        while self:
            waiter = self.pop(next(iter(self)))
            if waiter is not None:
                yield waiter


class IncomingCalls[T](dict[int, T]):
    """The calls of one peer that were accepted and not answered yet; ``T`` is the type of the running handlers.

    Args:
        limit: how many may be in flight at once, as advertised in HELLO.
    """

    __slots__ = ("limit",)

    def __init__(self, limit: int) -> None:
        super().__init__()
        self.limit: int = limit

    def begin(self, call_id: int, running: T, allowance: int = 0) -> bool:
        """Accept a call and return True, or return False if the limit and a further ``allowance`` are reached.

        Raises:
            ProtocolError: a call with this number is already in flight.
        """
        if call_id in self:
            raise ProtocolError(f"CALL frame: call {call_id} is in flight already")
        if len(self) >= self.limit + allowance:
            return False
        self[call_id] = running
        return True

    def end(self, call_id: int) -> T | None:
        """Remove a call whose handler has ended; None if it had already ended."""
        return self.pop(call_id, None)

    def end_all(self) -> Iterator[T]:
        """Remove every call, oldest first."""
        while self:
            yield self.pop(next(iter(self)))


def refuse_unexpected(frame: Frame, where: str) -> ProtocolError:
    """Build the error for a frame that is not allowed on this kind of stream."""
    return ProtocolError(f"{FrameKind(frame.kind).name} frame on a {where} stream")
