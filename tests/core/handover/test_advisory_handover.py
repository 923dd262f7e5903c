"""The handover of stored values: whom a node waits for, and when its holders may rely on their rows."""

from __future__ import annotations

import math

import msgspec
import pytest

from rpcnet._core.handover.advisory import AdvisoryMachine
from rpcnet._core.handover.machine import Phase, Roster
from rpcnet._core.handover.messages import (
    Absence,
    Admit,
    Grant,
    Greeting,
    Inquiry,
    Lease,
    Member,
    Recall,
    RecallAll,
    Receipt,
    Request,
    Send,
    Stop,
    Tell,
    key_of,
)

ME = Member("me", 1)
ANN = Member("ann", 1)
BOB = Member("bob", 1)
KEY = key_of("k")
TOLERANCE = 4.0
NO_LEASE = Lease(-math.inf)
HEALTHY = Roster((ANN, BOB), is_writable=True, has_joined=True, is_complete=True)
BOB_IS_PASSED_OVER = [{"suspected": frozenset([BOB])}, {"unreachable": frozenset([BOB])}]


class Node:
    """A machine whose peers confirm its greetings, and do nothing else by themselves."""

    def __init__(self, **differences):
        self.machine = AdvisoryMachine(ME, 0.0, TOLERANCE)
        self.now = 0.0
        self.sent = []
        self.update(**differences)

    def orders(self):
        """Return the orders since the previous call."""
        orders = []
        while actions := self.machine.take_actions():
            orders += [action.order for action in actions if isinstance(action, Tell)]
            for peer, message in (action for action in actions if isinstance(action, Send)):
                self.sent.append((peer, message))
                if isinstance(message, Greeting):
                    self.machine.receive(peer, Receipt(message.number), self.now)
        return orders

    def update(self, **differences):
        self.machine.update(msgspec.structs.replace(HEALTHY, **differences), self.now)
        return self.orders()

    def tick(self, seconds=0.25):
        self.now += seconds
        self.machine.tick(self.now)
        return self.orders()

    def claim(self):
        self.machine.claim(0, KEY, 7, self.now)
        return self.orders()

    def receive(self, peer, message):
        self.machine.receive(peer, message, self.now)
        return self.orders()

    def request_to(self, peer):
        return [message for to, message in self.sent if to == peer and isinstance(message, Request)][-1]

    def grant(self, peer):
        return self.receive(peer, Grant(KEY, self.request_to(peer).stamp, None))

    def lease(self):
        return Lease(self.now + TOLERANCE / 2)


# --- whom a node waits for


def test_a_peer_that_is_only_busy_is_waited_for():
    node = Node()
    assert node.claim() == []
    assert node.grant(ANN) == []
    for _ in range(400):
        assert node.tick() == [node.lease()]
    assert node.grant(BOB) == [Admit(KEY, 7)]


@pytest.mark.parametrize("roster", BOB_IS_PASSED_OVER)
def test_a_suspected_or_unreachable_peer_is_asked_but_only_the_other_peers_are_waited_for(roster):
    node = Node(**roster)
    assert node.claim() == []
    assert node.request_to(BOB).key == KEY
    assert node.grant(ANN) == [Admit(KEY, 7)]


@pytest.mark.parametrize("roster", BOB_IS_PASSED_OVER)
def test_the_grant_of_a_peer_that_is_passed_over_does_not_replace_another_grant(roster):
    node = Node(**roster)
    node.claim()
    assert node.grant(BOB) == []


@pytest.mark.parametrize("roster", BOB_IS_PASSED_OVER)
def test_a_waiting_claim_is_admitted_after_the_lease_is_withdrawn_when_its_peer_is_passed_over(roster):
    node = Node()
    node.claim()
    node.grant(ANN)
    assert node.update(**roster) == [NO_LEASE, Admit(KEY, 7)]


def test_a_claim_is_admitted_immediately_if_all_peers_are_passed_over_and_late_grants_are_ignored():
    node = Node(suspected=frozenset([ANN]), unreachable=frozenset([BOB]))
    assert node.claim() == [Admit(KEY, 7)]
    assert node.grant(BOB) == []


@pytest.mark.parametrize("roster", BOB_IS_PASSED_OVER)
def test_a_peer_that_answers_again_is_waited_for_again(roster):
    node = Node(**roster)
    node.update()
    node.claim()
    assert node.grant(ANN) == []
    assert node.grant(BOB) == [Admit(KEY, 7)]


def test_a_peer_that_is_passed_over_still_gets_the_keys_that_it_requests():
    node = Node(suspected=frozenset([ANN, BOB]))
    node.claim()
    assert node.receive(BOB, Request(KEY, 99, node.request_to(BOB).view)) == [Recall(KEY)]
    node.machine.release(0, KEY, node.now)
    node.orders()
    peer, grant = node.sent[-1]
    assert (peer, type(grant), grant.stamp) == (BOB, Grant, 99)


def test_a_halted_node_still_asks_its_peers_and_admits_claims():
    node = Node()
    node.update(is_writable=False)
    assert node.claim() == []
    node.grant(ANN)
    assert node.grant(BOB) == [Admit(KEY, 7)]


def test_a_node_admits_no_claim_and_gives_no_lease_until_it_has_joined():
    node = Node(live=(), has_joined=False, is_writable=False)
    assert (node.claim(), node.tick()) == ([], [])
    assert node.update(live=()) == [Admit(KEY, 7), RecallAll(), node.lease()]


# --- the lease


@pytest.mark.parametrize(
    "roster", [*BOB_IS_PASSED_OVER, {"live": (ANN,), "is_complete": False}, {"is_writable": False}]
)
def test_there_is_no_lease_while_another_process_may_write_unasked_and_all_keys_are_recalled_before_the_next(roster):
    node = Node()
    assert node.update(**roster)[-1] == NO_LEASE
    assert node.tick() == [NO_LEASE]
    assert node.update() == [RecallAll(), node.lease()]
    assert node.tick() == [node.lease()]


def test_a_stall_recalls_all_keys_but_needs_no_inquiry():
    node = Node()
    assert node.tick(10 * TOLERANCE) == [RecallAll(), node.lease()]
    assert node.machine.phase is Phase.SURE
    assert not any(isinstance(message, Inquiry) for _, message in node.sent)


def test_a_node_that_hears_that_it_was_taken_for_failed_recalls_all_keys():
    node = Node()
    assert node.receive(ANN, Greeting(5, Absence(ME, None, ()), holds_keys=True)) == [RecallAll(), node.lease()]


def test_a_new_boot_id_recalls_all_keys_and_discards_none():
    node = Node(live=())
    node.claim()
    node.machine.change_boot_id(2, node.now)
    assert node.orders() == [NO_LEASE]
    assert node.tick() == [RecallAll(), node.lease()]


def test_a_node_that_leaves_gives_no_lease_and_admits_no_claim():
    node = Node(live=())
    node.machine.leave(node.now)
    assert node.orders() == [Stop()]
    assert (node.claim(), node.tick()) == ([], [])
