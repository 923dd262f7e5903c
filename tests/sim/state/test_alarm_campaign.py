"""Alarms and watchers under random faults: each alarm commits once, and each watcher ends with the latest value."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from datetime import timedelta
from functools import partial
from random import Random

import attrs
import pytest
import trio
from _timers import KINDS, Entry, Timer, Timers, after, check_runs, now, start_timers

import rpcnet
from rpcnet._handlers.stored.alarms import Alarm
from rpcnet._handlers.stored.watchers import Watchers
from rpcnet.testing import Latency, SimulatedCluster, SimulatedNode, random_schedule, run

NAMES = ["keeps 1", "keeps 2", "clears", "repeats", "stumbles"]
FAULTS = (rpcnet.Unavailable, rpcnet.DeadlineExceeded, rpcnet.NoWorkers, rpcnet.ResourceExhausted)
LONGEST_BACKOFF = 256

# The parameter is not named `seed`, because a release only runs the first three values of such a parameter.
SEEDS = [
    pytest.param(number, marks=pytest.mark.slow if number < 3 else pytest.mark.exhaustive) for number in range(200)
]


@attrs.define
class Subscriber:
    """Follows a timer, and subscribes again when its stream fails. It remembers its values across crashes."""

    name: str
    method: str
    seen: list[list[Entry]] = attrs.field(factory=list)

    async def keep_following(self, node: rpcnet.Node, acknowledged: list[list[Entry]]) -> None:
        while True:
            least = max(map(len, [[], *acknowledged, *self.seen]))
            with suppress(*FAULTS):
                async with getattr(node.stub(Timers), self.method)(self.name) as timers:
                    async for timer in timers:
                        assert len(timer.history) >= least, f"a watcher of {self.name} has seen an older value"
                        least = len(timer.history) + 1
                        self.seen.append(timer.history)
                raise AssertionError(f"a watcher of {self.name} has ended, although its row exists")
            await trio.sleep(0.3)


@attrs.define
class Load:
    """Changes of timers, and the histories with which these changes were acknowledged."""

    rng: Random
    acknowledged: dict[str, list[list[Entry]]] = attrs.field(factory=lambda: defaultdict(list))
    subscribers: list[Subscriber] = attrs.field(factory=list)
    is_over: bool = False

    async def change(self, node: rpcnet.Node, name: str, verb: str, seconds_in_block: float = 0.0) -> Timer | None:
        """Change a timer at its owner, or together with another timer on another node. Return None after a failure."""
        target = None
        others = []
        strangers = node.workers.owners(Timers, name)[1:]
        if strangers and self.rng.random() < 0.4:
            target = self.rng.choice(strangers).id
            others = [self.rng.choice([other for other in NAMES if other != name])]
        due_at = after(self.rng.uniform(0.1, 2.5))
        try:
            timers = await node.stub(Timers, node=target, timeout=4).change(
                name, verb, due_at, others, seconds_in_block
            )
        except (*FAULTS, rpcnet.Aborted):
            return None
        for changed, timer in zip([name, *others], timers, strict=True):
            self.acknowledged[changed].append(timer.history)
        return timers[0]

    async def set_and_perhaps_extend(self, node: rpcnet.Node, name: str) -> None:
        timer = await self.change(node, name, "set")
        if timer is None or timer.history[-1].verb != "set" or self.rng.random() < 0.4:
            return
        # The extension races with the claim, or its block is still open when the alarm arrives.
        last_moment = timer.due_at - timedelta(seconds=self.rng.choice([0.0, 0.005, 0.03, 0.1]))
        await trio.sleep(max(0.0, (last_moment - now()).total_seconds()))
        await self.change(node, name, "extend", self.rng.choice([0.0, 0.2]))

    async def work(self, node: rpcnet.Node, subscribers: list[Subscriber]) -> None:
        async with trio.open_nursery() as nursery:
            for subscriber in subscribers:
                nursery.start_soon(subscriber.keep_following, node, self.acknowledged[subscriber.name])
            while not self.is_over:
                name = self.rng.choice(NAMES)
                if self.rng.random() < 0.8:
                    nursery.start_soon(self.set_and_perhaps_extend, node, name)
                else:
                    nursery.start_soon(self.change, node, name, "abort", 0.2)
                await trio.sleep(self.rng.uniform(0, 2))

    async def work_on(self, cluster: SimulatedCluster, node: SimulatedNode) -> None:
        """Work in each process that a host has, so that both sides of a partition have callers and subscribers."""
        subscribers = [Subscriber(self.rng.choice(NAMES), method) for method in ("follow", "follow_anywhere")]
        self.subscribers += subscribers
        while True:
            with suppress(trio.BrokenResourceError):
                await cluster.run_on(node, self.work, node.node, subscribers)
            await trio.sleep(0.1)

    def lagging(self, timers: dict[str, Timer]) -> list[str]:
        """Return the names of the timers whose latest value a subscriber lacks."""
        return [
            subscriber.name
            for subscriber in self.subscribers
            if subscriber.seen[-1:] != [timers[subscriber.name].history]
        ]

    def check(self, timers: dict[str, Timer]) -> None:
        for name, timer in timers.items():
            check_runs(name, timer)
            for history in self.acknowledged[name]:
                assert history == timer.history[: len(history)], f"an acknowledged change of {name} is lost"
        for subscriber in self.subscribers:
            committed = timers[subscriber.name].history
            for history in subscriber.seen:
                assert history == committed[: len(history)], f"a watcher of {subscriber.name} saw an uncommitted value"
        assert not self.lagging(timers), "a watcher lacks the latest value"


async def restart_all(cluster: SimulatedCluster, rng: Random) -> None:
    """Let alarms become due while no node runs."""
    end = rng.choice([cluster.crash, cluster.kill, cluster.stop])
    async with trio.open_nursery() as nursery:
        for node in cluster.nodes:
            nursery.start_soon(end, node)
    await trio.sleep(rng.uniform(0, 3))
    for node in cluster.nodes:
        await cluster.bounce(node)


async def settled_timers(stub: Timers, load: Load) -> dict[str, Timer]:
    """Wait until all alarms and watchers have caught up, or should have. Only read, because a write might help them."""

    async def read() -> dict[str, Timer]:
        return {name: await stub.get(name) for name in NAMES}

    for _ in range(LONGEST_BACKOFF):
        timers = await read()
        if not any(timer.is_pending for timer in timers.values()):
            break
        await trio.sleep(1)
    for _ in range(15):
        await trio.sleep(2)  # An alarm that was to run again would do so after a second.
        timers = await read()
        if not load.lagging(timers):
            break
    return timers


async def under_faults(seed: int, cluster: SimulatedCluster) -> None:
    rng = Random(seed)
    cluster.set_store_latency(Latency(rng.choice([0.001, 0.01, 0.03]), 0.7, "lognormal"))
    nodes = await start_timers(cluster, 3, list(KINDS)[seed % len(KINDS)])
    for name in NAMES:
        await nodes[0].node.stub(Timers).change(name, "set", after(rng.uniform(0, 5)), [], 0.0)
    load = Load(rng)
    schedule = random_schedule(seed, nodes=3, seconds=20, overlap=rng.random() < 0.5, store=True)
    # A restart renews all subscriptions and claims. If it always came last, it would hide what the faults have broken.
    phases = rng.sample([partial(cluster.play, schedule), partial(restart_all, cluster, rng)], 2)
    async with trio.open_nursery() as nursery:
        for node in nodes:
            nursery.start_soon(load.work_on, cluster, node)
        for phase in phases:
            await trio.sleep(2)
            await phase()
        await trio.sleep(rng.uniform(0, 2))
        load.is_over = True
        await trio.sleep(7)  # The last extensions are made, and time out.
        await cluster.converged(within=120)
        timers = await settled_timers(nodes[0].node.stub(Timers, node=nodes[0].name), load)
        nursery.cancel_scope.cancel()
    load.check(timers)


@pytest.mark.parametrize("number", SEEDS)
def test_each_alarm_commits_once_and_each_watcher_ends_with_the_latest_value_under_random_faults(number):
    run(partial(under_faults, number), seed=number, strict=True)


@pytest.mark.slow
def test_a_run_with_alarms_and_watchers_is_deterministic():
    run(partial(under_faults, 7), seed=7, strict=True, check_determinism=True)


# --- the campaign notices if a safeguard is missing


def without_check_that_the_time_is_due(monkeypatch):
    def due_time(alarm, block, key, value, delays):
        time = alarm.time_of(value, key)
        return None if time == block.part_for(key).alarm_fired else time

    monkeypatch.setattr(Alarm, "_due_time", due_time)


def without_record_of_the_fired_time(monkeypatch):
    monkeypatch.setattr(Alarm, "_note_fired", lambda *_: None)


def without_polling_of_versions(monkeypatch):
    async def compare_nothing(watchers):
        await trio.lowlevel.checkpoint()

    monkeypatch.setattr(Watchers, "_compare_versions", compare_nothing)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("switch_off", "complaint"),
    [
        (without_check_that_the_time_is_due, "has run early"),
        (without_record_of_the_fired_time, "has run twice"),
        (without_polling_of_versions, "lacks the latest value"),
    ],
)
def test_the_campaign_fails_without_a_safeguard(switch_off, complaint, monkeypatch):
    switch_off(monkeypatch)

    def search():
        for seed in range(20):
            run(partial(under_faults, seed), seed=seed, strict=True)

    with pytest.raises(AssertionError, match=complaint):
        search()
