"""A reader of the protocol page can derive the keys of a cluster, and decrypt its membership datagrams."""

from __future__ import annotations

import hashlib
import re

import pytest
from _examples import ROOT, tables_of
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

import rpcnet
from rpcnet._core.membership import message_codec
from rpcnet._net.security.sealing import Sealer

pytestmark = pytest.mark.quick

PAGE = ROOT / "docs" / "protocol.md"
SECRET = "kq3V9zXw1bN7tR5mYc8LdF2hJ6sPa0GeUoIiTnBvCxA"
SECURITY = rpcnet.Security.shared_secret(SECRET, cluster="shop")


def code(cell: str) -> bytes:
    """Return the first text between backticks."""
    text: str = re.findall(r"`([^`]+)`", cell)[0]
    return text.encode()


def derived_keys() -> list[bytes]:
    """Return the gossip key and the authority's key."""
    infos = [code(row[1]) for row in tables_of(PAGE, "Certificates from a shared secret") if len(row) == 2]
    return [HKDF(hashes.SHA256(), 32, b"shop", info).derive(SECRET.encode()) for info in infos]


def test_the_derived_authority_has_signed_the_certificate_of_a_node() -> None:
    _, key = derived_keys()
    certificate = SECURITY.issue("a").certificate
    Ed25519PrivateKey.from_private_bytes(key).public_key().verify(
        certificate.signature, certificate.tbs_certificate_bytes
    )


def test_a_membership_datagram_can_be_decrypted_as_described() -> None:
    gossip_key, _ = derived_keys()
    rest = datagram = Sealer("shop", SECURITY.gossip_keys, b"any salt").seal(b"a message")
    rows, fields = tables_of(PAGE, "Membership encryption"), []
    for _, size, _ in rows:
        fields.append(rest[: int(size)])
        rest = rest[int(size) :]
    kind, key_id, cluster, salt, counter = fields
    assert kind[0] == int(code(rows[0][2]), 16)
    assert key_id == hashlib.blake2b(gossip_key, digest_size=1, person=code(rows[1][2])).digest()
    assert cluster == hashlib.blake2b(b"shop", digest_size=4, person=code(rows[2][2])).digest()
    key = HKDF(hashes.SHA256(), 16, salt, b"rpcnet membership datagram v1 " + cluster).derive(gossip_key)
    assert AESGCM(key).decrypt(bytes(6) + counter, rest, datagram.removesuffix(rest)) == b"a message"


def test_every_kind_of_membership_message_is_listed() -> None:
    heads = {code(row[1]).decode(): int(row[0]) for row in tables_of(PAGE, "Membership messages") if len(row) == 4}
    assert sorted(heads.values()) == list(range(1, len(message_codec.KINDS)))
    assert heads == {name: getattr(message_codec, f"_{name}") for name in heads}
