"""Only verified cluster nodes are served; also checks of the private names of aioquic that this relies on."""

from __future__ import annotations

import dataclasses
import datetime as dt
import os
import ssl
import time
from collections.abc import Callable, Sequence
from random import Random
from typing import Any

import attrs
import pytest
from _quic_engines import only_aioquic, pytest_generate_tests, quic_engine  # noqa: F401
from _quic_pair import CLIENT, LATENCY, SERVER, Pair, TrustingSecurity, security
from aioquic import tls
from aioquic.buffer import Buffer, BufferWriter
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection, QuicConnectionError, QuicReceiveContext
from aioquic.quic.events import ConnectionTerminated, HandshakeCompleted
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding

from rpcnet._net.quic.endpoint import CLOSE_UNAUTHENTICATED, CloseKind
from rpcnet._net.security.identity import Credentials
from rpcnet.config import RpcConfig

DAY = 86400.0
OTHER_SECRET = "Gq7_bYt2-VnXw5Zr9KdLm1"


@attrs.define(eq=False)
class RawClient:
    """An aioquic client for the pair's server: it presents the given credentials and sends data as early as it can."""

    pair: Pair
    certificate: Any = None
    private_key: Any = None
    chain: Sequence[x509.Certificate] = ()
    alpn: list[str] | None = attrs.field(factory=lambda: ["rpcnet/1"])
    ciphers: list[tls.CipherSuite] | None = None
    ticket: tls.SessionTicket | None = None
    tickets: list[tls.SessionTicket] = attrs.field(factory=list)
    events: list[object] = attrs.field(factory=list)
    connection: QuicConnection = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        configuration = QuicConfiguration(
            alpn_protocols=self.alpn,
            certificate=self.certificate,
            certificate_chain=list(self.chain),
            cipher_suites=self.ciphers,
            private_key=self.private_key,
            session_ticket=self.ticket,
            verify_mode=ssl.CERT_NONE,
        )
        self.connection = QuicConnection(configuration=configuration, session_ticket_handler=self.tickets.append)
        self.pair.ends[CLIENT] = self  # type: ignore[assignment]
        self.connection.connect(SERVER, self.pair.now)

    def run(self) -> RawClient:
        self.pair.run(8)
        return self

    @property
    def terminated(self) -> ConnectionTerminated:
        [event] = [event for event in self.events if isinstance(event, ConnectionTerminated)]
        return event

    def receive(self, data: bytes, source: object, now: float) -> None:
        self.connection.receive_datagram(data, source, now)
        while (event := self.connection.next_event()) is not None:
            self.events.append(event)
            if isinstance(event, HandshakeCompleted):
                self.connection.send_stream_data(0, b"evil", end_stream=True)

    def settle(self, now: float) -> None:
        while (event := self.connection.next_event()) is not None:
            self.events.append(event)

    def flush(self, now: float) -> int:
        return self.pair.ports[CLIENT].send(self.connection.datagrams_to_send(now))

    def next_timer(self) -> float | None:
        timer = self.connection.get_timer()
        return None if timer is None else max(timer, self.pair.now + 0.0001)

    def on_timer(self, now: float) -> None:
        timer = self.connection.get_timer()
        if timer is not None and timer <= now:
            self.connection.handle_timer(now)


def own() -> Credentials:
    return security().issue("mallory")


def assert_nothing_ran(pair: Pair) -> None:
    assert pair.accepted == []
    assert pair.server.statistics().established == 0
    assert pair.server.statistics().links == 0
    assert pair.server._routes == {}


def test_a_raw_client_with_valid_credentials_is_served() -> None:
    pair = Pair()
    good = own()
    RawClient(pair, good.certificate, good.private_key).run()
    [server] = pair.accepted
    assert server.log == [("ready", "mallory"), ("data", 0, b"evil", True)]


def test_a_client_without_a_certificate_is_rejected_before_any_handler_runs() -> None:
    pair = Pair()
    client = RawClient(pair).run()
    assert_nothing_ran(pair)
    assert pair.server.statistics().unauthenticated == 1
    assert client.terminated.error_code == CLOSE_UNAUTHENTICATED
    assert client.terminated.reason_phrase == "the peer sent no certificate"


def foreign_leaf() -> Credentials:
    return security(OTHER_SECRET).issue("mallory")


def leaf_of_another_cluster() -> Credentials:
    return security(cluster="other").issue("mallory")


def expired_leaf() -> Credentials:
    return security().issue("mallory", now=time.time() - 30 * DAY)


def leaf_of_the_future() -> Credentials:
    return security().issue("mallory", now=time.time() + 30 * DAY)


def self_signed() -> Credentials:
    key = Ed25519PrivateKey.generate()
    good = security().issue("mallory").certificate
    moment = dt.datetime.now(dt.UTC)
    builder = x509.CertificateBuilder(
        issuer_name=good.issuer,
        subject_name=good.subject,
        public_key=key.public_key(),
        serial_number=5,
        not_valid_before=moment - dt.timedelta(hours=1),
        not_valid_after=moment + dt.timedelta(hours=1),
        extensions=list(good.extensions),
    )
    return Credentials(builder.sign(key, None), key, 0.0)


def the_authority_itself() -> Credentials:
    secure = security()
    return Credentials(secure._authority, secure._ca, 0.0)


@pytest.mark.parametrize(
    ("forge", "why"),
    [
        (foreign_leaf, "was not issued for cluster 'rpcnet' with this secret"),
        (leaf_of_another_cluster, "was not issued for cluster 'rpcnet' with this secret"),
        (expired_leaf, "has expired"),
        (leaf_of_the_future, "is not valid yet"),
        (self_signed, "was not issued for cluster 'rpcnet' with this secret"),
        (the_authority_itself, "belongs to an authority"),
    ],
)
def test_a_client_with_an_invalid_certificate_is_rejected_with_the_reason(
    forge: Callable[[], Credentials], why: str
) -> None:
    pair = Pair()
    wrong = forge()
    client = RawClient(pair, wrong.certificate, wrong.private_key).run()
    assert_nothing_ran(pair)
    assert client.terminated.error_code == CLOSE_UNAUTHENTICATED
    assert client.terminated.frame_type is None
    assert why in client.terminated.reason_phrase


def test_a_client_whose_key_does_not_match_its_certificate_is_rejected() -> None:
    pair = Pair()
    stolen = own().certificate
    client = RawClient(pair, stolen, Ed25519PrivateKey.generate()).run()
    assert_nothing_ran(pair)
    assert pair.server.statistics().unauthenticated == 1
    assert client.terminated.error_code == 0x100 + tls.AlertDescription.decrypt_error


def test_a_certificate_chain_of_another_authority_is_rejected() -> None:
    pair = Pair()
    good = own()
    client = RawClient(pair, good.certificate, good.private_key, [security(OTHER_SECRET)._authority]).run()
    assert_nothing_ran(pair)
    assert "chain names another authority" in client.terminated.reason_phrase


def test_a_certificate_that_the_engine_cannot_parse_affects_only_its_own_connection() -> None:
    class Mangled:
        def public_bytes(self, encoding: Encoding) -> bytes:
            der = own().certificate.public_bytes(encoding)
            return der.replace(b"\xa0\x03\x02\x01\x02", b"\xa0\x03\x02\x01\x07", 1)  # X.509 version 8

    pair = Pair()
    RawClient(pair, Mangled(), own().private_key).run()
    assert_nothing_ran(pair)
    statistics = pair.server.statistics()
    assert statistics.engine_errors + statistics.unauthenticated == 1


def test_a_client_with_another_protocol_is_rejected() -> None:
    pair = Pair()
    good = own()
    client = RawClient(pair, good.certificate, good.private_key, alpn=["h3"]).run()
    assert_nothing_ran(pair)
    assert client.terminated.error_code == 0x100 + tls.AlertDescription.no_application_protocol


def test_a_client_without_a_protocol_name_is_rejected() -> None:
    pair = Pair()
    good = own()
    RawClient(pair, good.certificate, good.private_key, alpn=None).run()
    assert_nothing_ran(pair)
    seen = pair.server.statistics()
    assert seen.handshakes_failed + seen.garbage == 1  # the native engine may reject it with the first packet


def raw_ticket(pair: Pair) -> tls.SessionTicket:
    """Return a ticket that the server gave to a valid client, which has disconnected."""
    good = own()
    client = RawClient(pair, good.certificate, good.private_key).run()
    client.connection.close(0x100)
    pair.run(1)
    [server] = pair.accepted
    assert server.log == [("ready", "mallory"), ("data", 0, b"evil", True), ("closed", CloseKind.CLOSED)]
    pair.accepted.clear()
    [ticket] = client.tickets
    return ticket


def test_a_raw_client_with_its_own_ticket_keeps_its_identity() -> None:
    pair = Pair()
    RawClient(pair, ticket=raw_ticket(pair)).run()
    [server] = pair.accepted
    assert server.log == [("ready", "mallory"), ("data", 0, b"evil", True)]
    assert pair.server.statistics().resumed == 1


def without_its_secret(ticket: tls.SessionTicket) -> tls.SessionTicket:
    return dataclasses.replace(ticket, resumption_secret=os.urandom(len(ticket.resumption_secret)))


def under_another_name(ticket: tls.SessionTicket) -> tls.SessionTicket:
    return dataclasses.replace(ticket, ticket=os.urandom(64))


def without_a_name(ticket: tls.SessionTicket) -> tls.SessionTicket:
    return dataclasses.replace(ticket, ticket=b"")


@pytest.mark.medium
@pytest.mark.parametrize("spoil", [without_its_secret, under_another_name, without_a_name])
@pytest.mark.parametrize("early", [False, True])
def test_a_client_with_a_foreign_ticket_is_rejected_before_any_handler_runs(
    spoil: Callable[[tls.SessionTicket], tls.SessionTicket], early: bool
) -> None:
    pair = Pair(accepts_early=True)
    ticket = spoil(raw_ticket(pair))
    client = RawClient(pair, ticket=ticket if early else dataclasses.replace(ticket, max_early_data_size=None))
    if early:
        client.connection.send_stream_data(0, b"evil")
    client.run()
    assert pair.accepted == []
    statistics = pair.server.statistics()
    assert (statistics.established, statistics.resumed, statistics.early, statistics.links) == (1, 0, 0, 0)
    alerts = (
        tls.AlertDescription.handshake_failure,
        tls.AlertDescription.decrypt_error,
        tls.AlertDescription.decode_error,
    )
    assert client.terminated.error_code in (CLOSE_UNAUTHENTICATED, *(0x100 + alert for alert in alerts))


def test_a_ticket_used_with_another_cipher_never_changes_the_identity() -> None:
    pair = Pair()
    ticket = dataclasses.replace(raw_ticket(pair), cipher_suite=tls.CipherSuite.CHACHA20_POLY1305_SHA256)
    RawClient(pair, ticket=ticket).run()
    # Only the hash has to be the same (RFC 8446, 4.2.11).
    assert [recorder.log[0] for recorder in pair.accepted] == [("ready", "mallory")]


def test_a_ticket_for_another_hash_does_not_replace_a_certificate() -> None:
    pair = Pair()
    ticket = dataclasses.replace(raw_ticket(pair), cipher_suite=tls.CipherSuite.AES_256_GCM_SHA384)
    RawClient(pair, ticket=ticket).run()
    assert pair.accepted == []
    assert pair.server.statistics().resumed == 0


def test_a_server_that_chooses_another_cipher_rejects_the_ticket() -> None:
    pair = Pair()
    ticket = raw_ticket(pair)
    client = RawClient(pair, ticket=ticket, ciphers=[tls.CipherSuite.AES_256_GCM_SHA384]).run()
    assert pair.accepted == []
    assert pair.server.statistics().resumed == 0
    assert client.terminated.error_code == CLOSE_UNAUTHENTICATED


def test_the_client_is_told_why_the_server_rejected_it() -> None:
    pair = Pair(client_security=security(OTHER_SECRET))
    # the client must accept the server, so that the decision of the server counts
    pair.client._identity.security = TrustingSecurity(security(OTHER_SECRET))  # type: ignore[assignment]
    _, recorder = pair.dial()
    pair.run(1)
    assert_nothing_ran(pair)
    assert recorder.closed is not None
    assert recorder.closed.kind is CloseKind.UNAUTHENTICATED
    assert recorder.closed.by_peer
    assert recorder.closed.message == (
        "10.0.0.2:7946 refused this node: the peer's certificate was not issued for cluster 'rpcnet' with this secret"
    )


def test_the_client_rejects_a_server_with_another_secret() -> None:
    pair = Pair(server_security=security(OTHER_SECRET))
    link, recorder = pair.dial()
    pair.run(1)
    assert_nothing_ran(pair)
    assert recorder.kinds == ["closed"]
    assert recorder.closed is not None
    assert recorder.closed.kind is CloseKind.UNAUTHENTICATED
    assert not recorder.closed.by_peer
    assert link.peer_name is None


def test_the_client_rejects_a_server_with_another_name() -> None:
    pair = Pair()
    _, recorder = pair.dial(expected_name="c")
    pair.run(1)
    assert recorder.kinds == ["closed"]
    assert recorder.closed is not None
    assert recorder.closed.kind is CloseKind.UNAUTHENTICATED
    assert recorder.closed.message == "10.0.0.2:7946 is node 'b', not 'c'"
    assert_nothing_ran(pair)


def test_the_client_rejects_a_server_with_an_expired_certificate() -> None:
    pair = Pair()
    expired = security().issue("b", now=time.time() - 30 * DAY)
    pair.server._identity.credentials = attrs.evolve(expired, renew_after=float("inf"))
    _, recorder = pair.dial()
    pair.run(1)
    assert recorder.closed is not None
    assert recorder.closed.message == "the peer's certificate has expired"
    assert_nothing_ran(pair)


def test_a_known_certificate_is_rejected_once_it_has_expired() -> None:
    pair = Pair(config=RpcConfig(resumption=False))
    pair.connect()
    credentials = pair.server._identity.credentials
    assert credentials is not None
    pair.server._identity.credentials = attrs.evolve(credentials, renew_after=float("inf"))
    pair.client._identity.wall_clock = lambda: time.time() + 30 * DAY
    _, recorder = pair.dial()
    pair.run(1)
    assert recorder.closed is not None
    assert recorder.closed.message == "the peer's certificate has expired"
    assert len(pair.accepted) == 1


def test_a_renewed_certificate_is_used_for_new_connections_and_old_ones_stay_open() -> None:
    pair = Pair()
    link, first, _, _ = pair.connect()
    before = pair.client._identity.credentials
    assert before is not None
    pair.connect()
    assert pair.client._identity.credentials is before
    pair.client._identity.wall_clock = lambda: before.renew_after
    pair.connect()
    after = pair.client._identity.credentials
    assert after is not None
    assert after.certificate != before.certificate
    link.send(link.open_stream(), b"old connection")
    pair.run(0.1)
    assert pair.accepted[0].received == {0: b"old connection"}
    assert first.closed is None


@pytest.mark.parametrize("fast_sides", [("client", "server"), ("client",), ("server",)])
def test_certificates_from_a_fast_clock_are_replaced_when_the_clock_is_corrected(fast_sides: tuple[str, ...]) -> None:
    pair = Pair()
    identities = {"client": pair.client._identity, "server": pair.server._identity}
    for side, identity in identities.items():
        if side not in fast_sides:  # its certificate is from before the clocks went wrong
            identity.configuration(is_client=side == "client", max_datagram_bytes=1200)
        identity.wall_clock = lambda: time.time() + 3 * 3600
    pair.connect()
    pair.run(1)  # for the ticket
    for identity in identities.values():
        identity.wall_clock = time.time
    link, recorder = pair.dial(expected_name="b")  # as before, so that the ticket fits
    pair.run(1)
    assert recorder.closed is None
    assert link.is_ready


def test_a_small_correction_of_the_clock_keeps_the_certificate() -> None:
    pair = Pair()
    pair.connect()
    before = pair.client._identity.credentials
    pair.client._identity.wall_clock = lambda: time.time() - 5
    pair.connect()
    assert pair.client._identity.credentials is before


def test_handshakes_always_have_the_same_sizes() -> None:
    traces = set()
    for _ in range(5):
        pair = Pair()
        pair.connect()
        traces.add(tuple(pair.trace))
    assert len(traces) == 1


# --- private names of aioquic: assumptions that must remain true


@only_aioquic
def test_a_handshake_offers_a_single_key_share() -> None:
    sizes = []
    for groups in (None, [tls.Group.X25519]):
        context = tls.Context(is_client=True, certificate_verifier=lambda *_: None)
        context._supported_groups = groups or context._supported_groups
        buffers = {epoch: BufferWriter() for epoch in tls.Epoch}
        context.handle_message(b"", buffers)
        hello = tls.pull_client_hello(Buffer(data=bytes(buffers[tls.Epoch.INITIAL])))
        assert hello.key_share is not None
        sizes.append(len(hello.key_share))
    assert sizes[0] >= sizes[1] == 1
    link, _, server_link, _ = Pair().connect()
    assert link.engine.tls._supported_groups == server_link.engine.tls._supported_groups == [tls.Group.X25519]


def test_client_certificates_are_requested_only_through_the_private_aioquic_option() -> None:
    context = tls.Context(is_client=False, certificate_verifier=lambda *_: None, verify_mode=ssl.CERT_NONE)
    assert context._request_client_certificate is False


@only_aioquic
def test_the_fastest_cipher_is_chosen() -> None:
    link, _, _, _ = Pair().connect()
    schedule = link.engine.tls.key_schedule
    assert schedule is not None
    assert schedule.cipher_suite is tls.CipherSuite.AES_128_GCM_SHA256


@pytest.mark.medium
def test_streams_in_one_datagram_are_served_in_a_reproducible_order() -> None:
    noise = Random(1)
    junk: list[bytearray] = []
    logs = set()
    for _ in range(6):
        junk += [bytearray(noise.randrange(400)) for _ in range(500)]
        del junk[::3]  # so that objects have other memory addresses each time
        pair = Pair()
        link, _, _, server = pair.connect()
        streams = [link.open_stream() for _ in range(8)]
        for _ in range(4):
            for stream in streams:
                link.send(stream, b"some")
            pair.run(0.1)
        logs.add(tuple(server.log))
    assert len(logs) == 1


@only_aioquic
def test_the_memory_of_a_connection_in_handshake_is_limited() -> None:
    pair = Pair()
    link, _ = pair.dial()
    frame = BufferWriter()
    for number in (40_000, 8):
        frame.push_uint_var(number)
    frame.push_bytes(bytes(8))
    frame = Buffer(data=bytes(frame))
    context = QuicReceiveContext(
        epoch=tls.Epoch.INITIAL,
        host_cid=b"",
        network_path=link.engine._network_paths[0],
        quic_logger_frames=None,
        time=0.0,
        version=1,
    )
    with pytest.raises(QuicConnectionError, match="too long"):
        link.engine._handle_crypto_frame(context, 6, frame)


def test_the_handshake_memory_limit_is_enforced_by_aioquic() -> None:
    pair = Pair()
    client = RawClient(pair)
    stream = client.connection._crypto_streams[tls.Epoch.INITIAL]
    stream.sender._pending.subtract(0, 1)  # a gap, so that everything behind it must be buffered
    stream.sender.write(os.urandom(40_000))
    client.run()
    assert_nothing_ran(pair)
    assert client.terminated.error_code == 0x0D  # CRYPTO_BUFFER_EXCEEDED


def test_a_close_by_the_peer_is_reported_immediately() -> None:
    pair = Pair()
    link, _, server_link, _ = pair.connect()
    link.close(0x100, "x")
    pair.client.flush(pair.now)
    pair.run(LATENCY * 1.01)
    assert server_link.engine.ended is not None
    assert server_link.engine.ended.by_peer


@only_aioquic
def test_new_connection_ids_are_routed_before_the_peer_can_use_them() -> None:
    pair = Pair()
    link, _, server_link, server = pair.connect()
    issued = set(server_link.engine.connection_ids)
    assert len(issued) == 8
    assert issued <= set(pair.server._routes)
    pair.run(0.1)
    link.engine.change_connection_id()
    link.send(link.open_stream(), b"by another name")
    pair.run(0.5)
    assert server.received == {0: b"by another name"}
    assert len(issued - set(pair.server._routes)) == 1
    assert set(server_link.engine.connection_ids) <= set(pair.server._routes)


@pytest.mark.slow
def test_a_hundred_rejected_clients_leave_nothing_behind() -> None:
    pair = Pair(config=RpcConfig(max_unauthenticated=8))
    for _ in range(100):
        RawClient(pair)
        pair.run(0.02)
    pair.run(10)
    assert_nothing_ran(pair)
    assert pair.server.statistics().unauthenticated == 100
