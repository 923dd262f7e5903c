"""Exclusive values in one process: the line of a key, eviction, and every kind of method."""

from __future__ import annotations

import asyncio
import contextlib
import math
import threading
import time
from types import SimpleNamespace

import pytest
import trio

import rpcnet
from rpcnet._core.handover.messages import Admit, Lease, key_of
from rpcnet._handlers.loaded.lines import MAX_LINE
from rpcnet.testing import run


def counters(**options):
    """Return a service of counters in a dict, whose method has some options."""

    @rpcnet.service
    class Counters:
        def __init__(self):
            self.rows, self.log = {}, []

        async def save(self, key, value):
            await trio.sleep(0.01)
            self.log.append(f"save {key}")
            self.rows[key] = list(value)

        @rpcnet.loaded(**{"exclusive": True, "save": save, **options})
        async def value(self, key):
            await trio.sleep(0.01)
            if key == "missing":
                raise rpcnet.NotFound("no such key")
            self.log.append(f"load {key}")
            return list(self.rows.get(key, ()))

        @rpcnet.rpc(key="key")
        async def add(self, key: str, item: int = 0, seconds: float = 0.0) -> list[int]:
            async with self.value(key) as value:
                before = list(value)
                await trio.sleep(seconds)
                value[:] = [*before, item]
                return list(value)

    return Counters()


def simulate(service, scenario, **options):
    async def with_node(cluster):
        [handle] = await cluster.start(1, services=lambda _: [service], **options)
        await scenario(handle.node, handle.node.stub(type(service)))
        await cluster.stop(handle)

    run(with_node)


def statistics(node):
    [counted] = node.statistics().loaded.values()
    return counted


# --- the line of a key


def test_blocks_run_one_at_a_time_in_the_order_of_their_arrival():
    service = counters()

    async def scenario(_, stub):
        async with trio.open_nursery() as nursery:
            for item in range(20):
                nursery.start_soon(stub.add, "key", item, 0.1)
                await trio.sleep(0.01)

    simulate(service, scenario)
    assert (service.rows, service.log) == ({"key": list(range(20))}, ["load key", "save key"] * 20)


def test_a_full_line_and_a_long_wait_only_concern_their_key():
    service = counters()
    errors = []

    async def add_to_hot_key():
        try:
            await service.add("hot")
        except rpcnet.ResourceExhausted as error:
            errors.append(error.message)

    async def scenario(node, stub):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(service.add, "hot", 0, 40)
            await trio.sleep(1)
            for _ in range(MAX_LINE):
                nursery.start_soon(add_to_hot_key)
            await trio.sleep(1)
            assert statistics(node).waiting == MAX_LINE - 1
            with trio.fail_after(0.1):
                await stub.add("cold")
        assert errors[0] == f"Counters.value('hot'): {MAX_LINE} calls already wait for this key"
        [message] = set(errors[1:])
        assert message.startswith("Counters.value('hot'): the call has waited 30 s (queue_timeout) for earlier blocks")

    simulate(service, scenario)


@pytest.mark.slow
def test_an_overloaded_key_does_not_get_the_calls_of_other_keys_refused():
    service = counters()

    async def scenario(node, _):
        stub = node.stub(type(service), timeout=1)

        async def add_to_hot_key():
            try:
                await stub.add("hot", 0, 0.02)
            except (rpcnet.DeadlineExceeded, rpcnet.ResourceExhausted) as error:
                errors.append(error)

        errors = []
        async with trio.open_nursery() as nursery:
            for number in range(300):
                for _ in range(5):
                    nursery.start_soon(add_to_hot_key)
                await stub.add(f"cold {number % 10}", 0, 0.02)
        assert errors

    simulate(service, scenario)


@pytest.mark.medium
@pytest.mark.parametrize("slow_step", ["load", "body", "save"])
def test_a_key_at_three_times_its_capacity_completes_most_of_what_it_can_and_saves_no_half(slow_step):
    rows = {"debits": [], "credits": []}
    acknowledged, refusals = [], []

    async def step(name):
        await trio.sleep(0.1 if name == slow_step else 0.002)

    @rpcnet.service
    class Ledgers:
        async def save(self, name, ledger):
            await step("save")
            rows.update(ledger)

        @rpcnet.loaded(exclusive=True, save=save)
        async def ledger(self, name):
            await step("load")
            return {column: list(numbers) for column, numbers in rows.items()}

        @rpcnet.rpc(key="name")
        async def book(self, name: str, number: int) -> None:
            async with self.ledger(name) as ledger:
                ledger["debits"].append(number)
                await step("body")
                ledger["credits"].append(number)

    async def scenario(node, _):
        async def book(number):
            try:
                await node.stub(Ledgers, timeout=1).book("shop", number)
                acknowledged.append(number)
            except rpcnet.ResourceExhausted as error:
                refusals.append(error.message)
            except rpcnet.DeadlineExceeded:
                pass

        async with trio.open_nursery() as nursery:
            for number in range(180):
                nursery.start_soon(book, number)
                await trio.sleep(1 / 30)

    simulate(Ledgers(), scenario)
    assert len([number for number in acknowledged if number >= 90]) >= 22  # In these 3 s, the key can serve 28 calls.
    assert len(refusals) >= 90
    assert all("Ledgers.ledger('shop')" in message for message in refusals)
    assert rows["debits"] == rows["credits"]
    assert set(acknowledged) <= set(rows["credits"])


def test_a_call_that_is_alone_in_its_line_is_not_refused_after_a_slow_load():
    @rpcnet.service
    class Slow:
        @rpcnet.loaded(exclusive=True)
        async def value(self, key):
            await trio.sleep(9.7)
            return key

        @rpcnet.rpc
        async def read(self, key: str) -> str:
            async with self.value(key) as value:
                return value

    async def scenario(node, _):
        assert await node.stub(Slow, timeout=10).read("key") == "key"

    simulate(Slow(), scenario)


@pytest.mark.parametrize("route", [["lobby", "cellar", "lobby"], ["lobby", "lobby"]], ids=["two keys", "one key"])
def test_the_error_of_a_cycle_of_calls_names_the_key_and_the_method_that_holds_it(route):
    errors = []

    @rpcnet.service
    class Rooms:
        async def save(self, name, visitors):
            pass

        @rpcnet.loaded(exclusive=True, save=save)
        async def room(self, name):
            return []

        @rpcnet.rpc
        async def visit(self, route: list[str]) -> None:
            async with self.room(route[0]):
                await rpcnet.current_node().stub(Rooms).walk_on(route[1:])

        @rpcnet.rpc
        async def walk_on(self, route: list[str]) -> None:
            try:
                await self.visit(route)
            except rpcnet.ResourceExhausted as error:
                errors.append(error.message)
                raise

    async def scenario(node, _):
        with pytest.raises(rpcnet.StatusError):
            await node.stub(Rooms, timeout=100).visit(route)

    simulate(Rooms(), scenario)
    assert errors[0] == (
        "Rooms.room('lobby'): the call has waited 30 s (queue_timeout) for Rooms.visit, which is inside a block of "
        "this key. Blocks that call each other in a cycle cause this too"
    )


def test_a_block_inside_a_block_of_the_same_key_is_an_error():
    service = counters(save=None)

    async def scenario(*_):
        async with service.value("a"), service.value("b"):
            with pytest.raises(RuntimeError, match="inside a block of the same key"):
                await service.add("a")
        assert await service.add("a") == [0]

    simulate(service, scenario)


def test_a_failed_load_reaches_all_waiting_calls_and_frees_the_key():
    async def scenario(node, stub):
        async def add():
            with pytest.raises(rpcnet.NotFound, match="no such key"):
                await stub.add("missing")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(add)
            nursery.start_soon(add)
        await add()
        assert (statistics(node).failures, statistics(node).items) == (2, 0)

    simulate(counters(), scenario)


def test_a_key_must_be_like_the_key_of_a_call():
    service = counters()

    async def scenario(*_):
        with pytest.raises(rpcnet.ConfigError, match="must be a str, an int"):
            await service.add(("a", "b"))
        assert await service.add("\ud800" * 10_000) == [0]

    simulate(service, scenario)


# --- closing


def test_the_least_recently_used_value_is_closed_to_make_room():
    service = counters(save=None, max_items=2)

    async def scenario(node, stub):
        for key in "abacab":
            await stub.add(key)
        assert service.log == ["load a", "load b", "load c", "load b"]
        assert (statistics(node).items, statistics(node).evictions) == (2, 2)

    simulate(service, scenario)


@pytest.mark.parametrize("options", [{}, {"save": None}], ids=["with save", "without save"])
def test_a_key_whose_line_is_never_empty_does_not_keep_other_keys_out(options):
    service = counters(max_items=1, **options)

    async def keep_adding():
        while True:
            await service.add("hot", 0, 0.1)

    async def scenario(_, stub):
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(keep_adding)
            await trio.sleep(1)
            with trio.fail_after(1):
                await stub.add("cold")
            nursery.cancel_scope.cancel()

    simulate(service, scenario)


@pytest.mark.parametrize("options", [{}, {"save": None}], ids=["with save", "without save"])
@pytest.mark.parametrize("idle_timeout", [0, 5])
def test_an_idle_key_is_closed(idle_timeout, options):
    service = counters(idle_timeout=idle_timeout, **options)

    async def scenario(node, stub):
        await stub.add("key")
        await trio.sleep(max(idle_timeout - 0.1, 0))
        assert statistics(node).items == bool(idle_timeout)
        await trio.sleep(0.5)
        assert (statistics(node).items, statistics(node).evictions) == (0, 1)

    simulate(service, scenario)


def test_a_node_that_has_left_refuses_blocks():
    service = counters()

    async def scenario(node, stub):
        await stub.add("a")
        await node.leave()
        with pytest.raises(rpcnet.Unavailable, match=r"Counters.value\('a'\) is closed, because its node"):
            await service.add("a")

    simulate(service, scenario)
    assert service.log == ["load a", "save a"]


@pytest.mark.parametrize(("options", "rows"), [({}, {"key": [1]}), ({"save": None}, {})], ids=["with save", "without"])
def test_a_call_that_outlasts_the_drain_is_cut_off_before_its_node_leaves(options, rows):
    service = counters(**options)

    async def scenario(node, _):
        stub = node.stub(type(service), timeout=1000)

        async def add_slowly():
            with pytest.raises(rpcnet.Unavailable):
                await stub.add("key", 2, 100)

        await stub.add("key", 1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(add_slowly)
            await trio.sleep(1)
            await node.leave()
            assert statistics(node).items == 0

    simulate(service, scenario)
    assert service.rows == rows


def test_a_save_waits_if_the_lease_has_ended_during_its_block():
    service = counters()

    async def scenario(node, _):
        [cache] = node._assembly.table.loaded.lines.values()
        async with service.value("key") as value:
            value.append(0)
            cache.take(Lease(-math.inf))
            ended_at = trio.current_time()
        assert trio.current_time() > ended_at + 0.02  # The node has renewed the lease.
        assert (service.rows, statistics(node).failed_saves) == ({"key": [0]}, 0)

    simulate(service, scenario)


def test_a_value_that_was_loaded_for_a_block_that_has_given_up_does_not_stay_in_memory():
    service = counters()

    async def scenario(_, stub):
        await stub.add("key", 1)
        with trio.move_on_after(0.005):
            await service.add("key", 2)
        await trio.sleep(1)
        service.rows["key"] = [1, 100]  # An operator changes the row.
        assert await stub.add("key", 3) == [1, 100, 3]

    simulate(service, scenario)


def test_the_admission_of_a_withdrawn_claim_does_not_count_for_the_next_claim():
    service = counters()
    messages = []

    async def scenario(node, stub):
        await stub.add("first")
        [cache] = node._assembly.table.loaded.lines.values()
        cache.keeper = SimpleNamespace(claim=lambda _, claim: messages.append(claim), release=messages.append)
        with trio.move_on_after(1):
            await service.add("key")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(service.add, "key")
            await trio.sleep(1)
            withdrawn, released, current = messages
            assert released == key_of("key")
            cache.take(Admit(released, withdrawn))
            await trio.sleep(1)
            assert service.log == ["load first", "save first"]
            cache.take(Admit(released, current))

    simulate(service, scenario)


async def test_a_save_under_way_ends_although_a_service_crashes():
    crash = trio.Event()

    async def fail():
        await crash.wait()
        raise KeyError

    class Fragile(type(counters())):
        async def save(self, key, value):
            crash.set()
            await trio.sleep(0.05)
            await super().save(key, value)

        async def __aenter__(self):
            self.manager = trio.open_nursery()
            (await self.manager.__aenter__()).start_soon(fail)

        async def __aexit__(self, *error):
            return await self.manager.__aexit__(*error)

    async def serve():
        async with rpcnet.Server(bind="127.0.0.1:0", services=[service]):
            await service.add("key")
            await trio.sleep_forever()

    service = Fragile()
    with pytest.raises(rpcnet.NodeCrashed):
        await serve()
    assert service.rows == {"key": [0]}


def test_without_save_a_value_is_an_exclusive_cache():
    service = counters(save=None, max_items=1)

    async def scenario(_, stub):
        assert [await stub.add(key) for key in "aaba"] == [[0], [0, 0], [0], [0]]

    simulate(service, scenario)
    assert service.rows == {}


def test_without_save_a_block_that_raises_keeps_its_changes():
    @rpcnet.service
    class Limiter:
        @rpcnet.loaded(exclusive=True)
        async def attempts(self, user):
            return []

        @rpcnet.rpc(key="user")
        async def take(self, user: str, number: int) -> None:
            async with self.attempts(user) as attempts:
                attempts.append(number)
                if len(attempts) > 5:
                    raise rpcnet.ResourceExhausted("too many attempts")

    service = Limiter()
    passed = []

    async def scenario(_, stub):
        async def take(number):
            with contextlib.suppress(rpcnet.ResourceExhausted):
                await stub.take("ann", number)
                passed.append(number)

        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(take, number)
        async with service.attempts("ann") as attempts:
            assert (len(passed), sorted(attempts)) == (5, list(range(20)))

    simulate(service, scenario)


# --- kinds of methods and of nodes


@rpcnet.service
class Plain:
    def __init__(self, rows):
        self.rows = rows

    def save(self, key, value):
        self.rows[key] = value[0]

    @rpcnet.loaded(exclusive=True, save=save)
    def value(self, key):
        return [self.rows.get(key, 0)]

    @rpcnet.rpc
    def increment(self, key: int) -> None:
        with self.value(key) as value:
            before = value[0]
            time.sleep(0.001)
            value[0] = before + 1


@rpcnet.service(asyncio=True)
class InAsyncio:
    def __init__(self, rows):
        self.rows = rows

    async def save(self, key, value):
        await asyncio.sleep(0.001)
        self.rows[key] = value[0]

    @rpcnet.loaded(exclusive=True, save=save)
    async def value(self, key):
        await asyncio.sleep(0.001)
        return [self.rows.get(key, 0)]

    @rpcnet.rpc
    async def increment(self, key: int) -> None:
        async with self.value(key) as value:
            before = value[0]
            await asyncio.sleep(0.001)
            value[0] = before + 1


@pytest.mark.parametrize("cls", [Plain, InAsyncio])
def test_plain_and_asyncio_methods_hand_their_keys_over(cls):
    rows = {}

    async def program(name, seeds):
        async with rpcnet.Node(name, seeds=seeds, services=[cls(rows)]) as node:
            await node.registry.wait_for(2)
            async with trio.open_nursery() as nursery:
                for number in range(20):
                    nursery.start_soon(node.stub(cls, node=node.id).increment, number % 2)
                    await trio.sleep(0.0005)
            await trio.sleep(5)

    async def scenario(cluster):
        handles = [await cluster.spawn(program, name, ["a:7946"], name=name) for name in "ab"]
        for handle in handles:
            await handle.ended.wait()

    run(scenario)
    assert rows == {0: 20, 1: 20}


@pytest.mark.parametrize("cls", [Plain, InAsyncio])
async def test_a_real_server_keeps_no_thread_for_an_open_key_and_saves_each_block(cls):
    rows = {}
    async with rpcnet.Server(bind="127.0.0.1:0", services=[cls(rows)]) as server:
        async with rpcnet.connect(server.address) as connection:
            threads = threading.active_count()
            for key in range(50):
                await connection.stub(cls).increment(key)
            assert threading.active_count() < threads + 25
            async with trio.open_nursery() as nursery:
                for _ in range(60):
                    nursery.start_soon(connection.stub(cls).increment, 0)
        assert rows == {**dict.fromkeys(range(50), 1), 0: 61}


def test_a_subclass_may_override_the_save_and_the_load():
    class Doubling(Plain):
        def save(self, key, value):
            super().save(key, [2 * value[0]])

    class Extending(Plain):
        @rpcnet.loaded(exclusive=True, save=Plain.save)
        def value(self, key):
            with super().value(key) as value:
                return [value[0] + 10]

    async def scenario(node, _):
        await node.stub(Plain).increment(0)
        names[:] = node.statistics().loaded

    rows, names = {}, []
    simulate(Doubling(rows), scenario)
    assert rows == {0: 2}
    simulate(Extending(rows), scenario)
    assert names == ["Plain.Plain.value", "Plain.value"]


async def test_without_a_node_each_block_loads_and_saves():
    service = counters()
    assert [await service.add("key", item) for item in (1, 2)] == [[1], [1, 2]]
    rows = {}
    await Plain(rows).increment(7)
    assert rows == {7: 1}


def test_a_value_cannot_be_used_while_its_service_is_entered():
    class Early(type(counters())):
        async def __aenter__(self):
            await self.add("key")

        async def __aexit__(self, *error):
            pass

    async def scenario(cluster):
        with pytest.raises(RuntimeError, match="no block can begin before its node has started"):
            await cluster.start(1, services=lambda _: [Early()])

    run(scenario)


def returns(self, key):
    pass


def yields(self, key):
    yield


def has_two_keys(self, key, other):
    pass


async def saves_in_a_task(self, key, value):
    pass


@pytest.mark.parametrize(
    ("method", "options", "message"),
    [
        (yields, {"exclusive": True}, "return the value instead of yielding it, and pass save="),
        (has_two_keys, {"exclusive": True}, "must have one parameter besides self"),
        (returns, {"exclusive": "yes"}, "must be True or False"),
        (returns, {"save": has_two_keys}, "save= needs exclusive=True"),
        (returns, {"exclusive": True, "save": "save"}, r"must be like `def save\(self, key, value\)`"),
        (returns, {"exclusive": True, "save": returns}, "must be like"),
        (returns, {"exclusive": True, "save": saves_in_a_task}, "must be like"),
    ],
)
def test_options_that_do_not_suit_the_method_are_refused(method, options, message):
    with pytest.raises(rpcnet.ConfigError, match=message):
        rpcnet.loaded(**options)(method)


@pytest.mark.parametrize("stored", [0, "text", (1, b"")], ids=repr)
def test_a_value_whose_changes_could_not_be_saved_is_refused(stored, caplog):
    saved = []

    @rpcnet.service
    class Tally:
        async def save(self, key, value):
            saved.append(value)

        @rpcnet.loaded(exclusive=True, save=save)
        async def count(self, key):
            return stored

        @rpcnet.rpc
        async def add(self) -> None:
            async with self.count("a") as count:
                saved.append(count)

    async def scenario(node, _):
        with pytest.raises(rpcnet.Internal):
            await node.stub(Tally).add()
        with pytest.raises(rpcnet.ConfigError, match="changes would be lost"):
            await Tally().add()

    simulate(Tally(), scenario)
    assert "return an object that the block changes in place" in caplog.text
    assert saved == []
