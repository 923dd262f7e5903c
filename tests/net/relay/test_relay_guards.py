"""A relay serves only those who prove the cluster's credentials, forwards only to members, and keeps its limits."""

from __future__ import annotations

import contextlib
import itertools
import logging
import socket
import struct
import sys
from types import SimpleNamespace

import attrs
import pytest
import trio
from _relay_fuzz import REQUEST
from _relayed import (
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
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

import rpcnet
from _pki import GOSSIP_KEY, Files, root
from _ports import free_address
from rpcnet._assembly.relay import open_relay
from rpcnet._net.environment import current_environment
from rpcnet._net.relay import members, server
from rpcnet._net.relay.dialling import open_tunnel, upgrade
from rpcnet._net.relay.frames import CLOSE_NORMAL, DATAGRAM, FIND, MEMBERS, REFUSED, TunnelError, encode_frame
from rpcnet._net.relay.handshake import TunnelKeys, challenge_of
from rpcnet._net.relay.server import RelayLimits, accept_upgrade
from rpcnet._net.relay.tunnel import Tunnel
from rpcnet._net.relay.urls import check_relay
from rpcnet._net.security.certificates import NodeIdentity, with_claim

QUIC = b"@ has the fixed bit of QUIC"


@pytest.fixture(autouse=True)
def no_failure_in_the_relay(caplog):
    yield
    assert [record for record in caplog.get_records("call") if record.levelno >= logging.ERROR] == []


@contextlib.asynccontextmanager
async def tunnel_to(url, security=SECURITY):
    tunnel = await open_tunnel(check_relay("url", url), security, security.name or "tested", current_environment())
    with contextlib.closing(tunnel), trio.fail_after(PATIENCE):
        yield tunnel


async def next_frames(tunnel):
    while True:
        await tunnel.wait_readable()
        if frames := tunnel.receive():
            return frames


async def exchange(tunnel, *frames):
    """Send frames, and return what arrives until the relay has handled them."""
    tunnel.send([*frames, encode_frame(FIND)])
    seen = []
    while not any(kind == MEMBERS for kind, _, _ in seen):
        seen += await next_frames(tunnel)
    return [frame for frame in seen if frame[0] != MEMBERS]


# --- the proof


@pytest.mark.medium
async def test_another_secret_is_refused_and_learns_nothing_about_the_cluster():
    async with node("a") as a, relay_of(a) as (relay, url):
        with pytest.raises(rpcnet.Unauthenticated, match=f"the relay {url}: it does not accept these credentials"):
            async with rpcnet.connect(url, security=STRANGER, config=PATIENT):
                pass
        assert relay.counters.connections == {"unauthenticated": 1}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["ed25519", "p256", "p384", "rsa2048"])
async def test_certificates_prove_credentials_with_every_kind_of_key(kind, tmp_path):
    authority = root()

    def security(name, issuer=authority, keys=None, **about):
        return Files(tmp_path / name).write(ca=issuer.pem, leaf=issuer.leaf(name, **about), keys=keys).security()

    async with (
        node("a", security=security("a", keys=GOSSIP_KEY)) as a,
        relay_of(a, security=security("relay", kind=kind)) as (_, url),
    ):
        chained = Files(tmp_path / "c").write(ca=authority.pem, leaf=authority.authority().leaf("c", kind=kind))
        async with connect_cluster(url, security=chained.security()) as client:
            assert await client.stub(Echo).echo(b"") == ("a", b"")
        for other in security("foreign", root("other")), security("staging", cluster="staging"), SECURITY:
            with pytest.raises(TunnelError, match="does not accept these credentials"):
                async with tunnel_to(url, other):
                    pass


async def test_a_tunnel_ends_when_its_authority_is_no_longer_trusted(tmp_path, monkeypatch):
    monkeypatch.setattr(server, "_CHECK_INTERVAL", 0.05)
    old, new = root("old"), root("new")
    both = old.pem + new.pem
    of_node = Files(tmp_path / "a").write(ca=both, leaf=new.leaf("a"), keys=GOSSIP_KEY)
    of_relay = Files(tmp_path / "relay").write(ca=both, leaf=new.leaf("relay"))
    of_client = Files(tmp_path / "client").write(ca=both, leaf=old.leaf("client"))
    monkeypatch.setattr(server, "_MAX_SILENT_CHECKS", 1 << 30)
    async with (
        node("a", security=of_node.security()) as a,
        relay_of(a, security=of_relay.security()) as (_, url),
        tunnel_to(url, of_client.security()) as tunnel,
    ):
        await exchange(tunnel)
        of_relay.write(ca=new.pem)
        with pytest.raises(TunnelError):
            await next_frames(tunnel)


@pytest.mark.medium
async def test_a_recorded_connection_cannot_be_repeated():
    async with node("a") as a, relay_of(a) as (relay, url), forwarding(url) as path:
        async with tunnel_to(path.url) as tunnel:
            await exchange(tunnel)
        async with await dial(url) as stream:
            await stream.send_all(b"".join(path.sent))
            await read_to_end(stream)
        assert relay.counters.connections == {"accepted": 1, "invalid": 1}


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["repeated", "without the key"])
async def test_nothing_can_be_added_to_an_open_tunnel(kind):
    async with node("a") as a, relay_of(a) as (relay, url), tunnel_to(url) as tunnel:
        question = tunnel.keys.seal(encode_frame(FIND))
        tunnel.write_message(question)
        await next_frames(tunnel)
        tunnel.write_message(question if kind == "repeated" else encode_frame(DATAGRAM, a.address.encode(), QUIC))
        with pytest.raises(TunnelError):
            await next_frames(tunnel)
        assert not relay.counters.forwarded_bytes


@pytest.mark.medium
async def test_a_false_relay_is_not_believed_and_cannot_use_the_proof_that_it_gets():
    proofs = []

    async def false_relay(stream):
        with contextlib.closing(Tunnel(stream, is_client=False)) as tunnel:
            tunnel.write(accept_upgrade(await tunnel.read_head(), is_ready=True))
            tunnel.write_message(challenge_of(key := X25519PrivateKey.generate()))
            answer = await tunnel.read_message()
            keys = TunnelKeys(key, answer[:32], is_client=False)
            proofs.append(keys.open(answer[32:]))
            tunnel.write_message(keys.prove(STRANGER, "relay") if len(proofs) == 1 else keys.seal(proofs[-1]))

    async with node("a") as a, relay_of(a) as (relay, url), listening(false_relay) as false_url:
        for why in "was not issued for cluster", "has not signed this challenge":
            with pytest.raises(rpcnet.Unauthenticated, match=why):
                async with rpcnet.connect(false_url, security=SECURITY, config=PATIENT):
                    pass
        with contextlib.closing(Tunnel(await dial(url), is_client=True)) as tunnel:
            await upgrade(tunnel, check_relay("url", url))
            keys = TunnelKeys(key := X25519PrivateKey.generate(), await tunnel.read_message(), is_client=True)
            tunnel.write_message(challenge_of(key) + keys.seal(proofs[0]))
            with pytest.raises(TunnelError, match="does not accept these credentials"):
                await tunnel.read_message()
        assert relay.counters.connections == {"unauthenticated": 1}


async def test_the_secret_of_a_user_stays_on_this_machine():
    with pytest.raises(rpcnet.SecurityError, match="binds loopback only"):
        async with open_relay("0.0.0.0:0", ["127.0.0.1:7946"], None, RelayLimits()):
            pass
    with pytest.raises(rpcnet.SecurityError, match="a relay on another machine needs RPCNET_SECRET"):
        async with rpcnet.connect("wss://relay.invalid"):
            pass


# --- before the proof


@pytest.mark.slow
@pytest.mark.parametrize(
    ("request_", "status", "outcome"),
    [
        (b"GET /livez HTTP/1.1\r\nHost: a\r\n\r\n", b"200", None),
        (b"GET /behind/an/ingress/readyz HTTP/1.0\r\n\r\n", b"200", None),
        (REQUEST.replace(b"Host", b"Origin: https://page.test\r\nHost"), b"403", "origin"),
        (REQUEST.replace(b"Host", b"ORIGIN: null\r\nHost"), b"403", "origin"),
        (REQUEST.replace(b"v1", b"v2"), b"400", "invalid"),
        (b"GET / HTTP/1.1\r\nHost: a\r\n\r\n", b"400", "invalid"),
        (b"\x16\x03\x01 is the start of TLS", b"", "invalid"),
        (b"GET /" + b"a" * 40_000, b"", "invalid"),
        (REQUEST + b"\x81\x81\0\0\0\0a", b"101", "invalid"),
        (REQUEST + b"\x82\xa0\0\0\0\0" + bytes(32), b"101", "invalid"),
        (REQUEST + b"\x89\x80\0\0\0\0" * 300, None, "invalid"),
        (REQUEST + b"\x02\x80\0\0\0\0" + b"\0\x80\0\0\0\0" * 300, None, "invalid"),
        (REQUEST.replace(b"Host", b"a:b\r\n" * 200 + b"Host") + b"\x81\x81\0\0\0\0a", b"431", "invalid"),
    ],
    ids=["live", "ready", "page", "null", "version", "plain", "tls", "long", "text", "key", "pings", "parts", "lines"],
)
async def test_other_requests_end_at_once(request_, status, outcome):
    async with node("a") as a, relay_of(a, handshake_timeout=10 * PATIENCE) as (relay, url), await dial(url) as stream:
        await stream.send_all(request_)
        answer = await read_to_end(stream)
        assert status in (None, answer[9:12])
        assert relay.counters.connections == ({outcome: 1} if outcome else {})


@pytest.mark.parametrize("host", ["stra\xdfe", "".join(map(chr, range(0x4E00, 0x4E00 + 100)))], ids=["valid", "long"])
def test_the_host_of_a_request_is_not_decoded(host):
    """Python's codec rejects both, and the second one takes quadratic time."""
    request = REQUEST.replace(b"relay.test", b"xn--" + host.encode("punycode"))
    assert accept_upgrade(request, is_ready=True).startswith(b"HTTP/1.1 101")


@pytest.mark.slow
async def test_a_relay_without_its_cluster_is_live_but_not_ready():
    with udp_socket() as silent:
        async with open_relay("127.0.0.1:0", [(await bound(silent)).decode()], SECURITY, RelayLimits()) as (_, url):
            for path, status in (b"livez", b"200"), (b"readyz", b"503"):
                async with await dial(url) as stream:
                    await stream.send_all(b"GET /%b HTTP/1.0\r\n\r\n" % path)
                    assert (await read_to_end(stream))[9:12] == status
            with pytest.raises(rpcnet.JoinError, match="503: it is not ready"):
                async with connect_cluster(url, config=rpcnet.RpcConfig(connect_timeout=3)):
                    pass


@pytest.mark.slow
async def test_a_client_waits_for_a_relay_that_has_not_reached_its_cluster():
    seed = free_address()

    async def start_late():
        await eventually(lambda: "not_ready" in relay.counters.connections)
        async with node("a", bind=seed):
            await trio.sleep_forever()

    limits = RelayLimits(handshake_timeout=PATIENCE)
    async with open_relay("127.0.0.1:0", [seed], SECURITY, limits) as (relay, url), trio.open_nursery() as nursery:
        nursery.start_soon(start_late)
        async with connect_cluster(url) as client:
            assert await client.stub(Echo).echo(b"x") == ("a", b"x")
        nursery.cancel_scope.cancel()


@pytest.mark.medium
async def test_a_slow_connection_is_closed():
    async with node("a") as a, relay_of(a, handshake_timeout=0.1) as (relay, url), await dial(url) as stream:
        await stream.send_all(REQUEST)
        await read_to_end(stream)
        assert relay.counters.connections == {"slow": 1}


@pytest.mark.medium
async def test_idle_connections_do_not_lock_a_client_out():
    async with node("a") as a, relay_of(a, max_unauthenticated=2) as (relay, url), await dial(url) as oldest:
        await eventually(lambda: len(relay.unauthenticated) == 1)
        async with await dial(url):
            await eventually(lambda: len(relay.unauthenticated) == 2)
            async with tunnel_to(url):
                assert await read_to_end(oldest) == b""
                assert len(relay.unauthenticated) == 1


async def test_the_addresses_of_one_ipv6_network_do_not_push_a_client_out():
    relay = server.Relay(SECURITY, "relay", RelayLimits(max_unauthenticated=3, handshake_timeout=PATIENCE))
    hosts, closed = ["2001:db8:1::1", "2001:db8:2::1", "2001:db8:2::2", "2001:db8:2::3"], []

    async def serve(stream):
        host = hosts.pop(0)  # only a label; the connection is on loopback
        with contextlib.closing(Tunnel(stream, is_client=False)) as tunnel:
            await relay._admit(tunnel, host)
        closed.append(host)

    async with listening(serve) as url, contextlib.AsyncExitStack() as stack:
        for _ in range(4):
            await stack.enter_async_context(await dial(url))
        await eventually(lambda: closed)
        assert closed == ["2001:db8:2::1"]


# --- after the proof


@pytest.mark.medium
async def test_the_number_of_clients_is_limited():
    async with node("a") as a, relay_of(a, max_clients=1) as (relay, url):
        async with tunnel_to(url):
            with pytest.raises(rpcnet.JoinError, match="it has reached its limit of clients"):
                async with connect_cluster(url):
                    pass
        await eventually(lambda: not relay.counters.clients)
        async with tunnel_to(url):
            pass


async def response_to(url, request):
    async with await dial(url) as stream:
        await stream.send_all(f"{request} HTTP/1.1\r\nHost: relay\r\n\r\n".encode())
        head, _, body = (await read_to_end(stream)).partition(b"\r\n\r\n")
    return int(head.split()[1]), body


@pytest.mark.slow
@pytest.mark.parametrize(
    ("limits", "share"), [({"max_clients": 3}, 2), ({"max_clients": 4, "max_clients_per_name": 3}, 3)]
)
async def test_a_name_gets_only_its_share_and_a_full_relay_is_not_ready(limits, share):
    async def hold():
        try:
            async with tunnel_to(url):
                outcomes.append("open")
                await trio.sleep_forever()
        except TunnelError as error:
            outcomes.append(str(error))

    outcomes = []
    async with node("a") as a, relay_of(a, **limits) as (relay, url):
        async with trio.open_nursery() as nursery:
            for _ in range(6):
                nursery.start_soon(hold)
            await eventually(lambda: len(outcomes) == 6)
            assert (outcomes.count("open"), sum("with this name" in one for one in outcomes)) == (share, 6 - share)
            assert await response_to(url, "GET /readyz") == (200, b"ready\n")
            async with connect_cluster(url) as other:
                assert await response_to(url, "GET /readyz") == (503, b"full\n")
                assert await response_to(url, "GET /livez") == (200, b"live\n")
                assert await other.stub(Echo).echo(b"x") == ("a", b"x")
            nursery.cancel_scope.cancel()
        await eventually(lambda: not relay.counters.clients)
        assert not relay._clients_by_name
        async with tunnel_to(url):
            assert await response_to(url, "GET /readyz") == (200, b"ready\n")


@pytest.mark.medium
async def test_a_response_to_head_has_no_body():
    async with node("a") as a, relay_of(a) as (_, url):
        for path, status in ("/livez", 200), ("/readyz", 200), ("/", 400):
            assert await response_to(url, f"HEAD {path}") == (status, b"")


@pytest.mark.slow
async def test_a_close_frame_is_answered_before_and_after_the_proof():
    async with node("a") as a, relay_of(a) as (_, url), connect_cluster(url) as other:
        for payload, answer in (
            (b"\x03\xe9", b"\x03\xe9"),
            (b"", b"\x03\xe8"),
            (b"\0\1", b"\x03\xea"),
        ):  # 1001, none, invalid
            async with await dial(url) as stream:
                await stream.send_all(REQUEST + bytes([0x88, 0x80 | len(payload), 0, 0, 0, 0]) + payload)
                assert (await read_to_end(stream)).endswith(bytes([0x88, len(answer)]) + answer)
        async with tunnel_to(url) as tunnel:
            for byte in tunnel._codec.encode_close(CLOSE_NORMAL):
                tunnel.write(bytes([byte]))
                assert await other.stub(Echo).echo(b"x") == ("a", b"x")
            with pytest.raises(TunnelError, match="ended with code 1000"):
                await next_frames(tunnel)


@pytest.mark.slow
async def test_a_name_gets_its_place_back_however_its_tunnel_ends_amid_other_traffic():
    async def keep_calling():
        while True:
            assert await other.stub(Echo).echo(b"x" * 5000) == ("a", b"x" * 5000)
            assert await response_to(url, "HEAD /livez") == (200, b"")
            calls.release()

    calls, close = trio.Semaphore(0), b"\x88\x82\0\0\0\0\x03\xe8"
    endings = [b"", close[:1], close[:-1], close, close * 2, b"\x89\x80\0\0\0\0" + close + b"junk", b"\xff" * 20]
    async with node("a") as a, relay_of(a, max_clients_per_name=1) as (relay, url), connect_cluster(url) as other:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_calling)
            for ending, resets in itertools.product(endings, (0, 1)):
                async with tunnel_to(url) as tunnel:
                    with pytest.raises(TunnelError, match="with this name"):
                        async with tunnel_to(url):
                            pass
                    await calls.acquire()
                    tunnel._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
                    tunnel.send([encode_frame(FIND)])  # its response meets the closed connection
                    tunnel.write(ending)
                await eventually(lambda: relay.counters.clients == 1)
            nursery.cancel_scope.cancel()
        assert relay.counters.connections["accepted"] == 1 + 2 * len(endings)


@pytest.mark.medium
async def test_a_silent_client_loses_its_place(monkeypatch):
    monkeypatch.setattr(server, "_CHECK_INTERVAL", 0.01)
    async with node("a") as a, relay_of(a) as (_, url), tunnel_to(url) as tunnel:
        with pytest.raises(TunnelError):
            await next_frames(tunnel)


@pytest.mark.medium
async def test_only_quic_goes_out_and_only_to_members():
    async with node("a") as a, relay_of(a) as (relay, url), tunnel_to(url) as tunnel:
        with udp_socket() as other:
            await exchange(
                tunnel,
                encode_frame(DATAGRAM, await bound(other), QUIC),
                encode_frame(DATAGRAM, a.address.encode(), b"\x20 would be gossip"),
                encode_frame(DATAGRAM, a.address.encode(), b""),
                encode_frame(DATAGRAM, a.address.encode(), QUIC * 1000),
                encode_frame(200, a.address.encode(), QUIC),
            )
            assert not other.is_readable()
        assert relay.counters.dropped == {"not_a_member": 1, "not_quic": 3}
        assert not relay.counters.forwarded_bytes


@pytest.mark.medium
async def test_a_member_cannot_make_the_relay_forward_to_an_address_that_is_not_its_own():
    async with node("a") as a, relay_of(a) as (relay, url), tunnel_to(url) as tunnel:
        with udp_socket() as other:
            address = await bound(other)
            async with node("b", a.address, advertise=address.decode()):
                await eventually(lambda: (address.decode(), "b") in relay.members._dialled)
                await exchange(tunnel, encode_frame(DATAGRAM, address, QUIC))
                assert relay.counters.dropped == {"not_a_member": 1}
                assert relay.members.find(b"b") == []


@pytest.mark.slow
async def test_the_address_of_a_member_that_has_left_expires(monkeypatch):
    monkeypatch.setattr(members, "_GONE_SECONDS", 0)
    async with node("a") as a, relay_of(a) as (relay, _):
        async with node("b", a.address):
            await eventually(lambda: relay.members.find(b"b"))
        await eventually(lambda: list(relay.members.addresses) == [a.address.encode()])


@pytest.mark.slow
async def test_a_relay_that_has_lost_its_cluster_forwards_nothing(monkeypatch):
    monkeypatch.setattr(members, "_UNVERIFIED_SECONDS", 0.5)
    async with trio.open_nursery() as nursery:

        async def serve(task_status):
            async with node("a") as a:
                task_status.started(a)
                await is_over.wait()

        is_over = trio.Event()
        async with relay_of(await nursery.start(serve)) as (relay, _):
            is_over.set()
            await eventually(lambda: not relay.members.addresses)


@attrs.frozen
class Lent:
    """A tunnel whose relay takes a plain socket for a member."""

    relay: server.Relay
    tunnel: Tunnel
    member: trio.socket.SocketType
    text: bytes
    port: tuple[str, int]
    """The UDP port of the tunnel."""


@contextlib.asynccontextmanager
async def lent(**limits):
    async with node("a") as a, relay_of(a, **limits) as (relay, url), tunnel_to(url) as tunnel:
        with udp_socket() as member:
            text = await bound(member)
            relay.members.addresses[text] = member.getsockname()
            tunnel.send([encode_frame(DATAGRAM, text, QUIC)])
            data, port = await member.recvfrom(100)
            assert data == QUIC
            yield Lent(relay, tunnel, member, text, port)


@pytest.mark.medium
async def test_only_datagrams_of_members_come_back():
    async with lent() as it:
        with udp_socket() as other:
            await other.sendto(b"from a stranger", it.port)
        await it.member.sendto(b"from a member", it.port)
        assert await next_frames(it.tunnel) == [(DATAGRAM, it.text, b"from a member")]
        del it.relay.members.addresses[it.text]
        await it.member.sendto(b"from a former member", it.port)
        await eventually(lambda: it.relay.counters.dropped == {"stranger": 2})


@pytest.mark.medium
async def test_the_last_datagram_of_a_client_that_leaves_is_forwarded():
    async with lent() as it:
        it.tunnel.send([encode_frame(DATAGRAM, it.text, QUIC + b" and says goodbye"), encode_frame(FIND)])
        it.tunnel.close(CLOSE_NORMAL)
        assert await it.member.recv(100) == QUIC + b" and says goodbye"


@pytest.mark.medium
@pytest.mark.skipif(not hasattr(socket, "MSG_ERRQUEUE") or not hasattr(socket, "AF_NETLINK"), reason="needs Linux")
async def test_a_client_learns_that_the_port_of_a_member_is_closed():
    async with lent() as it:
        it.member.close()
        it.tunnel.send([encode_frame(DATAGRAM, it.text, QUIC)])
        assert await next_frames(it.tunnel) == [(REFUSED, it.text, b"")]


@pytest.mark.medium
async def test_a_client_that_does_not_read_loses_datagrams_instead_of_filling_memory():
    async with lent() as it:
        sent = 0
        while not it.relay.counters.dropped["queue"]:
            sent += await it.member.sendto(bytes(8000), it.port)
            assert sent < 16 << 20


@pytest.mark.slow
async def test_an_idle_relay_reviews_its_members_only_now_and_then(monkeypatch):
    async with node("a") as a, relay_of(a) as (relay, _):
        times = []
        monkeypatch.setattr(relay.members, "review", lambda *_: times.append(trio.current_time()))
        await eventually(lambda: len(times) >= 2 and times[-1] - times[-2] > 0.5)


@pytest.mark.medium
async def test_the_rate_of_a_client_is_limited():
    async with lent(max_bytes_per_second=10) as it:
        await exchange(it.tunnel, encode_frame(DATAGRAM, it.text, QUIC * 500))
        await exchange(it.tunnel, encode_frame(DATAGRAM, it.text, QUIC))
        assert it.relay.counters.dropped["rate"] >= 1


@pytest.mark.medium
async def test_a_burst_is_cut_at_the_limit_so_that_no_long_silence_follows():
    async with lent(max_bytes_per_second=1 << 16) as it:
        await exchange(it.tunnel, *[encode_frame(DATAGRAM, it.text, QUIC.ljust(1000))] * 40)
        assert it.relay.counters.forwarded_bytes["to_members"] == len(QUIC) + 17_000
        assert it.relay.counters.dropped == {"rate": 23}


@pytest.mark.medium
async def test_empty_frames_that_someone_on_the_path_adds_end_the_tunnel():
    async with node("a") as a, relay_of(a) as (_, url), tunnel_to(url) as tunnel:
        pongs = b"\x8a\x80\0\0\0\0" * 200
        for _ in range(2):
            tunnel.write(pongs)
            await exchange(tunnel)
        tunnel.write(pongs * 2)
        with pytest.raises(TunnelError):
            await exchange(tunnel)


@pytest.mark.medium
async def test_an_oversized_message_ends_the_tunnel_before_it_is_complete():
    async with node("a") as a, relay_of(a) as (_, url), tunnel_to(url) as tunnel, trio.open_nursery() as nursery:
        nursery.start_soon(tunnel.keep_sending)
        tunnel.write(b"\x82\xff" + (1 << 40).to_bytes(8) + bytes(70_000))
        with pytest.raises(TunnelError):
            await next_frames(tunnel)
        nursery.cancel_scope.cancel()


@pytest.mark.medium
async def test_a_ping_of_a_proxy_is_answered():
    async with node("a") as a, relay_of(a) as (_, url), tunnel_to(url) as tunnel:
        tunnel.write(b"\x89\x82\0\0\0\0hi")
        await tunnel.wait_readable()
        assert tunnel._read() == b"\x8a\x02hi"


@pytest.mark.skipif(sys.platform != "linux", reason="the number of the option is that of Linux")
async def test_the_kernel_keeps_little_unsent_data_even_if_python_lacks_the_option(monkeypatch):
    option = getattr(socket, "TCP_NOTSENT_LOWAT", 25)
    for module in (socket, trio.socket):
        monkeypatch.delattr(module, "TCP_NOTSENT_LOWAT", raising=False)
    with socket.socket() as sock:
        Tunnel(trio.SocketStream(trio.socket.from_stdlib_socket(sock.dup())), is_client=True).close()
        assert sock.getsockopt(socket.IPPROTO_TCP, option) == 1 << 14


@pytest.mark.slow
async def test_the_names_under_a_prefix_have_one_share_and_no_other_name_gets_in(tmp_path):
    authority = root()
    pool = Files(tmp_path).write(ca=authority.pem, leaf=authority.leaf("web-*"), keys=GOSSIP_KEY).security()
    claimed = with_claim(attrs.evolve(pool.issue("web-1"), chain=()), NodeIdentity("prod", "ops"))
    overreaching = SimpleNamespace(issue=lambda _: claimed, refresh=pool.refresh, verify=pool.verify)
    async with (
        node("web-a", security=pool) as a,
        relay_of(a, security=pool, max_clients_per_name=1) as (relay, url),
        connect_cluster(url, security=pool) as client,
    ):
        for security in (pool, overreaching):
            with pytest.raises((TunnelError, rpcnet.Unauthenticated)):
                await open_tunnel(check_relay("url", url), security, "web-2", current_environment())
            assert await client.stub(Echo).echo(b"x") == ("web-a", b"x")
        assert relay.counters.connections == {"accepted": 1, "full": 1, "unauthenticated": 1}
