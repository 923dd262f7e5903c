"""The voters follow the members, and outdated voters give no quorum. The first letter is the lowest id."""

from __future__ import annotations

import math

import attrs
import pytest
from _halted_world import World
from _partition_bench import Watcher, cluster, info

from rpcnet._core.membership.messages import MessageError
from rpcnet._core.partition.generations import MAX_GENERATIONS, Generations
from rpcnet._core.partition.halt_follower import Trust
from rpcnet._core.partition.standings import AskStanding, Standing, decode_standing, encode_standing, hash_of
from rpcnet._core.signals import IsolationEnded, ProbesSlowed
from rpcnet.config import PartitionConfig
from rpcnet.events import NodeUpdated, SelfIsolated
from rpcnet.quorum import KeepMajority, KeepOldest, StaticQuorum


def watcher(own, members="abcde", **settings):
    return cluster(members, KeepMajority(), **settings)[own]


def generations(node):
    return ["".join(sorted(each.boots)) for each in node.machine.snapshot().generations.live]


def churn(node, seconds):
    for _ in range(seconds // 4):
        node.joined(info("z"))
        node.passes(2)
        node.hears_goodbye("z")
        node.passes(2)


def renewed():
    """Return a world in which a, b and c have given up d and e."""
    world = World("abcde", KeepMajority())
    world.cut("abc", "de")
    world.passes(30)
    assert generations(world.watchers["c"]) == ["abc"]
    return world


# --- one node


def test_newcomers_get_a_vote_while_others_come_and_go():
    node = watcher("a", "ab")
    node.joined(*map(info, "cdef"))
    churn(node, 12)
    assert set(generations(node)) == {"abcdef"}


def test_changes_postpone_a_stable_point_by_a_minute_at_most():
    node = cluster("abcde", StaticQuorum(3))["a"]
    node.loses("de")
    churn(node, 68)
    assert node.take()[-1].startswith("majority abc")


@pytest.mark.parametrize(("lost", "writable"), [("wxyz", False), ("bc", False), ("cyz", True)])
def test_a_side_needs_a_quorum_of_the_old_and_of_the_new_voters(lost, writable):
    node = watcher("a", "abc")
    node.joined(*map(info, "wxyz"))
    node.passes(1)
    node.loses(lost)
    node.passes(100)
    assert node.writable == writable


def test_a_node_that_is_cut_off_right_after_joining_halts():
    node = Watcher(info("a"), PartitionConfig())
    node.joined(info("b"), info("c"))
    node.passes(0.5)
    node.loses("bc")
    assert not node.writable


def test_a_large_loss_stops_counting_after_a_minute_and_its_healing_is_still_reported():
    node = watcher("a")
    node.loses("de")
    node.passes(59)
    assert generations(node) == ["abcde", "abc"]
    node.passes(2)
    assert generations(node) == ["abc"]
    node.take()
    node.loses("c")
    node.passes(20)
    assert (node.writable, generations(node), node.take()) == (True, ["ab"], [])
    node.recovers("de")
    assert node.take() == ["healed de"]


def test_a_large_loss_stops_counting_sooner_while_the_cluster_shrinks():
    node = watcher("a", "abcdefg")
    node.loses("fg")
    node.passes(10)
    for name in "bcde":
        node.hears_goodbye(name)
        node.passes(1)
    assert (node.writable, generations(node)) == (True, ["a"])


def test_halted_nodes_do_not_help_a_generation_to_expire():
    node = watcher("a")
    node.hear(NodeUpdated(info("c", ord("c"), halted=True), previous=info("c"), at=node.now))
    node.loses("de")
    node.passes(100)
    assert (node.writable, generations(node)) == (True, ["abcde", "abc"])


def test_lost_voters_keep_their_votes_on_request():
    node = watcher("a", least_lost=1, lost_share=0)
    node.loses("de")
    node.passes(100)
    node.loses("c")
    assert not node.writable


def test_a_restarted_task_keeps_the_generations():
    node = watcher("a")
    node.loses("de")
    node.passes(10)
    node.restart()
    assert generations(node) == ["abcde", "abc"]


def test_the_number_of_generations_is_limited():
    kept = Generations.of({"a": 0}, 0)
    for boot in range(1000):
        kept = kept.followed_by({"a": boot}, boot)
    assert (len(kept.live), kept.live[0].boots, kept.newest) == (MAX_GENERATIONS, {"a": 0}, {"a": 999})


@pytest.mark.parametrize(("members", "needed"), [("abe", "a"), ("abcde", "abc")])
def test_nodes_with_the_names_of_the_lost_ones_restore_the_quorum(members, needed):
    node = watcher("e", members)
    node.loses(members.rstrip("de"))
    node.settle()
    for name in needed:
        assert not node.writable
        node.joined(info(name, boot=1000))
        node.settle()
    assert node.writable


def test_a_voter_that_restarts_before_an_isolated_node_has_accused_it_gives_no_quorum():
    node = watcher("e")
    node.hear(SelfIsolated(failed=tuple("abcd"), at=node.now), IsolationEnded(node.now, at=node.now))
    node.passes(15)
    node.replaces("c", 1000)
    node.loses("ab")
    node.passes(100)
    assert not node.writable


@pytest.mark.parametrize(("seconds", "writable"), [(0, False), (30, True)])
def test_one_restarted_host_is_not_enough_if_the_cluster_shrank_to_three_during_the_cut(seconds, writable):
    node = watcher("c", "abcd")
    node.hears_goodbye("d")
    node.passes(seconds)
    node.loses("ab")
    node.settle()
    node.joined(info("b", boot=1000))
    node.settle()
    assert node.writable == writable


# --- partitions that move


@pytest.mark.medium
@pytest.mark.parametrize("seconds", [1, 55, 59, 62])
@pytest.mark.parametrize("strategy", [KeepMajority(), KeepOldest()])
def test_a_node_that_changes_sides_gives_no_quorum_to_those_that_it_has_given_up(strategy, seconds):
    world = World("abcde", strategy)
    world.meet("abc", "de")
    world.passes(seconds)
    world.cut("ab", "cde")
    assert world.writable == ("ab" if seconds > 60 or strategy == KeepOldest() else "")


@pytest.mark.medium
def test_a_voter_that_restarts_on_the_other_side_gives_it_no_quorum():
    world = renewed()
    world.start("c", "de")
    world.cut("ab", "cde")
    assert world.writable == "ab"


@pytest.mark.medium
def test_the_three_that_remain_of_a_partition_are_no_cluster_of_three():
    world = renewed()
    world.cut("ab", "c", "de")
    world.start("b", "c")
    world.cut("a", "bc", "de")
    assert world.writable == "a"


@pytest.mark.medium
def test_voters_stay_outdated_after_the_node_that_proved_it_has_left():
    world = renewed()
    for name in "xy":
        world.start(name, next(side for side in world.sides if "a" in side))
    world.settle()
    world.leave("a")
    world.leave("b")
    world.cut("xy", "cde")
    for name in "de":
        world.watchers[name].hears_goodbye("a", "b")
    world.leave("c")
    world.settle()
    assert world.writable == "xy"
    world.cut("dexy")
    assert world.writable == "dexy"


@pytest.mark.medium
def test_the_newest_voters_decide_when_halted_sides_meet():
    world = World("abcdefg", KeepMajority())
    world.cut("abcd", "efg")
    world.settle()
    world.cut("abc", "efg")
    world.cut("a", "b", "g")
    assert world.writable == ""
    world.cut("abg")
    assert world.writable == "abg"


@pytest.mark.medium
def test_nodes_that_were_paused_do_not_trust_their_voters():
    world = World("abcde", KeepMajority())
    world.cut("abc")
    world.settle()
    for name in "de":
        world.watchers[name].now = world.watchers["a"].now
    world.cut("ab", "cde")
    assert world.writable == "ab"


@pytest.mark.medium
@pytest.mark.parametrize(
    ("n_stalls", "calm", "age", "writable"), [(8, 0, 5, False), (8, 0, 60, True), (8, 20, 5, True), (1, 0, 5, True)]
)
def test_a_node_that_keeps_stalling_follows_one_that_may_have_continued_without_it(n_stalls, calm, age, writable):
    node = watcher("e")
    for _ in range(n_stalls):
        node.now = node.machine.next_timer() + 2
        node.passes(0)
    node.passes(calm)
    node.hear(NodeUpdated(info("c", ord("c"), halted=True), previous=info("c"), at=node.now))
    node.machine.hear(Standing("c", node.now, age), node.now)
    node.loses("ab")
    node.passes(100)
    assert node.writable == writable


# --- nodes that may miss a cut


def slowly(node, seconds, answering):
    """Let time pass for a node with slow probes, whose questions reach only some members."""
    for _ in range(seconds):
        node.hear(ProbesSlowed(at=node.now))
        node.passes(1)
        for name, question in node.machine.take_messages():
            if name in answering:
                node.machine.hear(Standing(name, question.asked_at, 0.0), node.now)


@pytest.mark.medium
@pytest.mark.parametrize(("answering", "writable"), [("acxy", False), ("acdxy", True)])
@pytest.mark.parametrize(
    "change",
    [lambda node: node.replaces("c", 1000), lambda node: node.hears_goodbye("c")],
    ids=["restart", "departure"],
)
def test_a_slow_node_accepts_the_end_of_a_voter_only_if_a_quorum_has_answered_since(change, answering, writable):
    node = watcher("b")
    slowly(node, 2, answering)
    change(node)
    node.joined(info("x"), info("y"))
    slowly(node, 100, answering)
    node.loses("de")
    node.passes(100)
    assert node.writable == writable


def test_a_slow_cluster_that_misses_a_voter_may_shrink_one_by_one():
    node = watcher("a", "abcdefg")
    node.suspects("g")
    for name in "fedc":
        slowly(node, 2, "bcdef")
        node.hears_goodbye(name)
    assert node.writable


@pytest.mark.parametrize(("age", "kept"), [(0.0, ["cde"]), (math.inf, ["cde"]), (15.0, ["abcde", "cde"])])
def test_a_member_that_halted_before_a_generation_began_does_not_confirm_it(age, kept):
    node = watcher("e")
    node.loses("ab")
    slowly(node, 10, "d")
    node.machine.hear(Standing("c", node.now, age), node.now)
    slowly(node, 2, "d")
    assert generations(node) == kept


@pytest.mark.parametrize("asked_at", [1e9, math.nan])
def test_an_answer_to_a_question_that_was_never_asked_confirms_nothing(asked_at):
    node = watcher("e")
    node.loses("ab")
    slowly(node, 10, "d")
    node.machine.hear(Standing("c", asked_at, 0.0), node.now)
    slowly(node, 2, "d")
    assert generations(node) == ["abcde", "cde"]


def test_no_unconfirmed_generation_expires_during_a_mass_join():
    node = watcher("e")
    node.joined(info("x"))
    for _ in range(20):
        node.hear(ProbesSlowed(by_mass_join=True, at=node.now))
        node.passes(1)
    assert generations(node) == ["abcde", "abcdex"]
    node.passes(10)
    assert generations(node) == ["abcdex"]


def test_a_new_node_keeps_its_voters_but_does_not_become_sure_during_a_mass_join():
    node = Watcher(info("e"), PartitionConfig())
    node.joined(*map(info, "abcd"))
    for second in range(25):
        node.hear(ProbesSlowed(by_mass_join=True, at=node.now))
        if second == 12:
            node.joined(info("x"))
        node.passes(1)
    assert (generations(node), node.machine.snapshot().follower.trust) == (["abcde", "abcdex"], Trust.UNTRIED)


def test_a_node_that_was_never_sure_because_of_a_mass_join_follows_members_that_joined_earlier():
    node = Watcher(info("c"), PartitionConfig())
    node.joined(*map(info, "abde"))
    for _ in range(20):
        node.hear(ProbesSlowed(by_mass_join=True, at=node.now))
        node.passes(1)
    node.loses("ab", within=1)
    node.hear(NodeUpdated(info("e", halted=True), previous=info("e"), at=node.now))
    node.machine.hear(Standing("e", node.now, node.now), node.now)
    node.passes(60)
    assert not node.writable


def test_newcomers_give_a_slow_minority_no_quorum():
    node = watcher("e")
    node.joined(info("x"), info("y"))
    slowly(node, 100, "dxy")
    node.loses("abc")
    assert not node.writable


def test_a_slow_node_renews_its_voters_after_most_have_left_and_then_asks_nothing():
    node = watcher("e")
    slowly(node, 2, "")
    node.hears_goodbye(*"abc")
    node.machine.hear(Standing("a", node.now, 0.0), node.now)
    slowly(node, 10, "d")
    node.passes(2)
    assert (node.writable, generations(node), node.machine.take_messages()) == (True, ["de"], [])


def test_a_slow_node_vouches_for_a_halted_one_that_it_had_given_up():
    node = watcher("a")
    slowly(node, 60, "bcde")
    node.loses("e")
    slowly(node, 20, "bcd")
    node.joined(info("e", ord("e"), halted=True))
    node.machine.hear(Standing("e", node.now, 25.0), node.now)
    slowly(node, 10, "bcd")
    node.machine.hear(AskStanding("e", 0.0), node.now)
    assert [standing.voters for _, standing in node.machine.take_messages()] == [hash_of("abcde")]


@pytest.mark.parametrize(("stall", "writable"), [(0.0, True), (4.0, False)])
def test_a_new_node_follows_the_late_halt_of_a_member_that_stalls(stall, writable):
    node = Watcher(info("c"), PartitionConfig())
    node.joined(*map(info, "abd"), attrs.evolve(info("e"), stall=stall))
    node.passes(10)
    node.loses("ab")
    node.hear(NodeUpdated(info("e", halted=True), previous=info("e"), at=node.now))
    assert node.writable == writable


# --- standings


@pytest.mark.parametrize(("delay", "voters", "adopts"), [(0, "de", True), (5, "de", False), (0, "cde", False)])
def test_a_halted_node_adopts_only_a_fresh_answer_about_the_members_that_it_sees(delay, voters, adopts):
    node = watcher("e")
    node.loses("abc")
    node.settle()
    node.machine.hear(Standing("d", node.now - delay, 0.0, hash_of(voters)), node.now)
    assert node.writable == adopts


@pytest.mark.parametrize(("stall", "voters"), [(0, hash_of("abcde")), (2, bytes(8))], ids=["punctual", "stalling"])
def test_a_node_that_keeps_stalling_does_not_vouch_before_it_has_heard_of_the_halt(stall, voters):
    node = watcher("d")
    for _ in range(4):
        node.now = node.machine.next_timer() + stall
        node.passes(0)
    node.machine.hear(AskStanding("e", 0.0), node.now)
    assert [standing.voters for _, standing in node.machine.take_messages()] == [voters]


def test_a_writable_node_asks_nothing():
    node = watcher("a")
    node.loses("de")
    churn(node, 20)
    assert node.machine.take_messages() == []


@pytest.mark.parametrize(
    ("message", "text"),
    [
        (AskStanding("ab" * 16, 2.0), "08" + "ab" * 16 + "4000000000000000"),
        (Standing("ab" * 16, 2.0, math.inf), "09" + "ab" * 16 + "4000000000000000 7ff0000000000000" + "00" * 8),
    ],
)
def test_standings_have_the_documented_bytes(message, text):
    data = bytes.fromhex(text)
    assert (encode_standing(message), decode_standing(data)) == (data, message)
    for malformed in (data[:-1], data + b"\0"):
        with pytest.raises(MessageError):
            decode_standing(malformed)


@pytest.mark.parametrize("age", [-1.0, math.nan])
def test_an_impossible_age_is_rejected(age):
    with pytest.raises(MessageError):
        decode_standing(encode_standing(Standing("ab" * 16, 0.0, age)))
