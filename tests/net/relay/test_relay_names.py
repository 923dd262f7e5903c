"""Relays whose host names resolve slowly, or not at all."""

from __future__ import annotations

import math
import socket

import pytest
import trio
from _relayed import PATIENCE, SECURITY, Echo, connect_cluster, forwarding, node, relay_of

import rpcnet
from rpcnet._net.relay.dialling import FirstHops
from rpcnet._net.relay.urls import check_relay
from rpcnet._net.udp.udp import RealEnvironment


def resolve_relay_with(monkeypatch, answer):
    usual = RealEnvironment.resolve

    async def resolve(self, host):
        return await (answer() if host == "relay.test" else usual(self, host))

    monkeypatch.setattr(RealEnvironment, "resolve", resolve)
    monkeypatch.setenv("no_proxy", "relay.test")


def by_name(url):
    return url.replace("127.0.0.1", "relay.test")


@pytest.mark.slow
async def test_the_lookup_of_a_relay_does_not_count_towards_the_default_connect_timeout(monkeypatch):
    async def answer():
        await trio.sleep(5.1)
        return ["127.0.0.1"]

    resolve_relay_with(monkeypatch, answer)
    config = rpcnet.RpcConfig()
    async with node("a") as a, relay_of(a) as (_, url), connect_cluster(by_name(url), config=config) as client:
        assert await client.stub(Echo).echo(b"x") == ("a", b"x")


@pytest.mark.medium
async def test_a_tunnel_is_restored_to_the_last_addresses_while_dns_is_down(monkeypatch):
    answers = [["127.0.0.2", "127.0.0.1"]]  # Nothing listens at the first address.

    async def answer():
        await trio.lowlevel.checkpoint()
        if not answers:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return answers.pop()

    resolve_relay_with(monkeypatch, answer)
    async with (
        node("a") as a,
        relay_of(a) as (_, url),
        forwarding(url) as path,
        connect_cluster(by_name(path.url)) as client,
    ):
        path.cut()
        with trio.fail_after(PATIENCE):
            assert await client.stub(Echo).echo(b"x") == ("a", b"x")


@pytest.mark.slow
async def test_a_tunnel_is_restored_before_a_silent_lookup_ends(monkeypatch):
    answers = [["127.0.0.1"]]

    async def answer():
        await trio.sleep(0 if answers else math.inf)
        return answers.pop()

    resolve_relay_with(monkeypatch, answer)
    monkeypatch.setattr("rpcnet._net.udp.host_names.LOOKUP_TIMEOUT", math.inf)
    async with (
        node("a") as a,
        relay_of(a) as (_, url),
        forwarding(url) as path,
        connect_cluster(by_name(path.url)) as client,
    ):
        path.cut()
        with trio.fail_after(PATIENCE):
            assert await client.stub(Echo).echo(b"x") == ("a", b"x")


async def test_a_late_answer_leads_the_next_tunnel_to_the_moved_relay(monkeypatch, autojump_clock):
    answers = [["127.0.0.2"], ["127.0.0.1"]]

    async def answer():
        await trio.sleep(5.2)
        return answers.pop() if answers else ["127.0.0.2"]

    resolve_relay_with(monkeypatch, answer)
    url = check_relay("url", "ws://relay.test:7000")
    first_hops = FirstHops(RealEnvironment())
    assert await first_hops.ips(url) == ["127.0.0.1"]
    async with first_hops.lookups.in_background():
        assert await first_hops.ips(url) == ["127.0.0.1"]
        await trio.sleep(5)
        assert await first_hops.ips(url) == ["127.0.0.2"]


async def test_a_client_that_joins_in_the_background_opens_before_a_silent_lookup_ends(monkeypatch, autojump_clock):
    resolve_relay_with(monkeypatch, trio.sleep_forever)
    with trio.fail_after(5.1):
        async with rpcnet.connect_cluster(["ws://relay.test:7000"], join="background", security=SECURITY):
            pass


async def test_a_short_connect_timeout_includes_the_lookup_of_a_relay(monkeypatch, autojump_clock):
    resolve_relay_with(monkeypatch, trio.sleep_forever)
    config = rpcnet.RpcConfig(connect_timeout=1)
    with trio.fail_after(1.1), pytest.raises(rpcnet.Unavailable, match=r"relay\.test does not resolve"):
        async with rpcnet.connect("ws://relay.test:7000", security=SECURITY, config=config):
            pass


async def test_the_error_names_the_lookup_of_a_relay(monkeypatch, autojump_clock):
    resolve_relay_with(monkeypatch, trio.sleep_forever)
    with pytest.raises(
        rpcnet.Unavailable, match=r"relay\.test does not resolve: the DNS lookup got no answer within 40"
    ):
        async with rpcnet.connect("ws://relay.test:7000", security=SECURITY):
            pass
