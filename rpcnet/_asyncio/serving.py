"""Runs the parts of an asyncio service that differ from a Trio service: its streams of results, and its lifetime.

The *bridge* (``bridge.py``) lets an asyncio task run a function in Trio, and ``run_in_host`` does the opposite.

The rules of this file:

* A handler is one asyncio task, from its first line until its results are closed. So a generator may keep timeouts and
  task groups open across its yields.
* That task sends the values of a stream itself. It only needs Trio to wait for flow control, for files, and for *bulky*
  values, which are so large that a thread encodes them.
* One asyncio task enters a service, stays in it and leaves it, so that the service may keep a task group open.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncGenerator, AsyncIterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from typing import Any

import trio

from rpcnet._core.codec.bulky import Bulky
from rpcnet._middleware.middleware import sole_error
from rpcnet._net.rpc.call_stream import FLUSH_INTERVAL, CallStream
from rpcnet._net.rpc.codec_threads import prepare_encoding
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._net.rpc.stream_values import CHUNK, SMALL_BYTES, Encode, send_values
from rpcnet._services.direct import CLOSE_TIMEOUT, close_iterator
from rpcnet._util.app_context import note_app_context
from rpcnet._util.context import entering, is_exiting, served_call
from rpcnet.files import FileBlocks

from .guest import bridge_here
from .host import run_in_host


async def send_results(stream: CallStream, values: AsyncIterable[object], encode: Encode) -> None:
    """Send the results of a handler until they end or the caller accepts no more, and close them. Runs in asyncio."""
    bridge = bridge_here()
    if isinstance(values, FileBlocks):
        await bridge.call(send_values, stream, values, encode)
        return
    iterator = aiter(values)
    left = CHUNK  # how many more small values may be sent without yielding to the loop
    clock = trio.lowlevel.current_clock().current_time
    flush_at = clock() + FLUSH_INTERVAL
    try:
        async for value in iterator:
            try:
                body = encode(value, may_block=False)
            except Bulky:
                body = await bridge.call(prepare_encoding(encode, value))
            # Only if flow control has no room does the task cross into Trio, to wait there.
            if not stream.send_nowait(body) and not await bridge.call(stream.send, body):
                return  # the caller accepts no more values
            if clock() > flush_at:  # a generator that computes without waiting must not hold its values back
                flush_at = stream.flush(clock())
            left -= 1 + len(body) // SMALL_BYTES  # a large value counts as several small ones
            if left <= 0:
                left = CHUNK
                await asyncio.sleep(0)
        _check_uncut()
    finally:
        await _close(iterator)


def _check_uncut() -> None:
    """Raise ``CancelledError`` again if the results of a handler have only ended because it has caught that error."""
    task = asyncio.current_task()
    call = served_call.get()
    if task is None or not task.cancelling() or not isinstance(call, IncomingCall):
        return
    if call.scope is not None and call.scope.cancel_called:
        raise asyncio.CancelledError
    # A middleware may have cancelled the task. But so may the handler's own code, which then leaves this count behind.
    # `AsyncioLoop.contained` can tell these cases apart.
    call.caught_cancellations = task.cancelling()


async def _close(iterator: object) -> None:
    """Close the results of a handler, within a limited time."""
    if inspect.isasyncgen(iterator) and iterator.ag_frame is None:
        return  # the generator has already ended
    task = asyncio.current_task()
    # Take back all cancellations of this task. A task group would repeat them in the cleanup.
    while task is not None and task.uncancel():
        pass
    with suppress(TimeoutError):
        async with asyncio.timeout(CLOSE_TIMEOUT):
            await close_iterator(iterator)


@asynccontextmanager
async def entered_in_asyncio(service: AbstractAsyncContextManager[Any]) -> AsyncGenerator[None]:
    """Enter an asyncio context manager for the duration of a Trio block; if it fails meanwhile, so does the block."""
    entered = trio.Event()
    leave = asyncio.Event()
    failure: Exception | None = None

    async def stay() -> None:
        """Be the asyncio task that enters the service, and leaves it with the error of the Trio block, if any."""
        with entering(asyncio.current_task()) as note_entered:
            async with service:
                note_entered()
                note_app_context()  # so that handlers see the context variables that `__aenter__` has set
                entered.set()
                await leave.wait()
                is_exiting.set(True)
                if failure is not None:
                    raise failure

    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_in_host, bridge_here(), stay, name=f"lifetime of {type(service).__name__}")
            await entered.wait()
            try:
                yield
            except Exception as error:  # noqa: BLE001 - the service gets it, and raises it again
                failure = error
            leave.set()
    except BaseExceptionGroup as group:
        ending = sole_error(group)
    else:
        return
    raise ending  # outside of `except`, so that the group does not become its context
