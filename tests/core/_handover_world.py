"""Handover machines on a network that loses, repeats and reorders messages, with holders that follow their orders."""

from __future__ import annotations

import itertools
import math
from random import Random

import attrs

from rpcnet._core.handover.machine import HandoverMachine, Roster
from rpcnet._core.handover.messages import (
    Admit,
    Discard,
    Lease,
    Member,
    Recall,
    RecallAll,
    Send,
    Stop,
    key_of,
)

TOLERANCE = 5.0
TICK = 0.25


@attrs.define(eq=False)
class Process:
    """A holder. Its orders wait in ``inbox``, as in the socket of a worker process."""

    number: int
    inbox: list = attrs.field(factory=list)
    claims: dict = attrs.field(factory=dict)
    values: dict = attrs.field(factory=dict)
    """For each open key, how often the key had been opened in the whole cluster, this opening included."""
    recalled: dict = attrs.field(factory=dict)
    lease: float = -math.inf


@attrs.define(eq=False)
class Node:
    member: Member
    machine: HandoverMachine
    processes: list
    roster: Roster = attrs.field(factory=Roster)
    is_paused: bool = False
    discarded: list = attrs.field(factory=list)

    def open_keys(self):
        return {key for process in self.processes for key in process.values}


class World:
    """Raises ``AssertionError`` as soon as a value is used or saved although its key has been opened elsewhere."""

    def __init__(self, seed=0, **options):
        self.rng = Random(seed)
        self.now = 0.0
        self.nodes = {}
        self.ended = set()
        self.network = []
        self.sent = []
        self.openings = {}
        self._options = options
        self._numbers = itertools.count(1)

    # --- membership

    def add(self, name=None):
        """Create a node that knows nobody, and has not joined."""
        number = next(self._numbers)
        member = Member(name or f"n{number}", number)
        machine = HandoverMachine(member, self.now, TOLERANCE, **self._options)
        self.nodes[member] = Node(member, machine, [Process(0), Process(1)])
        return self.nodes[member]

    def start(self, count):
        """Add nodes, and let all running nodes agree on the members."""
        nodes = [self.add() for _ in range(count)]
        self.agree(*self.running())
        self.settle()
        return nodes

    def running(self):
        return [node for node in self.nodes.values() if not node.is_paused]

    def show(self, node, peers, *, suspected=(), is_writable=True):
        """Tell a node who is live."""
        live = tuple(peer.member for peer in peers if peer is not node)
        suspects = frozenset(peer.member for peer in suspected)
        node.roster = Roster(live, suspects, frozenset(self.ended), is_writable)
        node.machine.update(node.roster, self.now)
        self.perform(node)

    def agree(self, *nodes):
        for node in nodes:
            self.show(node, nodes)

    def end(self, node):
        """End a node's process, without telling anybody."""
        del self.nodes[node.member]
        self.ended.add(node.member)

    # --- steps

    def perform(self, node):
        for action in node.machine.take_actions():
            if isinstance(action, Send):
                self.network.append((node.member, *action))
                self.sent.append(action.message)
            else:
                for process in node.processes:
                    if action.holder in (None, process.number):
                        process.inbox.append(action.order)

    def deliver(self, letter):
        sender, receiver, message = letter
        node = self.nodes.get(receiver)
        if node is not None and not node.is_paused:
            node.machine.receive(sender, message, self.now)
            self.perform(node)

    def claim(self, node, text, holder=0):
        process, key = node.processes[holder], key_of(text)
        if key not in process.claims and key not in process.values:
            process.claims[key] = next(self._numbers)
            node.machine.claim(holder, key, process.claims[key], self.now)
            self.perform(node)

    def release(self, node, process, key):
        process.claims.pop(key, None)
        process.values.pop(key, None)
        process.recalled.pop(key, None)
        node.machine.release(process.number, key, self.now)
        self.perform(node)

    def follow(self, node, process):
        """Let a holder read its next order."""
        order = process.inbox.pop(0)
        if isinstance(order, Lease):
            process.lease = order.until
        elif isinstance(order, Admit) and process.claims.get(order.key) == order.claim:
            del process.claims[order.key]
            process.values[order.key] = self.openings[order.key] = self.openings.get(order.key, 0) + 1
        elif isinstance(order, Recall) and order.key in process.values:
            process.recalled[order.key] = None
        elif isinstance(order, RecallAll):
            process.recalled.update(dict.fromkeys(process.values))
        elif isinstance(order, (Discard, Stop)):
            for key in [key for key in process.values if isinstance(order, Stop) or key in order.keys]:
                node.discarded.append((key, process.values[key]))
                self.release(node, process, key)

    def use(self, process, key):
        """Return whether a holder may use or save a value now, and check that the value is the latest."""
        if self.now > process.lease:
            return False
        assert process.values[key] == self.openings[key], "the key has been opened elsewhere"
        return True

    def close(self, node, process, key):
        if self.use(process, key):
            self.release(node, process, key)

    def tick(self):
        self.now += TICK
        for node in self.running():
            node.machine.tick(self.now)
            self.perform(node)

    def flow(self, *, drops=lambda _letter: False):
        """Deliver all messages and follow all orders, without any time passing."""
        while self.network or any(process.inbox for node in self.running() for process in node.processes):
            letters, self.network = self.network, []
            for letter in letters:
                if not drops(letter):
                    self.deliver(letter)
            for node in self.running():
                for process in node.processes:
                    while process.inbox:
                        self.follow(node, process)
                    for key in list(process.values):
                        if self.use(process, key) and key in process.recalled:
                            self.release(node, process, key)

    def settle(self, seconds=1.0, **options):
        self.flow(**options)
        for _ in range(round(seconds / TICK)):
            self.tick()
            self.flow(**options)

    def open(self, node, *texts):
        for text in texts:
            self.claim(node, text)
        self.settle()
        assert node.open_keys() >= set(map(key_of, texts))

    def churn(self, steps, texts):
        """Take random steps: claims, withdrawals, saves, orders, ticks, and messages in any order."""
        rng = self.rng
        for _ in range(steps):
            node = rng.choice(self.running())
            process = rng.choice(node.processes)
            dice = rng.random()
            if dice < 0.15:
                self.claim(node, rng.choice(texts), process.number)
            elif dice < 0.16 and process.claims:
                self.release(node, process, rng.choice(list(process.claims)))
            elif dice < 0.27 and process.values:
                self.close(node, process, rng.choice(list(process.recalled or process.values)))
            elif dice < 0.5:
                while process.inbox and rng.random() < 0.9:
                    self.follow(node, process)
            elif dice < 0.52:
                self.tick()
            elif self.network:
                # Mostly a recent message, but any message can be overtaken by any number of others.
                recent = max(len(self.network) - 20, 0)
                index = rng.randrange(recent if rng.random() < 0.8 else 0, len(self.network))
                letter = self.network[index] if rng.random() < 0.1 else self.network.pop(index)
                if rng.random() < 0.9:
                    self.deliver(letter)
            for key in process.values:
                self.use(process, key)
