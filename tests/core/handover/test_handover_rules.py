"""Each rule of the handover protocol, in the smallest situation that needs it."""

from __future__ import annotations

import itertools
import math

import pytest
from _handover_world import World

from rpcnet._core.balancing.affinity import bucket_of, rank_of
from rpcnet._core.handover import machine as machine_module
from rpcnet._core.handover import peers as peers_module
from rpcnet._core.handover.machine import Phase
from rpcnet._core.handover.messages import (
    Confirmation,
    Farewell,
    Grant,
    Greeting,
    Lease,
    Member,
    Receipt,
    Request,
    key_of,
)


def owned_by(owner, others, count=1):
    """Return keys for which a node ranks higher than some others."""

    def is_owned(text):
        return max([owner, *others], key=lambda node: rank_of(bucket_of(text), node.member.id)) is owner

    return list(itertools.islice(filter(is_owned, map(str, itertools.count())), count))


def keys(*texts):
    return set(map(key_of, texts))


def of_kind(kind):
    return lambda letter: isinstance(letter[2], kind)


def hold_back(world, kind):
    """Deliver all messages but those of a kind, and return these."""
    held = []
    world.flow(drops=lambda letter: of_kind(kind)(letter) and not held.append(letter))
    return held


def fail(world, node):
    """Pause a node until the others have declared it failed."""
    node.is_paused = True
    world.settle(7)
    world.agree(*world.running())
    world.settle()


def resume(world, *nodes):
    for node in nodes:
        node.is_paused = False
    world.agree(*world.running())
    world.settle()


def leave(world, node):
    for key in list(node.processes[0].values):
        world.close(node, node.processes[0], key)
    node.machine.leave(world.now)
    world.perform(node)
    world.settle()
    world.end(node)
    world.agree(*world.running())


# --- while the members agree


def test_a_key_moves_between_nodes_and_between_the_processes_of_a_node():
    world = World()
    a, b = world.start(2)
    world.open(a, "k")
    world.claim(a, "k", holder=1)
    world.flow()
    assert (list(a.processes[0].values), list(a.processes[1].values)) == ([], [key_of("k")])
    world.open(b, "k")
    assert (a.open_keys(), a.discarded) == (set(), [])


def test_a_stable_cluster_sends_no_request_after_the_first_exchange_with_each_peer():
    world = World()
    a, *others = world.start(3)
    first, *later = owned_by(a, others, 50)
    world.open(a, first)
    world.sent.clear()
    world.open(a, *later)
    assert world.sent == []


def test_a_peer_that_has_a_key_of_this_node_is_asked_until_it_has_none():
    world = World()
    a, b = world.start(2)
    first, borrowed, second, third, fourth = owned_by(a, [b], 5)
    world.open(a, first)
    world.open(b, borrowed)
    world.open(a, second)
    world.open(a, borrowed)
    world.open(a, third)
    world.sent.clear()
    world.open(a, fourth)
    assert (b.open_keys(), world.sent) == (set(), [])


def test_a_late_claim_to_be_clear_does_not_count_after_a_loan():
    world = World()
    a, b = world.start(2)
    first, borrowed = owned_by(a, [b], 2)
    world.claim(a, first)
    [late_grant] = hold_back(world, Grant)
    world.claim(b, borrowed)
    world.flow()
    world.deliver(late_grant)
    world.open(a, borrowed)
    assert b.open_keys() == set()


def test_keys_from_before_a_join_keep_their_node_from_being_clear():
    world = World()
    [a] = world.start(1)
    b = world.add()
    old, new = owned_by(b, [a], 2)
    world.open(a, old)
    world.agree(a, b)
    world.open(b, new)
    world.open(b, old)
    assert a.open_keys() == set()


def test_of_two_nodes_that_ask_each_other_one_gets_the_key_first():
    world = World()
    a, b = world.start(2)
    world.claim(a, "k")
    world.claim(b, "k")
    world.flow()
    assert world.openings == {key_of("k"): 2}
    assert len(a.open_keys()) + len(b.open_keys()) == 1


def test_a_node_that_has_granted_a_request_cannot_overtake_it():
    world = World()
    a, b = world.start(2)
    first, *others = owned_by(a, [b], 20)
    world.open(a, first)
    world.open(a, *others)  # This advances only the clock of A.
    [text] = owned_by(b, [a])
    world.claim(a, text)
    late_grants = hold_back(world, Grant)
    world.claim(b, text)
    world.flow()
    assert b.open_keys() == set()
    world.network += late_grants
    world.settle()
    assert b.open_keys() == keys(text)


def test_a_grant_for_an_earlier_request_does_not_count():
    world = World()
    a, b = world.start(2)
    [text] = owned_by(b, [a])
    world.claim(a, text)
    [late_grant] = hold_back(world, Grant)
    world.release(a, a.processes[0], key_of(text))
    world.open(b, text)
    world.claim(a, text)
    world.network = [late_grant]
    world.flow()
    assert a.open_keys() == set()


def test_two_new_nodes_that_do_not_know_each_other_do_not_both_get_a_key():
    world = World()
    [old] = world.start(1)
    first, second = world.add(), world.add()
    world.show(old, [first, second])
    for new in (first, second):
        world.show(new, [old])
    world.settle()
    world.show(old, [first])  # Each has been confirmed under the view that it still has.
    world.settle()
    world.open(first, "k")
    world.show(old, [second])
    world.settle()
    world.show(old, [first, second])
    world.settle()
    world.claim(second, "k")
    world.settle()
    assert second.open_keys() == set()


def test_a_slow_or_suspected_peer_is_not_passed_over():
    world = World()
    a, b = world.start(2)
    world.open(a, "k")
    a.is_paused = True
    world.show(b, [a], suspected=[a])
    world.claim(b, "k")
    world.settle(60)
    assert b.open_keys() == set()


def test_a_node_opens_nothing_before_it_has_joined():
    world = World()
    a = world.add()
    world.claim(a, "k")
    world.settle()
    assert a.open_keys() == set()
    world.agree(a)
    world.flow()
    assert a.open_keys() == keys("k")


def test_the_keys_of_a_process_that_has_ended_go_to_those_that_wait():
    world = World()
    [a] = world.start(1)
    world.open(a, "held")
    world.claim(a, "other", holder=1)
    world.flow()
    world.claim(a, "held", holder=1)
    world.claim(a, "other")
    del a.processes[0]
    a.machine.remove_holder(0, world.now)
    world.settle()
    assert key_of("held") in a.open_keys()


def test_two_clusters_that_merge_close_their_keys():
    world = World()
    a, b = world.add(), world.add()
    for node, text in ((a, "a"), (b, "b")):
        world.agree(node)
        world.open(node, text)
    world.agree(a, b)
    world.settle()
    assert (a.open_keys(), b.open_keys(), a.discarded, b.discarded) == (set(), set(), [], [])


def test_messages_of_a_node_that_is_not_a_live_peer_are_ignored():
    world = World()
    a, b = world.start(2)
    stranger = world.add()
    world.open(a, "k")
    world.claim(b, "k")
    [(_, _, request)] = hold_back(world, Request)
    world.show(a, [])
    world.sent.clear()
    for sender, message in itertools.product((b, stranger), (request, Greeting(1000, None, holds_keys=False))):
        world.deliver((sender.member, a.member, message))
    world.flow()
    assert (a.open_keys(), world.sent) == (keys("k"), [])


def test_the_request_of_a_peer_that_has_failed_is_not_granted():
    world = World()
    a, b = world.start(2)
    world.open(a, "k")
    world.claim(b, "k")
    world.deliver(world.network.pop())
    world.show(a, [])
    world.flow()
    assert b.open_keys() == set()


def test_a_node_that_leaves_gives_up_its_keys_and_opens_none():
    world = World()
    [a] = world.start(1)
    world.open(a, "k")
    a.machine.leave(world.now)
    world.claim(a, "other")
    world.settle()
    assert (a.open_keys(), list(world.openings)) == (set(), [key_of("k")])


# --- after a stall


def test_a_failed_node_discards_only_the_keys_that_were_opened_without_it():
    world = World()
    a, b, c = world.start(3)
    world.open(b, "kept")  # This was before the failure, and does not count.
    world.open(a, "kept", "at b", "at c")
    fail(world, a)
    world.open(b, "at b")
    world.open(c, "at c")
    resume(world, a)
    assert a.open_keys() == keys("kept")
    assert (b.open_keys(), c.open_keys(), b.discarded, c.discarded) == (keys("at b"), keys("at c"), [], [])
    assert a.machine.phase is Phase.SURE


def test_a_node_that_wakes_up_does_not_rely_on_earlier_permissions():
    world = World()
    a, b = world.start(2)
    first, second = owned_by(a, [b], 2)
    world.open(a, first)
    fail(world, a)
    world.open(b, second)
    a.is_paused = False
    world.claim(a, second)  # This comes before the first tick.
    world.settle()
    assert key_of(second) not in a.open_keys()
    resume(world, a)
    assert (a.open_keys(), b.open_keys(), b.discarded) == (keys(first, second), set(), [])


@pytest.mark.parametrize("first_input", ["grant", "release"])
def test_whatever_comes_first_after_a_stall_opens_no_key(first_input):
    world = World()
    a, b = world.start(2)
    first, text = owned_by(a, [b], 2)
    if first_input == "release":
        world.open(a, first, text)
    world.claim(a, text, holder=1)
    a.processes[0].inbox.clear()
    grants = hold_back(world, Grant)
    fail(world, a)
    world.open(b, text)
    a.is_paused = False
    world.network += grants
    if first_input == "release":
        world.release(a, a.processes[0], key_of(text))
    world.flow()
    assert a.processes[1].values == {}


def test_a_greeting_that_was_not_read_before_a_second_failure_is_part_of_the_next():
    world = World()
    a, b = world.start(2)
    world.open(a, "k")
    fail(world, a)
    world.open(b, "k")
    world.show(b, [a])
    fail(world, a)
    resume(world, a)
    assert a.open_keys() == set()


def test_after_a_second_stall_the_peers_that_have_confirmed_are_asked_again():
    world = World()
    a, b, c = world.start(3)
    world.open(a, "k")
    a.is_paused = True
    world.settle(3)
    a.is_paused = False
    world.settle(drops=lambda letter: letter[0] == c.member)
    fail(world, a)
    world.open(b, "k")
    a.is_paused = False
    world.agree(a, b, c)
    world.settle(drops=lambda letter: letter[0] == b.member)
    assert a.machine.phase is Phase.IN_DOUBT


def test_a_witness_does_not_answer_for_a_later_stall():
    world = World()
    a, b, c = world.start(3)
    world.open(a, "k")
    a.is_paused = True
    world.settle(3)
    a.is_paused = False
    world.settle(drops=lambda letter: letter[0] == c.member)
    fail(world, a)
    world.open(c, "k")
    world.end(b)
    world.end(c)
    resume(world, a)
    assert a.open_keys() == set()


def test_an_opener_that_has_confirmed_may_crash():
    world = World()
    a, b, c = world.start(3)
    world.open(a, "k", "kept")
    fail(world, a)
    world.open(b, "k")
    a.is_paused = False
    world.agree(a, b, c)
    world.settle(drops=lambda letter: letter[0] == c.member and isinstance(letter[2], Confirmation))
    world.end(b)
    resume(world)
    assert a.open_keys() == keys("kept")


def test_nothing_is_confirmed_or_granted_before_the_greeting_has_arrived():
    world = World()
    a, b = world.start(2)
    world.open(a, "k")
    fail(world, a)
    world.open(b, "k")
    a.is_paused = False
    world.agree(a, b)
    world.settle(drops=of_kind(Greeting))
    assert a.machine.phase is Phase.IN_DOUBT


def test_a_peer_gets_no_request_before_it_has_read_the_greeting():
    world = World()
    a, b = world.start(2)
    world.show(b, [])
    world.show(b, [a])
    world.claim(b, "k")
    world.sent.clear()
    world.settle(drops=of_kind(Greeting))
    assert not [message for message in world.sent if isinstance(message, Request)]


def test_a_receipt_for_an_earlier_greeting_does_not_count():
    world = World()
    a, b = world.start(2)
    world.open(a, "k")
    world.show(b, [])
    world.show(b, [a])
    receipts = hold_back(world, Receipt)
    fail(world, a)
    world.open(b, "k")
    a.is_paused = False
    world.agree(a, b)
    world.network += receipts
    world.settle(drops=of_kind(Greeting))
    assert a.machine.phase is Phase.IN_DOUBT


def test_a_repeated_greeting_does_not_discard_a_key_that_has_come_back():
    world = World()
    a, b = world.start(2)
    fail(world, a)
    world.open(b, "k")
    resume(world, a)
    greeting = [message for message in world.sent if isinstance(message, Greeting)][-1]
    world.open(a, "k")
    world.deliver((b.member, a.member, greeting))
    world.settle()
    assert a.open_keys() == keys("k")


def test_a_confirmation_from_before_a_second_stall_does_not_count():
    world = World()
    a, b = world.start(2)
    world.open(a, "k")
    a.is_paused = True
    world.settle(3)
    a.is_paused = False
    world.tick()
    confirmations = hold_back(world, Confirmation)
    fail(world, a)
    world.open(b, "k")
    a.is_paused = False
    world.network += confirmations
    world.settle()
    assert a.machine.phase is Phase.IN_DOUBT


def test_a_suspected_node_is_not_confirmed():
    world = World()
    a, b = world.start(2)
    a.is_paused = True
    world.settle(4)
    a.is_paused = False
    world.show(b, [a], suspected=[a])
    world.settle()
    assert a.machine.phase is Phase.IN_DOUBT
    resume(world, a)
    assert a.machine.phase is Phase.SURE


def test_a_node_that_was_declared_failed_without_a_stall_loses_its_lease_with_the_greeting():
    world = World()
    a, b = world.start(2)
    world.open(a, "k", "kept")
    world.show(b, [])
    world.claim(b, "k")
    world.show(b, [a])
    world.deliver(world.network[-1])
    assert a.processes[0].inbox[-1] == Lease(-math.inf)
    world.follow(a, a.processes[0])
    world.settle()
    assert a.open_keys() == keys("kept")


@pytest.mark.parametrize("count", [1, 3])
def test_a_long_pause_of_all_nodes_loses_nothing(count):
    world = World()
    nodes = world.start(count)
    world.open(nodes[0], "k")
    world.now += 20
    world.settle()
    assert (nodes[0].open_keys(), nodes[0].machine.phase) == (keys("k"), Phase.SURE)


def test_a_node_that_has_joined_during_the_pause_lists_all_its_keys():
    world = World()
    a, _ = world.start(2)
    world.open(a, "k", "kept")
    fail(world, a)
    [new] = world.start(1)
    world.open(new, "k")
    a.is_paused = False
    world.settle()  # A does not know the new node yet, so nobody confirms.
    resume(world, a)
    assert ([key for key, _ in a.discarded], new.discarded) == ([key_of("k")], [])


def test_a_node_is_not_confirmed_while_it_does_not_know_a_new_member():
    world = World()
    a, b = world.start(2)
    a.is_paused = True
    world.settle(3)
    a.is_paused = False
    world.show(b, [a, world.add()])
    world.settle()
    assert a.machine.phase is Phase.IN_DOUBT


def test_nodes_that_leave_pass_on_what_they_have_opened():
    world = World()
    a, b, c = world.start(3)
    world.open(a, "k", "kept")
    fail(world, a)
    world.open(b, "k")
    leave(world, b)
    world.start(1)
    leave(world, c)
    resume(world, a)
    assert a.open_keys() == keys("kept")


def test_a_node_that_has_joined_during_the_pause_passes_on_all_its_keys():
    world = World()
    a, b = world.start(2)
    world.open(a, "k", "kept")
    fail(world, a)
    [new] = world.start(1)
    world.open(new, "k")
    leave(world, b)
    world.start(1)
    leave(world, new)
    resume(world, a)
    assert a.open_keys() == keys("kept")


def test_a_node_that_leaves_passes_on_the_openers_that_have_crashed():
    world = World()
    a, b, c = world.start(3)
    world.open(a, "k")
    fail(world, a)
    world.open(c, "k")
    world.end(c)
    world.start(1)
    leave(world, b)
    resume(world, a)
    assert a.open_keys() == set()


@pytest.mark.parametrize(("has_opened", "kept"), [(True, set()), (False, keys("k"))])
def test_a_peer_that_has_crashed_costs_all_keys_only_if_it_has_gone_on_without_the_node(has_opened, kept):
    world = World()
    a, b, c = world.start(3)
    first, second = owned_by(b, [a, c], 2)
    world.open(b, first)
    world.open(a, "k")
    fail(world, a)
    if has_opened:
        world.open(b, second)
    world.end(b)
    world.agree(c)
    resume(world, a)
    assert a.open_keys() == kept


@pytest.mark.parametrize(("seconds", "kept"), [(4.75, keys("k")), (20, set())])
def test_without_a_witness_a_crashed_peer_costs_all_keys_after_a_long_stall(seconds, kept):
    world = World()
    a, b = world.start(2)
    world.open(a, "k")
    a.is_paused = True
    world.settle(seconds)
    world.end(b)
    world.add()  # A node that has only just joined is no witness.
    resume(world, a)
    assert a.open_keys() == kept


def test_a_peer_that_has_stalled_too_is_no_witness():
    world = World()
    a, b, c = world.start(3)
    world.open(a, "k")
    b.is_paused = True
    fail(world, a)
    world.open(c, "k")
    world.end(c)
    a.is_paused = b.is_paused = False
    world.show(b, [a], is_writable=False)
    world.show(a, [b])
    world.settle()
    assert a.open_keys() == set()


def test_the_only_peer_waits_with_its_farewell_for_a_node_that_stalls():
    world = World()
    a, b = world.start(2)
    world.open(a, "k")
    a.is_paused = True
    b.machine.leave(world.now)
    world.settle(6)
    assert not b.machine.may_exit
    a.is_paused = False
    world.settle(drops=of_kind(Confirmation))
    assert b.machine.may_exit
    world.end(b)
    resume(world, a)
    assert a.open_keys() == keys("k")


def test_a_farewell_tells_nothing_new_to_a_node_that_counts_the_failed_member_as_live():
    world = World()
    a, b, c = world.start(3)
    world.show(b, [c])
    b.machine.leave(world.now)
    world.perform(b)
    [farewell] = [letter for letter in hold_back(world, Farewell) if letter[1] == c.member]
    for letter in (farewell, farewell, (b.member, a.member, farewell[2])):
        world.deliver(letter)
    assert c.machine.peers[a.member].absence is None
    assert a.member not in a.machine.peers


# --- partitions


def test_a_halted_node_releases_its_keys_and_lets_others_have_the_keys_that_it_waits_for():
    world = World()
    a, b = world.start(2)
    earlier, later, *others = owned_by(b, [a], 30)
    world.open(a, "k")
    for text in (earlier, later):
        world.claim(a, text)
    hold_back(world, Grant)
    world.claim(b, earlier)
    hold_back(world, Grant)
    world.show(a, [b], is_writable=False)
    world.flow()
    assert (a.open_keys(), a.discarded, b.open_keys()) == (set(), [], keys(earlier))
    world.open(b, *others)  # Now the stamps of B are the higher ones.
    world.open(b, later)


def test_a_halted_node_gets_no_lease_while_a_peer_may_be_on_the_other_side():
    world = World()
    a, _ = world.start(2)
    world.open(a, "k")
    world.show(a, [], is_writable=False)
    a.processes[0].inbox.clear()  # A block keeps the key.
    world.settle(5)
    assert a.processes[0].lease < world.now
    assert a.open_keys() == keys("k")


def test_a_halted_node_gets_no_lease_even_if_the_others_have_only_left():
    world = World()
    a, b = world.start(2)
    world.open(a, "k")
    b.machine.leave(world.now)
    world.settle()
    world.end(b)
    world.show(a, [], is_writable=False)
    a.processes[0].inbox.clear()  # A block keeps the key.
    world.claim(a, "other")
    world.settle(5)
    assert a.processes[0].lease < world.now
    assert a.open_keys() == keys("k")


# --- limits


def test_a_node_that_has_missed_too_many_keys_discards_all():
    world = World(max_listed_keys=3)
    a, b = world.start(2)
    world.open(a, "k")
    fail(world, a)
    world.open(b, "k", "1", "2", "3")
    resume(world, a)
    assert a.open_keys() == set()


def test_too_many_inherited_keys_stand_for_all():
    world = World(max_listed_keys=3)
    a, b, c = world.start(3)
    world.open(a, "k")
    fail(world, a)
    world.open(b, "1", "2")
    world.open(c, "3", "4")
    leave(world, b)
    resume(world, a)
    assert a.open_keys() == set()


def test_too_many_openers_stand_for_all_keys(monkeypatch):
    monkeypatch.setattr(peers_module, "MAX_OPENERS", 0)
    world = World()
    a, b, _ = world.start(3)
    world.open(a, "k")
    fail(world, a)
    world.open(b, "other")
    resume(world, a)
    assert a.open_keys() == set()


def test_a_node_that_its_peer_has_forgotten_discards_all(monkeypatch):
    monkeypatch.setattr(machine_module, "MAX_ABSENT_PEERS", 1)
    world = World()
    a, b, c = world.start(3)
    world.open(a, "k")
    c.is_paused = True
    fail(world, a)
    assert list(b.machine.peers) == [c.member]
    world.open(b, "k")
    resume(world, a, c)
    assert a.open_keys() == set()


def test_a_node_with_a_new_boot_id_discards_its_values_and_meets_its_peers_as_a_stranger():
    world = World()
    a, b = world.start(2)
    world.open(a, "k")
    world.end(a)  # For the peers, the former member is gone.
    a.member = Member(a.member.id, 100)
    world.nodes[a.member] = a
    a.machine.change_boot_id(100, world.now)
    world.perform(a)
    world.flow()
    assert not world.use(a.processes[0], key_of("k"))
    world.agree(a, b)
    world.settle()
    assert (a.open_keys(), a.discarded, a.machine.phase) == (set(), [(key_of("k"), 1)], Phase.SURE)
    world.open(b, "k")
    world.open(a, "k")
    assert b.open_keys() == set()
