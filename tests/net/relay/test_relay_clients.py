"""Clients use a whole cluster through a relay, and outlive its tunnels."""

from __future__ import annotations

import os
import socket
from importlib.util import find_spec

import pytest
import trio
from _relayed import PATIENCE, PATIENT, SECURITY, Echo, connect_cluster, eventually, forwarding, node, relay_of

import rpcnet
import rpcnet.testing
from _machine import needs_ipv6
from rpcnet._net.relay import port as port_module

ENGINES = ["aioquic", *["native"] * bool(find_spec("rpcnet._net.quic._native"))]
QUICK = rpcnet.RpcConfig(connect_timeout=0.3, silence_timeout=0.3)


@pytest.mark.parametrize("engine", ENGINES)
async def test_a_client_calls_every_member(engine, monkeypatch):
    monkeypatch.setenv("RPCNET_ENGINE", engine)
    data = os.urandom(300_000)
    async with node("a") as a, relay_of(a) as (relay, url), connect_cluster(url) as client, node("b", a.address):
        await client.registry.wait_for(2)
        for name in "ab":
            assert await client.stub(Echo, node=name).echo(data) == (name, data)
        assert min(relay.counters.forwarded_bytes[way] for way in ("to_members", "to_clients")) > 2 * len(data)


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


@pytest.mark.parametrize(("ip", "host"), [("127.0.0.1", "localhost"), pytest.param("::1", "[::1]", marks=needs_ipv6)])
async def test_members_may_advertise_names_and_ipv6_addresses(ip, host):
    with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM) as free:
        free.bind((ip, 0))
        port = free.getsockname()[1]
    bind = f"{host if ':' in ip else ip}:{port}"
    async with (
        node("a", bind=bind, advertise=f"{host}:{port}") as a,
        relay_of(a) as (_, url),
        connect_cluster(url) as client,
    ):
        assert await client.stub(Echo).echo(b"x") == ("a", b"x")
        assert client._host.endpoint.pump.explain("240.0.0.1:1") == f"{host.strip('[]')}:1 (through the relay {url})"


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


async def test_a_tunnel_that_has_gone_silent_is_replaced(monkeypatch):
    monkeypatch.setattr(port_module, "_ASK_INTERVAL", 0.1)
    async with node("a") as a, relay_of(a) as (_, url), forwarding(url) as path, connect_cluster(path.url) as client:
        path.freeze()
        with trio.fail_after(PATIENCE):
            assert await client.stub(Echo).echo(b"x") == ("a", b"x")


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
