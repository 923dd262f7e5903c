"""The voters that decide the outcome of a partition, and which of them are lost.

In a partition, only the side with a quorum of the *voters* may continue; the other sides are *halted*. :class:`Voters`
is the table behind that decision, and ``partition.py`` feeds it the events of membership. The keys of ``boots`` are the
voters, so ``node_id in self.boots`` asks whether a node has a vote.

A *present* node is alive or suspect, which ``NodeInfo.is_usable`` tells. A *cut* is the break in the network that
causes a partition. The voters and the present nodes differ: a node that has just joined is present but has no vote yet,
and a failed voter keeps its vote. New members get their votes in one of two ways:

* With the quorum strategies ``KeepMajority`` and ``KeepOldest``, each set of members becomes a *generation* of voters.
  A side needs a quorum in every generation until the older ones expire. For example, when d and e join ``a b c``, a
  majority is for a while two of ``a b c``, and also three of all five. ``renewal.py`` calls :meth:`Voters.admit` for
  each new generation, and ``generations.py`` explains the method.
* With other strategies, ``partition.py`` calls
  :meth:`Voters.reset_votes` at each *stable point*: a moment at which nothing has changed for a while.

A node's own count can be wrong. If f joins ``d e`` while they are cut off from ``a b c``, it misses nobody. So f
*follows* the halted members d and e: it halts too. ``halt_follower.py`` decides that from :meth:`Voters.halt_counts`.

A voter moves through these states. If it turns out to be alive, ``_account`` takes it back to the first::

    state       listed in                   entered when                                            by
    alive       `boots`                     it gets its vote                                        `admit`
    suspected   `boots`, `suspected`        membership suspects it                                  `_account`
    lost        `boots`, `lost`             it has not refuted in time                              `count_lost`
                                            or membership declares it failed                        `_account`
    forgotten   `boots`, `lost`,            membership reaps it while this node lacks a quorum      `apply`, `reset`
                `forgotten`
    dropped     nowhere                     it loses its vote                                       `_drop`

The rules of this file:

* A voter is *lost* while it is failed, or suspect for longer than a refutation takes to arrive. So the suspicions that
  circulate when two parts reconnect, and are refuted immediately, are not losses.
* The lost voters of a partition stay listed after their generation has expired, so that its healing can be reported.
* A node that has left has no vote. Neither has a node that is known to be dead, because its host reports that the
  process is gone, or because another node answers at its address. The exception is a voter that may have continued
  without this node; see :meth:`Voters.has_quorum`.
* A restarted node is the same voter, with a higher *boot id*, which is the time of its start. The existing generations
  keep its old boot id, so for ``KeepOldest`` it keeps its age in them.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterable, Mapping

import attrs
import msgspec

from rpcnet.events import NodeEvent, NodeFailed, NodeInfo, NodeLeft, NodeReaped, NodeState, NodeUpdated
from rpcnet.quorum import QuorumStrategy
from rpcnet.selectors import Selector

from .generations import Generations, has_ended
from .halt_follower import HaltCounts, HaltFollower, Trust


class Voters(msgspec.Struct, eq=False):
    """One node's view of the voters, built from membership events."""

    local_id: str
    """This node's id. It is never lost and always present, even while it leaves."""
    nodes: dict[str, NodeInfo]
    """The present nodes and the failed voters, by id."""
    boots: Mapping[str, int]
    """The voters: boot ids by node id. Never changed in place."""
    selector: Selector
    """Which nodes count with ``StaticQuorum``, the strategy that needs a fixed number of nodes."""
    generations: Generations
    """The sets of voters that must each have a quorum with ``KeepMajority`` and ``KeepOldest``."""
    follower: HaltFollower = msgspec.field(default_factory=HaltFollower)
    """Whether this node trusts its own count of the voters, or halts because others have (``halt_follower.py``)."""
    lost: dict[str, float] = msgspec.field(default_factory=dict)
    """The lost voters, each with the time since when it is suspect or failed."""
    suspected: dict[str, float] = msgspec.field(default_factory=dict)
    """The suspect voters that may still refute, each with the time of the suspicion, the oldest first."""
    forgotten: dict[str, None] = msgspec.field(default_factory=dict)
    """The lost voters that membership has forgotten (reaped), but that keep their votes because this node is halted."""
    _matching: dict[str, None] = msgspec.field(default_factory=dict)
    """The nodes that match the selector."""
    halted: dict[str, bool] = msgspec.field(default_factory=dict)
    """The other nodes that are halted, by id: True if a node only follows others, False if it counts too few voters."""
    sure_at: dict[str, float] = msgspec.field(default_factory=dict)
    """When each halted node last trusted its own count. ``renewal.py`` asks the nodes, and stores their answers."""
    _present: dict[str, int] = msgspec.field(default_factory=dict)
    """The boot ids of the nodes that were not declared failed."""
    _unsettled: dict[str, None] = msgspec.field(default_factory=dict)
    """The nodes that may not be alive, so that :meth:`admit` need not look at all nodes."""
    _ended: tuple[Mapping[str, int], list[str]] | None = None
    """A cache: the value of ``generations.away``, and the ids in it whose processes have ended."""

    def __post_init__(self) -> None:
        for node in list(self.nodes.values()):
            self.put(node)

    # --- reading

    def failed(self) -> dict[str, float]:
        """Return the voters that were declared failed, each with the time since when it is lost."""
        return {node_id: at for node_id, at in self.lost.items() if self.nodes[node_id].state is NodeState.FAILED}

    def infos(self, node_ids: Iterable[str]) -> tuple[NodeInfo, ...]:
        """Return the nodes with these ids, sorted by id."""
        return tuple(self.nodes[node_id] for node_id in sorted(node_ids))

    def alive(self) -> tuple[NodeInfo, ...]:
        """Return the nodes that are neither suspect nor failed, sorted by id."""
        return self.infos(node_id for node_id, node in self.nodes.items() if node.state is NodeState.ALIVE)

    def present(self) -> list[str]:
        """Return the ids of the nodes that were not declared failed."""
        return list(self._present)

    def has_quorum(self, strategy: QuorumStrategy | None, lost: Iterable[str]) -> bool:
        """Return whether a side has a quorum in every generation without the ``lost`` voters.

        This is only for the strategies that have generations. ``partition.py`` evaluates the other strategies itself.
        """
        generations = self.generations
        missing = list(lost)
        if not any(map(generations.has_vote, missing)):
            return True  # No voter is missing.
        # While this node is halted, `renewal.py` marks its lost voters as *away*: they may have continued without it.
        # For example, `a b c` have continued without `d e`, so d marks them. If c now restarts on the side of d and e,
        # it has forgotten that, and `c d e` would be a quorum of the old five. So while any voter is missing, an away
        # voter that has since left, died or restarted counts as missing too.
        #
        # `_ended` caches these voters. It is out of date if `away` is another object, or if a node has come, gone or
        # restarted, for which `put`, `_remove` and `reset` set it to None.
        if self._ended is None or self._ended[0] is not generations.away:
            away = generations.away
            self._ended = away, [node_id for node_id, boot in away.items() if has_ended(node_id, boot, self.nodes)]
        _, ended = self._ended
        missing += ended
        return all(generation.has_quorum(strategy, missing) for generation in generations.live)

    def forget_settled(self) -> None:
        """Remove the nodes that are alive from ``_unsettled``."""
        self._unsettled = {key: None for key in self._unsettled if self.nodes[key].state is not NodeState.ALIVE}

    def n_matching(self, lost: Iterable[str]) -> int:
        """Return how many nodes match the selector, without the ``lost`` ones."""
        return len(self._matching) - sum(node_id in self._matching for node_id in lost)

    def zones(self, tag: str, lost: Mapping[str, object]) -> tuple[str, ...]:
        """Return the values of a tag that only ``lost`` nodes have, sorted."""
        gone = {self.nodes[node_id].tags.get(tag) for node_id in lost}
        kept = {node.tags.get(tag) for node_id, node in self.nodes.items() if node_id not in lost}
        return tuple(sorted(zone for zone in gone - kept if zone is not None))

    def halt_counts(self) -> HaltCounts:
        """Count the halted members that this node may have to follow: they are reachable, and have no older voters."""
        # A node is *sure* while it has been writable for long enough to trust its own count. The later a node was
        # sure, the newer its voters are, and the newer voters decide. So first find out when this node was last sure.
        #
        # A node whose event loop stalls is *blind*: it may have missed a cut since `blind_since`, which is otherwise
        # infinite. It cannot claim to have been sure after that time, or after the start of its oldest generation if
        # that is later, because even a blind node has reached a quorum since that start.
        oldest_generation_at = self.generations.live[0].since
        follower = self.follower
        own_sure_at = min(follower.sure_at, max(follower.blind_since, oldest_generation_at))
        if follower.trust is Trust.UNTRIED:
            # This node has only been writable during a mass join, in which nobody is suspected. It may have joined
            # beyond a cut, so no voters count as older than its own.
            own_sure_at = -math.inf
        # Leave out the members that were last sure earlier than this node. A member that has not said when stays in.
        # One truth value for each member that counts: True if it only follows others, False if it lacks a quorum.
        only_follows = [
            follows
            for node_id, follows in self.halted.items()
            if self._is_reachable(node_id) and self.sure_at.get(node_id, math.inf) >= own_sure_at
        ]
        n_following = only_follows.count(True)
        return HaltCounts(n_halted=len(only_follows) - n_following, n_following=n_following)

    def n_not_halted(self) -> int:
        """Return how many other present nodes are not halted."""
        # This node is always reachable and never in `halted`, so 1 is subtracted for it.
        return sum(self._is_reachable(node_id) and node_id not in self.halted for node_id in self.nodes) - 1

    def _is_reachable(self, node_id: str) -> bool:
        return self.nodes[node_id].is_usable and node_id not in self.lost

    # --- changing

    def put(self, node: NodeInfo) -> None:
        """Store the latest information about a node, without changing any vote."""
        if self._present.get(node.id) != node.boot_id:
            self._ended = None  # The node may be new or restarted, so `has_quorum` must compute its cache again.
        self.nodes[node.id] = node
        self._unsettled[node.id] = None
        if node.is_usable:
            self._present[node.id] = node.boot_id
        else:
            self._present.pop(node.id, None)
        self.sure_at.pop(node.id, None)  # Its answer was about its previous state. `renewal.py` asks it again.
        if self.selector.matches(node.tags):
            self._matching[node.id] = None
        else:
            self._matching.pop(node.id, None)
        if node.is_halted and node.id != self.local_id:
            self.halted[node.id] = node.is_following
        else:
            self.halted.pop(node.id, None)

    def _remove(self, node_id: str) -> None:
        """Remove a node's information. Unlike :meth:`_drop`, this does not touch votes, losses or suspicions."""
        self.nodes.pop(node_id, None)
        self._present.pop(node_id, None)
        self._unsettled.pop(node_id, None)
        self._ended = None
        self._matching.pop(node_id, None)
        self.halted.pop(node_id, None)
        self.sure_at.pop(node_id, None)
        self.forgotten.pop(node_id, None)

    def apply(self, event: NodeEvent, now: float, *, keeps_forgotten: bool) -> bool:
        """Process one event.

        Membership forgets a failed node after a while. ``keeps_forgotten`` is true while this node lacks a quorum. The
        forgotten voters then keep their votes, or else a minority would gain a quorum by waiting.

        Returns:
            Whether the event is a change that postpones the next stable point.
        """
        node = event.node
        # New tags can change whether the node counts towards a static quorum, which postpones the stable point.
        matched_before = node.id in self._matching
        if node.id == self.local_id:
            self.put(attrs.evolve(node, state=NodeState.ALIVE))
            return matched_before != (node.id in self._matching)
        before = self.nodes.get(node.id)
        match event:
            case NodeLeft():
                self._drop([node.id])
            case NodeReaped():
                if not keeps_forgotten:
                    self._drop([node.id])
                elif node.id in self.lost:
                    self.forgotten[node.id] = None
            case NodeUpdated():
                if before is None:
                    return False
                self.put(node)
                return _halt_state(before) != _halt_state(node) or matched_before != (node.id in self._matching)
            case _:
                # The node has joined, restarted, recovered, failed or become suspect. Only a change of who is present
                # postpones the stable point, so a suspicion and its refutation do not.
                self._account(node, now)
                return isinstance(event, NodeFailed) or before is None or not before.is_usable
        return True

    def drop_dead(self, node_id: str) -> bool:
        """Remove the vote of a node whose process is gone; return whether it had one."""
        if node_id not in self.boots or node_id == self.local_id:
            return False
        self._drop([node_id])
        return True

    def reset(self, known: Mapping[str, NodeInfo], now: float, *, keeps_forgotten: bool) -> None:
        """Reload all nodes that membership remembers, after a restart of its task; the votes stay.

        ``known`` includes the nodes that have left. For ``keeps_forgotten``, see :meth:`apply`.
        """
        # Drop the voters that membership has forgotten, unless they keep their votes, and the nodes that have left.
        voters_to_drop = [node_id for node_id in self.boots if node_id not in known and node_id != self.local_id]
        if keeps_forgotten:
            self.forgotten.update({node_id: None for node_id in voters_to_drop if node_id in self.lost})
            voters_to_drop = []
        left = [node_id for node_id, node in known.items() if node.state is NodeState.LEFT]
        self._drop(voters_to_drop + left)
        # A forgotten node without a vote is always dropped.
        non_voters = [node_id for node_id in self.nodes if node_id not in known and node_id not in self.boots]
        self._drop(non_voters)

        # Store the remaining nodes.
        rest = [node for node in known.values() if node.id != self.local_id and node.state is not NodeState.LEFT]
        if not self.lost:  # A fast path for what ``_account`` does: most nodes are alive and new, and may be very many.
            new = {
                node.id: node
                for node in rest
                if node.state is NodeState.ALIVE and not node.is_halted and node.id not in self.nodes
            }
            self.nodes.update(new)
            self._present.update({node.id: node.boot_id for node in new.values()})
            self._unsettled.update(dict.fromkeys(new))
            self._ended = None
            self._matching.update({node.id: None for node in new.values() if self.selector.matches(node.tags)})
            rest = [node for node in rest if node.id not in new]
        for node in rest:
            self._account(node, now)

    def _account(self, node: NodeInfo, now: float) -> None:
        """Store a node's new state, and update whether it is a lost or a suspected voter."""
        self.put(node)
        self.forgotten.pop(node.id, None)
        if self.lost and node.state is NodeState.ALIVE:
            # A lost voter whose address now belongs to another node is dead.
            self._drop([lost for lost in self.lost if lost != node.id and self.nodes[lost].address == node.address])
        if node.id not in self.boots:
            if not node.is_usable:
                # A failed node without a vote need not be remembered.
                self._remove(node.id)
        elif node.state is NodeState.ALIVE:
            self.lost.pop(node.id, None)
            self.suspected.pop(node.id, None)
        elif node.state is NodeState.FAILED:
            # The voter counts as lost from the time of its suspicion, if there was one.
            self.lost.setdefault(node.id, self.suspected.pop(node.id, now))
        elif node.id not in self.lost:  # The voter is suspect. `count_lost` makes it lost unless it refutes in time.
            self.suspected.setdefault(node.id, now)

    def _drop(self, gone: list[str]) -> None:
        """Forget these nodes, and remove their votes."""
        dropped = {node_id: None for node_id in gone if node_id != self.local_id}
        for node_id in dropped:
            self._remove(node_id)
            self.lost.pop(node_id, None)
            self.suspected.pop(node_id, None)
        if any(node_id in self.boots for node_id in dropped):
            self.boots = {node_id: boot for node_id, boot in self.boots.items() if node_id not in dropped}
            self.generations = self.generations.without(dropped)

    def drop_forgotten(self) -> None:
        """Remove the votes of nodes that membership has forgotten."""
        self._drop(list(self.forgotten))

    def count_lost(self, before: float) -> None:
        """Count voters as lost if they have been suspect since ``before`` or earlier."""
        for node_id, at in list(self.suspected.items()):
            if at > before:
                break  # All later suspicions are younger still.
            self.lost[node_id] = self.suspected.pop(node_id)

    def drop_expired(self, reported: Container[str]) -> None:
        """Remove the failed nodes that are in no generation.

        The ``reported`` nodes stay. They are the lost voters of a partition whose healing has yet to be reported.
        """
        self._drop(
            [node_id for node_id in self.failed() if node_id not in reported and not self.generations.has_vote(node_id)]
        )

    def reset_votes(self, now: float) -> None:
        """Make exactly the present members the voters."""
        self._drop(list(self.failed()))
        self.boots = self.admit(now)
        self.generations = Generations.of(self.boots, now)

    def admit(self, now: float) -> Mapping[str, int]:
        """Add the present members to the voters, and return the boot ids of these members.

        A suspect that had no vote before gets the full time for its refutation from now on.
        """
        present = self._present.copy()
        # Lost voters keep their votes. If no voter is lost, every voter is present, and there is nothing to merge.
        self.boots = {**self.boots, **present} if self.lost else present
        for node_id in self._unsettled:  # This includes every suspect, and is usually much shorter than `nodes`.
            if self.nodes[node_id].state is NodeState.SUSPECT and node_id not in self.lost:
                self.suspected.setdefault(node_id, now)
        return present


def _halt_state(node: NodeInfo) -> tuple[bool, bool]:
    return node.is_halted, node.is_following
