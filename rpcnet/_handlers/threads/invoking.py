"""Builds the functions that run a plain ``def`` handler in a thread, for unary and for streaming methods.

Ordinarily, a call waits for a free thread, runs its handler there, and gives the thread back; see :func:`in_thread`.
A *unary* call, which has no streams, can do without a Trio task if a thread is free; see :func:`offloading`.

The rules of this file:

* At most ``max_threads`` handlers run at a time on one node.
* A thread cannot be killed. When its call is cancelled, the caller gets its answer immediately, but the handler counts
  as running until its function returns. A node that stops waits for it, for a limited time.
* ``trio.from_thread`` works in the function. So a long function can notice a cancellation with ``check_cancelled()``.
* A streaming handler runs in one thread until its last value. It gets requests as a plain iterator, and may be a
  generator. The thread counts towards ``max_threads`` all that time, and the stream only opens once it has the thread.
* The service's ``@around_calls``, such as a transaction, runs in the same thread, around the function and its streams.
  For a single result, ``Capture.called_inside`` enters that block. For a stream of results, ``send_from_thread`` does,
  because the block must stay open until the last value.
* The outcome is *captured*, which means encoded or copied, in the handler's thread; see ``../capture.py``. A capture
  takes a result as the only item of a list.
* Trio raises ``RuntimeError`` if it cannot start a thread. A handler's own ``RuntimeError`` must not be taken for that.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from rpcnet._core.codec.method_codec import MethodCodec
from rpcnet._handlers.capture import Capture, Captured, Encoding
from rpcnet._handlers.errors import note_failure
from rpcnet._handlers.handlers import Invoke, Offload
from rpcnet._handlers.shedding import no_thread
from rpcnet._handlers.timeouts import HandlerTimeouts
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._net.rpc.stream_values import ReceivedValues, send_from_thread
from rpcnet._services.around import Around
from rpcnet._services.thread_streams import ValuesForThread
from rpcnet._util.concurrency.threads import Portal, run_with_portal
from rpcnet.services import MethodDefinition, Shape

from .limiter import ThreadLimiter


def _calling[T](capture: Capture[T], around: Around | None) -> Callable[..., Captured[T]]:
    """Return what the thread runs: ``called(function, call, arguments)`` calls a function and captures its outcome."""
    return capture.called if around is None else partial(capture.called_inside, around)


def offloading(
    name: str, function: Callable[..., Any], encoding: Encoding, threads: ThreadLimiter, around: Around | None
) -> Offload:
    """Return a function that starts a unary method in a thread, if one is free."""
    called = _calling(encoding, around)
    return lambda call, arguments: threads.start(call, name, called, (function, call, arguments))


# If the results are a stream, `run_with_streams` calls `send_from_thread`, which raises three sorts of errors:
#
# 1. An error of the handler. The thread has already captured it into `failures`.
# 2. An error of sending, which `run_with_streams` captures.
# 3. Trio's `RuntimeError`, if no thread could be started. The handler has then neither started nor failed.
def in_thread[T](
    codec: MethodCodec,
    function: Callable[..., Any],
    capture: Capture[T],
    window: int,
    threads: ThreadLimiter,
    *,
    around: Around | None,
    timeouts: HandlerTimeouts,
) -> Invoke[T]:
    """Return a function that waits for a thread, and runs a unary or a streaming method there."""
    method: MethodDefinition = codec.definition
    index = method.requests_index  # the position of the stream of requests; None if the method has none
    called = _calling(capture, around)
    around_stream = None if around is None else partial(_noting_failure, around)

    async def invoke(call: IncomingCall, arguments: list[object]) -> Captured[T]:
        call.mark_waiting()  # the handler only starts when it has its thread
        use = await threads.acquire(call, method.full_name, is_stream=method.shape is not Shape.UNARY)
        try:
            timeouts.start(call, method.timeout)
            if use.is_stream:
                return await run_with_streams(call, arguments)
            return await threads.run(call, called, (function, call, arguments))
        finally:
            threads.release(use)

    async def run_with_streams(call: IncomingCall, arguments: list[object]) -> Captured[T]:
        stream = call.open_stream(window if index is not None else 0)  # the bytes of requests that may be buffered
        requests = ReceivedValues(stream, codec.request_decoder(), is_bulky=codec.is_request_bulky)
        has_started = False
        source = threads.source_for(call)  # where the thread comes from: Trio's cache, or the service's own thread

        def start(portal: Portal) -> object:
            # This runs in the thread, which fetches the requests through the portal, several with each `chunk`.
            nonlocal has_started
            has_started = True
            if index is not None:
                arguments.insert(index, ValuesForThread(portal, requests.chunk))
            return function(*arguments)

        if not method.shape.streams_results:
            try:
                return await run_with_portal(lambda portal: called(start, call, [portal]), limiter=source)
            except RuntimeError as error:
                # `called` captures the handler's errors and never raises them, so Trio could not start a thread.
                raise no_thread(call, error) from error

        failures: list[Captured[T]] = []
        on_error = partial(_add_failure, failures, capture)
        try:
            await send_from_thread(stream, start, codec.encode_result, source, on_error, around=around_stream)
        except Exception as error:
            if isinstance(error, RuntimeError) and not failures and not has_started:
                raise no_thread(call, error) from error
            return failures.pop() if failures else capture.error(error)
        return capture.result(call, [None])

    return invoke


def _add_failure[T](failures: list[Captured[T]], capture: Capture[T], error: Exception) -> None:
    """Capture an error of a streaming handler, in its thread, and append it to ``failures``."""
    failures.append(capture.error(error))


@contextmanager
def _noting_failure(around: Around) -> Iterator[None]:
    """Enter the ``@around_calls`` block. On an error, save the context variables for the log.

    They must be saved inside the block, because the block resets its own variables when it exits.
    """
    with around():
        try:
            yield
        except Exception:
            note_failure()
            raise
