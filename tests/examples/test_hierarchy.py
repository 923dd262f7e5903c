"""Regions with leaders: at most one leader at a time, and calls that reach workers in other regions."""

from __future__ import annotations

import random
from contextlib import suppress
from unittest import mock

import attrs
import pytest
import trio

import rpcnet
from examples.hierarchy.election import Election, are_enough, first_of
from examples.hierarchy.member import Settings, serve
from examples.hierarchy.routing import Report, Router
from rpcnet.testing import SimulatedCluster, SimulatedNode, random_schedule, run


class Watched(Election):
    """A participant in the election, which is checked against all others whenever it becomes or remains leader."""

    def __init__(self, office: Office) -> None:
        super().__init__()
        self._office = office

    async def _ask_for_votes(self, node: rpcnet.Node) -> None:
        before = self._leads_until
        await super()._ask_for_votes(node)
        if self._leads_until != before:
            self._office.check()


@attrs.define(eq=False)
class Office:
    """The leadership of a simulated region, which two nodes must never hold at once."""

    cluster: SimulatedCluster
    nursery: trio.Nursery
    parts: dict[str, Watched] = attrs.field(factory=dict)
    """What takes part on each node now."""
    all_parts: list[Watched] = attrs.field(factory=list)
    """And whatever did, crashed or not: an office lasts until its time is over."""

    def check(self) -> None:
        now = trio.current_time()
        holders = [part for part in self.all_parts if now < part._leads_until]
        assert len(holders) <= 1, f"at {now:.2f} there are {len(holders)} leaders"

    async def start(self, count: int) -> list[SimulatedNode]:
        nodes = await self.cluster.start(count, services=self._part, config=rpcnet.NodeConfig.local())
        for node in nodes:
            self.take_part(node)
        await self.cluster.converged()
        return nodes

    def take_part(self, node: SimulatedNode) -> None:
        async def run_part() -> None:
            with suppress(trio.BrokenResourceError):  # the node has crashed
                await self.cluster.run_on(node, part.run, node.node)

        part = self.parts[node.name]
        self.nursery.start_soon(run_part)

    async def leader(self, among: list[SimulatedNode], *, within: float = 60) -> SimulatedNode:
        """Wait until one of the given nodes leads."""
        with trio.fail_after(within):
            while True:
                for node in among:
                    if self.parts[node.name].is_leader:
                        return node
                await trio.sleep(0.1)

    def _part(self, name: str) -> list[object]:
        self.parts[name] = part = Watched(self)
        self.all_parts.append(part)
        return [part]


@pytest.mark.slow
@pytest.mark.rpcnet(seeds=2)
def test_faults_never_lead_to_a_second_leader(rpcnet_seed: int) -> None:
    async def befall(office: Office, nodes: list[SimulatedNode], rng: random.Random) -> None:
        cluster, one = office.cluster, rng.choice(nodes)
        match rng.choice(["cut", "cut", "one way", "crash", "pause"]):
            case "cut":
                rng.shuffle(nodes)
                border = rng.randint(1, len(nodes) - 1)
                cluster.partition(nodes[:border], nodes[border:])
            case "one way":
                cluster.partition_oneway(*rng.sample(nodes, 2))
            case "crash":
                await cluster.crash(one)
                await trio.sleep(rng.choice([0.5, 5, 20]))
                cluster.repair()
                await cluster.bounce(one)
                office.take_part(one)
            case "pause":
                cluster.pause(one)
                await trio.sleep(rng.uniform(1, 20))
                cluster.resume(one)

    async def scenario(cluster: SimulatedCluster) -> None:
        rng = random.Random(rpcnet_seed)
        async with trio.open_nursery() as nursery:
            office = Office(cluster, nursery)
            nodes = await office.start(3 + rpcnet_seed % 3)
            for _ in range(3):
                await trio.sleep(rng.uniform(5, 30))
                await befall(office, nodes, rng)
            cluster.repair()
            await cluster.converged(within=60)
            await trio.sleep(15)
            leader = await office.leader(nodes)
            assert leader.node.id == first_of(leader.node.registry.nodes())
            nursery.cancel_scope.cancel()

    run(scenario, seed=rpcnet_seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_a_region_has_at_most_one_leader_and_is_reachable_after_a_random_schedule(seed: int) -> None:
    regions = {"east": ("e1", "e2", "e3"), "west": ("w1",)}

    def settings(region: str, name: str) -> Settings:
        return Settings(
            region=region,
            name=name,
            bind=f"{name}:7946",
            seeds=tuple(f"{seed_name}:7946" for seed_name in regions[region]),
            bind_abroad=f"{name}:7947",
            seeds_abroad=tuple(f"{seed_name}:7947" for names in regions.values() for seed_name in names),
            quorum=len(regions[region]) // 2 + 1,
        )

    async def scenario(cluster: SimulatedCluster) -> None:
        async with trio.open_nursery() as nursery:
            office = Office(cluster, nursery)
            with mock.patch("examples.hierarchy.member.Election", side_effect=lambda: office._part("")[0]):
                east = [await cluster.spawn(serve, settings("east", name), name=name) for name in regions["east"]]
                with mock.patch("examples.hierarchy.member.Election", Election):
                    west = await cluster.spawn(serve, settings("west", "w1"), name="w1")
                    await cluster.converged()
                await trio.sleep(10)  # for the first election
                await cluster.play(random_schedule(seed, nodes=3, seconds=40))
                await cluster.converged(within=60)
            assert (await west.node.stub(Router, timeout=60).ask("east")).region == "east"
            assert (await east[0].node.stub(Router, timeout=60).ask("west")).region == "west"
            await trio.sleep(20)
            for host in east:
                leaders = [leader.id for leader in host.node.registry.where("leader")]
                assert leaders == [first_of(host.node.registry.nodes())]

    run(scenario, seed=seed)


@pytest.mark.slow
def test_the_oldest_member_of_the_majority_side_leads() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with trio.open_nursery() as nursery:
            office = Office(cluster, nursery)
            nodes = await office.start(5)
            by_age = sorted(nodes, key=lambda node: (node.node.membership.local.boot_id, node.node.id))
            oldest, second, third = by_age[:3]
            assert await office.leader(nodes) is oldest
            cluster.partition([oldest, by_age[4]], by_age[1:4])
            assert await office.leader(by_age[1:4]) is second
            assert not oldest.node.membership.writable
            assert not office.parts[oldest.name].is_leader
            cluster.repair()
            assert await office.leader([oldest]) is oldest
            await cluster.crash(oldest)
            assert await office.leader(by_age[1:]) is second
            await cluster.crash(second)
            assert await office.leader(by_age[2:]) is third
            nursery.cancel_scope.cancel()

    run(scenario, seed=1)


@pytest.mark.parametrize(
    ("votes", "electorate", "enough"),
    [
        ("a", "a", True),
        ("ab", "abc", True),
        ("a", "abc", False),
        ("ad", "abcd", True),
        ("bcd", "abcd", True),
        ("bc", "abcd", False),
        ("", "a", False),
    ],
)
def test_two_majorities_have_a_voter_in_common(votes: str, electorate: str, enough: bool) -> None:
    assert are_enough(set(votes), set(electorate)) is enough


@pytest.mark.slow
def test_a_call_finds_a_worker_of_another_region_after_a_change_of_leaders() -> None:
    regions = {"eu": 1, "us": 2}

    def home(region: str, number: int) -> str:
        return f"10.{regions[region]}.0.{number}:7946"

    def abroad(region: str, number: int) -> str:
        return f"10.{regions[region]}.0.{number}:7947"

    async def scenario(cluster: SimulatedCluster) -> None:
        secret = bytes(range(32))
        nodes: dict[str, list[rpcnet.Node]] = {region: [] for region in regions}
        async with trio.open_nursery() as nursery:
            for region in regions:
                for number in (1, 2, 3):
                    settings = Settings(
                        region=region,
                        name=f"{region}{number}",
                        bind=home(region, number),
                        seeds=tuple(home(region, each) for each in (1, 2, 3)),
                        bind_abroad=abroad(region, number),
                        seeds_abroad=tuple(abroad(where, each) for where in regions for each in (1, 2, 3)),
                        security=lambda name: rpcnet.Security.shared_secret(secret, cluster=name),
                    )
                    nodes[region].append(await nursery.start(serve, settings))

            async def ask(asking: rpcnet.Node, region: str) -> Report:
                with trio.fail_after(120):
                    return await asking.stub(Router, node=asking.name).ask(region)

            assert (await ask(nodes["eu"][2], "us")).region == "us"
            assert (await ask(nodes["us"][1], "us")).region == "us"
            leaders = {region: nodes[region][0].registry.where("leader")[0] for region in regions}
            for leader in leaders.values():
                cluster.partition(leader.address, None)
            others = {region: [node for node in nodes[region] if node.id != leaders[region].id] for region in regions}
            for region, other in (("eu", "us"), ("us", "eu")):
                report = await ask(others[region][0], other)
                assert report.worker in {node.name for node in others[other]}
            cluster.repair()
            await trio.sleep(60)
            for region in regions:
                assert [node.id for node in nodes[region][0].registry.where("leader")] == [leaders[region].id]
            nursery.cancel_scope.cancel()

    run(scenario, seed=3)
