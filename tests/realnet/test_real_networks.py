"""Real host failures: one process per network namespace, isolated, lossy, paused or killed. ``make test-net``.

Everything here is real: processes, sockets, the kernel's bridge and packet filter. So tests only assert that something
happens within a generous limit; the timing guarantees of the protocol are checked by
``benchmarks/clusters/idle_cluster.py`` and in virtual time. Where a scenario would take long, its members have the
profile ``local``: tolerated pauses of 2 s instead of 5, and a probe every half second instead of one per second.

The tests mostly wait, so four run in parallel, each with two scenarios: a long one and a short one.
"""

from __future__ import annotations

import signal
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import attrs
import pytest
import trio
from _fork_server import ForkServer
from _lab import Host, hosts, why_not
from _member import Start
from _member_group import Member, MemberGroup, member_group
from _stage import member_processes

PROGRAM = Path(__file__).with_name("_member_forks.py")
PATIENCE = 90.0
"""Seconds after which a wait is given up."""
if (reason := why_not()) is not None:
    pytest.skip(f"no hosts in network namespaces: {reason}", allow_module_level=True)


@attrs.define(eq=False)
class Network:
    """Hosts with one member each."""

    hosts: list[Host]
    group: MemberGroup
    forks: ForkServer

    @property
    def members(self) -> list[Member]:
        return [self.group.members[f"h{number}"] for number in range(1, len(self.hosts) + 1)]

    async def start(self, index: int) -> Member:
        """Start a member on a host; it joins through any of the first three."""
        start = Start(
            name=f"h{index + 1}",
            bind=self.hosts[index].address,
            seeds=tuple(host.address for host in self.hosts[:3]),
            joins_in_background=True,
        )
        return await self.group.start(self.forks.start(self.hosts[index].name), start)

    async def until(self, condition: Callable[[], bool], what: str, within: float = PATIENCE) -> None:
        await self.group.until(condition, within, what)

    async def whole(self) -> None:
        await self.until(self.group.all_alive(), "everybody to be alive for everybody")

    async def all_told(self, members: Sequence[Member], kind: str, what: str) -> None:
        await self.until(lambda: all(member.told(kind) for member in members), what)

    def clear(self) -> None:
        for host in self.hosts:
            host.rule()


@pytest.fixture(scope="module")
def forks() -> Iterator[ForkServer]:
    with member_processes(PROGRAM) as opened:
        yield opened


@asynccontextmanager
async def network(forks: ForkServer, count: int, profile: str) -> AsyncIterator[Network]:
    """Open a network whose members all know each other."""
    with hosts(count) as made:
        try:
            async with member_group(profile) as found:
                opened = Network(made, found, forks)
                for index in range(count):
                    await opened.start(index)
                await opened.whole()
                yield opened
        finally:
            forks.end()


def names(members: Sequence[Member]) -> list[str]:
    return sorted(member.name for member in members)


async def test_both_sides_of_a_partition_detect_their_side_and_merge_again(forks: ForkServer) -> None:
    async with network(forks, 8, "lan") as net:
        await trio.sleep(12.0)  # until the view has been stable for long enough to be the reference for a partition
        most, few = net.members[:5], net.members[5:]
        for host in net.hosts[:5]:
            host.drop_from(net.hosts[5:])
        for host in net.hosts[5:]:
            host.drop_from(net.hosts[:5])
        mended_at = time.monotonic() + 40.0
        await net.until(net.group.all_see(most, few, "failed"), "the most to give up the few")
        await net.until(net.group.all_see(few, most, "failed"), "the few to give up the most")
        await net.all_told(net.members, "PartitionDetected", "everybody to say that the cluster has fallen apart")
        assert {member.told("PartitionDetected")[-1]["status"] for member in most} == {"majority"}
        assert {member.told("PartitionDetected")[-1]["status"] for member in few} == {"minority"}
        for side, others in ((most, few), (few, most)):
            view = await net.group.ask(side[0], "partition")
            assert (view["reachable"], view["unreachable"]) == (names(side), names(others))
            assert view["writable"] is (side is most)
        assert net.group.all_alive(most)()
        assert net.group.all_alive(few)()
        await trio.sleep(max(0.0, mended_at - time.monotonic()))
        net.clear()
        await net.whole()
        await net.all_told(net.members, "PartitionHealed", "everybody to say that it is whole again")
        await net.until(
            lambda: all(member.told("WritableChanged")[-1]["writable"] for member in few), "the few to go on again"
        )
        assert [event["writable"] for member in most for event in member.told("WritableChanged")] == []
        for member in net.members:
            view = await net.group.ask(member, "partition")
            assert (view["status"], view["writable"], view["unreachable"]) == ("whole", True, [])


async def test_an_unplugged_host_is_detected_by_all_and_comes_back(forks: ForkServer) -> None:
    async with network(forks, 6, "local") as net:
        gone, others = net.members[2], net.members[:2] + net.members[3:]
        net.hosts[2].set_link(is_up=False)
        await net.until(net.group.all_see(others, [gone], "failed"), "the others to miss it")
        assert {(name, by) for name, by in net.group.failed() if by != gone.name} == {
            (gone.name, other.name) for other in others
        }
        assert net.group.all_alive(others)()
        net.hosts[2].set_link(is_up=True)
        await net.whole()


async def test_a_one_way_link_failure_is_reported_and_no_node_is_declared_failed(forks: ForkServer) -> None:
    async with network(forks, 6, "lan") as net:
        deaf, unheard = net.members[1], net.members[4]
        net.hosts[1].drop_from([net.hosts[4]])
        mended_at = time.monotonic() + 60.0
        await net.until(
            lambda: bool(deaf.told("LinkDegraded", node=unheard.name) or unheard.told("LinkDegraded", node=deaf.name)),
            "an end of the link to say so",
        )
        await trio.sleep(max(0.0, mended_at - time.monotonic()))
        net.clear()
        await net.whole()
        assert net.group.failed() == set()
        said = {(member.name, event["node"]) for member in net.members for event in member.told("LinkDegraded")}
        assert said <= {(deaf.name, unheard.name), (unheard.name, deaf.name)}


async def test_a_process_killed_on_a_live_host_is_detected_through_port_unreachable_errors(forks: ForkServer) -> None:
    async with network(forks, 8, "lan") as net:
        killed, others = net.members[5], net.members[:5] + net.members[6:]
        killed.signal(signal.SIGKILL)
        await net.until(net.group.all_see(others, [killed], "failed"), "the others to miss it")
        assert {name for name, _ in net.group.failed()} == {killed.name}
        counters = [await net.group.ask(member, "statistics") for member in others]
        assert sum(each["port"]["refusals"] for each in counters) >= 2


async def test_at_one_third_packet_loss_no_node_is_declared_failed_and_calls_succeed(forks: ForkServer) -> None:
    async with network(forks, 6, "lan") as net:
        for host in net.hosts:
            host.lose(0.3)
        mended_at = time.monotonic() + 60.0
        answered = 0
        while time.monotonic() < mended_at:
            caller = net.members[answered % 6]
            called = net.members[(answered + 1 + answered // 6 % 5) % 6]
            assert await net.group.ask(caller, "call", PATIENCE, node=called.name) == called.name
            answered += 1
            await trio.sleep(0.5)
        net.clear()
        await net.whole()
        assert net.group.failed() == set()
        assert answered >= 6


async def test_a_process_that_pauses_for_five_seconds_is_not_declared_failed(forks: ForkServer) -> None:
    async with network(forks, 6, "lan") as net:
        stopped = net.members[3]
        stopped.signal(signal.SIGSTOP)
        await trio.sleep(5.0)
        stopped.signal(signal.SIGCONT)
        assert await net.group.ask(net.members[0], "call", PATIENCE, node=stopped.name) == stopped.name
        await trio.sleep(10.0)  # a pending verdict would have arrived
        await net.whole()
        assert net.group.failed() == set()


async def test_a_process_that_pauses_for_twenty_seconds_is_declared_failed_and_comes_back(forks: ForkServer) -> None:
    async with network(forks, 6, "lan") as net:
        stopped = net.members[3]
        others = [member for member in net.members if member is not stopped]
        boots = {member.name: member.boots[stopped.name] for member in others}
        stopped.signal(signal.SIGSTOP)
        goes_on_at = time.monotonic() + 20.0
        await net.until(net.group.all_see(others, [stopped], "failed"), "the others to give it up")
        await trio.sleep(max(0.0, goes_on_at - time.monotonic()))
        stopped.signal(signal.SIGCONT)
        await net.whole()
        assert {name for name, _ in net.group.failed()} == {stopped.name}
        assert all(member.told("NodeRecovered", node=stopped.name) for member in others)
        assert {member.name: member.boots[stopped.name] for member in others} == boots
        assert await net.group.ask(net.members[0], "call", PATIENCE, node=stopped.name) == stopped.name


async def test_after_a_rolling_restart_members_know_each_others_new_boot_ids(forks: ForkServer) -> None:
    async with network(forks, 8, "local") as net:
        before = {member.name: member.boots[member.name] for member in net.members}
        for index, member in enumerate(net.members):
            member.signal(signal.SIGKILL)
            await net.start(index)
            await trio.sleep(1.0)
        await net.whole()

        def all_new() -> bool:
            return all(member.boots.get(name, 0) > boot for member in net.members for name, boot in before.items())

        await net.until(all_new, "everybody to know of every new start")
        boots = {member.name: member.boots[member.name] for member in net.members}
        assert all(member.boots == boots for member in net.members)
