"""Nodes find each other by multicast DNS, on the loopback interface."""

from __future__ import annotations

import secrets
import socket
import threading

import pytest

import rpcnet
from _ports import free_address
from rpcnet._net.addresses import _interface
from rpcnet.ext import mdns
from rpcnet.ext.mdns import LocalNetwork, _addresses_of

LOOPBACK = ["127.0.0.1"]


@pytest.mark.slow
async def test_a_node_finds_only_nodes_of_its_own_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    security = rpcnet.Security.shared_secret(secrets.token_urlsafe(32))
    cluster, first = secrets.token_hex(4), free_address()
    async with (
        LocalNetwork(cluster, announce=first, interfaces=LOOPBACK) as lan,
        rpcnet.Node("a", bind=first, seeds=[lan], security=security) as a,
        LocalNetwork("another", interfaces=LOOPBACK) as other,
    ):
        assert [node.name for node in a.registry.nodes()] == ["a"]
        assert await other.addresses() == []
        monkeypatch.setattr(mdns, "_FIRST_ANSWERS", 60.0)  # the first answer ends the wait
        async with (
            LocalNetwork(cluster, interfaces=LOOPBACK) as here,
            rpcnet.Node("b", seeds=[here], security=security) as b,
        ):
            assert await here.addresses() == [first]
            assert {node.name for node in b.registry.nodes()} == {"a", "b"}


async def test_no_thread_of_zeroconf_outlives_the_block() -> None:
    def browsers() -> set[threading.Thread]:
        return {thread for thread in threading.enumerate() if thread.name.startswith("zeroconf")}

    before = browsers()
    async with LocalNetwork("shop", interfaces=LOOPBACK):
        assert browsers() > before
    assert browsers() == before


@pytest.mark.parametrize("address", ["here:7946", "0.0.0.0:7946", "192.168.1.5", "192.168.1.5:0"])
def test_unreachable_addresses_are_not_announced(address: str) -> None:
    with pytest.raises(rpcnet.ConfigError, match="announce: address"):
        LocalNetwork(announce=address)


async def test_the_source_must_be_entered_before_use() -> None:
    with pytest.raises(rpcnet.ConfigError, match=r"LocalNetwork.'shop'. is a block"):
        await LocalNetwork("shop").addresses()


def test_link_local_addresses_keep_their_interface_or_are_tried_on_each(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "if_nameindex", lambda: [(1, "lo"), (2, "eth0"), (3, "wlan0")])
    monkeypatch.setattr(socket, "if_indextoname", {2: "eth0", 3: "wlan0"}.__getitem__)
    _interface.cache_clear()
    assert _addresses_of(["10.0.0.1", "fd00::1", "fe80::1%3"], 7) == ["10.0.0.1:7", "[fd00::1]:7", "[fe80::1%wlan0]:7"]
    assert _addresses_of(["fe80::1"], 7) == ["[fe80::1%eth0]:7", "[fe80::1%wlan0]:7"]
    _interface.cache_clear()
