"""What an idle node costs: turns of its event loop, and memory for each member that it knows."""

from __future__ import annotations

import gc
import tracemalloc
from collections import Counter

import pytest
import trio
import trio.testing
from _world import Work

from rpcnet._core.membership.exchanges import ReceivedRecord
from rpcnet._core.membership.members import FIRST_EPOCH, MemberRecord, Vitals, node_id_of
from rpcnet._core.membership.message_codec import decode_update, encode_age, encode_update
from rpcnet._core.membership.message_reader import Reader
from rpcnet._net.membership_port import ReceivedRecords
from rpcnet.testing import SimulatedCluster, SimulatedNode, run

pytestmark = pytest.mark.medium

MOST_STEPS = 9.0
"""Per node and second: two datagrams, one probe, three events between tasks, and the regular work of all tasks."""
MOST_WAKE_UPS = 4.7
"""Per node and second: a probe, its answer, another node's ping, a tick, and rarer timers."""
MOST_BYTES = 2000
N_MEMBERS = 1000


class Steps(trio.abc.Instrument):
    """Counts how often tasks of nodes run, and records when."""

    def __init__(self) -> None:
        self.by_name: Counter[str] = Counter()
        self.moments: set[float] = set()

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        if task.name.startswith("rpcnet "):
            self.by_name[task.name] += 1
            self.moments.add(trio.current_time())


def test_an_idle_node_rarely_wakes_up() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.start(2)
        await trio.sleep(10)
        steps = Steps()
        trio.lowlevel.add_instrument(steps)
        await trio.sleep(20)
        trio.lowlevel.remove_instrument(steps)
        assert 2 * 20 * 4 < steps.by_name.total() < 2 * 20 * MOST_STEPS, steps.by_name

    run(scenario, seed=1)


def test_quiet_connections_cost_no_wake_ups_and_are_watched_again_with_the_next_call() -> None:
    async def steps_during(seconds: float) -> Steps:
        steps = Steps()
        trio.lowlevel.add_instrument(steps)
        await trio.sleep(seconds)
        trio.lowlevel.remove_instrument(steps)
        return steps

    async def scenario(cluster: SimulatedCluster) -> None:
        one, other = await cluster.start(2, services=lambda name: [Work(name)])
        await cluster.converged()
        work = one.node.stub(Work, node=other.name)
        await work.who()
        await trio.sleep(10)
        quiet = await steps_during(10)
        assert any(one.node._running.endpoint.sessions())
        assert not quiet.by_name.keys() & watchers
        assert 2 * 10 * 2 <= len(quiet.moments) < 2 * 10 * MOST_WAKE_UPS
        await work.who()
        assert (await steps_during(3)).by_name.keys() >= watchers

    watchers = {"rpcnet peers and load", "rpcnet liveness checks"}
    run(scenario, seed=1)


def encoded(number: int) -> bytes:
    record = MemberRecord(
        id=node_id_of("shop", f"node-{number}"),
        name=f"node-{number}",
        address=f"10.0.{number // 250}.{number % 250 + 1}:7946",
        boot_id=1_800_000_000_000 + number,
        tags={"zone": "eu"},
        services=("Orders",),
        vitals=Vitals(FIRST_EPOCH + 1, 0.0, (number / 1e5, 0.001, 0.0001, 0.1)),
    )
    return encode_age(0.0) + encode_update(record)


async def learn(node: SimulatedNode, updates: list[bytes]) -> None:
    records = tuple(ReceivedRecord(decode_update(Reader(update)).record, 0.0) for update in updates)
    taken = trio.Event()
    node.node._running.endpoint.membership.deliver(ReceivedRecords(records, "10.9.9.9:7946", taken))
    await taken.wait()
    await trio.testing.wait_all_tasks_blocked()
    assert node.node.registry.where("zone=eu")


def allocated() -> int:
    """Return the size of all objects in bytes, without those of the simulation."""
    gc.collect()
    outside = [tracemalloc.Filter(False, f"*/rpcnet/{folder}/*") for folder in ("testing", "_simulator")]
    return sum(trace.size for trace in tracemalloc.take_snapshot().filter_traces(outside).traces)


@pytest.mark.slow
def test_a_node_needs_little_memory_for_each_member() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        (node,) = await cluster.start(1)
        updates = [encoded(number) for number in range(N_MEMBERS)]
        tracemalloc.start()
        try:
            before = allocated()
            await learn(node, updates)
            assert 500 < (allocated() - before) / len(updates) < MOST_BYTES
        finally:
            tracemalloc.stop()

    run(scenario, seed=1)
