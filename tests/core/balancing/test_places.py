"""Which nodes get new jobs, and which get the retry of a failed one. ``campaign/farms.py`` has the random cases."""

import math

import pytest

from rpcnet._core.balancing.ejections import Ejection, Ejections, Reason
from rpcnet._core.balancing.places import Places
from rpcnet.events import NodeInfo, NodeState

NODES = {name: NodeInfo(name, name, "host:1", 1, 0, NodeState.ALIVE) for name in "abcd"}
ALL, METHOD = tuple(NODES.values()), "Farm.job"


class Farm:
    def __init__(self):
        self.table = Ejections(1, 0.5)
        self.places = Places(METHOD, self.table, 3)

    def fail(self, names, begun, seconds=1, reason=Reason.ERRORS):
        for name in names:
            self.places.failed(NODES[name], reason, begun, begun + seconds)

    def succeed(self, name, begun, seconds=1):
        self.places.succeeded(NODES[name], begun, begun + seconds)

    def usable(self, now, **running):
        self.due = self.places.review(ALL, [(NODES[name], begun) for name, begun in running.items()], now)
        return "".join(node.id for node in self.table.usable(METHOD, ALL))

    def retry(self, tried, now=0, busy=""):
        return "".join(node.id for node in self.places.for_retry(ALL, tried, 0, now, lambda node: node.id in busy))


@pytest.fixture
def farm():
    return Farm()


def test_the_first_failure_costs_nothing_and_pauses_then_double_until_a_success(farm):
    farm.fail("a", 0)
    assert farm.usable(1) == "abcd"
    farm.fail("aaaa", now := 1)
    for pause in (1, 2, 4, 8, 16, 30, 30):
        assert (farm.usable(now + 1), farm.due) == ("bcd", now + 1 + pause)
        now = farm.due
        assert farm.usable(now) == "abcd"
        farm.table.begin(NODES["a"], METHOD, now)
        assert NODES["a"] not in farm.table.usable(METHOD, ALL)
        farm.fail("a", now)
    farm.succeed("a", now + 1)
    assert (farm.usable(now + 2), farm.due, farm.places.failing) == ("abcd", math.inf, {})


def test_only_a_job_that_began_after_the_failures_makes_a_place_sound(farm):
    farm.fail("aa", 10)
    farm.succeed("a", 9, seconds=2)
    assert farm.usable(11, a=0) == farm.usable(13, a=12) == "bcd"
    assert farm.usable(14.1, a=12) == "abcd"
    farm.fail("a", 12, seconds=3)
    assert farm.usable(15) == "bcd"


def test_places_that_fail_together_do_not_pause_but_one_that_failed_before_does(farm):
    farm.fail("aa", 0, seconds=20)
    farm.succeed("b", 1)
    farm.fail("bbccdd", 20)
    assert farm.usable(21) == "bcd"


def test_a_place_that_hangs_gets_one_trial_however_long_that_takes(farm):
    farm.fail("aa", 0, 600, Reason.TIMEOUTS)
    assert [farm.usable(629), farm.usable(630), farm.usable(1229, a=630)] == ["bcd", "abcd", "bcd"]
    assert farm.retry("bcd") == "bcd"


def test_a_bad_input_is_forgiven_if_it_has_failed_on_several_places(farm):
    farm.fail("aabbcc", 0)
    farm.places.forgive("aa")
    assert farm.usable(1) == "d"
    farm.places.forgive("ab")
    assert farm.usable(1) == "abd"


def test_overload_ends_a_pause_and_an_idle_client_forgets_it(farm):
    farm.fail("aa", 0)
    farm.places.reconsider(1)
    assert (farm.usable(1), len(farm.table.current)) == ("abcd", 1)
    farm.usable(farm.due)
    assert not farm.table.current


def test_a_job_that_selects_other_nodes_ends_no_pause(farm):
    farm.fail("aab", 0)
    farm.places.review((NODES["b"],), [], 1)
    assert farm.usable(1) == "bcd"


def test_a_place_that_fails_far_more_than_the_others_pauses_although_none_is_sound(farm):
    farm.fail("bcd" + "a" * 7, 0)
    assert farm.usable(1) == "bcd"


def test_a_retry_with_an_attempt_to_spare_may_try_an_idle_place(farm):
    farm.succeed("d", 0)
    farm.fail("abc", 0)
    assert [farm.retry("a", 3), farm.retry("a", 4, busy="c"), farm.retry("ab", 4)] == ["d", "bd", "d"]


def test_an_announcement_is_left_alone(farm):
    farm.table.add(Ejection(NODES["a"], METHOD, Reason.ANNOUNCED, 0, 30))
    farm.fail("aa", 0)
    assert farm.usable(10) == "bcd"


def test_a_retry_goes_to_an_untried_sound_place_or_else_to_the_latest_success(farm):
    farm.succeed("b", 1)
    farm.succeed("c", 2)
    farm.fail("ab", 3)
    assert [farm.retry("a"), farm.retry("ab")] == ["cd", "c"]
    farm.succeed("d", 4)
    assert farm.retry("ab") == "d"
    farm.fail("c", 5)
    farm.fail("d", 5, reason=Reason.TIMEOUTS)
    assert farm.retry("a") == farm.retry("abcd") == "c"


def test_a_retry_stops_waiting_for_a_place_without_progress(farm):
    farm.fail("abc", 0)
    assert [farm.retry("abc", 599), farm.retry("abc", 600), farm.retry("abc", 1e6, busy="d")] == ["d", "abcd", "d"]
    farm.succeed("d", 0, seconds=10)
    assert [farm.retry("abc", 109), farm.retry("abc", 110)] == ["d", "abcd"]
    farm.fail("d", 10, reason=Reason.TIMEOUTS)
    assert farm.retry("abc", 13) == "abcd"
