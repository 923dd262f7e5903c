"""Services with state: handlers that hold a loaded or a stored value, and a periodic method."""

import contextlib
import functools
import inspect
import itertools
import os
from pathlib import Path
from types import SimpleNamespace

import rpcnet

from .bells import bell_members, heard_in_task, heard_in_thread
from .ledger import shared
from .runtimes import RUNTIMES, Thread
from .work import SECRET

_keys = itertools.count()


def loader(runtime):
    """Return a method whose values are closed as soon as they are unused, so that each call loads one."""

    def in_thread(self, key):
        yield (value := SimpleNamespace(is_open=True))
        value.is_open = False

    async def in_task(self, key):
        yield (value := SimpleNamespace(is_open=True))
        value.is_open = False

    return rpcnet.loaded(max_items=100, idle_timeout=0, interleave=True)(in_thread if runtime is Thread else in_task)


def exclusive_loader(runtime):
    """Return such a method with ``exclusive=True``, whose values are closed by the save of their block."""

    def load(self, key):
        return SimpleNamespace(is_open=True)

    def save(self, key, value):
        value.is_open = False

    async def load_in_task(self, key):
        return load(self, key)

    async def save_in_task(self, key, value):
        save(self, key, value)

    methods = (load, save) if runtime is Thread else (load_in_task, save_in_task)
    return rpcnet.loaded(exclusive=True, save=methods[1], idle_timeout=0, interleave=True)(methods[0])


@contextlib.contextmanager
def _checked(value):
    try:
        yield
    finally:
        if not value.is_open and not shared().find("order", verb="stop") + shared().find("order", to="fragile"):
            shared().note("violation", text="a value was closed while a handler used it")


def holding(method):
    """Return a handler of any kind and shape that holds a loaded value while it runs."""

    def plain(self, *args):
        with self.held(next(_keys)) as value, _checked(value):
            return method(self, *args)

    def generator(self, *args):
        with self.held(next(_keys)) as value, _checked(value):
            yield from method(self, *args)

    async def coroutine(self, *args):
        async with self.held(next(_keys)) as value:
            with _checked(value):
                return await method(self, *args)

    async def async_generator(self, *args):
        async with self.held(next(_keys)) as value, contextlib.aclosing(method(self, *args)) as results:
            with _checked(value):
                async for result in results:
                    yield result

    return _like(method, plain, generator, coroutine, async_generator)


def _like(method, plain, generator, coroutine, async_generator):
    """Return the function that is of the same kind as a method, with the method's name and signature."""
    kinds = {
        inspect.isgeneratorfunction: generator,
        inspect.iscoroutinefunction: coroutine,
        inspect.isasyncgenfunction: async_generator,
    }
    return functools.wraps(method)(next((like for is_kind, like in kinds.items() if is_kind(method)), plain))


def store_of(ledger):
    """Return the SQLite file of the node that writes into a ledger."""
    return Path(ledger.path).with_suffix(".db")


def stored_method(name):
    def kept(self, key: str) -> dict[str, int]:
        return {"count": 0}

    return rpcnet.stored(name)(kept)


class _NotedBlock:
    """The block of a new key. The ledger learns whether its body has raised, and whether it has been committed."""

    def __init__(self, service):
        self._service = service
        self.key = f"{os.getpid()}-{next(_keys)}"

    @contextlib.contextmanager
    def body(self, value):
        value["count"] += 1
        try:
            yield
        except BaseException:
            shared().note("rolled_back", key=self.key)
            raise

    def note_committed(self):
        shared().note("committed", key=self.key)

    def note_counted(self, value):
        shared().note("counted", service=type(self._service).__name__, count=value["count"])

    @contextlib.contextmanager
    def in_thread(self):
        with self._service.kept("shared") as value:
            value["count"] += 1
        self.note_counted(value)
        with heard_in_thread(self._service), self._service.kept(self.key) as value, self.body(value):
            yield
        self.note_committed()

    @contextlib.asynccontextmanager
    async def in_task(self):
        async with self._service.kept("shared") as value:
            value["count"] += 1
        self.note_counted(value)
        async with heard_in_task(self._service), self._service.kept(self.key) as value:
            with self.body(value):
                yield
        self.note_committed()


def storing(method):
    """Return a handler of any kind and shape that counts itself in a shared key, hears a bell, and runs in a block."""

    def plain(self, *args):
        with _NotedBlock(self).in_thread():
            return method(self, *args)

    def generator(self, *args):
        with _NotedBlock(self).in_thread():
            yield from method(self, *args)

    async def coroutine(self, *args):
        async with _NotedBlock(self).in_task():
            return await method(self, *args)

    async def async_generator(self, *args):
        async with _NotedBlock(self).in_task(), contextlib.aclosing(method(self, *args)) as results:
            async for result in results:
                yield result

    return _like(method, plain, generator, coroutine, async_generator)


def ticker(runtime_name, *, stores_values=False):
    """Return a service whose first run fails, and whose second one goes on until the node drains."""
    runtime = RUNTIMES[runtime_name]

    @contextlib.contextmanager
    def running():
        call = rpcnet.current_call()
        shared().note("run", peer=call.peer.name, tags=dict(call.peer.tags), is_periodic=call.is_periodic)
        try:
            if len(shared().find("run")) == 1:
                raise KeyError(SECRET)
            yield
        finally:
            shared().note("run_ended")

    def in_thread(self):
        with running():
            runtime.until(lambda: shared().find("draining"))

    async def in_task(self):
        with running():
            await runtime.until(lambda: shared().find("draining"))

    tick = in_thread if runtime is Thread else in_task
    members = {"tick": rpcnet.periodic(every=0.05)(storing(tick) if stores_values else tick)}
    if stores_values:
        members |= {"kept": stored_method("ticks"), **bell_members("ticks", runtime)}
    return rpcnet.service(asyncio=runtime_name == "asyncio")(type("Ticker", (), members))()
