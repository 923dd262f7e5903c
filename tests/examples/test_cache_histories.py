"""The guarantees in the README of the example cache hold for random histories, and for the races that they rarely hit.

In a history, a client on each node sets, deletes and loads keys while one node pauses, crashes or restarts. When the
entries have been moved, all nodes must agree on each key, and its value must come from an operation that no write has
superseded. A write supersedes everything that returned before it began, and every load that had read its row by then.
"""

from __future__ import annotations

import importlib
import io
import math
import random
import subprocess
import sys
import tarfile
from collections import defaultdict
from contextlib import suppress

import attrs
import pytest
import trio
from _caches import Caches, Member, simulate

import rpcnet
from examples.p2p_cache.cache import Cache
from rpcnet.testing import Bounce, Restart, SimulatedCluster, on_exit, random_schedule, run
from test_released_api import ROOT, unpack_release

pytestmark = pytest.mark.slow

WITHOUT_REQUESTS = "3835ebd9"
"""The last release in which the deciding node chose the version of a write."""
FAULTS = ("none", "short pause", "long pause", "crash", "restart")


@pytest.fixture
def older_cache(tmp_path, monkeypatch):
    unpack_release(WITHOUT_REQUESTS, tmp_path / "package", will_run=False)  # skips the test in a copy without history
    files = subprocess.check_output(["git", "archive", f"{WITHOUT_REQUESTS}:examples/p2p_cache/cache"], cwd=ROOT)
    with tarfile.open(fileobj=io.BytesIO(files)) as archive:
        archive.extractall(tmp_path / "older_cache", filter="data")
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("older_cache").Cache
    for name in [name for name in sys.modules if name.startswith("older_cache")]:
        del sys.modules[name]


@attrs.define
class Operation:
    kind: str
    value: bytes | None
    began: float
    ended: float = math.inf
    """When a write returned, or a load read its row. A write that has failed may take effect at any time."""


class History:
    """The operations of all clients, by key."""

    def __init__(self, caches: Caches, seed: int) -> None:
        self.caches = caches
        self.rng = random.Random(seed)
        self.operations: dict[str, list[Operation]] = defaultdict(list)

    async def play(self, fault: str) -> None:
        # Each key has only a few operations, because a later write would hide a wrong result.
        async with trio.open_nursery() as nursery:
            for number in range(16):
                for member in self.rng.sample(self.caches.members, self.rng.randint(1, 2)):
                    nursery.start_soon(self.run_client, member, f"{fault} {number}")
            await trio.sleep(self.rng.uniform(0.1, 0.5))
            await self.disturb(self.rng.choice(self.caches.members), fault)
        await self.caches.cluster.converged(within=60)
        await trio.sleep(10)  # for the entries to be moved

    async def disturb(self, member: Member, fault: str) -> None:
        cluster = self.caches.cluster
        if fault.endswith("pause"):
            cluster.pause(member.handle)
            await trio.sleep(self.rng.uniform(1, 6) if fault == "short pause" else self.rng.uniform(10, 20))
            cluster.resume(member.handle)
        elif fault != "none":
            await self.caches.crash(member)
            if fault == "crash":
                await trio.sleep(15)
            await cluster.bounce(member.handle)
            self.caches.adopt(member.handle)

    async def run_client(self, member: Member, key: str) -> None:
        async def client() -> None:
            for _ in range(self.rng.randint(1, 3)):
                await trio.sleep(self.rng.uniform(0, 0.6))
                with suppress(rpcnet.Unavailable):
                    await self.operate(member.cache, key)

        with suppress(trio.BrokenResourceError):  # its node has crashed
            await self.caches.cluster.run_on(member.handle, client)

    async def operate(self, cache: Cache, key: str) -> None:
        kind = self.rng.choice(("set", "delete", "load"))
        value = None if kind == "delete" else self.rng.randbytes(4).hex().encode()
        operation = Operation(kind, value, trio.current_time())

        async def load() -> bytes:
            operation.ended = trio.current_time()
            self.operations[key].append(operation)
            await trio.sleep(self.rng.uniform(0, 2))
            return value

        if kind == "load":
            found = await cache.get_or_load(key, load)
            assert found in [earlier.value for earlier in self.operations[key]]
            return
        self.operations[key].append(operation)
        if kind == "set":
            await cache.set(key, value)
        else:
            await cache.delete(key)
        operation.ended = trio.current_time()

    async def check(self, *, may_lose_writes: bool = False) -> None:
        """Check all keys so far, so that those of earlier faults must survive the later ones."""
        found, *others = [await member.cache.get_many(list(self.operations)) for member in self.caches.members]
        assert all(other == found for other in others)
        for key, operations in self.operations.items():
            writes = [write for write in operations if write.kind != "load" and write.ended < math.inf]
            if may_lose_writes:
                writes = []
            last_began = max((write.began for write in writes), default=-math.inf)
            allowed = [operation.value for operation in operations if operation.ended >= last_began]
            if not writes:
                allowed.append(None)
            assert found.get(key) in allowed, f"{key!r} has a superseded value after {operations}"
            if key in found:
                assert [holder.cache.held(key).value for holder in self.caches.holders(key)] == [found[key]] * 2


def play_history(seed: int, make=Cache) -> None:
    async def scenario(caches: Caches) -> None:
        history = History(caches, seed)
        for fault in history.rng.sample(FAULTS, len(FAULTS)):
            await history.play(fault)
            await history.check()

    simulate(scenario, nodes=3 + seed % 2, make=make, seed=seed)


@pytest.mark.parametrize("seed", range(10))
def test_the_last_write_wins_in_a_random_history(seed):
    play_history(seed)


@pytest.mark.parametrize("seed", range(10))
def test_the_last_write_wins_after_a_random_schedule(seed):
    names = "abcd"[: 3 + seed % 2]
    schedule = random_schedule(seed, nodes=len(names), seconds=25)
    config = rpcnet.NodeConfig.local()
    seeds = [f"{name}:7946" for name in names]
    running: dict[str, Cache] = {}

    async def program(name: str) -> None:
        cache = Cache()
        async with rpcnet.Node(name, seeds=seeds, services=[cache], config=config) as node, cache.running(node):
            running[name] = cache
            on_exit(lambda: running.pop(name))
            await trio.sleep_forever()

    async def scenario(cluster: SimulatedCluster) -> None:
        hosts = [await cluster.spawn(program, name, name=name) for name in names]
        await cluster.converged()
        async with trio.open_nursery() as nursery:
            caches = Caches(cluster, nursery, Cache)
            history = History(caches, seed)
            nursery.start_soon(cluster.play, schedule)
            for number in range(50):
                for host in history.rng.sample(hosts, 2):
                    if host.name in running:
                        nursery.start_soon(history.run_client, Member(host, running[host.name]), f"key{number}")
                await trio.sleep(0.5)
        await cluster.converged(within=60)
        await trio.sleep(30)  # the longest time between two deliveries of a hint
        caches.members = [Member(host, running[host.name]) for host in hosts]
        # The next crash comes before the entries have been moved, so it can take their last copy.
        await history.check(may_lose_writes=any(isinstance(fault, Bounce | Restart) for fault in schedule.faults))

    run(scenario, seed=seed, strict=True)


def test_a_random_history_finds_the_superseded_values_of_an_older_cache(older_cache):
    with pytest.RaisesGroup(pytest.RaisesExc(AssertionError, match="superseded"), allow_unwrapped=True):
        play_history(0, older_cache)


@pytest.mark.parametrize("skew", [-100, 100])
def test_a_node_that_has_paused_does_not_apply_abandoned_writes_over_later_ones(skew):
    async def scenario(caches: Caches) -> None:
        cluster = caches.cluster
        paused, second = caches.holders("key")
        [sender] = caches.others("key")
        cluster.set_clock_skew(sender.handle, offset=skew)
        await cluster.run_on(sender.handle, sender.cache.set, "key", b"first")
        cluster.pause(paused.handle)
        await cluster.run_on(sender.handle, sender.cache.set, "key", b"old")
        await cluster.run_on(second.handle, second.cache.delete, "key")
        await trio.sleep(1)
        cluster.resume(paused.handle)
        await trio.sleep(30)
        assert await caches.read_everywhere("key") == {None}

    simulate(scenario, nodes=3)


@pytest.mark.parametrize("drains", [False, True])
def test_a_write_from_a_slow_clock_is_not_lost_among_increments(drains):
    async def scenario(caches: Caches) -> None:
        first = caches.holders("key")[0]
        [slow] = caches.others("key")
        caches.cluster.set_clock_skew(slow.handle, offset=-100)
        if drains:
            await slow.handle.node.drain()
            await trio.sleep(2)
        await first.cache.set("key", b"0")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(caches.cluster.run_on, slow.handle, slow.cache.set, "key", b"1000")
            numbers = [await first.cache.incr("key") for _ in range(30)]
        before = numbers.index(1001)
        assert numbers == [*range(1, before + 1), *range(1001, 1031 - before)]

    simulate(scenario, nodes=3)


@pytest.mark.parametrize("skew", [-100, 100])
def test_a_value_whose_key_is_deleted_during_its_load_is_neither_stored_nor_given_to_later_callers(skew):
    async def scenario(caches: Caches) -> None:
        loader, deleter, _ = caches.members
        caches.cluster.set_clock_skew(loader.handle, offset=skew)
        rows = [b"old"]
        has_read = trio.Event()

        async def load() -> bytes:
            row = rows[-1]
            has_read.set()
            await trio.sleep(1)
            return row

        async def expect(row: bytes) -> None:
            assert await caches.cluster.run_on(loader.handle, loader.cache.get_or_load, "key", load) == row

        async with trio.open_nursery() as nursery:
            nursery.start_soon(expect, b"old")
            await has_read.wait()
            rows.append(b"new")
            await deleter.cache.delete("key")
            await expect(b"new")
        assert await caches.read_everywhere("key") == {b"new"}

    simulate(scenario, nodes=3)
