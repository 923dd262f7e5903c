"""Servers, connections and cluster clients on real sockets, over IPv4 and IPv6, and in processes."""

from __future__ import annotations

import secrets
import socket
from collections.abc import Iterator
from pathlib import Path

import attrs
import pytest
import trio
from _peer import PATIENCE, Peer, config, eventually
from _processes import Processes, processes

import rpcnet
from _machine import LOOPBACKS, needs_ipv6
from _open_files import open_files
from _pki import GOSSIP_KEY, Authority, Files, root
from _ports import free_address
from rpcnet._net.environment import set_environment
from rpcnet._net.udp.udp import RealEnvironment

SECRET = secrets.token_urlsafe(32)
SERVER = (str(Path(__file__).with_name("_server.py")),)
QUICK = rpcnet.RpcConfig(silence_timeout=4.0, connect_timeout=20.0)


@pytest.fixture
def started() -> Iterator[Processes]:
    with processes(SECRET) as opened:
        yield opened


def security(secret: str = SECRET) -> rpcnet.Security:
    return rpcnet.Security.shared_secret(secret)


def server(name: str = "server", bind: str = "127.0.0.1:0") -> rpcnet.Server:
    return rpcnet.Server([Peer(name)], name=name, bind=bind, security=security())


def node(name: str, *seeds: str, bind: str = "127.0.0.1:0") -> rpcnet.Node:
    return rpcnet.Node(name, bind=bind, seeds=seeds, services=[Peer(name)], security=security(), config=config())


class Named(RealEnvironment):
    """The machine, with a name that has addresses of both families."""

    def __init__(self, *ips: str) -> None:
        self.ips = list(ips)

    async def resolve(self, host: str) -> list[str]:
        if host == "both.example":
            await trio.lowlevel.checkpoint()
            return list(self.ips)
        return await super().resolve(host)


# --- both address families


@pytest.mark.parametrize("bind", LOOPBACKS)
async def test_a_server_can_be_called_over_ipv4_and_ipv6(bind: str) -> None:
    with trio.fail_after(PATIENCE):
        async with server(bind=bind) as served, rpcnet.connect(served.address, security=security()) as connection:
            stub = connection.stub(Peer)
            assert await stub.who() == "server"
            assert await stub.echo(bytes(300_000)) == bytes(300_000)
            its_port = connection._parts.endpoint.address
            assert its_port.startswith(bind.removesuffix("0"))  # only the loopback interface


@pytest.mark.slow
@pytest.mark.parametrize("bind", LOOPBACKS)
async def test_a_cluster_can_be_formed_and_followed_over_ipv4_and_ipv6(bind: str) -> None:
    with trio.fail_after(PATIENCE):
        async with node("a", bind=bind) as a, node("b", a.address, bind=bind) as b:
            await a.registry.wait_for(2)
            async with rpcnet.connect_cluster([b.address], security=security()) as client:
                await client.registry.wait_for(2)
                answered = set()
                while answered != {"a", "b"}:  # on a slow machine, a node may be avoided for the lag of its event loop
                    answered.add(await client.stub(Peer).who())
                assert [info.address for info in client.registry.nodes()] == [a.address, b.address]


@pytest.mark.medium
@pytest.mark.parametrize("bind", ["0.0.0.0:0", pytest.param("[::]:0", marks=needs_ipv6)])
async def test_a_server_bound_to_all_addresses_is_reachable_at_each(bind: str) -> None:
    host = "127.0.0.1" if "." in bind else "[::1]"
    with trio.fail_after(PATIENCE):
        advertised = f"{host}:7000"
        async with rpcnet.Server([Peer("s")], bind=bind, advertise=advertised, security=security()) as served:
            assert served.address == advertised
            port = served._running.endpoint.address.rpartition(":")[2]
            async with rpcnet.connect(f"{host}:{port}", security=security()) as connection:
                assert await connection.stub(Peer).who() == "s"


@pytest.mark.medium
async def test_a_loopback_seed_leads_to_members_at_other_addresses() -> None:
    """If this machine has only loopback addresses, the node is dialled there, too."""
    with trio.fail_after(PATIENCE):
        async with node("a", bind="0.0.0.0:0") as a:
            seed = f"127.0.0.1:{a.address.rpartition(':')[2]}"
            async with rpcnet.connect_cluster([seed], security=security()) as client:
                assert await client.stub(Peer, node="a").who() == "a"
                admin = client.stub(rpcnet.Admin, node="a")  # for callers on the same machine, at any address
                assert await admin.change_tags({"seen": "yes"}, []) == {"seen": "yes"}


@pytest.mark.medium
async def test_the_host_name_of_this_machine_can_be_dialled() -> None:
    with trio.fail_after(PATIENCE):
        async with server() as served:
            address = served.address.replace("127.0.0.1", "localhost")
            async with rpcnet.connect(address, security=security()) as connection:
                assert await connection.stub(Peer).who() == "server"
            async with (
                node("a") as a,
                rpcnet.connect_cluster([a.address.replace("127.0.0.1", "localhost")], security=security()) as client,
            ):
                assert await client.stub(Peer).who() == "a"


@pytest.mark.medium
@pytest.mark.parametrize("bind", LOOPBACKS)
@pytest.mark.parametrize("ips", [("127.0.0.1", "::1"), ("::1", "127.0.0.1")])
async def test_if_only_one_address_family_answers_it_is_used(bind: str, ips: tuple[str, str]) -> None:
    set_environment(Named(*ips))
    with trio.fail_after(PATIENCE):
        async with server(bind=bind) as served:
            async with rpcnet.connect(served.address, security=security()):
                as_many = open_files()
            address = f"both.example:{served.address.rpartition(':')[2]}"
            async with rpcnet.connect(address, security=security()) as connection:
                assert await connection.stub(Peer).who() == "server"
                (endpoint,) = connection._parts.endpoints
                assert endpoint.address.startswith(bind.removesuffix("0"))
                await eventually(lambda: open_files() <= as_many)  # the port of the other family is closed


@pytest.mark.medium
@needs_ipv6
async def test_if_both_address_families_answer_the_first_one_is_used() -> None:
    with trio.fail_after(PATIENCE):
        async with server("four", bind=free_address()) as four:
            port = four.address.rpartition(":")[2]
            async with server("six", bind=f"[::1]:{port}"):
                for ips, name in ((("::1", "127.0.0.1"), "six"), (("127.0.0.1", "::1"), "four")):
                    set_environment(Named(*ips))
                    async with rpcnet.connect(f"both.example:{port}", security=security()) as connection:
                        assert connection.server == name


@pytest.mark.medium
async def test_if_one_family_refuses_and_the_other_is_silent_the_refusal_is_reported() -> None:
    set_environment(Named("::1", "127.0.0.1"))
    with trio.fail_after(PATIENCE):
        async with server() as served:
            address = f"both.example:{served.address.rpartition(':')[2]}"
            settings = rpcnet.RpcConfig(connect_timeout=1.0)
            with pytest.raises(rpcnet.Unauthenticated, match="is node 'server', not 'bank'"):
                async with rpcnet.connect(address, server="bank", security=security(), config=settings):
                    pass


async def test_a_name_without_a_usable_address_is_reported() -> None:
    set_environment(Named("0.0.0.0"))
    with trio.fail_after(PATIENCE), pytest.raises(rpcnet.Unavailable, match=r"0\.0\.0\.0 means every address"):
        async with rpcnet.connect(
            "both.example:7000", security=security(), config=rpcnet.RpcConfig(connect_timeout=0.1)
        ):
            pass


# --- permissions


@pytest.mark.medium
async def test_the_default_secret_works_only_on_this_machine(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("RPCNET_SECRET", raising=False)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    with trio.fail_after(PATIENCE):
        async with rpcnet.Server([Peer("s")]) as served, rpcnet.connect(served.address) as connection:
            assert await connection.stub(Peer).who() == "s"
        with pytest.raises(rpcnet.SecurityError, match="set RPCNET_SECRET"):
            async with rpcnet.connect("255.255.255.255:7000"):  # the system sends nothing there
                pass
        with pytest.raises(rpcnet.SecurityError, match="set RPCNET_SECRET"):
            async with rpcnet.Server([Peer("s")], bind="0.0.0.0:0"):
                pass


def write(folder: Path, authority: Authority, name: str) -> rpcnet.Security:
    return Files(folder / name).write(ca=authority.pem, leaf=authority.leaf(name)).security()


async def test_without_a_cluster_certificates_need_no_gossip_keys_and_provide_the_names(tmp_path: Path) -> None:
    authority = root()
    ours, theirs = write(tmp_path, authority, "shop"), write(tmp_path, authority, "till")
    with trio.fail_after(PATIENCE):
        async with (
            rpcnet.Server([Peer("s")], security=ours) as served,
            rpcnet.connect(served.address, server="shop", security=theirs) as connection,
        ):
            assert (served.name, connection.name, connection.server) == ("shop", "till", "shop")
            assert await connection.stub(Peer).who() == "s"
            for make in (
                lambda: rpcnet.connect(served.address, name="other", security=theirs),
                lambda: rpcnet.Server([Peer("s")], name="other", security=theirs),
            ):
                with pytest.raises(rpcnet.SecurityError, match="the certificate belongs to node 'till'"):
                    async with make():
                        pass


@pytest.mark.medium
async def test_a_node_without_a_name_uses_the_one_in_its_certificate(tmp_path: Path) -> None:
    authority = root()
    files = Files(tmp_path / "shop").write(ca=authority.pem, leaf=authority.leaf("shop"), keys=GOSSIP_KEY)
    with trio.fail_after(PATIENCE):
        async with rpcnet.Node(services=[Peer("p")], security=files.security(), config=config()) as shop:
            assert shop.name == "shop"


async def test_a_port_in_use_is_reported_by_name() -> None:
    with trio.fail_after(PATIENCE):
        async with server() as served:
            with pytest.raises(rpcnet.ConfigError, match=served.address):
                async with server(bind=served.address):
                    pass


async def test_no_socket_is_left_open() -> None:
    with trio.fail_after(PATIENCE):
        async with server() as served, rpcnet.connect(served.address, security=security()) as connection:
            addresses = [served.address, connection._parts.endpoint.address]
        for address in addresses:
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
                host, _, port = address.rpartition(":")
                probe.bind((host, int(port)))


# --- processes that are killed


@attrs.define
class Load:
    """Many tasks that call ``square`` continuously until they are stopped."""

    stub: Peer
    answers: dict[int, int] = attrs.field(factory=dict)
    is_over: bool = False
    begun: int = 0

    async def run(self) -> None:
        while not self.is_over:
            number = self.begun = self.begun + 1
            self.answers[number] = await self.stub.square(number)

    async def reach(self, count: int) -> None:
        await eventually(lambda: len(self.answers) >= count)

    def is_right(self) -> bool:
        return self.answers == {number: number * number for number in range(1, self.begun + 1)}


@pytest.mark.slow
async def test_calls_continue_after_a_server_process_is_killed_and_restarted(
    started: Processes,
) -> None:
    with trio.fail_after(PATIENCE):
        first = started.start("first", free_address(), program=SERVER)
        address = await first.address()
        async with rpcnet.connect(address, security=security(), config=QUICK) as connection:
            load = Load(connection.stub(Peer))
            async with trio.open_nursery() as nursery:
                for _ in range(20):
                    nursery.start_soon(load.run)
                await load.reach(200)
                assert connection.server == "first"
                first.popen.kill()
                first.popen.wait()
                assert await started.start("second", address, program=SERVER).address() == address
                await load.reach(len(load.answers) + 200)
                load.is_over = True
            assert load.is_right()
            assert connection.server == "second"
            assert connection.statistics().failures == 0


@pytest.mark.slow
async def test_a_non_idempotent_call_is_lost_with_its_server_and_the_next_one_succeeds(
    started: Processes,
) -> None:
    with trio.fail_after(PATIENCE):
        first = started.start("first", free_address(), program=SERVER)
        address = await first.address()
        async with rpcnet.connect(address, security=security(), config=QUICK) as connection:
            stub = connection.stub(Peer)

            async def hold() -> None:
                reasons = "no sign of life|no process listens"  # depends on how soon the next one is started
                with pytest.raises(rpcnet.Unavailable, match=reasons) as lost:
                    await stub.hold(b"x")
                assert not lost.value.never_ran

            async with trio.open_nursery() as nursery:
                nursery.start_soon(hold)
                await eventually(lambda: connection.statistics().active_calls == 1)
                assert await stub.who() == "first"
                first.popen.kill()
            started.start("second", address, program=SERVER)
            assert await stub.echo(b"x") == b"x"
            assert connection.server == "second"


@pytest.mark.slow
async def test_a_client_follows_another_node_when_the_one_it_follows_is_killed(started: Processes) -> None:
    with trio.fail_after(PATIENCE):
        a = started.start("a")
        seed = await a.address()
        others = [started.start(name, seed) for name in ("b", "c")]
        for other in others:
            await other.address()
        settings = rpcnet.RpcConfig(silence_timeout=4.0)
        async with rpcnet.connect_cluster([seed], security=security(), config=settings) as client:
            await client.registry.wait_for(3)
            load = Load(client.stub(Peer))
            async with client.events(rpcnet.NodeFailed) as failures, trio.open_nursery() as nursery:
                for _ in range(20):
                    nursery.start_soon(load.run)
                await load.reach(300)
                a.popen.kill()
                async for event in failures:
                    if isinstance(event, rpcnet.NodeFailed) and event.node.name == "a":
                        break
                await load.reach(len(load.answers) + 300)
                load.is_over = True
            assert load.is_right()
            assert client.statistics().failures == 0
            assert [info.name for info in client.registry.alive()] == ["b", "c"]
