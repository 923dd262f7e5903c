"""The handover of the keys of ``@stored``, which only prevents conflicts.

The store refuses a write that is based on a stale row, so no safety depends on this machine. It needs no quorum, and it
is never in doubt. It differs from its base class in these rules:

* A peer that is suspected or unreachable is *passed over*: it gets requests, but nobody waits for its answers. A peer
  that is only busy, or has another view, is waited for.
* The lease does not say when blocks may begin. It says when a holder may rely on the rows that it has read before.
  Without a lease, each block reads its row afresh.
* The node gives no lease while another process may write without asking it. Before the next lease, it recalls all keys,
  so that the holders forget their rows.
"""

from __future__ import annotations

import math

from .machine import HandoverMachine, Phase
from .messages import Absence, Key, Lease, Member, RecallAll, Tell


class AdvisoryMachine(HandoverMachine):
    """One node's side of the protocol, for one stored name. The arguments are those of its base class."""

    def __init__(self, me: Member, now: float, pause_tolerance: float) -> None:
        super().__init__(me, now, pause_tolerance, max_listed_keys=0)
        self._has_lease = False

    def _renew_lease(self, now: float) -> None:
        peers = self._live_peers()
        for peer in peers:
            peer.is_passed_over = peer.is_suspected or peer.member in self._roster.unreachable
        if self.phase is Phase.IN_DOUBT and self._roster.has_joined:
            self.phase = Phase.SURE
            self._locks.resume()
        if self.phase is not Phase.SURE:
            return
        had_lease = self._has_lease
        is_asked_by_all = self._roster.is_complete and not any(peer.is_passed_over for peer in peers)
        self._has_lease = is_asked_by_all and self._roster.is_writable
        if self._has_lease and not had_lease:
            self._actions.append(Tell(None, RecallAll()))
        self._actions.append(Tell(None, Lease(now + self._lease_seconds if self._has_lease else -math.inf)))

    def _begin_doubt(self, *, may_have_failed: bool) -> None:
        self._has_lease = False

    def _on_absence(self, absence: Absence, now: float) -> None:
        self._has_lease = False
        self.tick(now)

    def _is_inquiring(self) -> bool:
        return False

    def _note_opened(self, keys: tuple[Key, ...] | None) -> None:
        pass
