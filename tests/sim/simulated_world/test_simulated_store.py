"""The store of a simulation, its faults, and their place in schedules."""

from __future__ import annotations

from functools import partial

import pytest
import trio
from _stored_world import Logs, at, start_logs

import rpcnet
from rpcnet._store.connections import STORE_TIMEOUT
from rpcnet.testing import (
    Bounce,
    FaultSchedule,
    LostCommitAnswers,
    RealEnvironment,
    StoreOutage,
    Trace,
    current_environment,
    run,
    use_environment,
)


async def serve(**options):
    async with rpcnet.Node(services=[Logs()], **options):
        await trio.sleep_forever()


def faults_of_store(trace):
    return [(entry.node, entry.what) for entry in trace if entry.kind == "fault" and entry.what.startswith("store")]


def test_a_converged_cluster_knows_the_services_that_its_nodes_announce_after_comparing_their_stores():
    async def scenario(cluster):
        nodes = await start_logs(cluster, 3)
        assert all(member.services for node in nodes for member in node.node.registry.nodes())

    run(scenario)


def test_a_request_and_its_answer_each_take_the_latency():
    async def scenario(cluster):
        [node] = await start_logs(cluster, 1)
        cluster.set_store_latency(1.0)
        began_at = trio.current_time()
        await at(node, "get")
        assert trio.current_time() - began_at == pytest.approx(2.0, abs=0.1)

    run(scenario)


def test_an_outage_of_some_nodes_fails_only_their_requests_which_have_no_effect():
    async def scenario(cluster):
        cut_off, other = await start_logs(cluster, 2)
        await at(cut_off, "append", 1)
        cluster.set_store({cut_off}, "down")
        for operation in ("append", "get"):
            with trio.fail_after(1), pytest.raises(rpcnet.Unavailable, match="the store has failed"):
                await at(cut_off, operation, 2)
        assert await at(other, "append", 3) == [1]
        cluster.set_store([cut_off], "up")
        assert await at(cut_off, "read") == [1, 3]

    run(scenario)


def test_an_outage_of_all_hosts_includes_those_that_start_later():
    async def scenario(cluster):
        cluster.set_store(None, "down")
        with pytest.raises(rpcnet.ConfigError, match="cannot be used"):
            await start_logs(cluster, 1)

    run(scenario)


def test_a_commit_whose_answer_is_lost_is_applied_once():
    async def scenario(cluster):
        [node] = await start_logs(cluster, 1)
        cluster.set_store(node, "lossy")
        with pytest.raises(rpcnet.Unavailable, match="may or may not be committed"):
            await at(node, "append", 1)
        assert await at(node, "get") == [1]

    run(scenario)


@pytest.mark.parametrize("crashes", [False, True])
def test_a_commit_that_hangs_times_out_and_arrives_after_the_outage(crashes):
    async def scenario(cluster):
        writer, reader = await start_logs(cluster, 2)
        await at(writer, "append", 1)
        cluster.set_store(writer, "hung")
        began_at = trio.current_time()
        with pytest.raises(rpcnet.Unavailable, match="may or may not be committed"):
            await at(writer, "append", 2)
        assert trio.current_time() - began_at == pytest.approx(STORE_TIMEOUT, abs=0.1)
        if crashes:
            await cluster.crash(writer)
        assert await at(reader, "get") == [1]
        cluster.set_store(writer, "up")
        await trio.sleep(1)
        assert await at(reader, "get") == [1, 2]

    run(scenario)


def test_a_late_commit_does_not_overwrite_a_newer_one():
    async def scenario(cluster):
        late, other = await start_logs(cluster, 2)
        await at(late, "append", 1)
        cluster.set_store(late, "hung")
        with pytest.raises(rpcnet.Unavailable):
            await at(late, "append", 2)
        await at(other, "append", 3)
        cluster.set_store(late, "up")
        await trio.sleep(1)
        assert await at(late, "get") == [1, 3]

    run(scenario)


def test_a_short_hang_only_delays_a_block():
    async def scenario(cluster):
        [node] = await start_logs(cluster, 1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.play, FaultSchedule(1, [StoreOutage(0, 0, 3, hangs=True)]))
            await trio.sleep(0.5)
            began_at = trio.current_time()
            assert await at(node, "append", 1) == []
            assert 2.5 <= trio.current_time() - began_at <= 3.6

    run(scenario)


@pytest.mark.parametrize("strict", [False, True])
def test_each_run_has_a_new_store_and_opens_no_real_one(strict, tmp_path, monkeypatch):
    monkeypatch.setenv("RPCNET_STORE", str(tmp_path / "variable.db"))

    async def scenario(cluster):
        [node] = await start_logs(cluster, 1)
        assert await at(node, "append", 1) == []
        program = await cluster.spawn(partial(serve, store=tmp_path / "argument.db"))
        await trio.sleep(5)
        assert await at(program, "append", 2) == []
        await cluster.bounce(program, wipe=True)
        await trio.sleep(5)
        assert await at(program, "get") == [2]

    run(scenario, strict=strict, check_determinism=True)
    assert list(tmp_path.iterdir()) == []


def test_an_environment_of_the_application_opens_no_real_store_either(tmp_path):
    class Delegating:
        def __init__(self, environment):
            self.environment = environment

        def __getattr__(self, name):
            getattr(RealEnvironment, name)  # Only the methods of the interface are delegated.
            return getattr(self.environment, name)

    async def scenario(cluster):
        with use_environment(Delegating(current_environment())):
            async with rpcnet.Node(services=[Logs()], store=tmp_path / "real.db", security=cluster.security) as node:
                assert await node.stub(Logs).in_trio("k", "get") is None

    run(scenario)
    assert list(tmp_path.iterdir()) == []


def test_wrong_arguments_change_and_record_nothing():
    async def scenario(cluster):
        [node] = await start_logs(cluster, 1)
        with pytest.raises(rpcnet.ConfigError, match="state = 'off': must be one of 'up', 'lossy', 'hung', 'down'"):
            cluster.set_store(node, "off")
        for nodes in ([node, "n1"], node.address):
            with pytest.raises(rpcnet.ConfigError, match="must be a node of this cluster"):
                cluster.set_store(nodes, "down")
        with pytest.raises(rpcnet.ConfigError, match="set_store_latency"):
            cluster.set_store_latency(-1)
        assert await at(node, "get") is None

    assert faults_of_store(run(scenario)) == []


# --- schedules


def test_the_strongest_of_overlapping_faults_applies_and_a_saved_trace_shows_each_change(tmp_path):
    async def scenario(cluster):
        await cluster.start(1)
        faults = [LostCommitAnswers(0, 0, 5), StoreOutage(1, 0, 2), StoreOutage(2, 0, 2, hangs=True)]
        await cluster.play(FaultSchedule(1, faults))

    run(scenario).save(tmp_path / "trace.jsonl")
    states = ["lossy", "down", "hung", "lossy", "up"]
    assert faults_of_store(Trace.load(tmp_path / "trace.jsonl")) == [("n0", f"store is {state}") for state in states]


@pytest.mark.parametrize("hangs", [False, True])
@pytest.mark.parametrize("is_program", [False, True])
def test_a_node_that_restarts_during_an_outage_of_a_schedule_tries_again(is_program, hangs):
    async def scenario(cluster):
        [node] = [await cluster.spawn(serve)] if is_program else await start_logs(cluster, 1)
        await cluster.converged()
        await at(node, "append", 1)
        await cluster.play(FaultSchedule(1, [Bounce(0, 0, down=1), StoreOutage(0.5, 0, 13, hangs=hangs)]))
        await cluster.converged()
        assert await at(node, "get") == [1]

    assert any(entry.what.startswith("reaches no store") for entry in run(scenario))


def test_a_schedule_fails_if_a_node_cannot_reach_its_store_after_all_faults():
    async def scenario(cluster):
        [node] = await start_logs(cluster, 1)
        cluster.set_store(node, "down")
        with pytest.raises(rpcnet.ConfigError, match="cannot be used"):
            await cluster.play(FaultSchedule(1, [Bounce(0, 0)]))

    run(scenario)
