"""Clients use a whole cluster through a relay, and outlive its tunnels."""

from __future__ import annotations

import contextlib
import errno
import os
import random
import socket
import sys
import threading
import types

import pytest
import trio
from _relay_fuzz import REQUEST
from _relayed import (
    ENGINES,
    PATIENCE,
    PATIENT,
    SECURITY,
    STRANGER,
    Echo,
    bound,
    connect_cluster,
    dial,
    eventually,
    forwarding,
    listening,
    node,
    read_to_end,
    relay_of,
    udp_socket,
)

import rpcnet
import rpcnet.testing
from _machine import needs_ipv6
from _ports import free_port
from rpcnet._net.addresses import parse_address
from rpcnet._net.relay import marks, members, server
from rpcnet._net.relay import port as port_module

QUICK = rpcnet.RpcConfig(connect_timeout=0.3, silence_timeout=0.3)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
async def test_a_client_calls_every_member(engine, monkeypatch):
    monkeypatch.setenv("RPCNET_ENGINE", engine)
    data = os.urandom(300_000)
    async with node("a") as a, relay_of(a) as (relay, url), connect_cluster(url) as client, node("b", a.address):
        await client.registry.wait_for(2)
        for name in "ab":
            assert await client.stub(Echo, node=name).echo(data) == (name, data)
        assert min(relay.counters.forwarded_bytes[way] for way in ("to_members", "to_clients")) > 2 * len(data)


@pytest.mark.slow
async def test_a_connection_is_with_the_named_member():
    async with node("a") as a, node("b", a.address) as b, relay_of(a, b) as (_, url):
        for member in a, b:
            async with rpcnet.connect(url, server=member.name, security=SECURITY, config=PATIENT) as connection:
                assert await connection.stub(Echo).echo(b"") == (member.name, b"")
                assert connection.address == member.address
                assert connection.statistics().port.datagrams_received > 0
        async with rpcnet.connect(f"{url}/any/path?x", security=SECURITY, config=PATIENT) as connection:
            assert connection.server in "ab"
        with pytest.raises(rpcnet.Unavailable, match=f"the relay {url}: it reaches no member called 'c'"):
            async with rpcnet.connect(url, server="c", security=SECURITY, config=PATIENT):
                pass


@pytest.mark.medium
@pytest.mark.parametrize(("ip", "host"), [("127.0.0.1", "localhost"), pytest.param("::1", "[::1]", marks=needs_ipv6)])
async def test_members_may_advertise_names_and_ipv6_addresses(ip, host):
    port = free_port()
    bind = f"{host if ':' in ip else ip}:{port}"
    async with (
        node("a", bind=bind, advertise=f"{host}:{port}") as a,
        relay_of(a) as (_, url),
        connect_cluster(url) as client,
    ):
        assert await client.stub(Echo).echo(b"x") == ("a", b"x")
        assert client._host.endpoint.pump.explain("240.0.0.1:1") == f"{host.strip('[]')}:1 (through the relay {url})"


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
async def test_a_stream_goes_on_when_tcp_is_cut_and_when_another_relay_takes_over(engine, monkeypatch):
    monkeypatch.setenv("RPCNET_ENGINE", engine)
    async with (
        node("a") as a,
        relay_of(a) as (first, first_url),
        relay_of(a) as (second, second_url),
        forwarding(first_url) as one,
        forwarding(None) as other,
        connect_cluster(one.url, other.url) as client,
        client.stub(Echo).count() as numbers,
    ):
        with trio.fail_after(PATIENCE):
            for expected in range(180):  # a window has 50
                assert (await anext(numbers))[0] == expected
                if expected == 90:
                    one.target, other.target = None, second_url
                if expected in (1, 90):
                    one.cut()
        assert first.counters.connections["accepted"] >= 2
        assert second.counters.connections["accepted"] >= 1


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports closed ports")
async def test_a_stream_outlives_the_closed_port_of_its_tunnel_within_the_silence_timeout():
    config = rpcnet.RpcConfig(connect_timeout=PATIENCE, silence_timeout=16)  # a direct client is overdue after 5 s
    async with (
        node("a") as a,
        relay_of(a) as (_, url),
        forwarding(url) as forwarder,
        connect_cluster(forwarder.url, config=config) as client,
        client.stub(Echo).count() as numbers,
    ):
        with trio.fail_after(PATIENCE):
            assert (await anext(numbers))[0] == 0
            forwarder.target = None
            forwarder.cut()
            await trio.sleep(7)
            assert a.statistics().port.refusals > 0
            forwarder.target = url
            for expected in range(1, 120):  # a window has 50
                assert (await anext(numbers))[0] == expected


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports closed ports")
async def test_a_client_that_blocks_its_event_loop_keeps_its_stream_when_its_tunnel_ends():
    config = rpcnet.RpcConfig(connect_timeout=PATIENCE, silence_timeout=3)
    is_blocked, may_continue = threading.Event(), threading.Event()

    async def busy_client(url):
        async with connect_cluster(url, config=config) as client, client.stub(Echo).count() as numbers:
            assert (await anext(numbers))[0] == 0
            is_blocked.set()
            may_continue.wait(PATIENCE)
            for expected in range(1, 120):  # a window has 50
                assert (await anext(numbers))[0] == expected

    async with node("a") as a, relay_of(a) as (_, url), forwarding(url) as forwarder, trio.open_nursery() as nursery:
        nursery.start_soon(trio.to_thread.run_sync, trio.run, busy_client, forwarder.url)
        try:
            await eventually(is_blocked.is_set)
            forwarder.cut()
            await trio.sleep(config.silence_timeout + 3)  # A caller that had announced this silence would be dropped.
        finally:
            may_continue.set()


@pytest.mark.slow
async def test_a_silent_member_behind_a_working_tunnel_is_avoided_until_it_answers(monkeypatch):
    async def call_until(condition):
        while not condition((await client.stub(Echo).echo(b""))[0]):
            pass

    def lose_those_for_b(forwarder, direction, datagrams):
        return [(data, address) for data, address in datagrams if address != parse_address(b.address)]

    hedge = rpcnet.HedgePolicy(delay=3600)  # for the call that meets the silence
    async with (
        node("a") as a,
        node("b", a.address) as b,
        relay_of(a, b) as (_, url),
        connect_cluster(url, hedge=hedge) as client,
    ):
        with trio.fail_after(PATIENCE / 2):  # before ``silence_timeout``
            await call_until(lambda name: name == "a" and client.statistics().calls > 30)  # slow dials become rare
            await call_until(lambda name: name == "b")
            with monkeypatch.context() as patch:
                patch.setattr(server._Forwarder, "_within_rate", lose_those_for_b)
                await call_until(lambda _: ("b", "*", "silent") in client.statistics().avoided)
            await call_until(lambda name: name == "b")
        assert client.statistics().failures == 0


@pytest.mark.medium
async def test_a_tunnel_that_has_gone_silent_is_replaced(monkeypatch):
    monkeypatch.setattr(port_module, "_ASK_INTERVAL", 0.1)
    async with node("a") as a, relay_of(a) as (_, url), forwarding(url) as path, connect_cluster(path.url) as client:
        path.freeze()
        with trio.fail_after(PATIENCE):
            assert await client.stub(Echo).echo(b"x") == ("a", b"x")


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
async def test_a_dial_begins_again_if_its_tunnel_ends_during_the_handshake(engine, monkeypatch):
    """QUIC allows no change of address during a handshake."""
    monkeypatch.setenv("RPCNET_ENGINE", engine)
    async with (
        node("a") as a,
        relay_of(a) as (relay, url),
        forwarding(url) as path,
        connect_cluster(path.url) as client,
        trio.open_nursery() as nursery,
    ):

        async def cut_after_the_first_packet():
            await eventually(lambda: a._assembly.endpoint._quic.statistics().handshaking)
            path.cut()

        path.is_deaf = True
        nursery.start_soon(cut_after_the_first_packet)
        with trio.fail_after(PATIENCE / 2):
            assert (await client._host.endpoint.connect(a.address, "a")).is_open
        assert relay.counters.connections["accepted"] >= 2


@pytest.mark.medium
async def test_a_client_outlives_an_invalid_first_answer_of_a_relay(monkeypatch):
    async with (
        node("a") as a,
        relay_of(a) as (relay, url),
        forwarding(url) as path,
        connect_cluster(path.url) as client,
    ):
        find, spoiled = relay.members.find, []

        def find_wrongly_once(name):
            if relay.counters.connections["accepted"] < 2 or spoiled:
                return find(name)
            spoiled.append(name)
            return [b"no address"]

        monkeypatch.setattr(relay.members, "find", find_wrongly_once)
        path.cut()
        await eventually(lambda: spoiled)
        with trio.fail_after(PATIENCE):
            assert await client.stub(Echo).echo(b"x") == ("a", b"x")


@pytest.mark.slow
async def test_a_client_leaves_a_relay_that_has_lost_its_cluster(monkeypatch):
    monkeypatch.setattr(server, "_CHECK_INTERVAL", 0.05)
    monkeypatch.setattr(server, "_MAX_SILENT_CHECKS", 1 << 30)
    monkeypatch.setattr(members, "_GONE_SECONDS", 0)
    monkeypatch.setattr(members, "_UNVERIFIED_SECONDS", 1)  # with 0, a member expires as it is confirmed
    config = rpcnet.RpcConfig(connect_timeout=PATIENCE, reconnect_max=0.2)

    async def serve(task_status):
        async with node("a") as a:
            task_status.started(a)
            await is_over.wait()

    is_over = trio.Event()
    async with (
        trio.open_nursery() as nursery,
        relay_of(await nursery.start(serve)) as (_, lost),
        node("b") as b,
        relay_of(b) as (second, url),
        forwarding(None) as other,
        connect_cluster(lost, other.url, config=config),
    ):
        other.target = url
        is_over.set()
        await eventually(lambda: second.counters.connections["accepted"])


async def strangers(url, rng):
    for junk in b"", b"\x16\x03", REQUEST[:50], REQUEST, REQUEST + rng.randbytes(99):
        async with await dial(url) as stream:
            await stream.send_all(junk)
    async with await dial(url) as stream:
        await stream.send_all(b"GET /readyz HTTP/1.0\r\n\r\n")
        assert (await read_to_end(stream)).startswith(b"HTTP/1.1 200")
    with pytest.raises(rpcnet.JoinError, match="does not accept these credentials"):
        async with connect_cluster(url, security=STRANGER):
            pass


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
async def test_calls_stay_right_beside_strangers_on_a_path_that_splits_and_cuts_anywhere(engine, monkeypatch, caplog):
    monkeypatch.setenv("RPCNET_ENGINE", engine)
    monkeypatch.setattr(port_module, "_MAX_PAUSE", 0.05)
    monkeypatch.setattr(port_module, "_MAX_SILENT_CHECKS", 1 << 30)
    caplog.set_level("INFO", "rpcnet.relay")
    rng, cuts = random.Random(0), []

    async def awkward(near):
        left = cuts.pop() if cuts else float("inf")

        async def copy(source, sink):
            nonlocal left
            with contextlib.suppress(trio.BrokenResourceError):
                while left and (data := await source.receive_some(min(left, rng.choice([1, 2, 7, 100, 3000])))):
                    left = max(0, left - len(data))
                    await sink.send_all(data)
            both.cancel_scope.cancel()

        async with await dial(url) as far, trio.open_nursery() as both:
            paths.append(both.cancel_scope)
            both.start_soon(copy, near, far)
            both.start_soon(copy, far, near)

    async def call(size):
        data = rng.randbytes(size)
        assert await client.stub(Echo).echo(data) == ("a", data)

    paths = []
    async with (
        node("a") as a,
        relay_of(a) as (relay, url),
        await dial(url),
        listening(awkward) as path,
        connect_cluster(path) as client,
    ):
        cuts += [20_000, 3000, 1300, 700, 370, 250, 20]  # from the end: the request, the proofs, and then calls
        last = len(paths) + len(cuts) + 1  # which is not cut
        paths[-1].cancel()
        with trio.fail_after(PATIENCE):
            while len(paths) < last:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(strangers, url, rng)
                    for size in 0, 100, 30_000:
                        nursery.start_soon(call, size)
            await call(100)
            *_, opened = (each for each in caplog.messages if each.startswith("opened a tunnel"))
            with udp_socket() as stranger:
                await stranger.sendto(b"@ from a stranger", ("127.0.0.1", parse_address(opened.split()[-1])[1]))
            await call(100)
            await eventually(lambda: relay.counters.dropped["stranger"])
        assert [record for record in caplog.records if record.levelname == "ERROR"] == []


@pytest.mark.slow
async def test_errors_name_the_relay_and_calls_work_again_when_it_is_back():
    config = rpcnet.RpcConfig(connect_timeout=3, silence_timeout=0.4)
    once = rpcnet.RetryPolicy(max_attempts=1)
    async with (
        node("a") as a,
        relay_of(a) as (relay, url),
        forwarding(url) as path,
        rpcnet.connect(path.url, security=SECURITY, config=config, retry=once) as connection,
    ):
        path.target = None
        path.cut()
        for _ in "on the open connection", "on a new one":
            with pytest.raises(rpcnet.Unavailable, match=f"no tunnel to the relay {path.url}: ") as caught:
                await connection.stub(Echo).echo(b"")
            assert "UDP" not in str(caught.value)
        path.target = url
        await eventually(lambda: relay.counters.connections["accepted"] >= 2)
        assert await connection.stub(Echo).echo(b"") == ("a", b"")


@pytest.mark.medium
async def test_a_client_that_joins_in_the_background_waits_for_its_relay():
    async with (
        node("a") as a,
        relay_of(a) as (_, url),
        forwarding(None) as path,
        rpcnet.connect_cluster([path.url], join="background", security=SECURITY, config=PATIENT) as client,
    ):
        assert client.registry.nodes() == ()
        path.target = url
        assert await client.stub(Echo, wait_for_worker=PATIENCE).echo(b"") == ("a", b"")


async def test_an_error_lists_every_relay_that_cannot_be_reached():
    with socket.socket() as closed, socket.create_server(("127.0.0.1", 0)) as silent:
        closed.bind(("127.0.0.1", 0))
        urls = [f"ws://127.0.0.1:{each.getsockname()[1]}" for each in (closed, silent)]
        with pytest.raises(rpcnet.JoinError, match="no relay of the cluster could be reached") as caught:
            async with connect_cluster(*urls, config=QUICK):
                pass
    assert f"{urls[0]}: no " in str(caught.value)
    assert f"{urls[1]}: no answer within 0.3 s" in str(caught.value)


def test_a_node_cannot_use_a_relay():
    with pytest.raises(rpcnet.ConfigError, match="is a relay, which only clients and commands can use"):
        rpcnet.Node(seeds=["ws://localhost:7947"])


def test_relays_and_other_seeds_do_not_mix():
    with pytest.raises(rpcnet.ConfigError, match="name only relays, or none"):
        rpcnet.connect_cluster(["127.0.0.1:7946", "WSS://localhost"])


def test_a_simulation_opens_no_socket_for_a_relay():
    async def scenario(_):
        with pytest.raises(rpcnet.ConfigError, match="a simulation has no relays"):
            async with connect_cluster("ws://localhost:7947"):
                pass

    rpcnet.testing.run(scenario)


@pytest.fixture
def other_system(monkeypatch):
    monkeypatch.setattr(marks, "_HAS_ABSTRACT_SOCKETS", False)


@pytest.mark.slow
@pytest.mark.parametrize("system", ["this", "other"])
@pytest.mark.parametrize("admins", [None, ("*",)])
async def test_clients_of_a_relay_on_the_machine_of_a_node_are_not_local_administrators(admins, system, request):
    if system == "other":
        request.getfixturevalue("other_system")
    async with (
        node("one", config=rpcnet.NodeConfig(admins=admins)) as one,
        relay_of(one) as (_, url),
        connect_cluster(url) as relayed,
        connect_cluster(one.address) as local,
    ):
        await local.stub(rpcnet.Admin, node="one").change_tags({"by": "local"}, [])
        with contextlib.nullcontext() if admins else pytest.raises(rpcnet.PermissionDenied, match="relay"):
            await relayed.stub(rpcnet.Admin, node="one").change_tags({"by": "relayed"}, [])
        assert one.membership.local.tags["by"] == ("relayed" if admins else "local")
        with pytest.raises(rpcnet.FailedPrecondition if admins else rpcnet.PermissionDenied):  # it has no pool
            await relayed.stub(rpcnet.Admin, node="one").reload()


@pytest.mark.skipif(sys.platform != "linux", reason="needs abstract Unix sockets")
async def test_a_caller_whose_port_is_closed_may_have_been_relayed():
    with udp_socket() as port:
        address = (await bound(port, free_port())).decode()
        assert not marks.may_be_relayed(address)
    assert marks.may_be_relayed(address)


@needs_ipv6
@pytest.mark.skipif(sys.platform != "linux", reason="needs abstract Unix sockets")
def test_a_local_caller_may_have_an_interface_in_its_address_as_link_local_callers_do():
    with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as port:
        port.bind(("::1", free_port()))
        address = f"[::1%lo]:{port.getsockname()[1]}"
        assert not marks.may_be_relayed(address)
    assert marks.may_be_relayed(address)


@pytest.mark.slow
@pytest.mark.usefixtures("other_system")
async def test_on_other_systems_a_node_on_a_port_of_relays_is_told_why_it_is_refused(monkeypatch):
    async with node("one") as one, node("two", one.address) as two:
        monkeypatch.setattr(marks, "RELAYED_PORTS", [parse_address(two.address)[1]])
        with pytest.raises(rpcnet.PermissionDenied, match="every caller on the ports 20000 to 27999"):
            await two.stub(rpcnet.Admin, node="one").change_tags({"by": "two"}, [])


@pytest.mark.usefixtures("other_system")
async def test_on_other_systems_a_port_stays_marked_after_its_client_has_left():
    with contextlib.ExitStack() as stack:
        port = await marks.bind_marked("127.0.0.1", stack)
        address = port.local_address
    assert marks.may_be_relayed(address)


@pytest.mark.usefixtures("other_system")
async def test_on_other_systems_a_relay_never_uses_a_port_outside_its_range(monkeypatch):
    with udp_socket() as taken, contextlib.ExitStack() as stack:
        numbers = [free_port(), free_port()]
        await bound(taken, numbers[0])
        monkeypatch.setattr(marks, "RELAYED_PORTS", numbers)
        port = await marks.bind_marked("127.0.0.1", stack)
        assert parse_address(port.local_address)[1] == numbers[1]
        with pytest.raises(rpcnet.ConfigError, match="bind address"):
            await marks.bind_marked("127.0.0.1", stack)


def forbid_unix_sockets(monkeypatch, code=errno.EAFNOSUPPORT):
    """Act like systemd's ``RestrictAddressFamilies=AF_INET AF_INET6``, which still allows pairs of sockets."""

    class Restricted(socket.socket):
        def __init__(self, family=-1, type=-1, proto=-1, fileno=None):  # noqa: A002
            if family == socket.AF_UNIX and fileno is None:
                raise OSError(code, os.strerror(code))
            super().__init__(family, type, proto, fileno)

    monkeypatch.setattr(marks, "socket", types.SimpleNamespace(**vars(socket) | {"socket": Restricted}))


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs abstract Unix sockets")
@pytest.mark.parametrize("code", ["EAFNOSUPPORT", "EPERM", "EACCES"])
async def test_without_unix_sockets_a_relay_does_not_start(code, monkeypatch):
    forbid_unix_sockets(monkeypatch, getattr(errno, code))
    async with node("one") as one:
        with pytest.raises(rpcnet.ConfigError, match="add AF_UNIX to RestrictAddressFamilies="):
            async with relay_of(one):
                pass


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs abstract Unix sockets")
async def test_without_unix_sockets_a_node_only_obeys_its_admins(monkeypatch):
    named = rpcnet.NodeConfig(admins=("*",))
    async with (
        node("one") as one,
        node("two", one.address, config=named) as two,
        relay_of(one, two) as (_, url),
        connect_cluster(url) as relayed,
    ):
        for name in "one", "two":
            await relayed.stub(Echo, node=name).echo(b"")
        forbid_unix_sockets(monkeypatch)  # The tunnel is open, so this only concerns the nodes.
        with pytest.raises(rpcnet.PermissionDenied, match=r"add AF_UNIX .* or set NodeConfig\.admins"):
            await relayed.stub(rpcnet.Admin, node="one").change_tags({"by": "relayed"}, [])
        await relayed.stub(rpcnet.Admin, node="two").change_tags({"by": "admin"}, [])
        assert two.membership.local.tags["by"] == "admin"
