"""Stored values under random faults: histories are linearizable, and graceful changes fail no call."""

from __future__ import annotations

import itertools
import re
from contextlib import suppress
from functools import partial
from random import Random

import attrs
import pytest
import trio
from _stored_world import BALANCE, Logs, Refused, start_logs

import rpcnet
from rpcnet._handlers.stored.commits import Commits
from rpcnet._handlers.stored.transactions import Transaction
from rpcnet._store import sqlite
from rpcnet.testing import History, NotLinearizable, SimulatedCluster, SimulatedNode, random_schedule, run

KEYS = ["a", "b", "c"]
ACCOUNTS = ["ann", "bob", "eve", "joe"]
KINDS = ["trio", "thread", "asyncio"]
OPERATIONS = [*["append"] * 5, "read", "read", "raise", "raise", "get", "delete"]


MAX_STEPS = 1_000_000
# With the seed 166, a hung store leaves over twenty operations of one key open, which is too much for the check.
NUMBERS = [number for number in range(201) if number != 166]
# The parameter is not named `seed`, because a release only runs the first three values of such a parameter.
SEEDS = [pytest.param(number, marks=pytest.mark.medium if number < 4 else pytest.mark.release) for number in NUMBERS]


def model(items: tuple[int, ...] | None, operation: str, item: int) -> tuple[object, object]:
    """Return the next state of a key, which is None without a row, and the result."""
    if operation == "get":
        return items, items
    if operation == "delete":
        return None, None
    found = items or ()
    after = {"append": (*found, item), "read": found, "raise": items}
    return after[operation], found


@attrs.define
class Load:
    """Calls of all kinds, and what has become of them."""

    rng: Random
    timeout: float
    history: History = attrs.field(factory=History)
    errors: list[rpcnet.RpcNetError] = attrs.field(factory=list)
    totals: list[int] = attrs.field(factory=list)
    """The sums of all balances that blocks have seen."""
    items: itertools.count = attrs.field(factory=itertools.count)
    unanswered_appends: dict[int, object] = attrs.field(factory=dict)
    """The recording of each such operation, by its item."""
    seen_items: set[int] = attrs.field(factory=set)
    is_over: bool = False

    async def operate(self, logs: Logs, key: str, operation: str) -> None:
        method = getattr(logs, f"in_{self.rng.choice(KINDS)}{self.rng.choice(['', '_anywhere'])}")
        item = next(self.items)
        with self.history.record(operation, item, key=key) as recording:
            if operation == "append":
                self.unanswered_appends[item] = recording
            try:
                found = await method(key, operation, item, self._seconds_in_block())
            except Refused as refusal:
                found = refusal.items
            except rpcnet.RpcNetError:
                if operation in ("get", "raise"):
                    recording.discard()  # It has no effect, and would only slow the check down.
                raise
            recording.result = None if found is None else tuple(found)
            self.unanswered_appends.pop(item, None)
            self.seen_items.update(found or ())

    async def transfer(self, logs: Logs, n_accounts: int) -> None:
        method = getattr(logs, f"transfer_in_{self.rng.choice(KINDS)}")
        balances = await method(self.rng.sample(ACCOUNTS, n_accounts), self.rng.randint(0, 9), self._seconds_in_block())
        if n_accounts == len(ACCOUNTS):
            self.totals.append(sum(balances))

    def _seconds_in_block(self) -> float:
        return self.rng.choice([0.0, 0.0, 0.002, 0.05])

    async def keep_calling(self, node: rpcnet.Node, interval: float) -> None:
        """Make bursts of calls for one key, so that blocks build on each other and share commits."""
        logs = node.stub(Logs, timeout=self.timeout)
        async with trio.open_nursery() as nursery:
            while not self.is_over:
                key = self.rng.choice(KEYS)
                for _ in range(self.rng.randint(1, 3)):
                    nursery.start_soon(self._noting_errors, self.operate, logs, key, self.rng.choice(OPERATIONS))
                if self.rng.random() < 0.4:
                    nursery.start_soon(self._noting_errors, self.transfer, logs, self.rng.choice([2, 2, len(ACCOUNTS)]))
                await trio.sleep(self.rng.uniform(0, 2 * interval))

    async def _noting_errors(self, function, *args) -> None:
        try:
            await function(*args)
        except (rpcnet.Unavailable, rpcnet.DeadlineExceeded, rpcnet.NoWorkers, rpcnet.ResourceExhausted) as error:
            self.errors.append(error)

    async def use_every_key(self, logs: Logs) -> None:
        """Let any error escape."""
        for key in KEYS:
            for operation in ("get", "append"):
                await self.operate(logs, key, operation)
        for operation in ("raise", "read", "delete"):
            await self.operate(logs, KEYS[0], operation)
        await self.transfer(logs, len(ACCOUNTS))

    def check(self) -> None:
        # An append that no result shows cannot explain a result, but the check would try it in every order.
        for item, recording in self.unanswered_appends.items():
            if item not in self.seen_items:
                recording.discard()
        self.history.check(model, initial=None, max_steps=MAX_STEPS)
        assert set(self.totals) == {BALANCE * len(ACCOUNTS)}


async def call_from(cluster: SimulatedCluster, node: SimulatedNode, load: Load, interval: float) -> None:
    """Make calls in each process that a host has, so that both sides of a partition have callers."""
    while not load.is_over:
        with suppress(trio.BrokenResourceError):
            await cluster.run_on(node, load.keep_calling, node.node, interval)
        await trio.sleep(0.1)


async def under_faults(seed: int, cluster: SimulatedCluster) -> None:
    rng = Random(seed)
    cluster.set_store_latency(rpcnet.testing.Latency(rng.choice([0.001, 0.01, 0.03]), 0.7, "lognormal"))
    nodes = await start_logs(cluster, 3)
    load = Load(rng, timeout=rng.choice([1.0, 4.0, 12.0]))
    async with trio.open_nursery() as nursery:
        for node in nodes:
            nursery.start_soon(call_from, cluster, node, load, 0.8)
        await cluster.play(random_schedule(seed, nodes=3, seconds=20, overlap=True, store=True))
        load.is_over = True
        await trio.sleep(1)  # Commits that have hung arrive.
    await cluster.converged(within=120)
    await use_every_key_soon(load, rng.choice(nodes).node.stub(Logs, timeout=30))

    survivor, *others = rng.sample(nodes, 3)
    for node in others:
        await cluster.crash(node)
    await load.use_every_key(survivor.node.stub(Logs, node=survivor.name, timeout=30))
    load.check()


async def use_every_key_soon(load: Load, logs: Logs) -> None:
    """Allow for a few calls that meet what the faults have left behind.

    A node may still remember a row that a late commit has replaced, or a connection that was closed in a partition.
    """
    for _ in range(len(KEYS) + 1):
        try:
            return await load.use_every_key(logs)
        except rpcnet.Unavailable as error:
            if not re.search("was changed by another process|the peer has lost this connection", str(error)):
                raise
    return await load.use_every_key(logs)


@pytest.mark.parametrize("number", SEEDS)
def test_histories_are_linearizable_and_transfers_keep_their_total_under_random_faults(number):
    run(partial(under_faults, number), seed=number, strict=True)


@pytest.mark.slow
def test_a_run_with_faults_of_the_store_is_deterministic():
    run(partial(under_faults, 5), seed=5, strict=True, check_determinism=True)


async def with_graceful_changes(seed: int, cluster: SimulatedCluster) -> None:
    rng = Random(seed)
    cluster.set_store_latency(rpcnet.testing.Latency(rng.choice([0.001, 0.01, 0.03]), 0.7, "lognormal"))
    [caller] = await cluster.start(1)
    nodes = await start_logs(cluster, 2)
    load = Load(rng, timeout=30)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(load.keep_calling, caller.node, 0.15)
        for _ in range(3):
            await trio.sleep(rng.uniform(0, 1))
            change = rng.choice(["join", "rolling restart", "stop" if len(nodes) > 2 else "join"])
            if change == "join":
                nodes += await cluster.start(1, services=lambda _: [Logs()])
            elif change == "stop":
                await cluster.stop(nodes.pop(rng.randrange(len(nodes))))
            else:
                for node in nodes:
                    await cluster.stop(node)
                    await cluster.bounce(node)
                    await trio.sleep(rng.uniform(0, 0.5))
        await trio.sleep(1)
        load.is_over = True
    assert not load.errors, load.errors
    await load.use_every_key(caller.node.stub(Logs))
    load.check()


@pytest.mark.parametrize("number", SEEDS)
def test_joins_stops_and_rolling_restarts_fail_no_call(number):
    run(partial(with_graceful_changes, number), seed=number, strict=True)


# --- the campaign notices if a safeguard is missing


def without_version_check(monkeypatch):
    apply = sqlite._File._apply

    def overwrite(file, write):
        if write.row is not None:
            [row] = file.read([(write.name, write.key)])
            write.expected = row.version
        return apply(file, write)

    monkeypatch.setattr(sqlite._File, "_apply", overwrite)


def without_confirmation_of_reads(monkeypatch):
    submit = Transaction._submit_one
    monkeypatch.setattr(Transaction, "_submit_one", lambda block, part: part.written and submit(block, part))


def without_failing_of_dependent_blocks(monkeypatch):
    """Let the blocks that have built on a failed change succeed."""
    settle_dependents = Commits._fail_dependents
    monkeypatch.setattr(
        Commits, "_fail_dependents", lambda commits, change, _: settle_dependents(commits, change, None)
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "switch_off", [without_version_check, without_confirmation_of_reads, without_failing_of_dependent_blocks]
)
def test_the_campaign_fails_without_a_safeguard(switch_off, monkeypatch):
    switch_off(monkeypatch)
    monkeypatch.setitem(globals(), "MAX_STEPS", 50_000)  # The next seed is cheaper than a long search.

    def search():
        for seed in range(200):
            with suppress(rpcnet.testing.CheckInconclusive):
                run(partial(under_faults, seed), seed=seed, strict=True)

    with pytest.raises(NotLinearizable):
        search()
