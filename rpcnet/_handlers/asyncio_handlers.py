"""The asyncio loop of a node, and the handlers that run in it.

The rules of this file:

* If Trio is the guest of an asyncio loop, as with ``rpcnet.ext.asyncio`` and ``rpcnet run``, handlers run in that loop.
  Otherwise the node has a loop of its own, from trio-asyncio, which is open while calls are served. A node that is
  opened by an asyncio service shares the loop of that service.
* Each handler is one asyncio task, which is cancelled with its call and has the call's deadline.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager, nullcontext
from contextvars import copy_context
from typing import Any, TypeVar

from rpcnet._asyncio.bridge import Bridge
from rpcnet._asyncio.guest import Guest
from rpcnet._asyncio.host import run_in_host
from rpcnet._asyncio.nested import open_nested_loop
from rpcnet._asyncio.serving import send_results
from rpcnet._asyncio.views import View
from rpcnet._core.contracts.values import MethodCodec
from rpcnet._net.rpc.server_session import IncomingCall
from rpcnet._util.context import current_bridge
from rpcnet._util.middleware import Call, Proceed
from rpcnet.errors import Unavailable
from rpcnet.service import MethodDefinition, Shape

from .capture import Capture
from .handlers import Handler, Invoke, direct, streaming
from .loop_watch import LoopWatch
from .suspended import Suspended, drive
from .turns import LONG_STEP, Turns, pause

T = TypeVar("T")


class AsyncioTurns(Turns):
    """The queue of the asyncio handlers that are about to compute; asyncio, too, runs all ready tasks before it reads.

    Args:
        loop: their loop.
    """

    def __init__(self, loop: AsyncioLoop) -> None:
        super().__init__()
        self._loop = loop
        self._queue = asyncio.Lock()

    async def wait(self) -> None:
        """Wait until a handler may take its next step."""
        if not self._needs_pause and not self._queue.locked():
            self.methods.clear()
            return
        async with self._queue:
            if self._needs_pause:
                await self._loop.bridge.run(lambda _: pause())
                self._needs_pause = False


class AsyncioLoop:
    """The asyncio loop of a node.

    Args:
        user: the first method or middleware that needs it, for errors.
    """

    def __init__(self, user: str) -> None:
        self.turns = AsyncioTurns(self)
        """The queue of the handlers that are about to compute."""
        self.watch = LoopWatch(limit=float("inf"))
        """Detects handlers that block the loop; the dispatcher replaces it."""
        self._user = user
        self._outer: Bridge | None = current_bridge.get()
        self._bridge: Bridge | None = None

    @property
    def bridge(self) -> Bridge:
        """The bridge to the loop.

        Raises:
            Unavailable: the loop is not open.
        """
        if self._bridge is None:
            raise Unavailable("the asyncio loop of the node is not open")
        return self._bridge

    @asynccontextmanager
    async def open(self) -> AsyncGenerator[None, None]:
        """Provide the loop for the duration of a block, and make it the loop of the current task.

        Raises:
            ConfigError: no asyncio loop hosts the node, and trio-asyncio cannot be imported.
        """
        found = Guest.here() or self._outer
        async with open_nested_loop(self._user) if found is None else nullcontext(found) as bridge:
            bridge.make_current()
            self._bridge = bridge
            try:
                yield
            finally:
                self._bridge = None

    def invoking(
        self,
        method: MethodDefinition,
        codec: MethodCodec,
        function: Callable[..., Any],
        capture: Capture[T],
        window: int,
    ) -> Invoke[T]:
        """Return a function that runs a handler of any shape in an asyncio task, for a Trio task.

        Args:
            method: the method as declared.
            codec: converts its arguments and results.
            function: the original bound method.
            capture: takes its result or error.
            window: bytes of requests that may be buffered.
        """
        if method.shape is Shape.UNARY:
            run = direct(function, capture)
        else:
            run = streaming(method, codec, function, capture, window, wrap_requests=self._view, send=send_results)

        handler = Handler(method, codec, None, run)

        async def invoke(call: IncomingCall, arguments: list[object]) -> Any:
            return await self.run(self._run_measured, handler, call, arguments)

        return invoke

    async def run(self, function: Callable[..., Any], *arguments: object) -> object:
        """Run an async function in an asyncio task, for a Trio task, and return its result."""
        return await run_in_host(self.bridge, lambda: function(*arguments))

    async def _run_measured(self, handler: Handler, call: IncomingCall, arguments: list[object]) -> object:
        """Run a handler in the current asyncio task; its long steps are logged, and take turns."""
        turns, watch = self.turns, self.watch
        first_steps = ~call.number  # apart from later steps, so that a call does not queue twice for one computation
        if first_steps in turns.methods:
            await turns.wait()
        context, coroutine, begun = copy_context(), handler.invoke(call, arguments), watch.clock()
        try:
            trap = context.run(coroutine.send, None)
        except StopIteration as stop:
            return stop.value
        finally:
            if watch.clock() - begun > LONG_STEP:
                turns.on_long_step(first_steps)
            watch.on_step(handler.definition.full_name, begun)
        return await drive(Suspended(call, handler, coroutine, context, trap, turns=turns), watch)

    async def provide(self, _: Call, proceed: Proceed) -> Any:
        """Make this the loop of the middleware after this one."""
        self.bridge.make_current()
        return await proceed()

    def _view(self, requests: object) -> View:
        return View(requests, self.bridge)
