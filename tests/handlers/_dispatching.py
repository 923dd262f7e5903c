"""A dispatcher with a queue, and without a port."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import AsyncIterator, Callable, Coroutine
from random import Random
from types import SimpleNamespace
from typing import Any

import attrs
import trio
import trio.testing

import rpcnet
from rpcnet._core.codec.method_codec import compile_method
from rpcnet._handlers.capture import Encoding
from rpcnet._handlers.dispatch import Dispatcher
from rpcnet._handlers.handler_table import HandlerTable
from rpcnet._handlers.handlers import Handler, Start
from rpcnet._handlers.loop_watch import LoopWatch
from rpcnet._net.endpoint import CallQueue
from rpcnet._net.pump import Corkable
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet.call import CallHost
from rpcnet.errors import (
    CallCancelled,
    StatusError,
)
from rpcnet.services import MethodDefinition, Shape

Work = Callable[[], Coroutine[Any, Any, Any]]


@attrs.define(eq=False)
class Session:
    """What an incoming call belongs to: writes down how each call ended."""

    answers: dict[int, object] = attrs.field(factory=dict)
    peer_name: str = "peer"
    peer_id: str = ""
    peer_address: str = "127.0.0.1:1"
    heard_at: float = 0.0

    def answer(self, call: IncomingCall, body: bytes) -> None:
        self._end(call, CODEC.decode_result(body))

    def refuse(self, call: IncomingCall, error: StatusError) -> None:
        self._end(call, error)

    def forget(self, call: IncomingCall) -> None:
        self._end(call, CallCancelled("forgotten"))

    def _end(self, call: IncomingCall, outcome: object) -> None:
        assert call.call_id not in self.answers, "a call ended twice"
        self.answers[call.call_id] = outcome


CONFIG = rpcnet.RpcConfig()
HOST = CallHost(None, lambda _: None, trio.Event, CONFIG)
DEFINITION = MethodDefinition("method", "service", Shape.UNARY, (), Any, idempotent=False)
CODEC = compile_method(DEFINITION, max_depth=8, max_bytes=1 << 20)
ENCODING = Encoding(CODEC)


class Pump(Corkable):
    """The pump of a port without a port: the dispatcher never reads."""

    def __init__(self) -> None:
        super().__init__()
        self.finished = 0

    def finish(self) -> None:
        self.busy = False
        self.finished += 1

    def take_reading(self) -> bool:
        return False


class Table(HandlerTable):
    """A table whose methods are made up on the way."""

    def __init__(self) -> None:
        super().__init__([], CONFIG, HOST)
        self._numbers: dict[Work, int] = {}

    def add(self, work: Work) -> int:
        if work in self._numbers:
            return self._numbers[work]

        definition = attrs.evolve(DEFINITION, name=getattr(work, "__name__", DEFINITION.name))
        invoke = functools.partial(ENCODING.awaited, work)
        handler = Handler(definition, CODEC, ENCODING, invoke, Start(invoke, CODEC.decode_arguments).calling(work))
        self._serve(handler, lambda _: handler)
        return self._numbers.setdefault(work, len(self) - 1)


@attrs.define(eq=False)
class Harness:
    """A dispatcher with its queue, and calls to put into it."""

    dispatcher: Dispatcher
    table: Table
    queue: CallQueue
    pump: Pump
    session: Session
    draining: trio.Event
    count: int = 0

    def submit(self, *works: Work, timeout_ms: int = 0) -> list[IncomingCall]:
        """Let calls arrive together, as in one burst."""
        calls = []
        for work in works:
            self.count += 1
            number, body = self.table.add(work), CODEC.encode_arguments((), {})
            calls.append(IncomingCall(self.session, 0, self.count, number, body))  # type: ignore[arg-type]
            if timeout_ms:
                calls[-1].deadline = trio.current_time() + timeout_ms / 1000
        self.queue.accept(calls)
        self.dispatcher.on_calls()
        return calls

    async def outcomes(self, *works: Work, timeout_ms: int = 0) -> list[object]:
        """Let calls arrive together and return what each ended with."""
        calls = self.submit(*works, timeout_ms=timeout_ms)
        await self.queue.wait_idle()
        return [self.session.answers[call.call_id] for call in calls]


def counts_of(dispatcher):
    """Return the numbers of its tasks, of the idle ones, and of the suspended handlers that are not built in."""
    running = len(list(dispatcher.calls.slots()))
    return SimpleNamespace(tasks=dispatcher._n_tasks, idle=len(dispatcher._idle), running=running)


def new_harness(nursery, table=None, watch=None, **settings) -> Harness:
    def gate(_call, _handler):
        if draining.is_set():
            raise rpcnet.Unavailable("the node is draining")

    table, queue, pump, draining = Table() if table is None else table, CallQueue(), Pump(), trio.Event()
    config, watch = rpcnet.RpcConfig(**settings), watch or LoopWatch(limit=1.0)
    dispatcher = Dispatcher(
        nursery, pump=pump, queue=queue, table=table, config=config, gate=gate, rng=Random(1), watch=watch
    )
    return Harness(dispatcher, table, queue, pump, Session(), draining)


@contextlib.asynccontextmanager
async def open_harness(
    max_running: int = 100, watch: LoopWatch | None = None, *, max_waiting: int = 1000, queue_timeout: float = 1000.0
) -> AsyncIterator[Harness]:
    async with trio.open_nursery() as nursery:
        limits = {"max_running_handlers": max_running, "max_waiting_calls": max_waiting, "queue_timeout": queue_timeout}
        harness = new_harness(nursery, watch=watch, **limits)
        dispatcher, queue, pump = harness.dispatcher, harness.queue, harness.pump
        yield harness
        await trio.testing.wait_all_tasks_blocked()
        statistics = counts_of(dispatcher)
        assert statistics.running == 0
        assert statistics.tasks == statistics.idle
        assert queue.active == 0
        assert not pump.busy
        nursery.cancel_scope.cancel()
    assert counts_of(dispatcher).tasks == 0


async def quick() -> str:
    return "quick"


async def slow() -> str:
    await trio.sleep(1)
    return "slow"
