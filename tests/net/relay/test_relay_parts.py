"""The addresses of relays, the way to them, and the parsers."""

from __future__ import annotations

import os
import random
import re
import ssl
from contextlib import ExitStack, closing
from pathlib import Path

import attrs
import pytest
import trio
from _decoders import mutate
from _relay_fuzz import RELAY_DECODERS
from _relayed import PATIENCE, SECURITY, Echo, Forwarder, connect_cluster, listening, node, relay_of
from cryptography import x509

import rpcnet
from _pki import Files, Issued, hash_for, make_key, moment, subject
from rpcnet._net.addresses import parse_address
from rpcnet._net.relay import dialling, urls
from rpcnet._net.relay.dialling import proxy_for
from rpcnet._net.relay.frames import TunnelError
from rpcnet._net.relay.server import RelayLimits
from rpcnet._net.relay.urls import check_relay
from rpcnet.cli.relay import _Options
from rpcnet.ext.prometheus._relay import RELAY


@pytest.fixture(autouse=True)
def no_proxy_of_this_machine(monkeypatch):
    for name in list(os.environ):
        if name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("ws://localhost:7947", (("localhost", 7947), False, "localhost:7947", "/")),
        ("WSS://relay.test/shop?x=1", (("relay.test", 443), True, "relay.test", "/shop?x=1")),
        ("ws://[::1]", (("::1", 80), False, "[::1]", "/")),
    ],
)
def test_the_parts_of_an_address(text, parts):
    url = check_relay("seeds", text)
    assert (url.address, url.has_tls, url.authority, url.target) == parts


@pytest.mark.parametrize(
    "text",
    [
        "ws://",
        "ws://a..b",
        "ws://a:0",
        "ws://a:99999",
        "ws://0.0.0.0:1",
        "ws://a/b c",
        "ws://a/\r\nX: y",
        "ws://u:hidden@a",
    ],
)
def test_an_invalid_address_is_rejected(text):
    for opened in (lambda: rpcnet.connect(text)), (lambda: rpcnet.connect_cluster([text])):
        with pytest.raises(rpcnet.ConfigError) as caught:
            opened()
        assert "hidden" not in str(caught.value)


def test_the_manual_has_every_metric_and_the_command_has_the_default_limits():
    manual = (Path(__file__).parents[3] / "docs" / "reference" / "metrics.md").read_text(encoding="utf-8")
    assert re.findall(r"^\| `(rpcnet_relay_\w+)`", manual, re.MULTILINE) == [metric.name for metric in RELAY]
    assert attrs.asdict(RelayLimits()).items() <= attrs.asdict(_Options()).items()


def test_a_missing_library_is_named(monkeypatch):
    monkeypatch.setattr(urls, "find_spec", lambda _: None)
    with pytest.raises(rpcnet.ConfigError, match="pip install wsproto"):
        rpcnet.connect("ws://localhost:7947")


@pytest.mark.parametrize(
    ("host", "no_proxy", "is_used"),
    [
        ("relay.test", "", True),
        ("relay.test", "other.test, 10.0.0.0/8", True),
        ("relay.test", "other.test, .test", False),
        ("relay.test", "relay.test:443", False),
        ("relay.test", "*", False),
        ("relay.test", "localhost, *", False),
        ("relay.corp.test", "localhost, *.corp.test", False),
        ("relay.corp.test", "*.CORP.test:443", False),
        ("relay.othercorp.test", "*.corp.test", True),
        ("10.1.2.3", "localhost,10.0.0.0/8", False),
        ("localhost", "", False),
        ("::1", "", False),
    ],
)
def test_when_the_proxy_is_used(host, no_proxy, is_used, monkeypatch):
    monkeypatch.setenv("HTTPS_PROXY", "proxy.test:3128")
    monkeypatch.setenv("NO_PROXY", no_proxy)
    proxy, header = proxy_for((host, 443))
    assert (proxy, header.reveal()) == (("proxy.test", 3128) if is_used else None, "")


@pytest.mark.parametrize(
    "proxy",
    [
        "socks5://me:hidden@proxy.test",
        "http://me:hidden@proxy.test:port",
        "http://me:p@hidden/word@proxy.test",
        "http://hidden:123#4@proxy.test",
        "hidden:?@proxy.test",
    ],
)
def test_an_unusable_proxy_is_reported_without_its_password(proxy, monkeypatch):
    monkeypatch.setenv("https_proxy", proxy)
    with pytest.raises(TunnelError, match="HTTPS_PROXY must be like") as caught:
        proxy_for(("relay.test", 443))
    assert "hidden" not in str(caught.value)


@pytest.mark.parametrize(("user", "encoded"), [("me:%ff", "bWU6/w=="), (":token", "OnRva2Vu"), ("me", "bWU6")])
def test_the_credentials_for_a_proxy_are_sent_byte_for_byte(user, encoded, monkeypatch):
    monkeypatch.setenv("HTTPS_PROXY", f"http://{user}@proxy.test")
    proxy, header = proxy_for(("relay.test", 443))
    assert (proxy, header.reveal()) == (("proxy.test", 80), f"Proxy-Authorization: Basic {encoded}\r\n")


@pytest.mark.medium
async def test_a_proxy_gets_the_name_of_the_relay_and_the_password(monkeypatch):
    async def proxy(stream):
        request = await stream.receive_some()
        assert request.startswith(b"CONNECT relay.test:80 HTTP/1.1\r\n")
        if b"Proxy-Authorization: Basic bWU6cEBzcw==\r\n" in request:
            await stream.send_all(b"HTTP/1.0 200 Connection established\r\n\r\n")
            await Forwarder(url).serve(stream)
        else:
            await stream.send_all(b"HTTP/1.1 407 Who are you\r\n\r\n")

    async with node("a") as a, relay_of(a) as (_, url), listening(proxy) as proxy_url:
        monkeypatch.setenv("HTTPS_PROXY", proxy_url.replace("ws://", "http://me:p%40ss@"))
        async with connect_cluster("ws://relay.test") as client:
            assert await client.stub(Echo).echo(b"") == ("a", b"")
        monkeypatch.setenv("HTTPS_PROXY", proxy_url.replace("ws://", "http://"))
        with pytest.raises(rpcnet.JoinError, match=r"ws://relay.test: the proxy 127.* HTTP status 407"):
            async with connect_cluster("ws://relay.test"):
                pass


def certificate_of_localhost(folder):
    key = make_key("p256")
    builder = x509.CertificateBuilder(
        subject("localhost"), subject("localhost"), key.public_key(), 1, moment(0), moment(2**31)
    ).add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
    return Files(folder).write(leaf=Issued(builder.sign(key, hash_for(key)), key))


@pytest.mark.slow
async def test_tls_is_verified_by_authority_and_name(tmp_path, monkeypatch):
    files = certificate_of_localhost(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)

    async def ingress(stream):
        await Forwarder(url).serve(trio.SSLStream(stream, context, server_side=True, https_compatible=True))

    async with node("a") as a, relay_of(a) as (_, url), listening(ingress) as plain:
        by_name, by_ip = plain.replace("ws://127.0.0.1", "wss://localhost"), plain.replace("ws:", "wss:")
        with pytest.raises(rpcnet.JoinError, match=r"certificate for TLS is not valid: self.signed"):
            async with connect_cluster(by_name):
                pass
        monkeypatch.setenv("SSL_CERT_FILE", str(files.cert))
        with pytest.raises(rpcnet.JoinError, match="certificate for TLS is not valid: IP address mismatch"):
            async with connect_cluster(by_ip):
                pass
        with pytest.raises(rpcnet.JoinError, match="perhaps because it expects ws://"):
            async with connect_cluster(url.replace("ws:", "wss:")):
                pass
        async with connect_cluster(by_name) as client:
            data = os.urandom(300_000)
            assert await client.stub(Echo).echo(data) == ("a", data)


@pytest.mark.parametrize(
    ("answer", "why"),
    [
        (b"HTTP/1.1 301 Moved\r\nLocation: /\r\n\r\n", "HTTP status 301: it redirects"),
        (b"HTTP/1.1 401 Unauthorized\r\n\r\n", "HTTP status 401: .* requires authentication"),
        (b"HTTP/1.1 404 Not Found\r\n\r\n", "HTTP status 404: .* path"),
        (b"HTTP/1.1 200 OK\r\n\r\n", "HTTP status 200: it is not a relay"),
        (b"HTTP/1.1 101 Switching\r\n\r\n", "it does not accept a WebSocket"),
        (b"SSH-2.0\r\n\r\n", "it does not answer in HTTP"),
        (b"", "it has closed the connection"),
    ],
)
async def test_another_kind_of_server_is_recognised(answer, why):
    async def serve(stream):
        await stream.receive_some()
        await stream.send_all(answer)

    async with listening(serve) as url:
        with pytest.raises(TunnelError, match=why):
            await dialling.open_tunnel(check_relay("url", url), SECURITY, "client", dialling.RealEnvironment())


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("decoder", RELAY_DECODERS.values(), ids=RELAY_DECODERS)
def test_mutated_input_raises_only_the_documented_errors(decoder, seed):
    rng = random.Random(seed)
    for valid in decoder.seeds:
        decoder.read(valid)
        for _ in range(150):
            changes = [
                (rng.randrange(len(valid)), size := rng.randrange(4), rng.randbytes(rng.choice([size, size, 0, 9])))
                for _ in range(rng.randrange(1, 4))
            ]
            decoder.survive(mutate(valid, changes))


@pytest.mark.parametrize("seed", range(3))
async def test_datagrams_that_are_sent_in_runs_arrive_one_by_one(seed):
    rng, environment = random.Random(seed), dialling.RealEnvironment()
    with ExitStack() as stack:
        sender, *receivers = [stack.enter_context(closing(await environment.bind("127.0.0.1:0"))) for _ in range(3)]
        for _ in range(20):
            sent = [
                (rng.randbytes(size), receiver)
                for receiver, size in [(rng.choice(receivers), rng.choice([1, 700, 1200])) for _ in range(3)]
                for _ in range(rng.choice([1, 2, 3, 70 if size == 1 else 20]))
            ][:80]
            sender.send_in_runs([(data, parse_address(receiver.local_address)) for data, receiver in sent])
            for data, receiver in sent:
                with trio.fail_after(PATIENCE):
                    while (got := receiver.receive()) is None:
                        await receiver.wait_readable()
                assert got[0] == data
