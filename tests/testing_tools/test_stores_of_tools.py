"""The tools that start nodes bring a store, and the tools that draw schedules can disturb it."""

from __future__ import annotations

import asyncio
import hashlib
import tempfile

import pytest
from hypothesis import find, settings

import rpcnet
from rpcnet.testing import (
    FaultSchedule,
    LostCommitAnswers,
    StoreOutage,
    check_service,
    local_cluster,
    open_local_cluster,
    random_schedule,
)
from rpcnet.testing.strategies import fault_schedules

OF_STORE = (StoreOutage, LostCommitAnswers)


@rpcnet.service
class Carts:
    @rpcnet.stored("carts")
    def cart(self, user: str) -> list[str]:
        return []

    @rpcnet.rpc
    async def add(self, user: str, item: str) -> list[str]:
        async with self.cart(user) as cart:
            cart.append(item)
            return cart


def carts(_):
    return [Carts()]


@pytest.fixture
def directory(tmp_path, monkeypatch):
    """The directory of all temporary files, and of the store that ``RPCNET_STORE`` names."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setenv("RPCNET_STORE", str(tmp_path / "production.db"))
    return tmp_path


@pytest.mark.medium
async def test_the_nodes_of_a_local_cluster_know_each_others_services_from_the_start():
    async with open_local_cluster(3, services=carts) as cluster:
        assert all(member.services for node in cluster.nodes for member in node.registry.nodes())


def test_the_nodes_of_a_local_cluster_share_a_store_that_is_removed_afterwards(directory):
    with local_cluster(2, services=carts) as cluster:
        assert cluster.stub(Carts, node="n0").add("ann", "tea") == ["tea"]
        cluster.stop(0)
        assert cluster.stub(Carts, node="n1").add("ann", "jam") == ["tea", "jam"]
        assert len(list(directory.glob("*/store.db"))) == 1
    assert list(directory.iterdir()) == []


@pytest.mark.medium
async def test_the_store_is_also_removed_if_the_test_fails(directory):
    async def fail():
        async with open_local_cluster(1, services=carts, store=None) as cluster:
            raise KeyError(await cluster.stub(Carts).add("ann", "tea"))

    with pytest.raises(KeyError, match="tea"):
        await fail()
    assert list(directory.iterdir()) == []


@pytest.mark.medium
def test_a_store_that_the_test_passes_outlives_its_cluster(directory):
    async def add(item):
        async with open_local_cluster(1, services=carts, store=directory / "own.db") as cluster:
            return await cluster.stub(Carts).add("ann", item)

    assert [asyncio.run(add(item)) for item in ("tea", "jam")] == [["tea"], ["tea", "jam"]]
    assert not (directory / "production.db").exists()


@pytest.mark.medium
def test_check_service_runs_the_examples_of_a_service_with_stored_values(directory):
    examples = [(("ann", "tea"), ["tea"]), (("ann", "jam"), ["tea", "jam"])]
    check_service(Carts, examples={"add": examples}, generated=0)
    with pytest.raises(AssertionError, match="jam"):
        check_service(Carts, examples={"add": examples[1:]}, generated=0)
    assert list(directory.iterdir()) == []


# --- schedules


def test_faults_of_the_store_are_added_to_the_unchanged_schedule_of_a_seed():
    kinds = set()
    for seed in range(24):
        usual = random_schedule(seed, nodes=3, seconds=20, overlap=True)
        schedule = random_schedule(seed, nodes=3, seconds=20, overlap=True, store=True)
        added = [fault for fault in schedule.faults if isinstance(fault, OF_STORE)]
        assert added
        assert schedule.faults == (*usual.faults, *added)
        assert schedule.end <= 20
        assert FaultSchedule.from_json(schedule.to_json()) == schedule
        kinds |= {(type(fault), getattr(fault, "hangs", False), fault.seconds > 10) for fault in added}
    assert {kind[:2] for kind in kinds} == {(StoreOutage, False), (StoreOutage, True), (LostCommitAnswers, False)}
    assert any(is_long for _, _, is_long in kinds)


def test_the_faults_of_the_store_that_a_seed_gives_never_change():
    text = "".join(random_schedule(seed, nodes=3, seconds=20, store=True).to_json() for seed in range(24))
    assert hashlib.sha256(text.encode()).hexdigest()[:16] == "25547c96a44df616"


def test_store_must_be_a_flag():
    with pytest.raises(rpcnet.ConfigError, match="store = 'yes': must be True or False"):
        random_schedule(0, nodes=3, seconds=20, store="yes")


@pytest.mark.slow
def test_hypothesis_draws_faults_of_the_store_that_are_named():
    schedules = fault_schedules(nodes=2, seconds=5, kinds=OF_STORE, max_faults=1)
    found = find(schedules, lambda schedule: bool(schedule.faults), settings=settings(database=None, derandomize=True))
    assert found == FaultSchedule(2, [StoreOutage(0.0, 0, 0.1)])
