"""The example cache in simulation: nodes crash, join, leave and are separated in virtual time."""

from __future__ import annotations

import functools

import pytest
import trio
from _caches import KEYS, Caches, Member, simulate

import rpcnet
from examples.p2p_cache.cache import Cache, Entry, Extend, Outcome, Put, Result, Version

LATE = functools.partial(Cache, settle_seconds=100_000.0)
"""A cache that does not move entries as long as a test lasts."""


@pytest.mark.slow
def test_every_node_reads_the_writes_of_any_node() -> None:
    async def scenario(caches: Caches) -> None:
        await caches.members[0].cache.set_many({key: key.encode() for key in KEYS})
        for key in KEYS:
            assert await caches.read_everywhere(key) == {key.encode()}
        for member in caches.members:
            assert await member.cache.get_many([*KEYS, "none"]) == {key: key.encode() for key in KEYS}

    simulate(scenario)


@pytest.mark.slow
def test_a_key_is_stored_on_the_first_two_nodes_of_its_ranking() -> None:
    async def scenario(caches: Caches) -> None:
        for key in KEYS:
            await caches.members[0].cache.set(key, b"x")
        for key in KEYS:
            assert caches.having(key) == caches.holders(key)

    simulate(scenario)


@pytest.mark.slow
def test_reads_find_an_entry_immediately_after_a_replica_crashed() -> None:
    async def scenario(caches: Caches) -> None:
        for key in KEYS:
            await caches.members[0].cache.set(key, key.encode())
        await caches.crash(caches.holders(KEYS[0])[0])
        for key in KEYS:
            assert await caches.read_everywhere(key) == {key.encode()}

    simulate(scenario)


@pytest.mark.slow
def test_after_a_crash_entries_are_replicated_again_to_survive_another() -> None:
    async def scenario(caches: Caches) -> None:
        for key in KEYS:
            await caches.members[0].cache.set(key, key.encode())
        for crashes in (1, 2):
            await caches.crash(caches.holders(KEYS[0])[0])
            await caches.noticed(crashes)
            for key in KEYS:
                assert set(caches.holders(key)) <= set(caches.having(key))
        for key in KEYS:
            assert await caches.read_everywhere(key) == {key.encode()}

    simulate(scenario)


@pytest.mark.slow
def test_reads_find_existing_entries_after_a_node_has_joined() -> None:
    async def scenario(caches: Caches) -> None:
        for key in KEYS:
            await caches.members[0].cache.set(key, key.encode())
        await caches.start(2)
        for key in KEYS:
            assert await caches.read_everywhere(key) == {key.encode()}
        await trio.sleep(5)
        for key in KEYS:
            assert caches.having(key) == caches.holders(key)

    simulate(scenario, nodes=3)


@pytest.mark.slow
def test_reads_find_and_repair_entries_that_have_not_been_moved_yet() -> None:
    async def scenario(caches: Caches) -> None:
        for key in KEYS:
            await caches.members[0].cache.set(key, key.encode())
        await caches.start(5)
        unmoved = [key for key in KEYS if not set(caches.having(key)) & set(caches.holders(key))]
        assert unmoved
        for key in unmoved:
            assert await caches.members[-1].cache.get(key) == key.encode()
            assert set(caches.holders(key)) <= set(caches.having(key))

    simulate(scenario, make=LATE)


@pytest.mark.slow
def test_a_leaving_node_hands_over_its_entries() -> None:
    async def scenario(caches: Caches) -> None:
        keys = [f"{key} of {number}" for key in KEYS for number in range(20)]
        await caches.members[0].cache.set_many({key: key.encode() for key in keys})
        while len(caches.members) > 1:
            await caches.leave(caches.members[0])
            assert await caches.members[-1].cache.get_many(keys) == {key: key.encode() for key in keys}

    simulate(scenario, make=functools.partial(Cache, replicas=1, settle_seconds=100_000.0))


@pytest.mark.slow
def test_a_replica_gets_a_missed_write_through_another_node() -> None:
    async def scenario(caches: Caches) -> None:
        first, second = caches.holders("key")
        caches.cluster.partition([first.handle], [second.handle])
        await caches.others("key")[0].cache.set("key", b"x")
        assert second.cache.held("key") is None
        await trio.sleep(15)
        assert second.cache.held("key") is not None
        caches.cluster.repair()
        await trio.sleep(40)
        assert caches.having("key") == [first, second]

    simulate(scenario, nodes=4, make=LATE)


@pytest.mark.slow
def test_a_missed_write_survives_a_crash_of_the_writer() -> None:
    async def scenario(caches: Caches) -> None:
        first, second = caches.holders("key")
        caches.cluster.partition([first.handle], [second.handle])
        await caches.others("key")[0].cache.set("key", b"x")
        await caches.crash(first)
        assert await caches.read_everywhere("key") == {b"x"}

    simulate(scenario, make=LATE)


@pytest.mark.slow
def test_an_entry_expires_after_its_lifetime() -> None:
    async def scenario(caches: Caches) -> None:
        writer = caches.members[0].cache
        await writer.set("short", b"x", 10.0)
        await writer.set("touched", b"x", 10.0)
        await writer.set("long", b"x", 1000.0)
        await trio.sleep(8)
        assert await writer.touch("touched", 100.0)
        assert await caches.read_everywhere("short") == {b"x"}
        await trio.sleep(4)
        assert await caches.read_everywhere("short") == {None}
        assert await caches.read_everywhere("touched") == {b"x"}
        assert await caches.read_everywhere("long") == {b"x"}
        assert not await writer.touch("short", 100.0)

    simulate(scenario, nodes=3)


@pytest.mark.slow
def test_an_older_value_does_not_come_back_when_a_newer_one_expires() -> None:
    async def scenario(caches: Caches) -> None:
        await caches.members[0].cache.set("key", b"old")
        old = caches.holders("key")[0].cache.held("key")
        assert old is not None
        for member in caches.members:
            await member.cache.keep({"key": old})
        await caches.members[1].cache.set("key", b"new", 5.0)
        await trio.sleep(6)
        assert await caches.read_everywhere("key") == {None}

    simulate(scenario)


@pytest.mark.slow
def test_a_deletion_survives_the_crash_of_a_replica() -> None:
    async def scenario(caches: Caches) -> None:
        await caches.members[0].cache.set("key", b"x")
        assert await caches.members[1].cache.delete("key")
        assert not await caches.members[1].cache.delete("key")
        await caches.crash(caches.holders("key")[0])
        assert await caches.read_everywhere("key") == {None}
        await caches.members[0].cache.set("key", b"again")
        assert await caches.read_everywhere("key") == {b"again"}

    simulate(scenario)


@pytest.mark.slow
def test_clearing_deletes_all_entries_and_keeps_later_ones() -> None:
    async def scenario(caches: Caches) -> None:
        await caches.members[0].cache.set_many(dict.fromkeys(KEYS, b"x"))
        await caches.members[1].cache.clear()
        await caches.members[2].cache.set(KEYS[0], b"again")
        await caches.crash(caches.holders(KEYS[0])[0])
        assert await caches.members[0].cache.get_many(KEYS) == {KEYS[0]: b"again"}

    simulate(scenario)


@pytest.mark.slow
def test_both_sides_of_a_partition_agree_after_it_heals() -> None:
    async def scenario(caches: Caches) -> None:
        left, right = caches.members[:2], caches.members[2:]
        caches.cluster.partition([member.handle for member in left], [member.handle for member in right])
        await trio.sleep(60)
        await left[0].cache.set("key", b"left")
        await right[0].cache.set("key", b"right")
        assert await left[1].cache.get("key") == b"left"
        assert await right[1].cache.get("key") == b"right"
        assert await right[1].cache.incr("hits") == 1
        with pytest.raises(rpcnet.Unavailable, match="side of a partition"):
            await left[1].cache.incr("hits")
        caches.cluster.repair()
        await caches.cluster.converged(within=60)
        await trio.sleep(5)
        found = await caches.read_everywhere("key")
        assert found in ({b"left"}, {b"right"})
        assert await left[1].cache.incr("hits") == 2

    simulate(scenario)


@pytest.mark.slow
def test_after_a_partition_the_last_write_or_deletion_wins() -> None:
    async def scenario(caches: Caches) -> None:
        minority, majority = caches.holders("deleted"), caches.others("deleted")
        busy, quiet = minority[0].cache, majority[0].cache
        await busy.set("deleted", b"old")
        caches.cluster.partition([member.handle for member in minority], [member.handle for member in majority])
        await trio.sleep(30)
        await busy.set_many({f"other{number}": b"" for number in range(50)})
        await busy.set("written", b"earlier")
        await trio.sleep(1)
        await quiet.set("written", b"later")
        assert not await quiet.delete("deleted")
        await trio.sleep(1)
        assert await busy.touch("deleted")
        assert await busy.touch("written")
        caches.cluster.repair()
        await caches.cluster.converged(within=60)
        await trio.sleep(5)
        assert await caches.read_everywhere("deleted") == {None}
        assert await caches.read_everywhere("written") == {b"later"}

    simulate(scenario)


@pytest.mark.slow
def test_two_concurrent_writes_of_one_node_have_two_versions_and_one_wins_everywhere() -> None:
    """Found by the campaign (``--workload cache --seed 37``): replicas kept the first value and never agreed."""

    async def scenario(caches: Caches) -> None:
        writer = caches.members[0]
        for member in caches.members[1:]:
            caches.cluster.set_latency(writer.handle, member.handle, 0.001, 0.5)
        async with trio.open_nursery() as nursery:
            for key in KEYS:
                nursery.start_soon(writer.cache.set, key, b"one")
                nursery.start_soon(writer.cache.set, key, b"another")
        for key in KEYS:
            assert len(await caches.read_everywhere(key)) == 1
            assert len({entry.version for at in caches.holders(key) if (entry := at.cache.held(key))}) == 1

    simulate(scenario)


@pytest.mark.slow
def test_concurrent_increments_on_all_nodes_are_each_counted_once() -> None:
    async def scenario(caches: Caches) -> None:
        numbers: list[int] = []

        async def count(cache: Cache) -> None:
            numbers.extend([await cache.incr("hits") for _ in range(10)])

        async with trio.open_nursery() as nursery:
            for member in caches.members:
                nursery.start_soon(count, member.cache)
                nursery.start_soon(count, member.cache)
        assert sorted(numbers) == list(range(1, 101))
        assert await caches.read_everywhere("hits") == {b"100"}

    simulate(scenario)


@pytest.mark.slow
def test_one_of_several_concurrent_compare_and_set_succeeds() -> None:
    async def scenario(caches: Caches) -> None:
        async def append(cache: Cache, name: str) -> None:
            while True:
                found = (await cache.find(["names"]))["names"]
                if await cache.compare_and_set("names", found.value + name.encode(), found.token):
                    return

        await caches.members[0].cache.set("names", b"")
        async with trio.open_nursery() as nursery:
            for number, member in enumerate(caches.members):
                nursery.start_soon(append, member.cache, str(number))
        names = await caches.members[0].cache.get("names")
        assert names is not None
        assert sorted(names) == sorted(b"01234")

    simulate(scenario)


@pytest.mark.slow
def test_when_the_coordinating_node_dies_writes_succeed_and_increments_have_an_unknown_result() -> None:
    async def scenario(caches: Caches) -> None:
        first, asked = caches.holders("key")[0], caches.others("key")[0]
        await asked.cache.set("key", b"1")
        ended: list[str] = []

        async def count() -> None:
            with pytest.raises(rpcnet.Unavailable, match="may have been made"):
                await asked.cache.incr("key")
            ended.append("count")

        async def write() -> None:
            await asked.cache.set("key", b"2")
            ended.append("write")

        caches.cluster.pause(first.handle)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(count)
            nursery.start_soon(write)
            await trio.sleep(0.5)
            assert not ended
            await caches.crash(first)
        assert sorted(ended) == ["count", "write"]
        assert await caches.read_everywhere("key") == {b"2"}
        assert await asked.cache.incr("key") == 3

    simulate(scenario, nodes=4)


def test_a_rejected_change_is_explained_and_has_no_effect() -> None:
    async def scenario(caches: Caches) -> None:
        cache = caches.members[0].cache
        await cache.set("key", b"text")
        with pytest.raises(rpcnet.FailedPrecondition, match="no number"):
            await cache.incr("key")
        assert await cache.apply([Extend("key", bytes(7)), Extend("key", b"!")]) == [
            Result(Outcome.TOO_LARGE),
            Result(Outcome.DONE),
        ]
        with pytest.raises(rpcnet.InvalidArgument, match="seconds = -1"):
            await cache.apply([Put("key", b"", -1.0)])
        assert await cache.get("key") == b"text!"

    simulate(scenario, nodes=1, make=functools.partial(Cache, max_value_bytes=10))


@pytest.mark.slow
def test_a_restarted_node_does_not_reuse_versions() -> None:
    async def scenario(caches: Caches) -> None:
        await caches.members[0].cache.set("key", b"x")
        versions = set()
        for _ in range(2):
            first = caches.holders("key")[0]
            await first.cache.set("key", b"x")
            held = first.cache.held("key")
            assert held is not None
            versions.add(held.version.writer)
            await caches.crash(first)
            await caches.cluster.bounce(first.handle)
            caches.adopt(first.handle)
        assert len(versions) == 2

    simulate(scenario, nodes=3)


@pytest.mark.slow
def test_concurrent_requests_on_all_nodes_load_a_value_once() -> None:
    async def scenario(caches: Caches) -> None:
        loads, got = 0, []

        async def load() -> bytes:
            nonlocal loads
            loads += 1
            await trio.sleep(3)
            return b"row"

        async def ask(cache: Cache) -> None:
            got.append(await cache.get_or_load("key", load, 60))

        async with trio.open_nursery() as nursery:
            for member in caches.members * 30:
                nursery.start_soon(ask, member.cache)
        assert got == [b"row"] * 90
        assert loads == 1

    simulate(scenario, nodes=3)


@pytest.mark.slow
def test_loading_survives_the_death_of_the_loading_node_and_of_the_node_that_grants_the_lock() -> None:
    async def scenario(caches: Caches) -> None:
        first, second, third = caches.holders("key") + caches.others("key")
        loading: list[str] = []

        async def ask(member: Member, seconds: float) -> bytes:
            async def load() -> bytes:
                loading.append(member.handle.name)
                await trio.sleep(seconds)
                return member.handle.name.encode()

            return await member.cache.get_or_load("key", load)

        async def die(member: Member) -> None:
            with pytest.raises(trio.BrokenResourceError):
                await caches.cluster.run_on(member.handle, ask, member, 1000.0)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(die, second)
            await trio.sleep(1)
            nursery.start_soon(ask, third, 30.0)
            await trio.sleep(1)
            assert loading == [second.handle.name]
            await caches.crash(second)
            await trio.sleep(20)
            assert loading == [second.handle.name, third.handle.name]
            await caches.crash(first)
        assert await third.cache.get("key") == third.handle.name.encode()

    simulate(scenario, nodes=3)


async def test_a_cache_without_its_node_rejects_operations_that_need_other_nodes() -> None:
    with pytest.raises(rpcnet.Unavailable, match="not attached"):
        await Cache().get("key")


@pytest.mark.parametrize("ttl", [0.0, -1.0, float("inf"), float("nan")])
async def test_an_invalid_lifetime_is_rejected(ttl: float) -> None:
    with pytest.raises(rpcnet.InvalidArgument, match="ttl"):
        await Cache().set("key", b"x", ttl)


def test_invalid_settings_are_rejected_with_the_rule() -> None:
    with pytest.raises(rpcnet.ConfigError, match="replicas = 0: must be 1 or more"):
        Cache(replicas=0)
    with pytest.raises(rpcnet.ConfigError, match="max_value_bytes = 1000: must be above 0, and at most half"):
        Cache(max_bytes=1000, max_value_bytes=1000)


async def test_oversized_keys_and_values_are_rejected_with_the_rule() -> None:
    with pytest.raises(rpcnet.InvalidArgument, match="1 to 250 bytes"):
        await Cache().get("ä" * 126)
    with pytest.raises(rpcnet.InvalidArgument, match="has 11 bytes: max_value_bytes is 10"):
        await Cache(max_value_bytes=10).set("key", bytes(11))


@pytest.mark.slow
def test_arguments_of_the_wrong_type_are_rejected_and_change_nothing() -> None:
    async def load_text() -> str:
        return "text"

    async def scenario(caches: Caches) -> None:
        cache = caches.members[0].cache
        await cache.set("k", b"old")
        for wrong in (
            lambda: cache.set("k", "text"),
            lambda: cache.set("k", bytearray(b"may change later")),
            lambda: cache.set_many({"other": b"x", "k": None}),
            lambda: cache.add("other", "text"),
            lambda: cache.compare_and_set("k", "text", 1),
            lambda: cache.compare_and_set("k", b"x", "1"),
            lambda: cache.get_or_load("other", load_text),
            lambda: cache.apply([Extend("k", "text")]),
            lambda: cache.incr("other", 0.5),
            lambda: cache.set(b"k", b"x"),
            lambda: cache.get(b"k"),
            lambda: cache.set("k", b"x", "60"),
        ):
            with pytest.raises(rpcnet.InvalidArgument, match=r" is (str|bytes|bytearray|float|NoneType), not "):
                await wrong()
        for member in caches.members:
            assert await member.cache.get_many(["k", "other"]) == {"k": b"old"}

    simulate(scenario, nodes=3)


async def test_large_responses_are_split_but_single_values_are_not() -> None:
    cache = Cache(max_value_bytes=2 << 20)
    await cache.keep({f"key{size}": Entry(Version(1, "w"), bytes(size << 10)) for size in (500, 501, 502, 2000)})
    assert [len(await cache.fetch(keys)) for keys in (["key500", "key501", "key502"], ["key2000", "key500"])] == [2, 1]


async def test_the_latest_version_wins_in_any_order_of_arrival() -> None:
    early, late = Entry(Version(1, "z"), b"early"), Entry(Version(2, "a"), b"late")
    for order in ([early, late], [late, early]):
        cache = Cache()
        for entry in order:
            await cache.keep({"key": entry})
        assert cache.held("key") == late
