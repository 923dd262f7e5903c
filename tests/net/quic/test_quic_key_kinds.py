"""Every key and certificate that ``Security.files`` accepts works with both engines, on both sides."""

from __future__ import annotations

import base64
import functools
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import attrs
import pytest
from _quic_engines import ENGINES, pytest_generate_tests, quic_engine  # noqa: F401
from _quic_pair import SERVER, Pair, TrustingSecurity
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

import rpcnet
from _pki import Files, make_key, root
from rpcnet._net.quic.endpoint import CloseKind
from rpcnet._net.security.identity import Security
from rpcnet._net.security.signatures import is_signed, sign
from rpcnet.errors import SecurityError

TOP = root()
EXTENSIONS = "keyUsage=critical,digitalSignature\nextendedKeyUsage=serverAuth,clientAuth\n"


@functools.cache
def rsa_key(bits: int, exponent: int = 65537) -> rsa.RSAPrivateKey:
    return rsa.generate_private_key(exponent, bits)


def files(folder: Path, name: str, **about: object) -> Files:
    return Files(folder / name).write(ca=TOP.pem, leaf=TOP.leaf(name, **about))


def connect_twice(a: Security, b: Security, server_engine: str) -> None:
    pair = Pair(client_security=a, server_security=b, engines={SERVER: server_engine})
    for _ in range(2):
        _, client, _, server = pair.connect()
        assert (client.log, server.log) == ([("ready", "b")], [("ready", "a")])
    assert pair.server.statistics().resumed == 1


@pytest.mark.slow
@pytest.mark.parametrize("server_engine", ENGINES)
@pytest.mark.parametrize(("bits", "exponent"), [(2048, 3), pytest.param(2560, 65537, marks=pytest.mark.slow)])
def test_unusual_rsa_keys_work(tmp_path: Path, server_engine: str, bits: int, exponent: int) -> None:
    a, b = (files(tmp_path, name, key=rsa_key(bits, exponent)).security() for name in "ab")
    connect_twice(a, b, server_engine)


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")
@pytest.mark.parametrize("server_engine", ENGINES)
@pytest.mark.parametrize(
    ("key", "extension"),
    [("rsa-pss -pkeyopt rsa_keygen_bits:2048", ""), ("ed25519", "certificatePolicies=critical,1.2.3.4")],
)
def test_unusual_certificates_of_openssl_work(tmp_path: Path, server_engine: str, key: str, extension: str) -> None:
    (tmp_path / "ca.pem").write_bytes(TOP.pem)
    (tmp_path / "ca.key").write_bytes(TOP.own.key_pem())
    ends = []
    for name in "ab":
        (tmp_path / "ext").write_text(f"{EXTENSIONS}subjectAltName=URI:rpcnet://prod/{name}\n{extension}")
        for command in (
            f"req -new -newkey {key} -nodes -keyout {name}.key -subj /CN={name} -out csr",
            f"x509 -req -in csr -CA ca.pem -CAkey ca.key -set_serial 1 -extfile ext -out {name}.pem",
        ):
            subprocess.run(["openssl", *command.split()], cwd=tmp_path, check=True, capture_output=True)
        ends.append(Security.files(ca=tmp_path / "ca.pem", cert=tmp_path / f"{name}.pem", key=tmp_path / f"{name}.key"))
    connect_twice(*ends, server_engine)


@pytest.mark.quick  # so that it runs with cryptography 44, which keeps the form of the file
@pytest.mark.parametrize("form", ["without", "compressed"])
def test_an_ecdsa_key_works_whatever_its_file_says_about_the_public_key(tmp_path: Path, form: str) -> None:
    key = make_key("p256")
    # ECPrivateKey of RFC 5915, as `openssl ec` writes it with -no_public or -conv_form compressed
    fields = bytes.fromhex(f"020101 0420{key.private_numbers().private_value:064x} a00a06082a8648ce3d030107")
    if form == "compressed":
        fields += bytes.fromhex("a124032200") + key.public_key().public_bytes(
            Encoding.X962, PublicFormat.CompressedPoint
        )
    content = base64.encodebytes(bytes([0x30, len(fields)]) + fields)
    a, b = (files(tmp_path, name, key=key) for name in "ab")
    for one in (a, b):
        one.put(one.key, b"-----BEGIN EC PRIVATE KEY-----\n" + content + b"-----END EC PRIVATE KEY-----\n")
    connect_twice(a.security(), b.security(), "aioquic")


@pytest.mark.slow
def test_a_key_that_is_loaded_later_works_too(tmp_path: Path) -> None:
    a, b = files(tmp_path, "a"), files(tmp_path, "b")
    pair = Pair(client_security=a.security(), server_security=b.security())
    pair.connect()
    renewed = TOP.leaf("b", key=rsa_key(2560))
    b.write(leaf=renewed)
    pair.run(2)
    link, _, _, _ = pair.connect()
    assert link.engine.peer_chain[0] == renewed.certificate.public_bytes(Encoding.DER)


@rpcnet.service
class Keeper:
    call: rpcnet.ServerCall

    @rpcnet.rpc
    async def keep_call(self) -> None:
        self.call = rpcnet.current_call()


async def test_other_threads_can_ask_for_peers_and_statistics_while_python_signs(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    quic_engine: str,  # noqa: F811
) -> None:
    if quic_engine == "aioquic":
        pytest.skip("aioquic makes all signatures itself")
    a, b = files(tmp_path, "a").security(), files(tmp_path, "b", key=rsa_key(2048, 3)).security()
    keeper, asked = Keeper(), []

    def sign_slowly(key: rsa.RSAPrivateKey, message: bytes) -> tuple[int, bytes]:
        with ThreadPoolExecutor() as threads:
            asked.extend([threads.submit(lambda: keeper.call.peer), threads.submit(server.statistics)])
        return sign(key, message)

    async with rpcnet.Server([keeper], security=b) as server, rpcnet.connect(server.address, security=a) as first:
        await first.stub(Keeper).keep_call()
        call, peer = keeper.call, keeper.call.peer
        monkeypatch.setattr("rpcnet._net.quic.native_endpoint.sign", sign_slowly)
        async with rpcnet.connect(server.address, security=a) as second:
            await second.stub(Keeper).keep_call()
    assert asked[0].result() == peer
    assert asked[1].result().quic.established == 1
    assert call.peer == peer  # even after the end of the connection


@attrs.define
class StolenCertificate(TrustingSecurity):
    """Presents a valid certificate without having its key."""

    def check_name(self, name: str) -> None:
        pass

    def issue(self, name, now=None):
        return attrs.evolve(self.real.issue(name, now), private_key=rsa_key(2560, 3))


@pytest.mark.slow
@pytest.mark.parametrize("side", ["client", "server"])
def test_a_peer_without_the_unusual_key_of_its_certificate_is_rejected(tmp_path: Path, side: str) -> None:
    a, b = (files(tmp_path, name, key=rsa_key(2560)).security() for name in "ab")
    a, b = (StolenCertificate(a), b) if side == "client" else (a, StolenCertificate(b))
    pair = Pair(client_security=a, server_security=b)
    _, client = pair.dial()
    pair.run(1)
    assert client.closed.kind is CloseKind.UNAUTHENTICATED
    assert pair.accepted == []
    assert side == "client" or "ready" not in client.kinds


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["ed25519", "p256", "p384", "rsa2048"])
def test_a_signature_is_accepted_only_with_its_key_scheme_and_message(kind: str) -> None:
    leaf = TOP.leaf(kind=kind)
    certificate = leaf.certificate.public_bytes(Encoding.DER)
    scheme, signature = sign(leaf.key, b"message")
    schemes = [0x0401, 0x0403, 0x0503, 0x0804, 0x0805, 0x0807, 0]
    assert [one for one in schemes if is_signed(certificate, one, b"message", signature)] == [scheme]
    assert not is_signed(certificate, scheme, b"another", signature)
    assert not is_signed(certificate, scheme, b"message", b"")
    assert not is_signed(certificate[:-1], scheme, b"message", signature)


def test_a_signature_of_a_weak_key_is_not_accepted() -> None:
    leaf = TOP.leaf(key=make_key("rsa1024"))
    scheme, signature = sign(leaf.key, b"message")
    assert not is_signed(leaf.certificate.public_bytes(Encoding.DER), scheme, b"message", signature)


def test_credentials_are_tried_when_they_are_loaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rpcnet._net.security.signatures.sign", lambda _key, message: sign(make_key(), message))
    with pytest.raises(SecurityError, match=r"key\.pem: its signatures cannot be verified"):
        files(tmp_path, "a").security()
