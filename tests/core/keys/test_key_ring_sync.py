"""How nodes come to have the same key ring, without a network."""

from __future__ import annotations

from contextlib import suppress
from random import Random

import attrs
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rpcnet._core.keys.key_ring_sync import MAX_CHANGES, KeyRingSync, RingVersion, carries_keys, is_note, print_of
from rpcnet._core.keys.keyring import GossipKey, KeyRing
from rpcnet._core.membership.messages import MessageError
from rpcnet.errors import SecurityError


def key(number: int) -> GossipKey:
    return GossipKey.of(Random(number).randbytes(32))


FIRST, SECOND, THIRD, FOREIGN = (key(number) for number in range(4))


@attrs.define
class Holder:
    """Has a ring and seals nothing."""

    ring: KeyRing

    def adopt(self, ring: KeyRing) -> bool:
        before, self.ring = self.ring, ring
        return ring != before


class Member(KeyRingSync):
    """A KeyRingSync that knows the name of its node."""

    def __init__(self, name: str, *keys: GossipKey, cluster: str = "prod") -> None:
        super().__init__(Holder(KeyRing(keys or (FIRST,))), cluster, name)
        self.name = name


def compare(asker: Member, answerer: Member) -> list[bytes]:
    """Let one node compare rings with another, and return what they sent."""
    sent: list[bytes] = []
    note: bytes | None = asker.ask()
    while note is not None:
        answer = answerer.answer(note, asker.name)
        sent += [note, answer]
        note = asker.handle_answer(answer, answerer.name)
    return sent


def test_a_note_with_keys_is_recognized() -> None:
    a, b = Member("a"), Member("b")
    a.change(a.ring.install(SECOND))
    assert [carries_keys(note) for note in (*compare(a, b), b"")] == [False, False, True, False, False]


def test_equal_rings_take_one_round_and_send_no_keys() -> None:
    a, b = Member("a"), Member("b")
    sent = compare(a, b)
    assert len(sent) == 2
    assert all(is_note(note) and FIRST.secret not in note for note in sent)


def test_the_asking_node_adopts_a_newer_ring() -> None:
    a, b = Member("a"), Member("b")
    assert b.change(b.ring.install(SECOND))
    assert len(compare(a, b)) == 2
    assert (a.ring, a.version) == (b.ring, b.version)


def test_a_listing_contains_the_number_of_changes_but_no_secret() -> None:
    ring_sync = Member("a")
    ring_sync.change(ring_sync.ring.install(SECOND))
    assert ring_sync.listing().changes == 1
    assert [entry.key_id for entry in ring_sync.listing().keys] == [one.key_id for one in ring_sync.ring.keys]
    assert FIRST.secret.hex() not in repr(ring_sync.listing())


def test_the_asking_node_sends_its_newer_ring() -> None:
    a, b = Member("a"), Member("b")
    a.change(a.ring.install(SECOND))
    assert len(compare(a, b)) == 4
    assert (a.ring, a.version) == (b.ring, b.version)


def test_an_unchanged_ring_is_never_newer() -> None:
    a = Member("a")
    assert not a.change(a.ring.install(FIRST))
    assert a.version.changes == 0


def test_the_same_ring_wins_on_both_sides_after_equally_many_changes() -> None:
    for ask in (0, 1):
        pair = Member("a"), Member("b")
        pair[0].change(pair[0].ring.install(SECOND))
        pair[1].change(pair[1].ring.install(THIRD))
        winner = max(pair, key=lambda member: member.version).ring
        compare(pair[ask], pair[1 - ask])
        assert [member.ring for member in pair] == [winner, winner]


def test_unchanged_rings_are_left_alone() -> None:
    a, b = Member("a", FIRST), Member("b", FIRST, SECOND)
    assert not a.should_compare(b.version)
    compare(a, b)
    assert a.ring.keys == (FIRST,)
    assert b.ring.keys == (FIRST, SECOND)


def test_a_node_with_only_a_removed_key_gets_the_ring() -> None:
    a, b = Member("a"), Member("b")
    b.change(b.ring.install(SECOND).use(SECOND.key_id).remove(FIRST.key_id))
    compare(a, b)
    assert a.ring.keys == (SECOND,)


def test_initial_keys_always_serve_as_proof() -> None:
    a, b = Member("a"), Member("b")
    for number in range(100, 130):
        b.change(KeyRing((key(number),)))
    assert len(list(b._known())) == 3 + 9  # the first key with two substitutes, and the latest ones
    compare(a, b)
    assert a.ring == b.ring


def test_a_node_without_any_key_neither_gets_nor_gives_keys() -> None:
    a, stranger = Member("a"), Member("stranger", FOREIGN)
    a.change(a.ring.install(SECOND))
    answer = a.answer(stranger.ask(), "stranger")
    assert not any(known.secret in answer for known in a.ring.keys)
    with pytest.raises(SecurityError, match="a has another key ring, and none of the keys"):
        stranger.handle_answer(answer, "a")
    for _ in range(5):
        stranger.change(KeyRing((key(stranger.version.changes + 50),)))
    before = a.version
    a.answer(stranger._note(has_keys=True), "stranger")
    assert a.version == before
    with pytest.raises(SecurityError, match="stranger has another key ring"):
        a.handle_answer(stranger._note(has_keys=True), "stranger")
    assert a.version == before


def test_an_unknown_node_with_an_unchanged_ring_is_not_an_error() -> None:
    assert Member("a").handle_answer(Member("stranger", FOREIGN).ask(), "stranger") is None


def test_a_proof_is_valid_for_one_node_and_cluster_only() -> None:
    a, b = Member("a"), Member("b")
    b.change(b.ring.install(SECOND).use(SECOND.key_id))
    captured = a.ask()
    assert SECOND.secret in b.answer(captured, "a")
    assert SECOND.secret not in b.answer(captured, "thief")
    assert SECOND.secret not in b.answer(Member("a", cluster="test").ask(), "a")


def test_removed_keys_are_kept_only_as_proof_checkers() -> None:
    a = Member("a")
    a.change(KeyRing((SECOND,)))
    a.change(KeyRing((THIRD,)))
    kept = [*a._known()]
    assert not {FIRST.secret, SECOND.secret, THIRD.secret} & {*kept}
    assert len(kept) == 3 + 2  # and two substitutes for the first


def test_the_configuration_is_applied_only_when_it_changes() -> None:
    a = Member("a")
    a.change(a.ring.install(SECOND).use(SECOND.key_id))
    assert not a.follow([FIRST])
    assert a.ring.in_use == SECOND
    assert a.follow([FIRST, THIRD])
    assert a.ring.keys == (FIRST, THIRD)
    assert a.version.changes == 2
    assert not a.follow([FIRST, THIRD])
    assert not a.follow([FIRST, THIRD])


def test_a_version_tag_can_be_added_to_an_exchange_and_removed() -> None:
    a = Member("a")
    a.change(a.ring.install(SECOND))
    assert a.untag(a.tag(b"exchange")) == (a.version, b"exchange")
    assert a.untag(b"\x01exchange") == (None, b"\x01exchange")
    assert a.untag(b"") == (None, b"")
    assert a.untag(a.tag(b"")[:-1])[0] is None
    assert not is_note(a.tag(b""))


def test_the_order_of_unused_keys_does_not_matter() -> None:
    assert print_of(["a", "b", "c"]) == print_of(["a", "c", "b"]) != print_of(["b", "a", "c"])


def test_the_number_of_changes_to_a_ring_is_limited() -> None:
    a = Member("a")
    a._take(a.ring, MAX_CHANGES)
    with pytest.raises(SecurityError, match="restart the cluster"):
        a.change(a.ring.install(SECOND))
    assert a.ring.keys == (FIRST,)


def _changed(note: bytes, at: int, data: bytes) -> bytes:
    return note[:at] + data + note[at + len(data) :]


def _notes() -> dict[str, bytes]:
    b = Member("b")
    b.change(b.ring.install(SECOND))
    note = b._note(has_keys=True)
    return {
        "truncated": note[:-1],
        "too long": note + b"\0",
        "of another kind": b"\x4b" + note[1:],
        "changed too often": _changed(note, 1, (MAX_CHANGES + 1).to_bytes(8, "big")),
        "a ring of another hash": _changed(note, 9, bytes(8)),
        "a key twice": note[:-32] + FIRST.secret,
        "a key that is not random": note[:-32] + bytes(32),
        "too many keys": note[:-65] + b"\4" + b"".join(key(number).secret for number in (60, 61, 62, 63)),
        "empty": b"",
    }


@pytest.mark.parametrize("why", _notes())
def test_a_malformed_key_message_changes_nothing(why: str) -> None:
    a = Member("a")
    for take in (a.answer, a.handle_answer):
        with pytest.raises(MessageError) as caught:
            take(_notes()[why], "b")
        assert FIRST.secret.hex() not in str(caught.value)
    assert (a.ring.keys, a.version.changes) == ((FIRST,), 0)


@given(st.binary(max_size=300), st.booleans())
@settings(deadline=None)
def test_random_bytes_change_nothing(noise: bytes, is_alike: bool) -> None:
    a = Member("a")
    note = (a.ask()[:17] + noise) if is_alike else noise
    for take in (a.answer, a.handle_answer):
        with suppress(MessageError):
            take(note, "b")
    a.untag(noise)
    assert (a.ring.keys, a.version.changes) == ((FIRST,), 0)


def test_versions_of_changed_rings_are_totally_ordered() -> None:
    versions = [RingVersion(changes, hashed) for changes in range(3) for hashed in (b"a", b"b")]
    for i, one in enumerate(versions):
        for j, other in enumerate(versions):
            assert one.is_newer_than(other) == (i > j and one.changes > 0)


@pytest.mark.parametrize("seed", range(100))
def test_all_parts_converge_on_one_ring(seed: int) -> None:
    rng = Random(seed)
    members = [Member(f"n{number}") for number in range(5)]
    keys = [key(number) for number in range(6)]
    for _ in range(rng.randrange(60)):
        some = rng.choice(members)
        with suppress(SecurityError):
            match rng.randrange(5):
                case 0:
                    some.change(some.ring.install(rng.choice(keys)))
                case 1:
                    some.change(some.ring.use(rng.choice(keys).key_id))
                case 2:
                    some.change(some.ring.remove(rng.choice(keys).key_id))
                case 3:
                    compare(some, rng.choice(members))
                case 4 if rng.random() < 0.3:
                    members[members.index(some)] = Member(some.name)  # it starts again
    changes = max(member.version.changes for member in members)
    for _ in range(2):
        for one in members:
            for other in members:
                compare(one, other)
    assert len({member.version for member in members}) == 1
    assert len({frozenset(member.ring.keys) for member in members}) == 1
    assert len({member.ring.in_use for member in members}) == 1
    assert members[0].version.changes == changes


def with_id(key_id: int, *others: GossipKey) -> GossipKey:
    """Return a key with this id that is none of the given ones."""
    return next(found for found in map(key, range(10_000)) if found.key_id == key_id and found not in others)


def rotated_to_a_substitute() -> tuple[Member, GossipKey]:
    """Return a node that has only the substitute for a key, and that key."""
    member, clashing = Member("a"), with_id(FIRST.key_id, FIRST)
    ring = member.ring.install(clashing)
    member.change(ring.use(ring.keys[1].key_id).remove(FIRST.key_id))
    return member, clashing


def test_a_node_that_starts_with_a_key_takes_over_a_ring_with_its_substitute() -> None:
    running, clashing = rotated_to_a_substitute()
    restarted = Member("b", clashing)
    compare(restarted, running)
    assert restarted.ring == running.ring == KeyRing(clashing.variants()[1:2])


def test_another_key_with_the_same_id_proves_nothing() -> None:
    running, clashing = rotated_to_a_substitute()
    outsider = Member("b", with_id(FIRST.key_id, FIRST, clashing))
    with pytest.raises(SecurityError, match="none of the keys"):
        compare(outsider, running)


def test_writing_a_key_into_the_configuration_keeps_its_substitute() -> None:
    running, clashing = rotated_to_a_substitute()
    assert not running.follow([clashing])


def test_the_configuration_applies_unchanged_if_it_needs_the_id_of_a_substitute() -> None:
    running, clashing = rotated_to_a_substitute()
    configured = (clashing, with_id(running.ring.in_use.key_id))
    assert running.follow(configured)
    assert running.ring.keys == configured
