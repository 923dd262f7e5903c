"""Alarms and watchers in particular situations: failing alarms, crashes, restarts, idle nodes and other processes."""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass
from datetime import datetime
from itertools import pairwise

import pytest
import trio
from _timers import KINDS, RUN_SECONDS, Timers, after, check_runs, now, start_timers

import rpcnet
from rpcnet._simulator.net.memory_store import StoreAccess
from rpcnet.testing import run

pytestmark = pytest.mark.medium

PUNCTUAL = 0.1
"""Seconds within which an alarm begins if nothing delays it. A request to the store takes a few milliseconds."""


@dataclass
class Task:
    due_at: datetime | None = None
    fails: bool = False
    seconds: float = 0.0
    n_runs: int = 0


@dataclass
class Attempt:
    node: str
    delay: float
    """Seconds since the time of the alarm."""


@rpcnet.service
class Tasks:
    """Notes all attempts of its alarm outside the store, so also the attempts that fail."""

    def __init__(self, node: str, attempts: dict[str, list[Attempt]]) -> None:
        self._node = node
        self._attempts = attempts

    @rpcnet.stored("tasks")
    def task(self, name: str) -> Task:
        return Task()

    @rpcnet.alarm(task, at=lambda task: task.due_at, timeout=10)
    async def perform(self, name: str, task: Task) -> None:
        self._attempts[name].append(Attempt(self._node, (now() - task.due_at).total_seconds()))
        task.n_runs += 1
        await trio.sleep(task.seconds)
        if task.fails:
            raise rpcnet.Aborted("the task has failed")

    @rpcnet.rpc
    async def put(self, names: list[str], value: Task) -> None:
        async with rpcnet.together(*map(self.task, names)) as tasks:
            for task in tasks:
                task.due_at = value.due_at
                task.fails = value.fails
                task.seconds = value.seconds

    @rpcnet.rpc
    async def n_runs(self, name: str) -> int:
        return (await self.task(name).get()).n_runs


async def start_tasks(cluster, count):
    """Return new nodes, and the attempts of each key."""
    attempts = defaultdict(list)
    nodes = await cluster.start(count, services=lambda name: [Tasks(name, attempts)])
    await cluster.converged()
    return nodes, attempts


async def put_many(stub, prefix, count, task):
    names = [f"{prefix} {number}" for number in range(count)]
    for start in range(0, count, 100):
        await stub.put(names[start : start + 100], task)
    return names


def owner_and_others(nodes, service, name):
    owner_id = nodes[0].node.workers.owners(service, name)[0].id
    [owner] = [node for node in nodes if node.node.id == owner_id]
    return owner, [node for node in nodes if node is not owner]


# --- alarms that fail


@pytest.mark.parametrize(
    ("n_nodes", "n_broken", "broken"),
    [
        pytest.param(2, 1, {"fails": True}, id="one fails"),
        pytest.param(2, 1, {"seconds": math.inf}, id="one hangs"),
        pytest.param(1, 300, {"fails": True}, id="hundreds fail", marks=pytest.mark.slow),
    ],
)
def test_alarms_that_never_succeed_delay_no_other(n_nodes, n_broken, broken):
    async def scenario(cluster):
        nodes, attempts = await start_tasks(cluster, n_nodes)
        stub = nodes[0].node.stub(Tasks)
        broken_names = await put_many(stub, "broken", n_broken, Task(after(1), **broken))
        # These are due just after the first attempts and the retries of the broken alarms have become due.
        names = [f"healthy {seconds}" for seconds in (1, 2, 4, 8, 16)]
        for name, seconds in zip(names, (1, 2, 4, 8, 16), strict=True):
            await stub.put([name], Task(after(seconds)))
        await trio.sleep(18)
        for name in names:
            [attempt] = attempts[name]
            assert 0 <= attempt.delay < PUNCTUAL
            assert await stub.n_runs(name) == 1
        assert min(len(attempts[name]) for name in broken_names) >= 2
        assert await stub.n_runs(broken_names[0]) == 0

    run(scenario, strict=True)


@pytest.mark.slow
def test_the_backoff_doubles_up_to_256_seconds_and_survives_a_restart():
    async def scenario(cluster):
        [node], attempts = await start_tasks(cluster, 1)
        await node.node.stub(Tasks).put(["k"], Task(after(1), fails=True))
        await trio.sleep(20)
        await cluster.bounce(node)
        await trio.sleep(750)
        pauses = [later.delay - earlier.delay for earlier, later in pairwise(attempts["k"])]
        assert pauses == pytest.approx([1, 2, 4, 8, 16, 32, 64, 128, 256, 256], abs=PUNCTUAL)

    run(scenario, strict=True)


def test_a_change_keeps_the_backoff_of_an_alarm_unless_it_gives_a_new_time():
    async def scenario(cluster):
        [node], attempts = await start_tasks(cluster, 1)
        stub = node.node.stub(Tasks)
        due_at = after(0)
        await stub.put(["same", "moved"], Task(due_at, fails=True))
        await trio.sleep(8)
        await stub.put(["same"], Task(due_at))
        await stub.put(["moved"], Task(after(1), fails=True))
        await trio.sleep(7.5)
        assert [attempt.delay for attempt in attempts["same"]] == pytest.approx([0, 1, 3, 7, 15], abs=PUNCTUAL)
        assert [attempt.delay for attempt in attempts["moved"]] == pytest.approx([0, 1, 3, 7, 0, 1, 3], abs=PUNCTUAL)
        assert await stub.n_runs("same") == 1

    run(scenario, strict=True)


# --- nodes that end


@pytest.mark.parametrize("end", ["crash", "kill"])
def test_another_node_commits_an_alarm_whose_owner_has_ended_during_its_run(end):
    async def scenario(cluster):
        nodes, attempts = await start_tasks(cluster, 3)
        owner, others = owner_and_others(nodes, Tasks, "k")
        stub = others[0].node.stub(Tasks, node=others[0].name)
        await stub.put(["k"], Task(after(1), seconds=0.5))
        await trio.sleep(1.25)
        await getattr(cluster, end)(owner)
        await trio.sleep(20)
        assert [attempt.node == owner.name for attempt in attempts["k"]] == [True, False]
        assert await stub.n_runs("k") == 1

    run(scenario, strict=True)


def test_a_rolling_restart_neither_loses_nor_repeats_a_run():
    async def scenario(cluster):
        nodes, attempts = await start_tasks(cluster, 3)
        names = [str(number) for number in range(40)]
        for number, name in enumerate(names):
            await nodes[0].node.stub(Tasks).put([name], Task(after(0.5 + number / 10), seconds=0.3))
        for node in nodes:
            await trio.sleep(0.5)
            await cluster.stop(node)
            await cluster.bounce(node)
        assert 0 < len(attempts) < len(names), "the restarts were to happen among the alarms"
        await trio.sleep(8)
        for name in names:
            [attempt] = attempts[name]
            assert 0 <= attempt.delay < 1 + PUNCTUAL  # A node that stops may have claimed it.
            assert await nodes[0].node.stub(Tasks).n_runs(name) == 1

    run(scenario, strict=True)


# --- clocks


@pytest.mark.parametrize("seconds_behind", [2, 8])
def test_an_alarm_waits_for_the_clock_of_its_owner(seconds_behind):
    async def scenario(cluster):
        nodes, attempts = await start_tasks(cluster, 2)
        owner, [other] = owner_and_others(nodes, Tasks, "k")
        cluster.set_clock_skew(owner, offset=-seconds_behind)
        await other.node.stub(Tasks).put(["k"], Task(after(1)))
        await trio.sleep(12)
        [attempt] = attempts["k"]
        assert attempt.node == owner.name
        assert 0 <= attempt.delay < PUNCTUAL

    run(scenario, strict=True)


def test_a_node_with_an_alarm_does_not_start_in_a_simulation_whose_datetime_is_real():
    async def scenario(cluster):
        with pytest.raises(rpcnet.ConfigError, match=r"Tasks\.perform: .* Run the simulation with strict=True"):
            await start_tasks(cluster, 1)

    run(scenario)


# --- idle nodes


@pytest.fixture
def requests(monkeypatch):
    """Collect the requests of all nodes to the store."""
    sent = []
    send = StoreAccess.send

    def note_and_send(access, request, **options):
        sent.append(request)
        return send(access, request, **options)

    monkeypatch.setattr(StoreAccess, "send", note_and_send)
    return sent


@pytest.mark.parametrize("n_keys", [1, 500])
def test_an_idle_node_with_alarms_and_watchers_makes_at_most_five_queries_a_second(n_keys, requests):
    async def follow(stub, name, task_status):
        async with stub.follow(name) as timers:
            await anext(timers)
            task_status.started()
            await trio.sleep_forever()

    async def scenario(cluster):
        [node] = await cluster.start(1, services=lambda name: [Tasks(name, {}), Timers()])
        await put_many(node.node.stub(Tasks), "distant", n_keys, Task(after(3000)))
        await put_many(node.node.stub(Tasks), "never", n_keys, Task())
        async with trio.open_nursery() as nursery:
            for name in map(str, range(min(n_keys, 30))):
                await node.node.stub(Timers).change(name, "set", after(3000), [], 0.0)
                await nursery.start(follow, node.node.stub(Timers), name)
            await trio.sleep(1)
            requests.clear()
            await trio.sleep(20)
            assert 20 <= len(requests) <= 5 * 20
            nursery.cancel_scope.cancel()

    run(scenario, strict=True)


# --- watchers


@pytest.mark.parametrize("kind", KINDS)
def test_a_watcher_in_another_process_gets_each_change_within_about_a_second(kind):
    async def scenario(cluster):
        owner, [other] = owner_and_others(await start_timers(cluster, 2, kind), Timers, "keeps")
        writer = owner.node.stub(Timers, node=owner.name)
        due_at = after(10)
        async with other.node.stub(Timers, node=other.name).follow_anywhere("keeps") as timers:
            for pause in (0.0, 0.0, 0.3, 0.9, 1.5):
                await trio.sleep(pause)
                [written] = await writer.change("keeps", "set", due_at, [], 0.0)
                with trio.fail_after(1 + PUNCTUAL):
                    assert await anext(timers) == written
            check_runs("keeps", await anext(timers))
            assert (now() - due_at).total_seconds() < RUN_SECONDS + 1 + PUNCTUAL

    run(scenario, strict=True)
