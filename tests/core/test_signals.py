"""Which signals replace each other in a full mailbox."""

from __future__ import annotations

from rpcnet._core.signals import Accused, LoadChanged, PeerHeard, ProbeAnswered, ProbeDue, QueryCancelled


def test_a_signal_is_about_its_node_if_it_has_one() -> None:
    assert PeerHeard("a", at=0.0).subject() == "a"
    assert LoadChanged(1, at=0.0).subject() == LoadChanged(2, at=0.0).subject()


def test_pings_and_answers_of_one_node_do_not_replace_each_other() -> None:
    assert ProbeDue("a", boot_id=1, seq=1, at=0.0).subject() != ProbeDue("a", boot_id=1, seq=2, at=0.0).subject()
    assert ProbeAnswered("a", seq=1, at=0.0).subject() != ProbeAnswered("a", seq=2, at=0.0).subject()


def test_an_accusation_only_replaces_an_earlier_one_by_the_same_accuser() -> None:
    first = Accused("a", boot_id=1, incarnation=0, accuser="b", phi=1.0, at=0.0)
    stronger = Accused("a", boot_id=1, incarnation=0, accuser="b", phi=2.0, at=1.0)
    by_another_node = Accused("a", boot_id=1, incarnation=0, accuser="c", phi=1.0, at=1.0)
    assert first.subject() == stronger.subject() != by_another_node.subject()


def test_the_cancellations_of_different_queries_do_not_replace_each_other() -> None:
    assert QueryCancelled(1, at=0.0).subject() != QueryCancelled(2, at=0.0).subject()
