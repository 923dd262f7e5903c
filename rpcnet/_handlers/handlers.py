"""The methods of service objects: what the server knows about each, how it runs, and what its errors become.

The rules of this file:

* An ``async def`` that takes and returns values is called directly; nothing in this file slows it down.
* A plain ``def`` runs in a worker thread, with at most ``max_threads`` at a time on one node. A thread cannot be
  killed. When its call is cancelled, the caller gets its answer immediately, but the handler counts as running until
  its function returns, and a draining node waits for it, within bounded time. ``trio.from_thread`` works in the
  function; ``trio.from_thread.check_cancelled()`` lets a long one notice the cancellation.
* A streaming call is accepted first, and its caller sends no requests before that. So a rejected call has consumed
  nothing from the caller's stream. Requests arrive as an async iterator. The results are iterated, and closed, in the
  call's own task.
* A plain ``def`` with streams runs in one thread until its last value. It gets requests as a plain iterator, and may be
  a generator. The thread counts towards ``max_threads`` all that time.
* Permissions and limits are checked before the arguments are decoded.
* A status that a handler raises is passed on unchanged, and a declared error with its fields. Everything else becomes
  ``Internal``. A status from a call that the handler made keeps the path of nodes, even if the handler raised another
  exception because of it. A group with a single error is replaced by that error, because it comes from a nursery.
"""

from __future__ import annotations

import enum
import functools
import inspect
from collections.abc import AsyncIterable, Awaitable, Callable, Coroutine, Mapping, Sequence
from typing import Any, NoReturn, Protocol, TypeVar, cast

import attrs
import trio

from rpcnet._core.bulky import Bulky
from rpcnet._core.contracts.values import MethodCodec
from rpcnet._net.rpc.call_stream import CallStream
from rpcnet._net.rpc.codec_threads import decode_in_thread, encode_in_thread, prepare_encoding
from rpcnet._net.rpc.server_session import IncomingCall
from rpcnet._net.rpc.stream_values import Encode, ReceivedValues, send_from_thread, send_values
from rpcnet._services.thread_streams import ValuesForThread
from rpcnet._util.middleware import Call, Middleware, chained, sole_error
from rpcnet._util.threads import Portal, run_with_portal
from rpcnet.errors import (
    ApplicationError,
    Hop,
    Internal,
    InvalidArgument,
    PermissionDenied,
    StatusError,
    error_for_status,
)
from rpcnet.events import NodeInfo
from rpcnet.files import FileBlocks, blocks_of, opened_file
from rpcnet.service import BUILTIN_PREFIX, Kind, MethodDefinition, Shape

from .asyncio_hints import HINT, lacks_asyncio
from .thread_pool import ThreadPool

T = TypeVar("T")
_MAX_CAUSES = 16


class _EndOfResults(enum.Enum):
    END = "the results of a streaming call have all been sent"


END_OF_RESULTS = _EndOfResults.END
"""The result of :attr:`Handler.invoke` if the results were sent individually."""

Invoke = Callable[[IncomingCall, list[object]], Coroutine[Any, Any, object]]
"""Runs a handler with the decoded arguments of a call, and returns its result or ``END_OF_RESULTS``."""
Guard = Callable[[IncomingCall], None]
"""Raises a status if the caller may not make the call; the handler does not run then."""


@attrs.define(eq=False)
class RunLimit:
    """How many handlers of one kind may run at once on a node."""

    what: str
    """What is limited: a service or a method."""
    most: int
    """The limit."""
    setting: str
    """The setting that defines the limit."""
    running: int = 0
    """How many are running."""

    def __str__(self) -> str:
        """Return the message for a caller that exceeds the limit."""
        return f"{self.what} is full: {self.running} calls run, and RpcConfig.{self.setting} allows {self.most}"


class SentCall(Protocol):
    """A call that was sent to a worker process."""

    @property
    def stream(self) -> CallStream:
        """Receives its outcome."""


def _is_builtin(handler: Handler) -> bool:
    return handler.definition.service_name.startswith(BUILTIN_PREFIX)


def _is_async_unary(handler: Handler) -> bool:
    method = handler.definition
    return method.shape is Shape.UNARY and method.kind is not Kind.THREAD and not handler.is_forwarded


@attrs.frozen
class Handler:
    """One method of one service object."""

    definition: MethodDefinition
    """The method as declared."""
    codec: MethodCodec
    """Converts its arguments and results."""
    method: Callable[..., Coroutine[Any, Any, object]] | None
    """The bound method, if it can simply be called with the arguments."""
    invoke: Invoke
    """Runs all other methods."""
    guard: Guard | None = None
    """Rejects callers that are not allowed; None if every client may call it."""
    limits: tuple[RunLimit, ...] = ()
    """Limits on concurrent calls, in addition to that of the node."""
    encode: Callable[[Any], bytes] = attrs.field(
        default=attrs.Factory(lambda handler: handler.codec.encode_result, takes_self=True)
    )
    """Turns what it returns into bytes."""
    in_asyncio: Callable[..., Awaitable[object]] | None = None
    """The bound method, if an asyncio task can simply call it with the arguments."""
    may_batch: bool = False
    """Whether it is a unary plain ``def`` without middleware; see ``thread_batches.py``."""
    without_unset: Handler | None = None
    """The handler for callers that would take the list of a model's unset fields for data; None if it sends none."""
    is_forwarded: bool = False
    """Whether it passes the call on to a worker process, so that the arguments are not decoded."""
    send: Callable[[IncomingCall], SentCall | None] | None = None
    """Passes it on without waiting, or returns None. :attr:`invoke` takes what it returns as the only argument."""
    is_builtin: bool = attrs.field(init=False, default=attrs.Factory(_is_builtin, takes_self=True))
    """Whether every node has it, even while draining."""
    has_concurrency_limit: bool = attrs.field(init=False, default=attrs.Factory(_is_async_unary, takes_self=True))
    """Whether a call is refused if the method's running calls would make it late; see ``ConcurrencyLimit``."""


class Host(Protocol):
    """The node or server: provides what handlers may know about their calls."""

    def call_of(self, call: IncomingCall, handler: Handler) -> Call:
        """Return what a handler and middleware see of a call.

        Raises:
            InvalidArgument: its metadata is malformed.
            ResourceExhausted: its metadata is too large.
        """

    def tags_of(self, call: IncomingCall) -> Mapping[str, str]:
        """Return the tags of the verified peer; empty if it is not a member of the cluster."""

    def member_of(self, call: IncomingCall) -> NodeInfo | None:
        """Return the member that makes a call; None if the caller is not one."""


# --- running


def direct(function: Callable[..., Any]) -> Invoke:
    """Return a function that runs an ``async def``."""

    async def invoke(_: IncomingCall, arguments: list[object]) -> object:
        return await function(*arguments)

    return invoke


def threaded(function: Callable[..., Any], threads: ThreadPool, *, is_bare: bool) -> Invoke:
    """Return a function that runs a plain ``def`` in a worker thread; it is bare without middleware."""
    run = _in_list(function)

    async def invoke(call: IncomingCall, arguments: list[object]) -> object:
        return (await threads.run(call, run, arguments, is_bare=is_bare)).pop()

    return invoke


def waiting_for_thread(run: Invoke, definition: MethodDefinition, threads: ThreadPool) -> Invoke:
    """Return a function that waits for a thread before it runs a plain ``def``, or accepts its streams."""
    name, is_stream = definition.full_name, definition.shape is not Shape.UNARY

    async def invoke(call: IncomingCall, arguments: list[object]) -> object:
        use = await threads.acquire(call, name, is_stream=is_stream)
        try:
            return await run(call, arguments)
        finally:
            threads.release(use)

    return invoke


def _in_list(function: Callable[..., T]) -> Callable[..., list[T]]:
    """Return a function that returns its result in a list, from which the event loop takes it.

    Otherwise the thread could still refer to the result, which would then have to be copied.
    """

    @functools.wraps(function)
    def run(*arguments: Any) -> list[T]:
        return [function(*arguments)]

    return run


def sending_own_memory(handler: Handler) -> Handler:
    """Return a handler that encodes its result as soon as nothing else needs to refer to it.

    Long arrays are then sent without a copy, unless the application has kept a reference.
    """
    run, encode = handler.invoke, handler.codec.encode_own_result

    async def invoke(call: IncomingCall, arguments: list[object]) -> object:
        result = [await run(call, arguments)]
        arguments.clear()  # the result may be one of them
        call.body = b""
        try:
            return encode(result, may_block=False)
        except Bulky:
            return await encode_in_thread(encode, result)

    return attrs.evolve(handler, method=None, invoke=invoke, encode=_unchanged)


def encoding_bulky_results(handler: Handler) -> Handler:
    """Return a handler that encodes its result itself, in a thread if it is bulky."""
    method, run, encode = handler.method, handler.invoke, handler.codec.encode_result

    async def invoke(call: IncomingCall, arguments: list[object]) -> object:
        result = await (run(call, arguments) if method is None else method(*arguments))
        try:
            return encode(result, may_block=False)
        except Bulky:
            return await encode_in_thread(encode, result)

    return attrs.evolve(handler, method=None, invoke=invoke, encode=_unchanged)


class FinalAnswer(Exception):
    """Carries an error that is sent unchanged, even with "never ran": from decoding in a thread, or from a worker."""

    def __init__(self, answer: StatusError) -> None:
        super().__init__(answer.message)
        self.answer = answer


def decoding_in_thread(handler: Handler) -> Handler:
    """Return a handler that ignores the arguments that it is given, and decodes those of its call in a thread."""

    async def decode(call: IncomingCall, arguments: list[object]) -> None:
        try:
            arguments += await decode_in_thread(handler.codec.decode_arguments, call.body)
        except StatusError as error:
            error.never_ran = True
            raise FinalAnswer(error) from None

    decode_within_limits = limited(attrs.evolve(handler, invoke=decode), handler.limits).invoke

    async def invoke(call: IncomingCall, _: list[object]) -> object:
        arguments: list[object] = []
        await decode_within_limits(call, arguments)
        await trio.lowlevel.checkpoint_if_cancelled()
        return await handler.invoke(call, arguments)

    return attrs.evolve(handler, method=None, invoke=invoke)


def _unchanged(body: bytes) -> bytes:
    return body


def end_of_results(_: object) -> bytes:
    """Return the body of the answer after a stream of results."""
    return b""


def guard_of(definition: MethodDefinition, host: Host) -> Guard | None:
    """Return a function that rejects callers that are not allowed; None if all are."""
    name, allow, shape = definition.full_name, definition.allow, definition.shape

    def check_stream(call: IncomingCall) -> None:
        if not call.own_stream:
            raise InvalidArgument(f"{name}: is {shape.value}", never_ran=True)

    def check_caller(call: IncomingCall) -> None:
        if shape is not Shape.UNARY:
            check_stream(call)
        if allow is not None and not allow.matches(host.tags_of(call)):
            raise PermissionDenied(
                f"{name} requires callers to match {str(allow)!r}, and the tags of {call.session.peer_name} do not",
                never_ran=True,
            )

    if allow is not None:
        return check_caller
    return None if shape is Shape.UNARY else check_stream


def limited(handler: Handler, limits: tuple[RunLimit, ...]) -> Handler:
    """Return a handler that counts towards these limits; the code that starts it has checked them."""
    run = handler.invoke

    async def invoke(call: IncomingCall, arguments: list[object]) -> object:
        for limit in limits:
            limit.running += 1
        try:
            return await run(call, arguments)
        finally:
            for limit in limits:
                limit.running -= 1

    return attrs.evolve(handler, method=None, send=None, invoke=invoke, limits=limits)


def with_middleware(
    handler: Handler, middleware: Sequence[Middleware[Any]], call_of: Callable[[IncomingCall], Call]
) -> Handler:
    """Return a handler that runs inside middleware, the outermost first.

    Args:
        handler: the handler.
        middleware: the middleware.
        call_of: returns what middleware sees of a call.
    """
    run = handler.invoke
    streams_results = handler.definition.shape.streams_results

    async def invoke(call: IncomingCall, arguments: list[object]) -> object:
        has_proceeded = False

        async def innermost() -> object:
            nonlocal has_proceeded
            has_proceeded = True
            result = await run(call, arguments)
            return None if result is END_OF_RESULTS else result

        seen = call_of(call)
        result = await chained(middleware, seen, innermost)()
        if not streams_results:
            return result
        if not has_proceeded:
            raise RuntimeError(f"{seen.method}: a middleware returned a result, but the results are a stream")
        return END_OF_RESULTS

    return attrs.evolve(handler, method=None, send=None, invoke=invoke)


def streaming(
    definition: MethodDefinition,
    codec: MethodCodec,
    method: Callable[..., Any],
    window: int,
    *,
    wrap_requests: Callable[[ReceivedValues[Any]], object] = lambda requests: requests,
    send: Callable[[CallStream, AsyncIterable[Any], Encode], Awaitable[None]] = send_values,
) -> Invoke:
    """Return a function that runs a streaming handler.

    Args:
        definition: the method.
        codec: converts its arguments and results.
        method: the original bound method.
        window: bytes of requests that may be buffered.
        wrap_requests: returns what the handler gets for the stream of requests.
        send: sends the results.
    """
    index = definition.requests_index
    streams_results = definition.shape.streams_results

    async def invoke(call: IncomingCall, arguments: list[object]) -> object:
        stream = call.open_channel(window if index is not None else 0)
        if index is not None:
            arguments.insert(index, wrap_requests(ReceivedValues(stream, codec.decode_request)))
        outcome = method(*arguments)
        if inspect.isawaitable(outcome):
            outcome = await outcome
        if not streams_results:
            return outcome
        file = opened_file(outcome)
        if file is not None:
            outcome = FileBlocks(blocks_of(file), owned=file)
        if not isinstance(outcome, AsyncIterable):
            kind = type(outcome).__name__
            raise TypeError(f"{definition.full_name}: returned the wrong type: expected an async iterator, got {kind}")
        await send(stream, outcome, codec.encode_result)
        return END_OF_RESULTS

    return invoke


def streaming_in_thread(
    definition: MethodDefinition,
    codec: MethodCodec,
    method: Callable[..., Any],
    window: int,
    limiter: trio.CapacityLimiter,
) -> Invoke:
    """Return a function that runs a streaming handler that is a plain ``def``.

    Args:
        definition: the method.
        codec: converts its arguments and results.
        method: the original bound method.
        window: bytes of requests that may be buffered.
        limiter: limits how many threads run.
    """
    index = definition.requests_index

    async def invoke(call: IncomingCall, arguments: list[object]) -> object:
        stream = call.open_channel(window if index is not None else 0)
        requests = ReceivedValues(stream, codec.decode_request)

        def start(portal: Portal) -> object:
            if index is not None:
                arguments.insert(index, ValuesForThread(portal, requests.batch))
            return method(*arguments)

        if not definition.shape.streams_results:
            return (await run_with_portal(_in_list(start), limiter=limiter)).pop()
        await send_from_thread(stream, start, codec.encode_result, limiter)
        return END_OF_RESULTS

    return invoke


# --- errors


def answer_to(error: BaseException, handler: Handler) -> StatusError | None:
    """Return the error to send for an exception of a handler; None if the handler did not declare it.

    Raises:
        Bulky: it is declared, and its fields must be encoded by :func:`encode_bulky_error`.
        TypeError: it is declared, but a field does not have the annotated type or cannot be sent.
    """
    error = sole_error(error)
    if not isinstance(error, StatusError):
        return None
    if isinstance(error, ApplicationError):
        fields = handler.codec.encode_error(error, may_block=False)
        if fields is None:
            return None
        answer = _status_of(error, handler.codec.message_of(error))
        answer.wire_fields = fields
    else:
        answer = _status_of(error, error.message)
        answer.is_passed_on = error.never_ran or error.is_local or error.is_passed_on
    return answer


def _status_of(error: StatusError, message: str) -> StatusError:
    return error_for_status(error.status, message, call_id=error.call_id, hops=_hops_behind(error))


class EncodedError(Exception):
    """Carries an exception of a handler, and the answer to it."""

    def __init__(self, error: BaseException, answer: StatusError) -> None:
        super().__init__()
        self.error, self.answer = error, answer


async def encode_bulky_error(error: BaseException, handler: Handler) -> NoReturn:
    """Encode the fields of a declared error in a thread. The first step needs no task.

    Raises:
        EncodedError: with the outcome.
        TypeError: a field does not have the annotated type or cannot be sent.
    """
    declared = cast("ApplicationError", sole_error(error))
    answer = _status_of(declared, handler.codec.message_of(declared))
    encode = prepare_encoding(handler.codec.encode_error, declared)
    await trio.lowlevel.cancel_shielded_checkpoint()
    answer.wire_fields = await encode()
    raise EncodedError(error, answer)


def undeclared(error: BaseException, method: str, call_id: str) -> Internal:
    """Return the caller's error for an exception that the handler did not declare."""
    hint = f": {HINT}" if lacks_asyncio(error) else ""
    answer = Internal(f"{method} failed with {type(sole_error(error)).__name__}{hint}", call_id=call_id)
    answer.hops = _hops_behind(error)
    return answer


def _hops_behind(error: BaseException) -> tuple[Hop, ...]:
    """Return the path of the first failed call among the causes of an error."""
    cause: BaseException | None = error
    for _ in range(_MAX_CAUSES):
        if cause is None:
            break
        if isinstance(cause, StatusError) and cause.hops:
            return cause.hops
        if isinstance(cause, BaseExceptionGroup):
            found = next((hops for inner in cause.exceptions if (hops := _hops_behind(inner))), ())
            if found:
                return found
        cause = cause.__cause__ or (None if cause.__suppress_context__ else cause.__context__)
    return ()
