"""Holds back the verdicts of other nodes until their subjects have had the time to refute them.

A *verdict* declares a member failed, and ends all calls to it. But the node that gives it may be the one that was cut
off. Suppose that ``d e`` are separated from ``a b c`` for eight seconds. d declares a failed, and is still gossiping
that when the network is repaired. If b believed d, it would cut its calls to a, which it has reached all along.

A true verdict follows a suspicion that all nodes have known for seconds, whereas the verdict of d takes b by surprise.
So b only suspects a, and pings it. The ping tells a of the suspicion, and its answer *refutes* both the suspicion and
the verdict, by a higher *incarnation* number.

The rules of this file:

* A verdict is *early* unless its subject has been a suspect here, in that incarnation, for as long as gossip takes to
  spread. Accusers prove nothing, because the accusations of d arrive together with its verdict.
* A verdict is never early if an accuser has found the subject's port closed. Such a verdict needs no long suspicion.
* An early verdict is held, and is not passed on. If the subject is still a suspect when the verdict is no longer early,
  the verdict is accepted. So a node that has missed a suspicion learns of a real failure at most that much later.
* If the ping finds the subject's port closed, the held verdict is accepted immediately, and the death is confirmed.
"""

from __future__ import annotations

import attrs

from rpcnet._core.timers import Timers
from rpcnet.config import GossipConfig
from rpcnet.events import NodeState

from .gossip import dissemination_time
from .members import MemberRecord
from .roster import Member, Roster

_PINGS = 3  # How often a subject is pinged at most, in case a ping or its answer is lost.


class HeldVerdicts:
    """The early verdicts about the members of a roster."""

    def __init__(self, roster: Roster, config: GossipConfig) -> None:
        self._roster = roster
        self._config = config
        self._versions: dict[str, tuple[int, int]] = {}
        """The boot id and the incarnation that each held verdict is about, by the id of its subject."""
        self._timers = Timers[str]()
        """When each subject is pinged next, or its verdict is accepted."""

    @property
    def _refutation_time(self) -> float:
        config = self._config
        return dissemination_time(config.gossip_interval, config.gossip_fanout, self._roster.n_present, 0.0)

    def is_early(self, verdict: MemberRecord, now: float) -> bool:
        """Return whether a verdict would remove a member that has not had the time to refute it."""
        member = self._roster.get(verdict.id)
        if member is None or not member.record.is_present or _version(verdict) < _version(member.record):
            return False  # The verdict removes no member.
        if not _is_suspect(member, _version(verdict)):
            return True
        is_port_closed = any(accusation.refused for accusation in member.accusations.values())
        return not is_port_closed and now < member.status_at + self._refutation_time

    def hold(self, node_id: str, now: float) -> None:
        """Hold a verdict about the present incarnation of a suspect."""
        version = _version(self._roster[node_id].record)
        if self._versions.get(node_id) != version:  # Gossip repeats each verdict.
            self._versions[node_id] = version
            self._timers.set(node_id, now)

    def about(self, node_id: str) -> MemberRecord | None:
        """Return the held verdict about a member; None if there is none, or if the member has refuted it."""
        member = self._roster[node_id]
        version = self._versions.get(node_id)
        if version is None or not _is_suspect(member, version):
            return None
        return attrs.evolve(member.record, state=NodeState.FAILED)

    def next_timer(self) -> float | None:
        """Return when :meth:`due` should be called."""
        return self._timers.next()

    def due(self, now: float) -> tuple[list[MemberRecord], list[MemberRecord]]:
        """Return the records of the suspects to ping now, and the verdicts to accept now."""
        suspects: list[MemberRecord] = []
        verdicts: list[MemberRecord] = []
        refutation_time = self._refutation_time
        while (timer := self._timers.pop(now)) is not None:
            node_id, _ = timer
            member = self._roster.get(node_id)
            if member is None or not _is_suspect(member, self._versions[node_id]):
                del self._versions[node_id]  # The subject has refuted the verdict, has restarted, or is gone.
                continue
            verdict = attrs.evolve(member.record, state=NodeState.FAILED)
            if self.is_early(verdict, now):
                suspects.append(member.record)
                accept_at = member.status_at + refutation_time
                self._timers.set(node_id, min(now + refutation_time / _PINGS, accept_at))
            else:
                del self._versions[node_id]
                verdicts.append(verdict)
        return suspects, verdicts


def _version(record: MemberRecord) -> tuple[int, int]:
    return record.boot_id, record.incarnation


def _is_suspect(member: Member, version: tuple[int, int]) -> bool:
    return member.record.state is NodeState.SUSPECT and _version(member.record) == version
