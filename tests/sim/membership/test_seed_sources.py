"""Changing seeds: DNS names and services, files, and user-defined sources, through the whole stack."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path

import attrs
import pytest
import trio
from _followers import names, until
from _world import Work, World

import rpcnet
from rpcnet._net.addresses import parse_address
from rpcnet._net.seeds.seeds import SeedSource
from rpcnet.testing import SimulatedCluster, run

pytestmark = pytest.mark.traced

NAME, SERVICE = "dns://nodes.example:7946", "dns+srv://_rpcnet._udp.example"
BACKGROUND = rpcnet.NodeConfig(join="background")


@attrs.define(eq=False)
class Registry:
    """A source of the user's: each answer once, the last one forever."""

    answers: list[Sequence[str] | Exception]
    asked: list[float] = attrs.field(factory=list)

    def __repr__(self) -> str:
        return "<the registry>"

    async def addresses(self) -> Sequence[str]:
        self.asked.append(trio.current_time())
        await trio.lowlevel.checkpoint()
        answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        if isinstance(answer, Exception):
            raise answer
        return answer


@attrs.define(eq=False)
class Silent:
    """A source that never answers."""

    cancelled: int = 0

    def __repr__(self) -> str:
        return "<silence>"

    async def addresses(self) -> Sequence[str]:
        try:
            await trio.sleep_forever()
        finally:
            self.cancelled += 1
        raise AssertionError


def node(
    cluster: SimulatedCluster, *seeds: str | SeedSource, name: str = "late", config: rpcnet.NodeConfig | None = None
) -> rpcnet.Node:
    return rpcnet.Node(name, seeds=seeds, security=cluster.security, config=config)


def host(address: str) -> str:
    return parse_address(address)[0]


async def refused(cluster: SimulatedCluster, *seeds: str | SeedSource) -> rpcnet.JoinError:
    with pytest.raises(rpcnet.JoinError) as caught:
        async with node(cluster, *seeds):
            pass
    for seed, answer in caught.value.answers.items():
        assert f"{seed}: {answer}" in str(caught.value)
    return caught.value


# --- joining


def test_a_node_joins_through_a_file_that_is_written_while_it_waits(tmp_path: Path) -> None:
    path = tmp_path / "seeds"

    async def scenario(cluster: SimulatedCluster) -> None:
        (first,) = await cluster.start(1)
        path.unlink(missing_ok=True)

        async def write_later() -> None:
            await trio.sleep(3)
            path.write_text("# nobody yet\n")
            await trio.sleep(3)
            path.write_text(f"# the first node\n{first.address}  # since noon\n")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write_later)
            async with node(cluster, path.as_uri()) as late:
                assert 6 <= trio.current_time() <= 8.5
                assert [info.name for info in late.registry.alive()] == ["late", "n0"]

    run(scenario)


@pytest.mark.medium
def test_a_node_joins_through_a_name_whose_addresses_change_while_it_waits() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        (first,) = await cluster.start(1)
        cluster.set_name("nodes.example", ["10.9.9.1", "10.9.9.2"])

        async def move() -> None:
            await trio.sleep(4)
            cluster.set_name("nodes.example", ["10.9.9.2", first.host])

        async with trio.open_nursery() as nursery:
            nursery.start_soon(move)
            async with node(cluster, NAME) as late:
                assert 4 <= trio.current_time() <= 6.5
                assert [info.name for info in late.registry.alive()] == ["late", "n0"]

    run(scenario)


def test_every_address_of_a_name_is_used_as_a_seed() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        (first,) = await cluster.start(1)
        cluster.set_name("nodes.example", ["10.9.9.1", "fd00::1", first.host])
        async with node(cluster, NAME):
            assert trio.current_time() < 1

    run(scenario)


def test_a_node_joins_through_dns_service_records_that_contain_the_port() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with node(cluster, name="first") as first:
            port = parse_address(first.address)[1]
            cluster.set_service("_rpcnet._udp.example", [(0, 0, 1, "gone.example"), (10, 5, port, "first.example")])
            cluster.set_name("first.example", ["10.9.9.1", host(first.address)])
            async with node(cluster, SERVICE) as late:
                assert trio.current_time() < 1
                assert [info.name for info in late.registry.alive()] == ["first", "late"]

    run(scenario)


@pytest.mark.medium
def test_a_node_joins_through_a_source_that_fails_at_first(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        (first,) = await cluster.start(1)
        source = Registry([LookupError("not up yet"), LookupError("not up yet"), [], [first.address]])
        caplog.clear()
        with caplog.at_level(logging.WARNING, "rpcnet"):
            async with node(cluster, source):
                assert len(source.asked) >= 4
        assert [record.getMessage() for record in caplog.records if "registry" in record.getMessage()] == [
            "no seeds from <the registry>: LookupError: not up yet"
        ]

    run(scenario)


def test_a_blocked_source_delays_neither_the_others_nor_the_node() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        (first,) = await cluster.start(1)
        silent = Silent()
        cluster.set_name("nodes.example", [first.host])
        async with node(cluster, silent, NAME):
            assert trio.current_time() < 1
        assert silent.cancelled == 1

    run(scenario)


@pytest.mark.slow
def test_joining_in_the_background_queries_the_sources_until_it_succeeds() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        source = Registry([["10.9.9.1:7946"], OSError("down")])
        async with node(cluster, source, config=BACKGROUND) as late:
            await trio.sleep(60)
            (first,) = await cluster.start(1)
            source.answers = [[first.address]]
            with trio.fail_after(15):
                await late.registry.wait_for(2)

    run(scenario)


def test_an_explicit_join_accepts_sources() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        (first,) = await cluster.start(1)
        async with node(cluster) as late:
            with pytest.raises(rpcnet.ConfigError, match="unknown scheme"):
                await late.join(["http://nodes.example"])
            await late.join([Registry([[late.address, first.address]])])
            assert [info.name for info in late.registry.alive()] == ["late", "n0"]

    run(scenario)


def test_an_explicit_join_without_any_address_raises_an_error() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with node(cluster) as late:
            with pytest.raises(rpcnet.JoinError, match="there are no seeds"):
                await late.join([])

    run(scenario)


# --- the first node


@pytest.mark.parametrize("own", ["10.0.0.1:7946", NAME, SERVICE, "a file", "a source"])
def test_a_node_whose_seeds_name_no_other_node_starts_the_cluster(own: str, tmp_path: Path) -> None:
    (tmp_path / "seeds").write_text("10.0.0.1:7946\n")
    seeds: dict[str, str | SeedSource] = {
        "a file": (tmp_path / "seeds").as_uri(),
        "a source": Registry([["10.0.0.1:7946"]]),
    }

    async def scenario(cluster: SimulatedCluster) -> None:
        cluster.set_name("nodes.example", ["10.0.0.1"])
        cluster.set_service("_rpcnet._udp.example", [(0, 0, 7946, "nodes.example")])
        async with node(cluster, seeds.get(own, own)) as first:
            assert first.address == "10.0.0.1:7946"
            assert trio.current_time() < 0.1
            assert [info.name for info in first.registry.alive()] == ["late"]

    run(scenario)


def test_a_node_that_reaches_itself_under_another_name_starts_the_cluster() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cluster.set_name("nodes.example", ["10.0.0.1"])
        async with node(cluster, "nodes.example:7946"):
            assert trio.current_time() < 1

    run(scenario)


def test_reaching_itself_does_not_count_as_joining_the_others() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cluster.set_name("nodes.example", ["10.0.0.1"])
        error = await refused(cluster, "nodes.example:7946", "10.9.9.1:7946")
        assert error.answers["nodes.example:7946"] == "is this node itself"
        assert "no connection" in error.answers["10.9.9.1:7946"]

    run(scenario)


def test_a_node_with_a_failed_source_does_not_start_a_cluster() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        error = await refused(cluster, "10.0.0.1:7946", Registry([LookupError("down")]))
        assert error.answers == {
            "10.0.0.1:7946": "is this node itself",
            "<the registry>": "LookupError: down",
        }

    run(scenario)


# --- what an error says


@pytest.mark.medium
def test_the_join_error_names_every_source_and_address_with_its_result(tmp_path: Path) -> None:
    path = tmp_path / "seeds"
    path.write_text("10.9.9.3\n10.9.9.4:7946\n")

    async def scenario(cluster: SimulatedCluster) -> None:
        cluster.set_name("nodes.example", ["10.9.9.1", "10.9.9.2"])
        missing = (tmp_path / "missing").as_uri()
        sources = (Registry([[]]), Silent())
        error = await refused(
            cluster, NAME, "dns://unknown.example:1", path.as_uri(), missing, *sources, "10.9.9.5:7946"
        )
        answers = error.answers
        assert [*answers] == [
            *(NAME, "10.9.9.1:7946", "10.9.9.2:7946"),
            "dns://unknown.example:1",
            *(path.as_uri(), "10.9.9.4:7946"),
            *(missing, "<the registry>", "<silence>", "10.9.9.5:7946"),
        ]
        assert answers[NAME] == "names 2 addresses"
        assert "unknown.example" in answers["dns://unknown.example:1"]
        assert answers[path.as_uri()] == "names 1 address"
        assert answers[missing] == "cannot be read: No such file or directory"
        assert answers["<the registry>"] == "names no address"
        assert answers["<silence>"] == "no answer"
        for number in (1, 2, 4, 5):
            assert "no connection" in answers[f"10.9.9.{number}:7946"]

    run(scenario)


def test_the_join_error_contains_only_the_latest_addresses_of_a_name() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cluster.set_name("nodes.example", ["10.9.9.1"])

        async def move() -> None:
            await trio.sleep(4)
            cluster.set_name("nodes.example", ["10.9.9.2"])
            await trio.sleep(4)
            cluster.set_name("nodes.example", [])

        async with trio.open_nursery() as nursery:
            nursery.start_soon(move)
            error = await refused(cluster, NAME)
        assert [*error.answers] == [NAME, "10.9.9.2:7946"]
        assert "unknown" in error.answers[NAME]

    run(scenario)


def test_two_sources_with_the_same_name_are_distinguished() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        one, other = Registry([[]]), Registry([LookupError("down")])
        error = await refused(cluster, one, other, one)
        assert error.answers == {"<the registry>": "names no address", "<the registry> (2)": "LookupError: down"}

    run(scenario)


def test_an_address_that_rejected_the_node_permanently_is_not_tried_again() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        (first,) = await cluster.start(1)
        stranger = rpcnet.Security.shared_secret("another secret, long enough", cluster="simulation")
        source = Registry([[first.address]])
        late = rpcnet.Node("late", seeds=[source], security=stranger)
        with pytest.raises(rpcnet.JoinError, match="certificate"):
            await late.__aenter__()
        assert len(source.asked) > 5
        quic = first.node.statistics().quic
        assert quic.handshakes_failed + quic.unauthenticated <= 2  # membership may dial once, too

    run(scenario)


# --- healing


@pytest.mark.slow
def test_an_isolated_node_rejoins_through_the_current_addresses_of_a_name() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        (old,) = await cluster.start(1)
        cluster.set_name("nodes.example", [old.host])
        async with node(cluster, NAME) as late:
            await cluster.crash(old)
            await late.registry.wait_for(1, state=rpcnet.NodeState.FAILED)
            (new,) = await cluster.start(1)
            await trio.sleep(60)
            assert [info.name for info in late.registry.alive()] == ["late"]
            cluster.set_name("nodes.example", [new.host])
            with trio.fail_after(120):
                await late.registry.wait_for(2)

    run(scenario)


@pytest.mark.slow
def test_two_separate_nodes_merge_when_the_seed_file_names_both(tmp_path: Path) -> None:
    path = tmp_path / "seeds"

    async def scenario(cluster: SimulatedCluster) -> None:
        path.write_text("10.0.0.1:7946")
        async with node(cluster, path.as_uri(), name="one") as one:
            path.write_text("10.0.0.2:7946")
            async with node(cluster, path.as_uri(), name="other") as other:
                await trio.sleep(30)
                assert (len(one.registry.alive()), len(other.registry.alive())) in ((1, 1), (2, 2))
                path.write_text("10.0.0.1:7946\n10.0.0.2:7946")
                with trio.fail_after(120):
                    await one.registry.wait_for(2)
                    await other.registry.wait_for(2)

    run(scenario)


# --- clients


@pytest.mark.medium
def test_a_client_can_find_a_cluster_through_sources() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes = await World(cluster).start(2)
        cluster.set_name("nodes.example", [node.host for node in nodes])
        begun = trio.current_time()
        async with rpcnet.connect_cluster([NAME], security=cluster.security) as client:
            assert trio.current_time() - begun < 1
            assert {await client.stub(Work).who() for _ in range(20)} == {"n0", "n1"}

    run(scenario)


@pytest.mark.slow
def test_a_disconnected_client_uses_the_current_addresses_of_a_name() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        (old,) = await World(cluster).start(1)
        cluster.set_name("nodes.example", [old.host])
        async with rpcnet.connect_cluster([NAME], security=cluster.security) as client:
            await cluster.crash(old)
            (new,) = await cluster.start(1)
            await trio.sleep(90)
            assert names(client) == ["n0"]  # as it was, since nobody says otherwise
            cluster.set_name("nodes.example", [new.host])
            await until(lambda: names(client) == ["n1"])

    run(scenario)


def test_if_no_node_answers_a_client_the_error_names_every_source() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        several: list[str | SeedSource] = [Registry([["10.9.9.1:7946"]]), "dns://unknown.example:1"]
        for seeds in (several, [Registry([[]])], [Silent()]):
            with pytest.raises(rpcnet.JoinError) as caught:
                async with rpcnet.connect_cluster(seeds, security=cluster.security):
                    pass
            answers = caught.value.answers
            if seeds is several:
                assert answers["<the registry>"] == "names 1 address"
                assert "10.9.9.1" in answers["10.9.9.1:7946"]
                assert "unknown.example" in answers["dns://unknown.example:1"]
            else:
                assert answers in ({"<the registry>": "names no address"}, {"<silence>": "no answer within 15 s"})

    run(scenario)
