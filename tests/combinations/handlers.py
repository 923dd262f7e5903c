"""The services: one for each kind of handler and of value, with a method for each shape.

The annotations are evaluated when a method is defined, so this file must not import ``annotations`` from the future.
"""

import asyncio
import contextlib
import dataclasses
import functools
import threading
from collections.abc import AsyncIterator, Iterator, Sequence

import trio

import rpcnet

from .bells import bell_members
from .ledger import shared
from .plans import ITEMS
from .runtimes import RUNTIMES, Thread, Trio
from .state import exclusive_loader, holding, loader, stored_method, storing
from .values import VALUES, Trap
from .work import SECRET, Work

BATCH_SIZE = 3
NUMBER = VALUES["number"]
Traps = frozenset[Trap]
NONE = frozenset()
ROOM = "hall"
"""The key of all calls, if the node declares one. The classes of callers never do, so they learn it."""


@dataclasses.dataclass(frozen=True)
class Handler:
    runtime: str
    is_batched: bool = False
    has_around: bool = False


HANDLERS = {
    "trio": Handler("trio"),
    "asyncio": Handler("asyncio"),
    "trio_around": Handler("trio", has_around=True),
    "asyncio_around": Handler("asyncio", has_around=True),
    "def": Handler("thread"),
    "def_around": Handler("thread", has_around=True),
    "batched_trio": Handler("trio", is_batched=True),
    "batched_asyncio": Handler("asyncio", is_batched=True),
    "batched_asyncio_around": Handler("asyncio", is_batched=True, has_around=True),
    "batched_def": Handler("thread", is_batched=True),
    "batched_def_around": Handler("thread", is_batched=True, has_around=True),
}


@rpcnet.service
class Inner:
    """What handlers call. It runs in the node, and only admits callers with the node's own tags."""

    @rpcnet.rpc(allow="role=server")
    async def find(self, call: int) -> int:
        shared().note("nested", call // 1000, call=call, metadata=dict(rpcnet.current_call().metadata))
        raise rpcnet.NotFound(f"there is no {call}")


@rpcnet.service
class Fragile:
    """Has a task that fails when the test says so."""

    async def __aenter__(self):
        self._block = trio.open_nursery()
        self._nursery = await self._block.__aenter__()
        self._nursery.start_soon(self._fail)
        return self

    async def __aexit__(self, *error):
        self._nursery.cancel_scope.cancel()
        return await self._block.__aexit__(*error)

    async def _fail(self):
        await Trio.until(lambda: shared().find("order", to="fragile"))
        raise KeyError(SECRET)

    @rpcnet.rpc
    async def ping(self) -> None:
        pass


def async_methods(runtime, kind, declared):
    value_type = kind.annotation

    async def fail(work):
        if work.plan.raises == "nested":
            await runtime.node().stub(Inner).find(work.call)
        if work.plan.raises:
            raise work.error(declared)

    async def probe(self, value: int) -> int:
        with Work(runtime, NUMBER, value) as work:
            self.node = runtime.node()  # for batches, which have no current call
            await work.step()
            return work.result()

    async def unary(self, value: value_type, traps: Traps = NONE, room: str = ROOM) -> value_type:
        with Work(runtime, kind, value) as work:
            await work.step()
            await fail(work)
            return work.result()

    async def download(self, value: value_type, traps: Traps = NONE, room: str = ROOM) -> AsyncIterator[value_type]:
        with Work(runtime, kind, value) as work:
            await work.step()
            for index in range(ITEMS):
                yield work.result(index)
                await work.step()
                await fail(work)

    async def upload(
        self, value: int, requests: AsyncIterator[value_type], traps: Traps = NONE, room: str = ROOM
    ) -> value_type:
        with Work(runtime, NUMBER, value) as work:
            await work.step()
            async for request in requests:
                work.take(request)
                await work.step()
                await fail(work)
            work.end_requests()
            return work.result()

    async def chat(
        self, value: int, requests: AsyncIterator[value_type], traps: Traps = NONE, room: str = ROOM
    ) -> AsyncIterator[value_type]:
        with Work(runtime, NUMBER, value) as work:
            await work.step()
            indexes = iter(range(ITEMS))
            async for request in requests:
                work.take(request)
                yield work.result(next(indexes))
                await work.step()
                await fail(work)
            work.end_requests()

    return [probe, unary, download, upload, chat]


def plain_methods(runtime, kind, declared):
    value_type = kind.annotation

    def fail(work):
        if work.plan.raises == "nested":
            runtime.node().stub(Inner).find(work.call)
        if work.plan.raises:
            raise work.error(declared)

    def probe(self, value: int) -> int:
        with Work(runtime, NUMBER, value) as work:
            self.node = runtime.node()
            work.step()
            return work.result()

    def unary(self, value: value_type, traps: Traps = NONE, room: str = ROOM) -> value_type:
        with Work(runtime, kind, value) as work:
            work.step()
            fail(work)
            return work.result()

    def download(self, value: value_type, traps: Traps = NONE, room: str = ROOM) -> Iterator[value_type]:
        with Work(runtime, kind, value) as work:
            work.step()
            for index in range(ITEMS):
                yield work.result(index)
                work.step()
                fail(work)

    def upload(self, value: int, requests: Iterator[value_type], traps: Traps = NONE, room: str = ROOM) -> value_type:
        with Work(runtime, NUMBER, value) as work:
            work.step()
            for request in requests:
                work.take(request)
                work.step()
                fail(work)
            work.end_requests()
            return work.result()

    def chat(
        self, value: int, requests: Iterator[value_type], traps: Traps = NONE, room: str = ROOM
    ) -> Iterator[value_type]:
        with Work(runtime, NUMBER, value) as work:
            work.step()
            for index, request in enumerate(requests):
                work.take(request)
                yield work.result(index)
                work.step()
                fail(work)
            work.end_requests()

    return [probe, unary, download, upload, chat]


def batched_method(runtime, kind, declared, wrap):
    """Return a method that answers each call of its batch with a result or an error of its own."""
    values, results = list[kind.annotation], list[kind.annotation | Exception]

    async def in_task(self, value: values, traps: Sequence[Traps] = (NONE,), room: Sequence[str] = (ROOM,)) -> results:
        with _batch_of(runtime, kind, value) as works:
            errors = {}
            for work in works:
                await work.step()
                with _keeping_error(errors, work):
                    if work.plan.raises == "nested":
                        await self.node.stub(Inner).find(work.call)
            return [errors.get(work) or _outcome(work, declared) for work in works]

    def in_thread(self, value: values, traps: Sequence[Traps] = (NONE,), room: Sequence[str] = (ROOM,)) -> results:
        with _batch_of(runtime, kind, value) as works:
            errors = {}
            for work in works:
                work.step()
                with _keeping_error(errors, work):
                    if work.plan.raises == "nested":
                        self.node.stub(Inner).find(work.call)
            return [errors.get(work) or _outcome(work, declared) for work in works]

    method = in_thread if runtime is Thread else in_task
    method.__name__ = "unary"
    return rpcnet.batched(max_size=BATCH_SIZE)(wrap(method))


@contextlib.contextmanager
def _keeping_error(errors, work):
    try:
        yield
    except rpcnet.NotFound as error:
        errors[work] = error


@contextlib.contextmanager
def _batch_of(runtime, kind, values):
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(Work(runtime, kind, value, slot)) for slot, value in enumerate(values)]


def _outcome(work, declared):
    return work.error(declared) if work.plan.raises else work.result()


def _around(self):
    thread = threading.get_ident()
    try:
        yield
    finally:
        if threading.get_ident() != thread:
            shared().note("violation", text="the code around a call has changed its thread")


async def _around_in_trio(self):
    with trio.CancelScope() as scope:  # fails if it is left in another task
        try:
            yield
        finally:
            scope.shield = True
            await trio.sleep(0.001)  # like a commit, during which the handler's objects change


async def _around_in_asyncio(self):
    task = id(asyncio.current_task())  # the task itself would form a cycle with its error
    try:
        yield
    finally:
        if id(asyncio.current_task()) != task:
            shared().note("violation", text="the code around a call has changed its task")
        await asyncio.sleep(0.001)


_AROUND = {"thread": _around, "trio": _around_in_trio, "asyncio": _around_in_asyncio}
# A class that rpcnet refuses leaves its mark on these functions. In this module, they would then stop every start.
del _around, _around_in_trio, _around_in_asyncio


def service_name(handler_name, value_name):
    return f"{handler_name}_with_{value_name}"


@functools.cache
def service_class(
    name,
    allow=None,
    key=None,
    *,
    holds_values=False,
    is_exclusive=False,
    stores_values=False,
    service_concurrency=None,
    **limits,
):
    """Return a service. The options apply to all methods but the probe."""
    handler_name, value_name = name.split("_with_")
    handler, kind = HANDLERS[handler_name], VALUES[value_name]
    runtime = RUNTIMES[handler.runtime]
    declared = type("Refused", (rpcnet.ApplicationError,), {"__annotations__": {"value": kind.annotation}})
    probe, *methods = (plain_methods if runtime is Thread else async_methods)(runtime, kind, declared)
    wrap = holding if holds_values else lambda method: method
    if stores_values:
        wrap = storing
    methods = [batched_method(runtime, kind, declared, wrap)] if handler.is_batched else map(wrap, methods)
    if key is not None:
        limits.setdefault("end_if_moved", False)
    members = {
        method.__name__: rpcnet.rpc(raises=[declared], allow=allow, key=key, **limits)(method) for method in methods
    }
    members["probe"] = rpcnet.rpc(idempotent=True)(probe)
    if holds_values:
        members["held"] = exclusive_loader(runtime) if is_exclusive else loader(runtime)
    if stores_values:
        members |= {"kept": stored_method(name), **bell_members(name, runtime)}
    if handler.has_around:
        members["around"] = rpcnet.around_calls(_AROUND[handler.runtime])
    return rpcnet.service(name=name, asyncio=handler.runtime == "asyncio", concurrency=service_concurrency)(
        type(name, (), members)
    )
