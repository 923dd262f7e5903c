"""The record of one call on the serving side, from its arrival to its end.

A session (``server_session.py``) creates an :class:`IncomingCall` for each call that arrives, and puts it into the
queue of the port. The code that runs the handlers keeps its own state of the call in the same object.

A small call arrives on a *lane*, a long-lived stream that many calls share. A *slot* is a method's capacity for one
call.

The times of a call only change through its transitions::

    mark_arrived -> [mark_queued] -> mark_started <-> mark_waiting

A call is *queued* while it waits to be admitted. An admitted call is *waiting* while its handler still needs a thread,
a batch or a worker process.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable
from contextvars import Context
from typing import Protocol

from rpcnet._core.calls.bodies import Affinity
from rpcnet._core.calls.framing import is_at_deadline
from rpcnet._core.calls.notes import Note
from rpcnet.errors import CallCancelled, StatusError

from .call_stream import CallStream


class Binding(enum.Enum):
    """Whether a call that has not started will stay at this node, and what it waits for."""

    BOUND = enum.auto()
    """The call stays at this node. This is the usual case."""
    LOOSE = enum.auto()
    """The call may be returned to its caller if its method has no free slot."""
    QUEUED = enum.auto()
    """The call stays at this node, and waits because of ``max_running_handlers``."""
    GRANTED = enum.auto()
    """The call has waited for a slot, and now has one."""


BOUND = Binding.BOUND
LOOSE = Binding.LOOSE
DROPPED_REQUEST = b"dropped"
"""Takes the place of the body of a call that has ended. It is recognized by its identity."""


class ForwardedResponse(Protocol):
    """The response that a worker process still has to send for a call that was forwarded to it."""

    on_end: Callable[[], None] | None

    @property
    def has_ended(self) -> bool: ...
    async def wait_end(self) -> bytes: ...


class HandlerScope(Protocol):
    """Cancels a suspended handler, like ``trio.CancelScope``."""

    @property
    def cancel_called(self) -> bool: ...
    def cancel(self) -> None: ...


class CallSession(Protocol):
    """What a call needs from the connection on which it arrived.

    That is a ``ServerSession``, or a stand-in for one, as in a worker process, whose calls come from its node.
    """

    @property
    def peer_name(self) -> str | None: ...
    @property
    def peer_id(self) -> str: ...
    @property
    def peer_address(self) -> str: ...
    @property
    def heard_at(self) -> float: ...
    @property
    def wants_tracebacks(self) -> bool: ...
    def answer(self, call: IncomingCall, body: bytes) -> None: ...
    def refuse(self, call: IncomingCall, error: StatusError) -> None: ...
    def forget(self, call: IncomingCall) -> None: ...
    def open_stream(self, call: IncomingCall, window: int) -> CallStream: ...


class IncomingCall:
    """A peer's call. The code that takes it from the port's queue answers it through its session.

    The attributes have their defaults on the class, so that creating a call is cheap.

    Args:
        session: the connection.
        stream_id: the stream that the call arrived on.
        call_id: the call's number on the connection.
        number: the number of the method.
        body: the encoded arguments.
    """

    own_stream: bool = False
    """Whether the call has a stream of its own, instead of a lane."""
    size: int = 0
    """How many bytes the call counts towards the connection's ``max_request_bytes``; 0 for a call on a lane."""
    metadata: bytes = b""
    note: Note = Note(stays=True)
    """What only the caller knows: how deeply the call is nested, and whether it ``stays`` (tries no other node)."""
    affinity: Affinity | None = None
    """The caller's hint about the call's routing key. It only affects this call, so it is not verified."""
    deadline: float = math.inf
    binding: Binding = BOUND
    is_tentative: bool = False
    """Whether the call may start only after its caller has confirmed it."""
    scope: HandlerScope | None = None
    """Cancels the call while it waits for a slot, or while its handler is suspended."""
    is_cancelled: bool = False
    has_timed_out: bool = False
    """Whether the call was cancelled for its deadline."""
    is_early: bool = False
    """Whether the call arrived before the handshake was complete, so that it may be a replay by an attacker."""
    stream: CallStream | None = None
    """Carries the values of a streaming call, once the call has been accepted."""

    # The code that runs the handlers keeps its own state of a call in the remaining attributes.
    forwarded: ForwardedResponse | None = None
    """Set if the call was forwarded to a worker process, and then cancelled. The handler in that process runs until
    this response has ended."""
    final_error: StatusError | None = None
    """An error from rpcnet or a worker process, not from a handler here. If it ends the call, it is sent unchanged."""
    failed_in: Context | None = None
    """The context variables at the time of the call's first error, for logging that error later."""
    has_error_of_batch: bool = False
    """Whether the call has failed together with other calls, so that the error may be about another caller's input."""
    code: int = 0
    """The digest of the application's code in the worker process that has returned the result; otherwise 0."""
    trace_id: int = 0
    """The trace id of the call's span, for the log."""
    log_id: str | None = None
    """The call id that ``rpcnet calls`` has shown, under which a failure is logged."""
    may_have_run: bool = False
    """Whether the arguments have been decoded for the handler, or passed on to a worker process."""
    context: object = None
    """The object that describes the call to the application, once something has asked for it."""
    attributes: dict[str, object] | None = None
    """The attributes that the application has set on ``context``. They are kept here because a task that outlives the
    call gets a new ``context``."""
    waits_since: float | None = None
    """When the call was first found waiting, in the queue or for a slot."""
    arrived_at: float | None = None
    """When the call arrived; only set if calls are measured."""
    started_at: float | None = None
    """When the handler started; only reliable if calls are measured."""
    timeout: float | None = None
    """The timeout of the call's method, if that timeout has determined the deadline."""
    early_answer: StatusError | None = None
    """The error that :meth:`end_early` has sent, if any. The handler may still run."""
    caught_cancellations: int = 0
    """The ``cancelling()`` of an asyncio handler's task, at the time when its stream of results has ended."""
    process: object = None
    """The worker process that has the call now; only set for a call with ``affinity``."""
    on_end: Callable[[IncomingCall], None] | None = None
    """Is called with the call when it has ended; must not raise."""

    def __init__(self, session: CallSession, stream_id: int, call_id: int, number: int, body: bytes) -> None:
        self.session: CallSession = session
        self.stream_id: int = stream_id
        self.call_id: int = call_id
        self.number: int = number
        self.body: bytes = body

    def mark_arrived(self, at: float) -> None:
        """Record the arrival, so that the metrics count the call."""
        self.arrived_at = at

    def mark_queued(self, now: float) -> None:
        """Record that the call waits in the queue of the port, or for a slot."""
        self.waits_since = now

    def mark_started(self, at: float) -> None:
        """Record the start of the handler, from which its run time counts."""
        self.started_at = at

    def mark_waiting(self) -> None:
        """Record that the handler of an admitted call has not started after all."""
        self.started_at = None

    def mark_returned(self) -> None:
        """Record that the call goes back to its caller without having run. The metrics do not count it."""
        self.scope = None
        self.arrived_at = None

    def open_stream(self, window: int) -> CallStream:
        """Accept a streaming call: allow the client to send ``window`` bytes of requests, and return the stream."""
        if self.early_answer is not None:
            raise CallCancelled(self.early_answer.message)
        return self.session.open_stream(self, window)

    def end_early(self, error: StatusError) -> None:
        """Answer the caller now, and cancel the handler. The caller does not wait for it, as a thread may never end."""
        self.session.refuse(self, error)
        self.early_answer = error
        self.cancel()

    def cancel(self) -> None:
        """Cancel the handler, or prevent it from starting."""
        # A caller that closes its connection does not say why it cancels.
        if self.deadline != math.inf and not self.is_cancelled and is_at_deadline(self.session.heard_at, self.deadline):
            self.has_timed_out = True
        self.is_cancelled = True
        if self.scope is not None:
            self.scope.cancel()
        if self.stream is not None:  # a handler that goes on must not wait for credit or requests that never come
            self.stream.abort()

    def has_missed_deadline(self, now: float) -> bool:
        """Return whether the caller of a call that ends now has stopped waiting because of its deadline."""
        if self.is_cancelled:
            return self.has_timed_out
        # A handler that blocks the event loop ends before the cancellation is read. The caller does not know the
        # method's own `timeout`, and so still takes a result that comes after it.
        return now >= self.deadline and self.timeout is None
