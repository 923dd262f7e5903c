"""Which records are accepted and gossiped: from exchanges, from refreshes, and with large tags."""

from __future__ import annotations

import attrs
import pytest
from _swim_bench import (
    ALIVE,
    FAILED,
    LEFT,
    SUSPECT,
    A,
    B,
    C,
    D,
    datagram,
    events,
    exchange,
    kinds,
    machine,
    placed,
    quiet,
    record,
    record_of,
    sent,
    show,
    state_of,
    synced,
    tell,
    wait,
)

from rpcnet._core.membership.exchanges import ReceivedRecord, answer, encode_fetch
from rpcnet._core.membership.members import MemberRecord, Vitals, encode_metadata
from rpcnet._core.membership.messages import Accusation, Ack, MessageError, Ping, Status, Update
from rpcnet._core.membership.metadata import Fetch, digest_of
from rpcnet._core.membership.swim import Effect, FetchMetadata, OpenSync, SwimMachine
from rpcnet._core.signals import VitalsHeard
from rpcnet.events import NodeFailed, NodeJoined, NodeLeft, NodeReaped, NodeState, NodeSuspected, NodeUpdated

# --- exchanges


def test_an_exchange_gives_both_sides_the_same_records() -> None:
    seed, joiner = machine(A, B), machine(C)
    exchange(joiner, seed, 3.0)
    assert [info.name for info in seed.members()] == [info.name for info in joiner.members()] == ["a", "b", "c"]
    assert seed.hashes == joiner.hashes


def test_a_joining_node_syncs_only_if_it_knows_unlisted_members() -> None:
    alone = machine(A)
    listed = [ReceivedRecord(B, 0.0), ReceivedRecord(C, 0.0)]
    assert synced(alone.joined(listed, "b:1", 3.0)) == []
    merging = machine(A, D)
    assert synced(merging.joined(listed, "b:1", 3.0)) == ["b:1"]


def test_a_node_that_was_alone_gossips_only_itself_after_its_first_exchange() -> None:
    joiner = machine(C)
    joiner._queue.discard(C.id)
    assert kinds(show(joiner, A, B)) == [NodeJoined, NodeJoined]
    assert [letter for letter in (A, B, C) if letter.id in joiner._queue] == [C]


def test_a_member_gossips_what_it_learned_in_an_exchange() -> None:
    seed = machine(A, B)
    quiet(seed)
    show(seed, C)
    assert C.id in seed._queue


def test_records_from_an_exchange_are_passed_on_as_new() -> None:
    seed = machine(A, B, refresh_interval=60)
    quiet(seed)
    show(seed, C, age=100.0, now=3.0)
    (update,) = seed._queue.take(1000, 3, now=3.0)
    assert update[:2] == bytes(2)
    assert seed.heard_age(C.id, 3.0) == 100.0


def test_an_exchange_with_new_records_is_followed_by_another() -> None:
    swim = machine(A, sync_interval=3600, heal_interval=3600)
    show(swim, B, C, now=10.0)
    follow_up = [at for at, effect in wait(swim, 12.4) if isinstance(effect, OpenSync)]
    assert len(follow_up) == 1
    show(swim, B, C, now=13.0)
    assert [at for at, effect in wait(swim, 30.0) if isinstance(effect, OpenSync)] == []


def test_newer_vitals_in_an_exchange_are_not_news() -> None:
    swim = machine(A, placed(B, 1), C, sync_interval=3600, heal_interval=3600)
    quiet(swim)
    assert kinds(show(swim, placed(B, 9), now=10.0)) == [VitalsHeard]
    assert record_of(swim, "b").vitals.epoch == 9
    assert B.id not in swim._queue
    assert [at for at, effect in wait(swim, 30.0) if isinstance(effect, OpenSync)] == []


@pytest.mark.parametrize("told", [SUSPECT, FAILED])
def test_a_failure_reported_by_an_exchange_becomes_a_suspicion(told: NodeState) -> None:
    swim = machine(A, B)
    (event,) = show(swim, record("b", state=told))
    assert isinstance(event, NodeSuspected)
    assert event.accusers == ()
    assert state_of(swim, "b") is SUSPECT
    assert B.id in swim._queue


def test_a_failure_confirms_an_existing_accusation_of_the_same_incarnation() -> None:
    swim = machine(A, record("b", incarnation=2), C)
    tell(swim, record("b", state=SUSPECT, incarnation=2), by=[Accusation(C.id, 2.0)])
    assert kinds(show(swim, record("b", state=FAILED, incarnation=1))) == []
    assert kinds(show(swim, record("b", state=FAILED, incarnation=2))) == [NodeFailed]
    assert B.id in swim._queue


def test_two_exchanges_that_report_a_failure_still_give_only_a_suspicion() -> None:
    swim = machine(A, B, C)
    assert kinds(show(swim, record("b", state=FAILED), now=3.0)) == [NodeSuspected]
    assert kinds(show(swim, record("b", state=FAILED), now=3.01)) == []
    assert state_of(swim, "b") is SUSPECT


def test_a_failure_of_a_later_incarnation_becomes_a_suspicion_of_that_one() -> None:
    swim = machine(A, record("b", state=SUSPECT, incarnation=2), C)
    show(swim, record("b", state=FAILED, incarnation=3))
    assert (state_of(swim, "b"), record_of(swim, "b").incarnation) == (SUSPECT, 3)


def test_a_node_that_missed_news_starts_another_exchange_soon() -> None:
    names = "bcdef"
    swim = machine(A, known=[record(name) for name in names], sync_interval=3600, heal_interval=3600)
    quiet(swim)
    for name in names[:3]:
        tell(swim, record(name, state=FAILED), now=10.0)
    assert [at for at, effect in wait(swim, 20.0) if isinstance(effect, OpenSync)] == []
    tell(swim, record(names[3], state=FAILED), now=20.0)
    assert len([at for at, effect in wait(swim, 30.0) if isinstance(effect, OpenSync)]) == 1


def test_a_departure_in_an_exchange_is_accepted() -> None:
    assert kinds(show(machine(A, B), record("b", state=LEFT))) == [NodeLeft]


def test_failed_nodes_first_known_from_an_exchange_cause_no_events() -> None:
    swim = machine(A, C)
    quiet(swim)
    assert show(swim, record("b", state=FAILED)) == []
    assert state_of(swim, "b") is FAILED
    assert B.id not in swim._queue


def test_an_exchange_that_lists_this_node_as_failed_is_refuted() -> None:
    swim = machine(A, B)
    show(swim, record("a", state=FAILED, incarnation=2))
    assert swim.local.incarnation == 3


def test_two_halves_that_list_each_other_as_failed_merge_through_exchanges() -> None:
    left, right = machine(A, record("b", state=FAILED)), machine(B, record("a", state=FAILED))
    exchange(left, right, 3.0)
    exchange(left, right, 3.1)
    assert state_of(left, "b") is state_of(right, "a") is ALIVE


def test_a_malformed_exchange_request_changes_nothing() -> None:
    swim = machine(A)
    request = b"\x01\x03" + (2).to_bytes(4, "big") + bytes(100)
    with pytest.raises(MessageError):
        swim.answer_exchange(request, 3.0)
    assert len(swim.members()) == 1


# --- signs of life


def refresh(swim: SwimMachine, item: MemberRecord, age: float = 0.0, now: float = 5.0) -> list[Effect]:
    return swim.handle_datagram(datagram(None, refreshes=[(item, age)]), "x:1", now)


def test_a_refresh_updates_a_member_and_is_queued() -> None:
    swim = machine(A, B)
    quiet(swim)
    (event,) = [event for event in events(refresh(swim, placed(B, 3, stall=0.5))) if isinstance(event, VitalsHeard)]
    assert (event.node_id, event.stall, event.coordinates) == (B.id, 0.5, (0.25, -0.5, 0.125, 0.5))
    assert len(swim._refreshes) == 1
    assert B.id not in swim._queue
    assert record_of(swim, "b").vitals.epoch == 3


def test_a_refresh_with_another_stall_class_updates_the_node() -> None:
    assert NodeUpdated in kinds(events(refresh(machine(A, B), placed(B, 3, stall=0.5))))
    assert NodeUpdated not in kinds(events(refresh(machine(A, B), placed(B, 3))))


@pytest.mark.parametrize("epoch", [0, 2, 3])
def test_an_outdated_refresh_is_not_relayed(epoch: int) -> None:
    swim = machine(A, placed(B, 3))
    quiet(swim)
    assert refresh(swim, placed(B, epoch, x=0.75)) == []
    assert len(swim._refreshes) == 0
    assert record_of(swim, "b").vitals == placed(B, 3).vitals


@pytest.mark.parametrize(
    "said",
    [
        pytest.param(record("b", boot_id=2), id="another boot"),
        pytest.param(C, id="a stranger"),
        pytest.param(A, id="ourselves"),
        pytest.param(D, id="the dead"),
    ],
)
def test_a_refresh_of_an_unknown_boot_is_ignored(said: MemberRecord) -> None:
    swim = machine(A, B, record("d", state=FAILED))
    quiet(swim)
    before = swim.records()
    assert refresh(swim, placed(said, 3)) == []
    assert swim.records() == before
    assert len(swim._refreshes) == 0


def test_a_refresh_keeps_its_age_and_renews_the_lease() -> None:
    swim = machine(A, B)
    refresh(swim, placed(B, 3), age=2.5, now=10.0)
    assert swim.heard_age(B.id, 10.0) == 2.5
    (told,) = swim._refreshes.take(1000, 11.0)
    assert int.from_bytes(told[:2], "big") == 3500


def test_a_refresh_does_not_refute_a_suspicion() -> None:
    swim = machine(A, record("b", state=SUSPECT))
    refresh(swim, placed(B, 3))
    assert state_of(swim, "b") is SUSPECT
    assert record_of(swim, "b").vitals.epoch == 3


def test_an_unknown_suspect_is_verified_and_not_listed() -> None:
    swim = machine(A, C)
    effects = swim.handle_datagram(datagram(None, Update(record("b", state=SUSPECT), ())), "c:1", 2.0)
    assert events(effects) == []
    assert [info.name for info in swim.members()] == ["a", "c"]
    asked = sent(swim.on_timer(2.0))["b:1"].head
    assert isinstance(asked, Ping)
    answer = Ack(asked.seq, B.id, B.id, Status.of(B))
    assert NodeJoined in kinds(events(swim.handle_datagram(datagram(answer), "b:1", 2.1)))
    assert state_of(swim, "b") is ALIVE


# --- large tags

TAGS = {"k": "v" * 1000}
BODY = encode_metadata(TAGS, ("s",))


def large(item: MemberRecord, version: int = 1, body: bytes = BODY) -> MemberRecord:
    return attrs.evolve(item, digest=digest_of(body), meta_version=version)


def fetch_from(swim: SwimMachine, until: float) -> tuple[FetchMetadata, float]:
    """Return what a machine asks for next, and when."""
    return next((effect, at) for at, effect in wait(swim, until) if isinstance(effect, FetchMetadata))


def owner() -> SwimMachine:
    swim = machine(B)
    swim.update_local(1.0, tags=TAGS, services=["s"])
    return swim


def replied(effect: FetchMetadata, by: SwimMachine) -> bytes:
    return answer(encode_fetch(effect.fetch.digests), by, 5.0)[0]


def test_a_record_with_a_digest_triggers_a_fetch_and_an_update_event() -> None:
    swim = machine(A, C, sync_interval=3600, heal_interval=3600)
    told = tell(swim, owner().local, now=5.0)
    assert kinds(told) == [NodeJoined]
    effect, at = fetch_from(swim, 10.0)
    assert (effect.address, effect.fetch.node_id) == ("b:1", B.id)
    (event,) = events(swim.fetched(effect.fetch, replied(effect, owner()), at))
    assert isinstance(event, NodeUpdated)
    assert (dict(event.previous.tags), dict(event.node.tags), event.node.services) == ({}, TAGS, ("s",))
    assert [e for _, e in wait(swim, 100.0) if isinstance(e, FetchMetadata)] == []


def test_a_restarted_machine_fetches_the_large_tags_of_known_members() -> None:
    swim = machine(A, known=[large(A), owner().local], sync_interval=3600, heal_interval=3600)
    effect, at = fetch_from(swim, 10.0)
    assert (effect.address, effect.fetch.digests) == ("b:1", (digest_of(BODY),))
    swim.fetched(effect.fetch, replied(effect, owner()), at)
    assert dict(record_of(swim, "b").tags) == TAGS


def test_old_tags_stay_until_the_new_body_arrives() -> None:
    swim = machine(A, C, record("b", tags={"old": "1"}, services=("r",)), sync_interval=3600, heal_interval=3600)
    tell(swim, owner().local, now=5.0)
    assert (dict(record_of(swim, "b").tags), record_of(swim, "b").services) == ({"old": "1"}, ("r",))
    assert record_of(swim, "b").meta_version == 1
    effect, at = fetch_from(swim, 10.0)
    (event,) = events(swim.fetched(effect.fetch, replied(effect, owner()), at))
    assert isinstance(event, NodeUpdated)
    assert (dict(event.previous.tags), dict(event.node.tags)) == ({"old": "1"}, TAGS)


def test_a_stored_body_completes_the_next_record_immediately() -> None:
    swim = machine(A, C, sync_interval=3600, heal_interval=3600)
    tell(swim, owner().local, now=5.0)
    effect, at = fetch_from(swim, 10.0)
    swim.fetched(effect.fetch, replied(effect, owner()), at)
    (event,) = tell(swim, large(D), now=20.0)
    assert isinstance(event, NodeJoined)
    assert dict(event.node.tags) == TAGS


def test_a_body_with_known_content_causes_no_event() -> None:
    swim = machine(A, C, sync_interval=3600, heal_interval=3600)
    tell(swim, owner().local, now=5.0)
    effect, at = fetch_from(swim, 10.0)
    swim.fetched(effect.fetch, replied(effect, owner()), at)
    other = encode_metadata({"k": "w" * 1000}, ())
    tell(swim, large(owner().local, version=2, body=other), now=20.0)
    tell(swim, large(owner().local, version=3), now=21.0)
    again, at = fetch_from(swim, 60.0)
    assert again.fetch.digests == (digest_of(BODY),)
    assert swim.fetched(again.fetch, replied(again, owner()), at) == []
    assert dict(record_of(swim, "b").tags) == TAGS


def test_tags_of_a_node_that_failed_meanwhile_cause_no_event() -> None:
    swim = machine(A, C, sync_interval=3600, heal_interval=3600)
    tell(swim, owner().local, now=5.0)
    effect, at = fetch_from(swim, 10.0)
    tell(swim, attrs.evolve(owner().local, state=FAILED), now=at)
    assert swim.fetched(effect.fetch, replied(effect, owner()), at) == []
    assert dict(record_of(swim, "b").tags) == TAGS


def test_a_suspicion_with_a_digest_keeps_the_tags() -> None:
    swim = machine(A, C, sync_interval=3600, heal_interval=3600)
    tell(swim, owner().local, now=5.0)
    effect, at = fetch_from(swim, 10.0)
    swim.fetched(effect.fetch, replied(effect, owner()), at)
    tell(swim, attrs.evolve(owner().local, state=SUSPECT), now=20.0)
    assert (state_of(swim, "b"), dict(record_of(swim, "b").tags)) == (SUSPECT, TAGS)


def test_missing_and_invalid_answers_are_retried() -> None:
    swim = machine(A, C, sync_interval=3600, heal_interval=3600)
    tell(swim, owner().local, now=5.0)
    first, at = fetch_from(swim, 10.0)
    assert swim.fetched(first.fetch, None, at) == []
    second, at = fetch_from(swim, at + 20.0)
    with pytest.raises(MessageError):
        swim.fetched(second.fetch, b"\x01\x04\x01" + len(BODY).to_bytes(4, "big") + b"x" * len(BODY), at)
    third, at = fetch_from(swim, at + 60.0)
    assert kinds(events(swim.fetched(third.fetch, replied(third, owner()), at))) == [NodeUpdated]
    assert {fetch.digests for fetch in (first.fetch, second.fetch, third.fetch)} == {(digest_of(BODY),)}


def test_a_refresh_restarts_an_abandoned_metadata_request() -> None:
    swim = machine(A, C, sync_interval=3600, heal_interval=3600)
    said = owner().local
    tell(swim, said, now=5.0)
    tried, now = 0, 5.0
    while (found := [(at, e) for at, e in wait(swim, now + 500) if isinstance(e, FetchMetadata)]) or tried == 0:
        for at, effect in found:
            tried, now = tried + 1, at
            swim.fetched(effect.fetch, None, at)
    assert tried == 6
    refresh(swim, attrs.evolve(said, vitals=Vitals(5)), now=10_000.0)
    assert fetch_from(swim, 10_010.0)[0].fetch.digests == (said.digest,)


def test_an_outdated_metadata_answer_changes_nothing() -> None:
    swim = machine(A, C, sync_interval=3600, heal_interval=3600)
    tell(swim, owner().local, now=5.0)
    effect, at = fetch_from(swim, 10.0)
    tell(swim, record("b", meta_version=9, tags={"now": "small"}), now=at)
    assert swim.fetched(effect.fetch, replied(effect, owner()), at) == []
    assert dict(record_of(swim, "b").tags) == {"now": "small"}
    assert swim.body(digest_of(BODY)) is None


def test_a_restarted_machine_drops_its_own_old_tags() -> None:
    before = owner()
    swim = machine(before.local, known=before.records())
    digest = swim.local.digest
    assert swim.body(digest) is not None
    swim.update_local(2.0, tags={"now": "small"})
    assert swim.body(digest) is None


def test_an_unrequested_metadata_answer_is_dropped() -> None:
    swim = machine(A, C)
    stray = Fetch(C.id, (digest_of(BODY),))
    reply = b"\x01\x04\x01" + len(BODY).to_bytes(4, "big") + BODY
    assert swim.fetched(stray, reply, 5.0) == []
    assert swim.body(digest_of(BODY)) is None


def test_forgetting_nodes_releases_their_bodies() -> None:
    swim = machine(A, C, dead_reap_after=100, sync_interval=3600, heal_interval=3600)
    tell(swim, owner().local, now=5.0)
    effect, at = fetch_from(swim, 10.0)
    swim.fetched(effect.fetch, replied(effect, owner()), at)
    tell(swim, attrs.evolve(owner().local, state=FAILED), now=20.0)
    assert swim.body(digest_of(BODY)) is not None
    assert NodeReaped in kinds(events([effect for _, effect in wait(swim, 150.0)]))
    assert swim.body(digest_of(BODY)) is None
    assert swim._store.held_bytes == 0
