"""Nodes with certificates of an organisation, on real sockets: certificates change while connections stay open."""

from __future__ import annotations

import base64
import os
from pathlib import Path

import pytest
import trio
from _peer import PATIENCE, config, eventually
from cryptography import x509

import rpcnet
from _pki import GOSSIP_KEY, Authority, Files, root
from rpcnet._core.keys.keyring import GossipKey
from rpcnet._net.security.identity import _Files

pytestmark = pytest.mark.traced


@rpcnet.service
class Echo:
    """Returns its arguments."""

    @rpcnet.rpc
    async def say(self, word: str) -> str:
        return word


def write(folder: Path, authority: Authority, name: str, *, trusted: bytes | None = None) -> Files:
    return Files(folder / name).write(ca=trusted or authority.pem, leaf=authority.leaf(name), keys=GOSSIP_KEY)


def node(files: Files, name: str, *seeds: str, services: tuple[object, ...] = ()) -> rpcnet.Node:
    return rpcnet.Node(name, seeds=seeds, services=services, security=files.security(), config=config())


def issuer_shown(client: rpcnet.Node, server: rpcnet.Node) -> x509.Name:
    """Return the issuer of the certificate that a client received on its connection with a server."""
    session = client._running.endpoint.session(server.address, server.name)
    assert session is not None
    return x509.load_der_x509_certificate(session.link.engine.peer_chain[0]).issuer


def look_again(node: rpcnet.Node) -> None:
    """Let a node check its files for the next connection, as it would a second later."""
    assert isinstance(node._assembly._security, _Files)
    node._assembly._security._files._checked_at = float("-inf")


@pytest.mark.slow
async def test_certificates_are_replaced_on_disk_while_a_connection_stays_open(tmp_path: Path) -> None:
    old, new = root("old"), root("new")
    both = old.pem + new.pem
    server_files = write(tmp_path, old, "server")
    first_files, second_files = (
        write(tmp_path, old, "first", trusted=both),
        write(tmp_path, new, "second", trusted=both),
    )
    with trio.fail_after(PATIENCE):
        async with (
            node(server_files, "server", services=(Echo(),)) as server,
            node(first_files, "first", server.address) as first,
        ):
            stub = first.stub(Echo)
            assert await stub.say("before") == "before"
            assert issuer_shown(first, server) == old.own.certificate.subject
            with pytest.raises(rpcnet.JoinError) as refused:
                async with node(second_files, "second", server.address):
                    raise AssertionError("its authority is not trusted yet")
            assert "not issued by an authority that is trusted here" in str(refused.value)

            server_files.write(ca=both, leaf=new.leaf("server"))
            look_again(server)
            async with node(second_files, "second", server.address) as second:
                assert await second.stub(Echo).say("from another authority") == "from another authority"
                assert issuer_shown(second, server) == new.own.certificate.subject
            assert await stub.say("on the old connection") == "on the old connection"
            assert issuer_shown(first, server) == old.own.certificate.subject


@pytest.mark.medium
async def test_a_peer_of_a_removed_authority_keeps_its_connection_and_gets_no_new_one(
    tmp_path: Path,
) -> None:
    old, new = root("old"), root("new")
    both = old.pem + new.pem
    server_files, late_files = write(tmp_path, old, "server", trusted=both), write(tmp_path, old, "late", trusted=both)
    with trio.fail_after(PATIENCE):
        async with (
            node(server_files, "server", services=(Echo(),)) as server,
            node(write(tmp_path, old, "early", trusted=both), "early", server.address) as early,
        ):
            assert await early.stub(Echo).say("before") == "before"
            server_files.write(ca=new.pem, leaf=new.leaf("server"))
            look_again(server)
            with pytest.raises(rpcnet.JoinError) as refused:
                async with node(late_files, "late", server.address):
                    raise AssertionError("its authority is not trusted any more")
            assert f"{server.address} refused this node: the peer's certificate was not issued" in str(refused.value)
            assert await early.stub(Echo).say("after") == "after"


async def test_a_node_must_use_the_name_in_its_certificate(tmp_path: Path) -> None:
    files = write(tmp_path, root(), "server")
    with pytest.raises(rpcnet.SecurityError, match="node name 'other': the certificate belongs to node 'server'"):
        async with node(files, "other"):
            raise AssertionError("it is not that node")


async def test_a_node_needs_gossip_keys(tmp_path: Path) -> None:
    authority = root()
    files = Files(tmp_path / "server").write(ca=authority.pem, leaf=authority.leaf("server"))
    with pytest.raises(rpcnet.SecurityError, match="pass gossip_keys="):
        async with node(files, "server"):
            raise AssertionError("nobody could hear it")


def ring(node: rpcnet.Node) -> list[int]:
    return [key.key_id for key in node._running.endpoint.keys.ring_sync.ring.list()]


@pytest.mark.slow
async def test_gossip_keys_changed_in_one_nodes_file_are_adopted_by_all_nodes(tmp_path: Path) -> None:
    authority, new = root(), base64.b64encode(bytes(range(100, 132))).decode()
    old_id, new_id = (GossipKey.of(base64.b64decode(line)).key_id for line in (GOSSIP_KEY, new))
    files = write(tmp_path, authority, "first")
    with trio.fail_after(PATIENCE):
        async with (
            node(files, "first") as first,
            node(write(tmp_path, authority, "second"), "second", first.address) as second,
        ):
            for lines, expected in (
                (f"{GOSSIP_KEY}\n{new}", [old_id, new_id]),
                (f"{new}\n{GOSSIP_KEY}", [new_id, old_id]),
                (new, [new_id]),
            ):
                files.write(keys=lines)
                look_again(first)
                first._running.endpoint.keys.look()
                assert ring(first) == expected
                await second.join([first.address])
                assert ring(second) == expected
            report = await second.keys.list()
            assert report.is_complete
            assert report.nodes["first"].changes == 3
            late = write(tmp_path, authority, "late")
            async with node(late, "late", first.address) as third:
                assert ring(third) == [new_id]
            heard = second.statistics().sealing.opened
            await eventually(lambda: second.statistics().sealing.opened > heard)


@pytest.mark.medium
async def test_a_later_change_of_the_file_replaces_keys_that_were_set_by_command(tmp_path: Path) -> None:
    authority, other = root(), base64.b64encode(bytes(range(100, 132))).decode()
    files = write(tmp_path, authority, "first")
    with trio.fail_after(PATIENCE):
        async with (
            node(files, "first") as first,
            node(write(tmp_path, authority, "second"), "second", first.address) as second,
        ):
            report = await second.keys.install(bytes(range(50, 82)))
            assert report.is_complete
            look_again(first)
            first._running.endpoint.keys.look()
            assert len(ring(first)) == 2
            files.write(keys=f"{GOSSIP_KEY}\n{other}")
            look_again(first)
            report = await first.keys.use(GossipKey.of(base64.b64decode(GOSSIP_KEY)).key_id)
            assert report.is_complete
            assert ring(second) == ring(first)
            assert GossipKey.of(base64.b64decode(other)).key_id in ring(second)
            assert len(ring(second)) == 2


@pytest.mark.medium
async def test_nodes_with_different_gossip_keys_ignore_each_other(tmp_path: Path) -> None:
    authority = root()
    server_files = write(tmp_path, authority, "server")
    client_files = write(tmp_path, authority, "client")
    client_files.write(keys=base64.b64encode(os.urandom(32)).decode())
    with trio.fail_after(PATIENCE):
        async with node(server_files, "server") as server:
            statistics = server._running.endpoint.sealing_statistics
            async with node(client_files, "client", server.address):
                await eventually(lambda: statistics().unknown_key + statistics().forged > 0)
    assert statistics().opened == 0


@pytest.mark.slow
async def test_a_certificate_alone_does_not_grant_access_to_gossip_keys(tmp_path: Path) -> None:
    authority = root()
    client_files = write(tmp_path, authority, "client")
    client_files.write(keys=base64.b64encode(bytes(range(150, 182))).decode())
    with trio.fail_after(PATIENCE):
        async with (
            node(write(tmp_path, authority, "server"), "server") as server,
            node(client_files, "client", server.address) as client,
        ):
            before = ring(client)
            report = await server.keys.install(bytes(range(100, 132)))
            assert "client has another key ring, and none of the keys" in str(report.errors["client"])
            assert not report.is_complete
            await client.join([server.address])
            assert ring(client) == before
            await client.keys.install(bytes(range(50, 82)))
            await client.keys.use(ring(client)[1], force=True)
            await server.join([client.address])
            assert len(ring(server)) == 2
            assert not {*ring(server)} & {*ring(client)}
