from __future__ import annotations

import hashlib
import itertools
import subprocess
import sys
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rpcnet._core.keys.keyring import MAX_KEYS, GossipKey, KeyInfo, KeyRing
from rpcnet.errors import SecurityError

pytestmark = pytest.mark.quick


def secret(seed: int) -> bytes:
    return bytes((seed * 7 + index * 13) % 256 for index in range(32))


def clashing_keys() -> tuple[GossipKey, GossipKey]:
    known: dict[int, GossipKey] = {}
    for seed in itertools.count():
        key = GossipKey.of(secret(seed))
        if key.key_id in known:
            return known[key.key_id], key
        known[key.key_id] = key
    raise AssertionError("never")


A, B, C, D = (GossipKey(index, secret(index)) for index in (1, 2, 3, 4))


def test_the_first_key_is_in_use() -> None:
    assert KeyRing((A, B)).in_use == A


def test_an_installed_key_is_not_in_use_yet() -> None:
    ring = KeyRing((A,)).install(B)
    assert ring.keys == (A, B)
    assert ring.in_use == A
    assert ring.get(2) == B
    assert ring.get(3) is None


def test_using_a_key_keeps_the_others() -> None:
    assert KeyRing((A, B, C)).use(3).keys == (C, A, B)


def test_a_removed_key_is_gone() -> None:
    assert KeyRing((A, B, C)).remove(2).keys == (A, C)


def test_repeated_commands_change_nothing() -> None:
    ring = KeyRing((A, B))
    assert ring.install(B) is ring
    assert ring.install(A) is ring
    assert ring.use(1) is ring
    assert ring.remove(3) is ring


def test_a_known_secret_is_not_installed_twice() -> None:
    ring = KeyRing((A,))
    assert ring.install(GossipKey(9, A.secret)) is ring


def test_the_key_in_use_cannot_be_removed() -> None:
    with pytest.raises(SecurityError, match="the id 1 is in use; use another one first"):
        KeyRing((A, B)).remove(1)


def test_an_unknown_key_cannot_be_used() -> None:
    with pytest.raises(SecurityError, match="no key has the id 7, only 1, 2; install it first"):
        KeyRing((A, B)).use(7)


def test_a_fourth_key_is_rejected() -> None:
    ring = KeyRing((A, B, C))
    assert len(ring.keys) == MAX_KEYS
    with pytest.raises(SecurityError, match="at most 3 keys, not 4; remove one"):
        ring.install(D)


def test_a_key_with_a_duplicate_id_is_rejected_with_both_fingerprints() -> None:
    one, other = clashing_keys()
    assert one.secret != other.secret
    with pytest.raises(SecurityError, match="make another key") as caught:
        KeyRing((one, other))
    assert one.fingerprint in str(caught.value)
    assert other.fingerprint in str(caught.value)
    with pytest.raises(SecurityError, match="make another key"):
        KeyRing((A, one, other))


def test_a_key_whose_id_is_taken_is_installed_once_as_a_substitute() -> None:
    one, other = clashing_keys()
    ring = KeyRing((one,)).install(other)
    substitute = ring.find(other)
    assert ring.keys == (one, substitute)
    assert substitute.secret not in (one.secret, other.secret)
    assert substitute == GossipKey.of(substitute.secret)  # what a node of any release makes of it
    assert ring.install(other) is ring
    rotated = ring.use(substitute.key_id).remove(one.key_id)
    assert rotated.install(other) is rotated


def test_a_key_fits_even_if_the_id_of_its_first_substitute_is_taken_too() -> None:
    key, first, second = GossipKey.of(secret(5)).variants()
    ring = KeyRing((GossipKey(key.key_id, A.secret), GossipKey(first.key_id, B.secret)))
    assert ring.install(key).keys[-1] == second


def test_every_key_has_variants_with_different_ids() -> None:
    for seed in range(600):  # enough for substitutes that collide with each other
        key = GossipKey.of(Random(seed).randbytes(32))
        assert key.variants()[0] is key
        assert len({variant.key_id for variant in key.variants()}) == MAX_KEYS


def test_substitutes_are_derived_as_the_protocol_says() -> None:
    key = GossipKey.of(secret(5))
    expected = hashlib.blake2b(key=key.secret, digest_size=32, person=b"rpcnet key subst").digest()
    assert key.variants()[1].secret == expected


@pytest.mark.parametrize(("keys", "why"), [((), "needs a key"), ((GossipKey(256, secret(1)),), "one byte, not 256")])
def test_invalid_rings_are_rejected(keys: tuple[GossipKey, ...], why: str) -> None:
    with pytest.raises(SecurityError, match=why):
        KeyRing(keys)


@pytest.mark.parametrize("wrong", [b"", b"x" * 32, secret(1)[:31], secret(1) + b"x"])
def test_a_key_needs_32_random_bytes(wrong: bytes) -> None:
    with pytest.raises(SecurityError, match="32 random bytes"):
        GossipKey.of(wrong)


@pytest.mark.medium
def test_id_and_fingerprint_depend_only_on_the_secret() -> None:
    key = GossipKey.of(secret(5))
    code = (
        "from rpcnet._core.keys.keyring import GossipKey; import sys; "
        "key = GossipKey.of(bytes.fromhex(sys.argv[1])); print(key.key_id, key.fingerprint)"
    )
    there = subprocess.run([sys.executable, "-c", code, key.secret.hex()], capture_output=True, text=True, check=True)
    assert there.stdout.split() == [str(key.key_id), key.fingerprint]
    assert GossipKey.of(secret(6)).fingerprint != key.fingerprint


def test_a_listing_contains_ids_and_fingerprints_but_no_secret() -> None:
    ring = KeyRing((A, B)).use(2)
    assert ring.list() == (KeyInfo(2, B.fingerprint, is_in_use=True), KeyInfo(1, A.fingerprint, is_in_use=False))
    shown = repr(ring) + repr(ring.list()) + str(A)
    assert A.secret.hex() not in shown
    assert repr(A.secret)[2:-1] not in shown


@given(st.lists(st.tuples(st.sampled_from(["install", "use", "remove"]), st.sampled_from([A, B, C, D])), max_size=20))
def test_a_ring_stays_valid_after_any_operations(orders: list[tuple[str, GossipKey]]) -> None:
    ring = KeyRing((A,))
    for order, key in orders:
        before = ring
        try:
            ring = ring.install(key) if order == "install" else getattr(ring, order)(key.key_id)
        except SecurityError:
            ring = before
        assert 1 <= len(ring.keys) <= MAX_KEYS
        assert len({known.key_id for known in ring.keys}) == len(ring.keys)
        assert [info.is_in_use for info in ring.list()].count(True) == 1
        if order != "use":
            assert ring.in_use == before.in_use
