"""The built-in service for operators: its answers, its commands and their permissions."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
import trio

import rpcnet
from rpcnet._builtin.admin import check_admins, may_change
from rpcnet._core.keys.keyring import GossipKey
from rpcnet.services import definition_of
from rpcnet.testing import SimulatedCluster, run

pytestmark = pytest.mark.traced

READING = {"calls", "code_digests", "info", "members", "events", "rtt", "keys", "served"}
CHANGING: dict[str, tuple[Any, ...]] = {
    "join": (["10.9.9.9:1"],),
    "leave": (),
    "reload": (),
    "change_tags": ({"a": "b"}, []),
    "publish": ("deploy",),
    "query": ("load",),
    "install_key": (),
    "use_key": (1,),
    "remove_key": (1,),
}


def simulate(scenario: Callable[[SimulatedCluster], Awaitable[None]]) -> None:
    run(scenario, seed=7)


async def members_of(admin: rpcnet.Admin, where: str = "") -> dict[str, rpcnet.MemberReport]:
    async with admin.members(where) as members:
        return {member.name: member async for member in members}


@pytest.mark.slow
def test_any_node_can_list_members_and_their_health() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        handles = await cluster.start(3, tags=lambda name: {"number": name[1:]})
        nodes = [handle.node for handle in handles]
        await cluster.converged()
        admin = nodes[1].stub(rpcnet.Admin, node="n0")
        found = await members_of(admin)
        assert list(found) == ["n0", "n1", "n2"]
        assert [member.tags for member in found.values()] == [{"number": str(number)} for number in range(3)]
        assert {member.state for member in found.values()} == {rpcnet.NodeState.ALIVE}
        assert list(await members_of(admin, "number!=1")) == ["n0", "n2"]

        await cluster.crash(handles[2])
        async with nodes[0].events(rpcnet.NodeFailed) as failures:
            await anext(failures)
        await trio.sleep(5)
        lost = (await members_of(admin))["n2"]
        assert (lost.state, lost.phi, lost.rtt) == (rpcnet.NodeState.FAILED, None, None)
        assert lost.age == pytest.approx(5, abs=0.5)

        report = await admin.info()
        assert (report.name, report.address, report.active_calls) == ("n0", nodes[0].address, 0)
        assert (report.cluster.alive, report.cluster.failed) == (2, 1)
        assert report.statistics["quic"]["established"] > 0

        distance = await admin.rtt("n1", 2)
        assert (distance.node, len(distance.measured)) == ("n1", 2)
        assert min(distance.measured) > 0
        with pytest.raises(rpcnet.NotFound, match="no node 'n7' is known"):
            await admin.rtt("n7")
        with pytest.raises(rpcnet.InvalidArgument, match="count = 101"):
            await admin.rtt("n1", 101)
        with pytest.raises(rpcnet.InvalidArgument, match="column"):
            await members_of(admin, "zone in")

    simulate(scenario)


@pytest.mark.medium
def test_a_full_member_is_reported_as_full_and_not_with_a_huge_load() -> None:
    @rpcnet.service
    class Farm:
        @rpcnet.rpc
        async def work(self) -> None:
            await trio.sleep(20)

    async def scenario(cluster: SimulatedCluster) -> None:
        config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(max_running_handlers=1))
        first, _ = await cluster.start(2, services=lambda _: [Farm()], config=config)
        await cluster.converged()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(first.node.stub(Farm, node="n1").work)
            await trio.sleep(10)
            found = await members_of(first.node.stub(rpcnet.Admin, node="n0"))
        assert [(member.load, member.is_full) for member in found.values()] == [(0, False), (1, True)]

    simulate(scenario)


def test_events_can_be_followed_remotely_until_the_node_drains() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        handles = await cluster.start(2)
        nodes = [handle.node for handle in handles]
        await cluster.converged()
        heard: list[rpcnet.EventReport] = []
        async with nodes[1].stub(rpcnet.Admin, node="n0").events() as events:
            heard += [await anext(events), await anext(events)]
            await nodes[1].publish("deploy", b"v2")
            while heard[-1].kind != "UserEvent":
                heard.append(await anext(events))
            with trio.fail_after(5):
                await nodes[0].drain()
                async for event in events:
                    heard.append(event)
        assert [event.text.partition(" at ")[0] for event in heard[:2]] == ["NodeJoined n0", "NodeJoined n1"]
        [told] = [event for event in heard if event.kind == "UserEvent"]
        assert (told.text, told.fields["payload"]) == ("UserEvent deploy: b'v2'", "djI=")

    simulate(scenario)


def test_every_changing_method_is_rejected_for_remote_callers() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        handles = await cluster.start(2)
        nodes = [handle.node for handle in handles]
        await cluster.converged()
        assert set(definition_of(rpcnet.Admin).methods) == READING | set(CHANGING)
        admin = nodes[1].stub(rpcnet.Admin, node="n0")
        for name, arguments in CHANGING.items():
            with pytest.raises(rpcnet.PermissionDenied, match=f"rpcnet.Admin.{name} is for callers on the node's own"):
                await getattr(admin, name)(*arguments)
        assert nodes[0].tags == {}
        assert (await nodes[0].keys.list()).nodes["n0"].changes == 0

    simulate(scenario)


@pytest.mark.slow
def test_a_local_operator_can_change_the_node_and_the_cluster() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        handles = await cluster.start(3)
        nodes = [handle.node for handle in handles]
        await cluster.converged()
        admin = nodes[0].stub(rpcnet.Admin, node="n0")
        assert await admin.change_tags({"zone": "eu", "gpu": ""}, []) == {"zone": "eu", "gpu": ""}
        assert await admin.change_tags({}, ["gpu"]) == {"zone": "eu"}
        await nodes[2].registry.wait_for(1, where="zone=eu")
        with pytest.raises(rpcnet.InvalidArgument, match="tags"):
            await admin.change_tags({"large": "x" * 100_000}, [])

        async with nodes[2].events(rpcnet.UserEvent, rpcnet.QueryReceived) as events, trio.open_nursery() as nursery:

            async def respond() -> None:
                await admin.publish("deploy", b"v2")
                async for event in events:
                    if isinstance(event, rpcnet.QueryReceived):
                        await nodes[2].respond(event, event.payload)
                        return

            nursery.start_soon(respond)
            answers = await admin.query("load", b"now", timeout=5.0)
        assert (answers.answers, sorted(answers.silent)) == ({"n2": b"now"}, ["n0", "n1"])
        with pytest.raises(rpcnet.InvalidArgument, match="timeout"):
            await admin.query("load", timeout=-1.0)

        [old] = (await admin.keys()).nodes["n1"].keys
        installed = await admin.install_key()
        assert {len(ring.keys) for ring in installed.nodes.values()} == {2}
        [new] = [key for key in installed.nodes["n0"].keys if key.key_id != old.key_id]
        with pytest.raises(rpcnet.FailedPrecondition):
            await admin.remove_key(old.key_id)
        assert {ring.keys[0] for ring in (await admin.use_key(new.key_id)).nodes.values()} == {
            rpcnet.KeyInfo(new.key_id, new.fingerprint, is_in_use=True)
        }
        left = await admin.remove_key(old.key_id)
        assert ([len(ring.keys) for ring in left.nodes.values()], left.errors) == ([1, 1, 1], {})

    simulate(scenario)


@pytest.mark.medium
def test_a_node_joins_and_leaves_on_command() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        first, second = [handle.node for handle in await cluster.start(2, seeds=())]
        admin = second.stub(rpcnet.Admin, node="n1")
        with pytest.raises(rpcnet.InvalidArgument, match="must be an address or a name in DNS"):
            await admin.join(["file:///etc/passwd"])
        with pytest.raises(rpcnet.InvalidArgument, match="has no port"):
            await admin.join(["nowhere"])
        assert await admin.join([first.address]) == 2
        async with first.events(rpcnet.NodeLeft) as departures:
            assert await admin.leave() == pytest.approx(14.0)
            with trio.fail_after(5):
                departure = await anext(departures)
        assert isinstance(departure, rpcnet.NodeLeft)
        assert departure.node.name == "n1"

    simulate(scenario)


@pytest.mark.parametrize(
    ("name", "address", "admins", "bound", "may"),
    [
        ("x", "127.0.0.1:9", None, "0.0.0.0:1", True),
        ("x", "[::1]:9", None, "[::]:1", True),
        ("x", "10.0.0.1:9", None, "10.0.0.1:1", True),
        ("x", "10.0.0.2:9", None, "10.0.0.1:1", False),
        ("x", "10.0.0.2:9", None, "0.0.0.0:1", False),
        ("x", "127.0.0.1:9", (), "127.0.0.1:1", False),
        ("ops-ann", "10.0.0.2:9", ("ops-*",), "10.0.0.1:1", True),
        ("devops-ann", "127.0.0.1:9", ("ops-*", "OPS"), "127.0.0.1:1", False),
    ],
)
def test_changes_require_a_local_caller_or_an_admin(
    name: str, address: str, admins: tuple[str, ...] | None, bound: str, may: bool
) -> None:
    assert may_change(name, address, admins=admins, bound=bound) is may


def test_admin_names_require_certificates_that_prove_them() -> None:
    with pytest.raises(rpcnet.ConfigError, match="a caller can claim any name"):
        check_admins(("ann",), names_are_free=True)
    for admins in (None, (), ("*",)):
        check_admins(admins, names_are_free=True)
    check_admins(("ann",), names_are_free=False)
    for wrong in ("ann", 7, ("", "ann")):
        with pytest.raises(rpcnet.ConfigError, match="must be None, or a sequence of names"):
            rpcnet.NodeConfig(admins=wrong)


def test_a_generated_key_never_has_the_id_of_an_installed_one(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        (handle,) = await cluster.start(1)
        admin = handle.node.stub(rpcnet.Admin, node="n0")
        [old] = (await admin.keys()).nodes["n0"].keys
        keys = (GossipKey.of(Random(seed).randbytes(32)) for seed in range(100_000))
        taken = next(key for key in keys if key.key_id == old.key_id)
        free = next(key for key in keys if key.key_id != old.key_id)
        secrets = [free.secret, taken.secret]
        unlucky = SimpleNamespace(token_bytes=lambda _: secrets.pop())
        monkeypatch.setattr("rpcnet._builtin.admin.current_environment", lambda: unlucky)
        assert [key.key_id for key in (await admin.install_key()).nodes["n0"].keys] == [old.key_id, free.key_id]

    simulate(scenario)
