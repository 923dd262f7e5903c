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
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncIterable, Awaitable, Callable, Coroutine, Mapping, Sequence
from typing import Any, Protocol, TypeAlias, TypeVar

import attrs
import trio

from rpcnet._core.contracts.values import MethodCodec
from rpcnet._net.rpc.call_stream import CallStream
from rpcnet._net.rpc.codec_threads import decode_in_thread
from rpcnet._net.rpc.server_session import IncomingCall
from rpcnet._net.rpc.stream_values import Encode, ReceivedValues, send_from_thread, send_values
from rpcnet._services.thread_streams import ValuesForThread
from rpcnet._util.middleware import Call, Middleware, chained
from rpcnet._util.threads import Portal, run_with_portal
from rpcnet.errors import (
    InvalidArgument,
    PermissionDenied,
    StatusError,
)
from rpcnet.events import NodeInfo
from rpcnet.files import FileBlocks, blocks_of, opened_file
from rpcnet.service import BUILTIN_PREFIX, Kind, MethodDefinition, Shape

from .capture import Capture, Captured, Encoding, Failed, Later, unwrapped
from .errors import FinalAnswer
from .thread_pool import ThreadPool

T = TypeVar("T")

Invoke: TypeAlias = Callable[[IncomingCall, list[object]], Coroutine[Any, Any, Captured[T]]]
"""Runs a handler with the decoded arguments of a call, and returns what it has returned or raised."""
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
    invoke: Callable[[IncomingCall, list[object]], Coroutine[Any, Any, object]]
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


def direct(function: Callable[..., Any], capture: Capture[T]) -> Invoke[T]:
    """Return a function that runs an ``async def``."""
    return functools.partial(capture.awaited, function)


def threaded(function: Callable[..., Any], capture: Capture[T], threads: ThreadPool, *, is_bare: bool) -> Invoke[T]:
    """Return a function that runs a plain ``def`` in a worker thread; it is bare without middleware."""

    async def invoke(call: IncomingCall, arguments: list[object]) -> Captured[T]:
        return await threads.run(call, capture.called, (function, call, arguments), is_bare=is_bare)

    return invoke


def waiting_for_thread(run: Invoke[T], definition: MethodDefinition, threads: ThreadPool) -> Invoke[T]:
    """Return a function that waits for a thread before it runs a plain ``def``, or accepts its streams."""
    name, is_stream = definition.full_name, definition.shape is not Shape.UNARY

    async def invoke(call: IncomingCall, arguments: list[object]) -> Captured[T]:
        use = await threads.acquire(call, name, is_stream=is_stream)
        try:
            return await run(call, arguments)
        finally:
            threads.release(use)

    return invoke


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

    return attrs.evolve(handler, method=None, invoke=invoke, encode=unchanged)


def unchanged(body: bytes) -> bytes:
    """Return a result that is encoded already."""
    return body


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
    run: Invoke[list[object]],
    middleware: Sequence[Middleware[Any]],
    encoding: Encoding,
    call_of: Callable[[IncomingCall], Call],
) -> Invoke[bytes]:
    """Return a function that runs a handler inside middleware.

    Args:
        run: runs the handler, and copies its outcome.
        middleware: the middleware, the outermost first.
        encoding: captures the outcome of the middleware.
        call_of: returns what middleware sees of a call.
    """

    async def run_chain(call: IncomingCall, arguments: list[object]) -> object:
        has_proceeded = False

        async def innermost() -> object:
            nonlocal has_proceeded
            has_proceeded = True
            return await unwrapped(await run(call, arguments))

        seen = call_of(call)
        result = await chained(middleware, seen, innermost)()
        if encoding.is_stream and not has_proceeded:
            raise RuntimeError(f"{seen.method}: a middleware returned a result, but the results are a stream")
        return result

    return lambda call, arguments: encoding.awaited(run_chain, call, [call, arguments])


def streaming(
    definition: MethodDefinition,
    codec: MethodCodec,
    method: Callable[..., Any],
    capture: Capture[T],
    window: int,
    *,
    wrap_requests: Callable[[ReceivedValues[Any]], object] = lambda requests: requests,
    send: Callable[[CallStream, AsyncIterable[Any], Encode], Awaitable[None]] = send_values,
) -> Invoke[T]:
    """Return a function that runs a streaming handler.

    Args:
        definition: the method.
        codec: converts its arguments and results.
        method: the original bound method.
        capture: takes its result or error.
        window: bytes of requests that may be buffered.
        wrap_requests: returns what the handler gets for the stream of requests.
        send: sends the results.
    """
    index = definition.requests_index
    streams_results = definition.shape.streams_results

    async def run(call: IncomingCall, arguments: list[object]) -> object:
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
        return None

    return lambda call, arguments: capture.awaited(run, call, [call, arguments])


def streaming_in_thread(
    definition: MethodDefinition,
    codec: MethodCodec,
    method: Callable[..., Any],
    capture: Capture[T],
    window: int,
    *,
    limiter: trio.CapacityLimiter,
) -> Invoke[T]:
    """Return a function that runs a streaming handler that is a plain ``def``.

    Args:
        definition: the method.
        codec: converts its arguments and results.
        method: the original bound method.
        capture: takes its result or error.
        window: bytes of requests that may be buffered.
        limiter: limits how many threads run.
    """
    index = definition.requests_index

    async def invoke(call: IncomingCall, arguments: list[object]) -> Captured[T]:
        stream = call.open_channel(window if index is not None else 0)
        requests = ReceivedValues(stream, codec.decode_request)

        def start(portal: Portal) -> object:
            if index is not None:
                arguments.insert(index, ValuesForThread(portal, requests.batch))
            return method(*arguments)

        if not definition.shape.streams_results:
            return await run_with_portal(lambda portal: capture.called(start, call, [portal]), limiter=limiter)
        failures: list[Captured[T]] = []
        try:
            await send_from_thread(
                stream, start, codec.encode_result, limiter, lambda error: failures.append(capture.error(error))
            )
        except Exception as error:  # noqa: BLE001 - a handler may raise anything
            return failures.pop() if failures else capture.error(error)
        return capture.result(call, [None])

    return invoke


class EncodedError(Exception):
    """Carries an exception of a handler, and the answer to it."""

    def __init__(self, error: BaseException, answer: StatusError | None) -> None:
        super().__init__()
        self.error, self.answer = error, answer


async def answer_of(captured: Captured[bytes]) -> bytes:
    """Return an encoded result, or raise ``EncodedError``."""
    if isinstance(captured, Later):
        await trio.lowlevel.cancel_shielded_checkpoint()  # any task can take over here
        captured = await captured.finish()
    if isinstance(captured, Failed):
        raise EncodedError(captured.error, captured.answer)
    return captured


def answering(run: Invoke[bytes]) -> Callable[[IncomingCall, list[object]], Coroutine[Any, Any, bytes]]:
    """Return a function that runs a handler, and returns its encoded result."""

    async def invoke(call: IncomingCall, arguments: list[object]) -> bytes:
        return await answer_of(await run(call, arguments))

    return invoke
