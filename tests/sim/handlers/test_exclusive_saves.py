"""With ``save=``, each block loads, runs and saves: in every kind of handler, and in an object that no node serves."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress

import pytest
import trio

import rpcnet
from rpcnet.testing import run


class Database:
    """Lists in rows with a version column. A save with a stale version raises, as does any save while it is down."""

    def __init__(self):
        self.rows = {}
        self.log = []
        self.is_down = False
        self.save_seconds = 0.01

    def load(self, key):
        self.log.append(f"load {key}")
        if self.is_down and key == "unreadable":
            raise OSError("cannot load")
        items, version = self.rows.get(key, ((), 0))
        return {"items": list(items), "version": version}

    def save(self, key, value):
        self.log.append(f"save {key}")
        if self.is_down:
            raise rpcnet.DataLoss("the database is down")
        assert value["version"] == self.rows.get(key, ((), 0))[1]
        self.rows[key] = (list(value["items"]), value["version"] + 1)

    def items(self):
        return {key: items for key, (items, _) in self.rows.items()}


class Carts:
    """The base of the services. Their method ``add`` adds an item, waits, and adds the item to the key ``inner`` too.

    The item "sold out" then raises. The save of the key "audited" and the load of the key "copied" enter a block.
    """

    def __init__(self):
        self.database = Database()


def finish(item):
    if item == "sold out":
        raise rpcnet.NotFound(item)


@rpcnet.service(name="Carts")
class Plain(Carts):
    def save(self, key, value):
        time.sleep(self.database.save_seconds)
        if key == "audited":
            self._add("audit", "saved")
        self.database.save(key, value)

    @rpcnet.loaded(exclusive=True, save=save)
    def cart(self, key):
        if key == "copied":
            self._add("audit", "loaded")
        return self.database.load(key)

    @rpcnet.rpc
    def add(self, key: str, item: str, seconds: float = 0.0, inner: str = "") -> None:
        self._add(key, item, seconds, inner)

    def _add(self, key, item, seconds=0.0, inner=""):
        with self.cart(key) as cart:
            cart["items"].append(item)
            if seconds:
                time.sleep(seconds)
                trio.from_thread.check_cancelled()
            if inner:
                self._add(inner, item)
            finish(item)


def async_carts(sleep, **options):
    @rpcnet.service(name="Carts", **options)
    class InTasks(Carts):
        async def save(self, key, value):
            await sleep(self.database.save_seconds)
            if key == "audited":
                await self.add("audit", "saved")
            self.database.save(key, value)

        @rpcnet.loaded(exclusive=True, save=save)
        async def cart(self, key):
            await sleep(0.001)
            if key == "copied":
                await self.add("audit", "loaded")
            return self.database.load(key)

        @rpcnet.rpc
        async def add(self, key: str, item: str, seconds: float = 0.0, inner: str = "") -> None:
            async with self.cart(key) as cart:
                cart["items"].append(item)
                await sleep(seconds)
                if inner:
                    await self.add(inner, item)
                finish(item)

    return InTasks


async def sleep_in_asyncio(seconds):
    await asyncio.sleep(seconds)


InTrio = async_carts(trio.sleep)
InAsyncio = async_carts(sleep_in_asyncio, asyncio=True)
KINDS = {"plain": Plain, "trio": InTrio, "asyncio": InAsyncio}


def serve(kind, scenario):
    """Run a scenario, which gets a function that returns a stub, and the database. Return the counters."""
    service = KINDS[kind]()
    counters = []

    async def with_node(cluster):
        [handle] = await cluster.start(1, services=lambda _: [service])
        await scenario(lambda timeout=60: handle.node.stub(InTrio, timeout=timeout), service.database)
        counters.extend(handle.node.statistics().loaded.values())
        await cluster.stop(handle)

    run(with_node, strict=True, allow_errors=(rpcnet.RpcNetError, RuntimeError, OSError))
    return counters[0]


def call_unserved(service, *arguments):
    """Call ``add`` of an object that no node serves."""
    if isinstance(service, InAsyncio):
        asyncio.run(service.add(*arguments))
    else:
        trio.run(service.add, *arguments)


every_kind = pytest.mark.parametrize("kind", KINDS)


# --- in a node


@every_kind
def test_each_block_loads_the_latest_version_and_ends_after_its_save(kind):
    async def scenario(stub, database):
        for count in range(1, 4):
            await stub().add("ann", "tea")
            assert database.items() == {"ann": ["tea"] * count}
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(stub().add, "ann", "tea")
        assert database.rows == {"ann": (["tea"] * 8, 8)}
        assert database.log == ["load ann", "save ann"] * 8

    assert serve(kind, scenario).loads == 8


@every_kind
def test_a_block_that_raises_saves_its_changes(kind):
    async def scenario(stub, database):
        with pytest.raises(rpcnet.NotFound):
            await stub().add("ann", "sold out")
        assert database.items() == {"ann": ["sold out"]}

    serve(kind, scenario)


@every_kind
def test_a_block_that_is_cancelled_saves_nothing_and_the_next_block_does_not_see_its_changes(kind):
    async def scenario(stub, database):
        await stub().add("ann", "before")
        async with trio.open_nursery() as nursery:

            async def add_behind():
                await trio.sleep(0.1)
                await stub().add("ann", "behind")

            nursery.start_soon(add_behind)
            with pytest.raises(rpcnet.DeadlineExceeded):
                await stub(0.5).add("ann", "half", 1)
        assert database.items() == {"ann": ["before", "behind"]}

    serve(kind, scenario)


def test_a_block_whose_call_ends_in_the_error_of_a_nested_call_saves_nothing():
    class Calling(Plain):
        def add(self, key, item, seconds=0.0, inner=""):
            with self.cart(key) as cart:
                cart["items"].append(item)
                time.sleep(seconds)
                raise rpcnet.DeadlineExceeded("as a stub does when the deadline of the call has passed")

    async def scenario(cluster):
        [handle] = await cluster.start(1, services=lambda _: [service])
        with pytest.raises(rpcnet.DeadlineExceeded):
            await handle.node.stub(InTrio, timeout=0.5).add("ann", "half", 1)
        await trio.sleep(2)

    service = Calling()
    run(scenario, strict=True, allow_errors=(rpcnet.RpcNetError,))
    assert service.database.log == ["load ann"]


@every_kind
def test_a_save_that_has_begun_outlasts_its_call_and_the_next_block_waits_for_it(kind):
    async def scenario(stub, database):
        database.save_seconds = 3
        with pytest.raises(rpcnet.DeadlineExceeded):
            await stub(1).add("ann", "first")
        assert database.rows == {}
        await stub().add("ann", "second")
        assert database.items() == {"ann": ["first", "second"]}

    serve(kind, scenario)


@every_kind
@pytest.mark.parametrize("item", ["tea", "sold out"])
def test_a_block_raises_the_error_of_its_save_which_is_logged_with_the_key_and_not_repeated(kind, item, caplog):
    async def scenario(stub, database):
        database.is_down = True
        with pytest.raises(rpcnet.DataLoss, match="the database is down"):
            await stub().add("ann", item)
        database.is_down = False
        await trio.sleep(10)
        assert database.log == ["load ann", "save ann"]
        await stub().add("ann", "jam")
        assert database.items() == {"ann": ["jam"]}

    assert serve(kind, scenario).failed_saves == 1
    assert caplog.text.count("Carts.cart('ann') failed to save: DataLoss") == 1


def test_a_failed_load_that_no_call_reports_is_logged_with_its_key(caplog):
    async def scenario(cluster):
        await cluster.start(1, services=lambda _: [service])
        await trio.sleep(5)
        service.database.is_down = True
        with trio.move_on_after(0.0005):
            await service.add("unreadable", "tea")
        await trio.sleep(1)

    service = InTrio()
    run(scenario, allow_errors=(OSError,))
    assert "Carts.cart('unreadable') failed to load" in caplog.text


@every_kind
@pytest.mark.parametrize("inner", ["ann", "bob"])
def test_a_block_inside_another_raises_and_names_together(kind, inner, caplog):
    async def scenario(stub, database):
        with pytest.raises(rpcnet.Internal):
            await stub().add("ann", "tea", 0, inner)
        assert database.log == ["load ann", "save ann"]
        await stub().add(inner, "jam")

    serve(kind, scenario)
    assert f"the block of Carts.cart('{inner}') is inside the block of Carts.cart('ann')" in caplog.text
    assert "rpcnet.together" in caplog.text


@every_kind
def test_a_load_and_a_save_may_enter_a_block(kind):
    async def scenario(stub, database):
        await stub().add("copied", "tea")
        await stub().add("audited", "jam")
        assert database.items() == {"audit": ["loaded", "saved"], "copied": ["tea"], "audited": ["jam"]}

    serve(kind, scenario)


# --- without a node


@every_kind
def test_without_a_node_each_block_loads_and_saves_even_if_it_raises(kind):
    service = KINDS[kind]()
    call_unserved(service, "ann", "tea")
    with pytest.raises(rpcnet.NotFound):
        call_unserved(service, "ann", "sold out")
    assert service.database.rows == {"ann": (["tea", "sold out"], 2)}


@every_kind
def test_without_a_node_a_block_raises_the_error_of_its_save(kind):
    service = KINDS[kind]()
    service.database.is_down = True
    with pytest.raises(rpcnet.DataLoss):
        call_unserved(service, "ann", "tea")
    assert service.database.log == ["load ann", "save ann"]


@every_kind
def test_without_a_node_a_block_inside_another_raises_but_a_load_and_a_save_may_enter_one(kind):
    service = KINDS[kind]()
    with pytest.raises(RuntimeError, match=r"cart\('bob'\) is inside the block of .*cart\('ann'\).*rpcnet.together"):
        call_unserved(service, "ann", "tea", 0, "bob")
    call_unserved(service, "copied", "tea")
    call_unserved(service, "audited", "jam")
    assert service.database.items().keys() == {"ann", "audit", "copied", "audited"}


@pytest.mark.parametrize(("body_seconds", "saved"), [(2, {}), (0, {"ann": ["tea"]})], ids=["body", "save"])
async def test_without_a_node_a_cancellation_in_trio_ends_a_body_but_not_a_save(body_seconds, saved, autojump_clock):
    service = InTrio()
    service.database.save_seconds = 2
    with trio.move_on_after(1):
        await service.add("ann", "tea", body_seconds)
    assert service.database.items() == saved


@pytest.mark.parametrize(("step", "saved"), [("body", {}), ("save", {"ann": ["tea"]})])
def test_without_a_node_a_cancellation_in_asyncio_ends_a_body_but_not_a_save(step, saved):
    async def sleep(seconds):
        if seconds == {"body": 0, "save": service.database.save_seconds}[step]:
            tasks[0].cancel()
        await asyncio.sleep(0)

    async def main():
        tasks.append(asyncio.create_task(service.add("ann", "tea")))
        with suppress(asyncio.CancelledError):
            await tasks[0]
        assert tasks[0].cancelled()

    tasks = []
    service = async_carts(sleep, asyncio=True)()
    asyncio.run(main())
    assert service.database.items() == saved


async def test_without_a_node_a_cancelled_block_does_not_hide_the_errors_of_its_tasks():
    async def fail_when_cancelled():
        try:
            await trio.sleep_forever()
        finally:
            raise KeyError("in the cleanup")

    async def add():
        with trio.CancelScope() as scope:
            async with service.cart("ann"), trio.open_nursery() as nursery:
                nursery.start_soon(fail_when_cancelled)
                scope.cancel()
                await trio.sleep_forever()

    service = InTrio()
    with pytest.RaisesGroup(KeyError):
        await add()
    assert service.database.rows == {}
