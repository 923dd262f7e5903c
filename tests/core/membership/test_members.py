"""The content of records, and its validation. test_record_order.py tests their order."""

from __future__ import annotations

import attrs
import pytest

from rpcnet._core.membership.members import (
    MAX_INLINE_BYTES,
    MemberRecord,
    Vitals,
    check_address,
    check_metadata,
    encode_metadata,
    is_address,
    merge,
    node_id_of,
)
from rpcnet.errors import ConfigError
from rpcnet.events import NodeState

pytestmark = pytest.mark.quick

SUSPECT = NodeState.SUSPECT

RECORD = MemberRecord(id="ab" * 16, name="a", address="a:1", boot_id=5, incarnation=3)


def but(**changes: object) -> MemberRecord:
    return attrs.evolve(RECORD, **changes)  # type: ignore[arg-type]


def test_an_id_depends_only_on_cluster_and_name() -> None:
    assert node_id_of("prod", "db-1") == "acb0ea1e65372ca6eb4d811222f39de6"
    assert len({node_id_of("prod", "db-1"), node_id_of("prod", "db-2"), node_id_of("test", "db-1")}) == 3


def test_a_suspicion_with_old_tags_keeps_the_newer_tags() -> None:
    current = but(meta_version=2, tags={"zone": "new"})
    suspicion = but(meta_version=1, tags={"zone": "old"}, state=SUSPECT)
    assert merge(current, suspicion) == but(meta_version=2, tags={"zone": "new"}, state=SUSPECT)


def test_new_tags_do_not_clear_a_suspicion() -> None:
    merged = merge(but(state=SUSPECT), but(meta_version=1, tags={"a": "b"}))
    assert (merged.state, dict(merged.tags)) == (SUSPECT, {"a": "b"})


def test_a_new_boot_replaces_the_metadata_even_with_a_lower_version() -> None:
    merged = merge(but(meta_version=9, tags={"old": "1"}), but(boot_id=6, meta_version=0))
    assert (merged.meta_version, dict(merged.tags)) == (0, {})


def test_the_public_form_matches_the_record() -> None:
    info = but(tags={"a": "b"}, services=("s",), meta_version=4, state=SUSPECT).info()
    assert (info.id, info.name, info.address) == (RECORD.id, "a", "a:1")
    assert (info.boot_id, info.incarnation, info.meta_version, info.state) == (5, 3, 4, SUSPECT)
    assert (dict(info.tags), info.services) == ({"a": "b"}, ("s",))


def test_a_refresh_keeps_the_public_form_instead_of_copying_it() -> None:
    old = but()
    refreshed = merge(old, but(vitals=Vitals(1, coordinates=(0.5, 0.0, 0.0, 1.0))))
    assert refreshed.vitals.epoch == 1
    assert refreshed.info() is old.info()


@pytest.mark.parametrize("change", [{"stall": 2.0}, {"is_halted": True}, {"is_following": True}])
def test_vitals_that_users_can_see_change_the_public_form(change: dict[str, object]) -> None:
    old = but()
    assert merge(old, but(vitals=Vitals(1, **change))).info() == attrs.evolve(old.info(), **change)


def test_tags_are_immutable() -> None:
    mutable = {"a": "b"}
    record = but(tags=mutable)
    mutable["a"] = "c"
    assert record.tags["a"] == "b"
    with pytest.raises(TypeError):
        record.tags["a"] = "d"  # type: ignore[index]


def test_the_error_for_too_much_metadata_gives_both_sizes() -> None:
    tags = {"k": "v" * (MAX_INLINE_BYTES - len(encode_metadata({"k": "v" * 300}, ())) + 300)}
    check_metadata("a", tags, ())
    with pytest.raises(ConfigError, match=r"513 bytes.*at most 512"):
        check_metadata("a", {"k": tags["k"] + "v"}, ())


@pytest.mark.parametrize(
    ("name", "tags", "services", "message"),
    [
        ("", {}, (), "name = ''"),
        ("x" * 129, {}, (), "has 129"),
        ("\N{GRINNING FACE}" * 100, {}, (), "has 400"),
        ("a\ud800", {}, (), "Unicode"),
        ("a", {"": "v"}, (), "tag = ''"),
        ("a", {"k": 1}, (), "tag 'k' = 1"),
        ("a", {"k": "\ud800"}, (), "Unicode"),
        ("a", {1: "v"}, (), "tag = 1"),
        ("a", {}, ("s" * 129,), "service"),
        ("a", {}, (b"s",), "service"),
    ],
)
def test_unencodable_metadata_is_rejected(
    name: str, tags: dict[str, str], services: tuple[str, ...], message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        check_metadata(name, tags, services)


def test_a_name_may_have_128_characters() -> None:
    check_metadata("x" * 128, {"k" * 128: ""}, ("s" * 128,))


@pytest.mark.parametrize("address", ["a:1", "127.0.0.1:7946", "[::1]:65535", "node.example.org:80"])
def test_valid_addresses_are_accepted(address: str) -> None:
    assert is_address(address)
    check_address(address)


@pytest.mark.parametrize(
    "address",
    [
        *("", "a", ":1", "a:", "a:0", "a:65536", "a:1x", "a b:1", "a:\u0661", "\u00e9:1", "\n:1", "a" * 255 + ":1"),
        *("a/b:1", "a@b:1", "a:b:1", "::1:1", "[a]:1", "[::1:1", "0.0.0.0:1", "[::]:1"),
    ],
)
def test_undiallable_addresses_are_rejected(address: str) -> None:
    assert not is_address(address)
    with pytest.raises(ConfigError, match="address"):
        check_address(address)
