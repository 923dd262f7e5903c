"""What the exceptions of handlers become for their callers.

The rules of this file:

* A ``StatusError``, such as ``NotFound``, reaches the caller with its status and message. An ``ApplicationError`` that
  the method has *declared* also keeps its fields.
* If a call that the handler made has found no node (``NoWorkers``), the status is ``Unavailable``. The
  ``CancelledError`` of an asyncio handler becomes ``CallCancelled``. Everything else becomes ``Internal``.
* An error has *hops*: the path of nodes through which it has come. If a call that the handler made has failed, its hops
  are kept, even if the handler raised another exception because of that failure.
* An exception group with a single error is replaced by that error, because the group only comes from a nursery. If all
  errors of a group have the same status, the first error replaces the group. So the status does not depend on how many
  tasks failed at the same time.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextvars import copy_context

from rpcnet._core.codec.method_codec import MethodCodec
from rpcnet._middleware.middleware import sole_error
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._services import layout
from rpcnet._util.context import served_call
from rpcnet._util.late_regex import compile_later
from rpcnet.errors import (
    ApplicationError,
    CallCancelled,
    Hop,
    Internal,
    NoWorkers,
    Status,
    StatusError,
    Unavailable,
    error_for_status,
)

from .asyncio.hints import HINT, lacks_asyncio

log = logging.getLogger("rpcnet.rpc")
_TRUE_FOR_ALL = (
    Status.UNAVAILABLE,
    Status.RESOURCE_EXHAUSTED,
    Status.DEADLINE_EXCEEDED,
    Status.ABORTED,
    Status.CANCELLED,
)
"""The statuses that only say that the work was not done. They claim nothing about an input, and govern retries."""
_WRONG_TYPE = compile_later(
    r": (returned the wrong type: result(?:\.\w+|\[[^]]*\])*)(: expected [^;:]+?, got [A-Za-z_][\w.]*)?"
    r"|: (returned an unsupported value: result.{,500})"
)
"""Matches the parts of the codec's message about a bad result that are safe to show to the caller.

These are the path and the types, as in ``: returned the wrong type: result.age: expected int, got str``, or the reason
why a data frame is rejected. Other messages may quote the value.
"""


def note_failure() -> None:
    """For the log, keep the context variables with which the served call first fails.

    The error is only logged after the middleware has ended, and may have reset these variables.
    """
    call = served_call.get()
    if isinstance(call, IncomingCall) and call.failed_in is None:
        call.failed_in = copy_context()


def is_or_has(error: BaseException, kinds: type[BaseException] | tuple[type[BaseException], ...]) -> bool:
    """Return whether an error is of some classes, or is a group with such an error."""
    return error.subgroup(kinds) is not None if isinstance(error, BaseExceptionGroup) else isinstance(error, kinds)


def leading_error(error: BaseException) -> BaseException:
    """Return the error that can stand for a whole exception group; the argument itself if there is no such error.

    The group's first error stands for it if that is its only error, or if all its errors have the same status.
    """
    first, *others = _leaves(error)
    status = _status_code(first)
    others_agree = all(status is not None and _status_code(other) is status for other in others)  # True without others.
    return first if others_agree else error


def _leaves(error: BaseException) -> Iterator[BaseException]:
    """Yield the errors inside nested groups, or the error itself if it is not a group."""
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from _leaves(inner)
    else:
        yield error


def _status_code(error: BaseException) -> Status | None:
    if isinstance(error, StatusError):
        return error.status
    return Status.UNAVAILABLE if isinstance(error, NoWorkers) else None


def answer_to(error: BaseException, codec: MethodCodec, *, may_block: bool) -> StatusError | None:
    """Return the error to send for an exception of a handler.

    Returns None for an exception without a status, and for an ``ApplicationError`` that the method does not declare.
    :func:`undeclared` creates the error to send for these two.

    Raises:
        Bulky: the error is declared, its fields would take long to encode, and ``may_block`` is False.
        TypeError: the error is declared, but a field does not have the annotated type or cannot be sent.
    """
    error = leading_error(error)
    # This check must not import asyncio. If nothing else has imported it, the empty tuple matches no error.
    asyncio_cancelled = getattr(sys.modules.get("asyncio"), "CancelledError", ())
    if isinstance(error, asyncio_cancelled):
        return CallCancelled("the asyncio task was cancelled")
    if isinstance(error, NoWorkers) and not isinstance(error, StatusError):
        error = Unavailable(str(error), never_ran=True)
    if not isinstance(error, StatusError):
        return None
    if not isinstance(error, ApplicationError):  # a plain status, such as NotFound
        answer = _status_of(error, error.message)
        # Tell the caller if this status describes a call that the handler has made, and not the handler's own call.
        # An inner call that was rejected before it ran leaves no hop, so the error would look like the handler's own.
        answer.is_passed_on = error.never_ran or error.is_local or error.is_passed_on
    elif (fields := codec.encode_error(error, may_block=may_block)) is not None:  # a declared ApplicationError
        answer = _status_of(error, codec.message_of(error))
        answer.wire_fields = fields
    else:  # an ApplicationError that this method does not declare
        return None
    return answer


def _status_of(error: StatusError, message: object) -> StatusError:
    """Return a new error to send, with the status and the call id of ``error``, and the hops of its causes."""
    return error_for_status(error.status, str(message), call_id=error.call_id, hops=_hops_behind(error))


class BatchError(Exception):
    """A batch has failed with an error that may only be true for one of its calls. Callers get ``Internal``."""


def for_all_callers(error: StatusError, method: str) -> Exception:
    """Return what the calls of a batch fail with, in place of an error that may be about the input of one of them."""
    if error.status not in _TRUE_FOR_ALL:
        name = type(error).__name__
        return BatchError(f"a whole batch of {method} has failed with {name}; return it in the list instead")
    log.info("a batch of %s has failed: %r", method, error, extra={"method": method})
    shared = error_for_status(error.status, f"the batch of {method} has failed; the node logs the reason at level INFO")
    shared.is_passed_on = error.never_ran or error.is_local or error.is_passed_on  # as in `answer_to`
    return shared


def undeclared(error: BaseException, method: str, call_id: str) -> Internal:
    """Return the caller's error for an exception that the handler did not declare."""
    kind = type(sole_error(error)).__name__  # `sole_error` unwraps a group that has only one error.
    answer = Internal(f"{method} failed with {kind}{_hint(error, method)}", call_id=call_id)
    answer.hops = _hops_behind(error)
    return answer


def _hint(error: BaseException, method: str) -> str:
    """Return what the caller is told about the cause of an undeclared exception, if anything."""
    if lacks_asyncio(error):
        return f": {HINT}"
    if layout.current is not None and is_or_has(error, ModuleNotFoundError):  # on a host from `hosts=`
        return f": {layout.INSTALL}"
    return _wrong_type(sole_error(error), method)


def _wrong_type(error: BaseException, method: str) -> str:
    """Return the part of a ``TypeError`` about a handler's result that is safe to show to the caller, if any."""
    text = str(error) if type(error) is TypeError else ""
    # The codec's message begins with the name of the method.
    match = _WRONG_TYPE.match(text, len(method)) if text.startswith(method) else None
    if match is None:
        return ""
    safe_parts = match.groups(default="")
    return f": it {''.join(safe_parts)}"


def _hops_behind(error: BaseException) -> tuple[Hop, ...]:
    """Return the hops of the first failed call among the causes of an error, in a depth-first search."""
    to_visit: list[BaseException | None] = [error]
    seen = set[int]()  # There may be cycles: an error that was raised out of its group has that group as its context.
    while to_visit:
        cause = to_visit.pop()
        if cause is None or id(cause) in seen:
            continue
        seen.add(id(cause))
        if isinstance(cause, StatusError) and cause.hops:
            return cause.hops
        to_visit.append(cause.__cause__ if cause.__suppress_context__ else cause.__context__)
        if isinstance(cause, BaseExceptionGroup):
            to_visit.extend(reversed(cause.exceptions))  # Reversed, so that `pop` returns the first error first.
    return ()
