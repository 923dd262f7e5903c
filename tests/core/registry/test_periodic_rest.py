"""Which periodic methods a node leaves to others while its link flaps."""

from __future__ import annotations

import math

from rpcnet._core.registry.periodic_rest import REST_SECONDS, PeriodicRest

METHODS = frozenset({"Chat.tidy", "Chat.back_up"})


def follow(*changes, rest=None, substituted=METHODS):
    """Let a node become writable and halted in turns, at these times."""
    rest = rest or PeriodicRest(METHODS)
    for position, now in enumerate(changes):
        rest.update(now, is_writable=position % 2 == 0, has_substitute=substituted.__contains__)
    return rest


def test_a_single_halt_causes_no_rest_even_just_after_the_start():
    rest = PeriodicRest(METHODS)
    rest.update(0, is_writable=False, has_substitute=METHODS.__contains__)
    assert not follow(1, 2, rest=rest).withheld
    assert not follow(3, rest=rest).withheld
    assert rest.next_timer() == math.inf


def test_halts_that_are_further_apart_than_a_rest_cause_none():
    assert not follow(0, 10, 15, 15 + REST_SECONDS, 50).withheld


def test_a_second_halt_withholds_the_methods_before_the_node_is_writable_again():
    rest = follow(0, 10, 15, 25, substituted=set())
    assert (rest.withheld, rest.next_timer()) == (METHODS, math.inf)


def test_the_rest_counts_from_the_end_of_the_last_halt():
    rest = follow(0, 10, 15, 25, 30, 40, 100)
    assert rest.next_timer() == 100 + REST_SECONDS
    assert follow(129, rest=rest).withheld == METHODS
    assert not follow(rest.next_timer(), rest=rest).withheld
    assert rest.next_timer() == math.inf


def test_a_method_without_a_substitute_is_offered_until_the_next_halt():
    rest = follow(0, 10, 15, 25, 30, substituted={"Chat.tidy"})
    assert rest.withheld == {"Chat.tidy"}
    assert follow(31, rest=rest).withheld == {"Chat.tidy"}
    assert follow(32, 33, 34, rest=rest).withheld == METHODS
