"""Finds the nodes that have stopped acknowledging packets, long before gossip or a connection's timeout notices it.

Until a dead node is noticed, every call that is sent to it is stuck. But a live node acknowledges data within a few
round trips, however long its handlers take. The client's ``Watch`` (``watch.py``) therefore calls :meth:`Silence.tick`
every ``TICK`` seconds.

The rules of this file:

* A node is *silent* if it acknowledges no data for longer than one tick plus three round trips, or leaves a dial
  unanswered. It is then *ejected* for all methods: the client avoids it until it answers. Its connection stays open,
  because a node whose event loop is blocked for a while is silent too.
* All calls with the same routing *key* go to one node, which has the key's state. So they stay with a silent node for
  two seconds (``KEYS_STAY``) if the key may spill over. Any other key stays until gossip takes it from the node.
* Silence is counted in ticks rather than in seconds, so that a stall of this process is not blamed on a node.
* A node is only checked if it was called, and has not acknowledged everything since.
"""

from __future__ import annotations

import math

import msgspec

from rpcnet._core.balancing.ejections import ALL_METHODS, KEYS_STAY, Ejection, Ejections, Reason, Tie
from rpcnet._net.endpoint import Endpoint
from rpcnet._net.rpc.client_session import ClientSession
from rpcnet.errors import Unavailable
from rpcnet.events import NodeInfo

TICK = 0.05
"""The seconds between two checks."""
_DIAL_TICKS = 5
"""The ticks that a node gets to answer a dial, in addition to the round trips."""
_ROUND_TRIPS = 3


class _Wait(msgspec.Struct, eq=False):
    """The wait for a sign of life from one node: an acknowledgement, or the end of a dial.

    :meth:`Silence.tick` moves a wait through these steps:

    1. The wait begins at the first tick after a call, if the node has no connection or has unacknowledged data.
    2. Each further tick is counted in ``ticks``.
    3. When the node has had enough time, ``is_silent`` is set, and the node is ejected. Calls with keys still go there.
    4. ``KEYS_STAY`` seconds later, the keys that may spill over move to other nodes too.

    The wait can be over at any step (``_is_over``). It is then deleted, and an ejection for silence ends.
    """

    node: NodeInfo
    session: ClientSession | None
    """The connection; None during a dial."""
    progress: int
    """The connection's ``progress`` when the wait began. Any change shows that the node is alive."""
    since: float
    """When the wait began."""
    ticks: int = 0
    """How many ticks have passed without an answer."""
    is_silent: bool = False


class Silence:
    """Watches the acknowledgements of the nodes that one client calls."""

    def __init__(self, endpoint: Endpoint, ejections: Ejections) -> None:
        self._endpoint = endpoint
        self._ejections = ejections
        self._waits: dict[str, _Wait] = {}
        self._rtt = math.inf
        """The longest recent round trip to any node. Dials are judged by it, because they have measured none yet.

        It is infinite before the first connection, so until then no dial counts as silent.
        """
        self.called: dict[str, NodeInfo] = {}
        """The nodes that were called since the last tick, by id."""

    def next_tick(self, now: float) -> float:
        """Return the seconds until the next check; infinity without waits. A long silence is checked less often."""
        pauses = [(now - wait.since) / 4 if wait.is_silent else TICK for wait in self._waits.values()]
        return max(min(pauses, default=math.inf), TICK)

    def tick(self, now: float) -> set[str]:
        """Eject and restore nodes. Return the ids of the silent nodes whose running attempts ``Watch`` should check.

        ``Watch`` lets an attempt that still waits for its dial choose another node, and reports short calls as overdue.
        """
        called = self.called
        self.called = {}
        silent = set[str]()

        # Check the nodes for which this client is already waiting.
        for node_id, wait in list(self._waits.items()):
            if self._is_over(wait, now):
                del self._waits[node_id]
                self._restore(wait)
                if wait.session is not None and not wait.session.is_closed:
                    called.setdefault(node_id, wait.node)  # later data may still be unacknowledged
            elif wait.is_silent:
                # The node has been reported before. Report it again if its calls with keys may now go elsewhere, or if
                # it has got new calls.
                if self._move_keys_if_due(wait, now) or node_id in called:
                    silent.add(node_id)
            elif self._count_unanswered_tick(wait, now):  # The node has just become silent.
                silent.add(node_id)

        # Begin to wait for the nodes that were called, and are being dialled or have unacknowledged data.
        for node in [node for node_id, node in called.items() if node_id not in self._waits]:
            session = self._endpoint.session(node.address, node.name)
            if session is not None:
                # Keep the longest round trip, but let it decay, so that one slow measurement does not last forever.
                decayed_rtt = 0.0 if self._rtt == math.inf else 0.99 * self._rtt
                self._rtt = max(session.link.statistics().rtt, decayed_rtt)
            if session is None or session.link.buffered_bytes:
                self._waits[node.id] = _Wait(node, session, 0 if session is None else session.progress, now)
        return silent

    def _is_over(self, wait: _Wait, now: float) -> bool:
        """Return whether a wait has ended: the node has answered, owes no answer, or has lost its connection.

        If a silent node has lost its connection, this also records a failed dial.
        """
        endpoint = self._endpoint
        session = wait.session
        key = (wait.node.address, wait.node.name)
        if session is None:
            return not endpoint.is_dialling(key)
        if session.is_closed and wait.is_silent and endpoint.session(*key) is None:
            # Mark the node as unreachable. It is then dialled in the background, and not by a call.
            endpoint.redialling.failed(key, Unavailable(f"{wait.node.name} does not answer", never_ran=True), now)
        # Without data in flight, the node owes no acknowledgement. Any buffered data then waits for its flow control.
        return session.is_closed or session.progress != wait.progress or not session.link.statistics().bytes_in_flight

    def _count_unanswered_tick(self, wait: _Wait, now: float) -> bool:
        """Count a tick without an answer. If the node is now silent, eject it and return True."""
        wait.ticks += 1
        if wait.session is None:
            spare_ticks = _DIAL_TICKS
            rtt = self._rtt
        else:
            spare_ticks = 1
            rtt = wait.session.link.statistics().rtt
        wait.is_silent = (wait.ticks - spare_ticks) * TICK > _ROUND_TRIPS * rtt
        if wait.is_silent and self._ejections.get(wait.node, ALL_METHODS) is None:
            self._ejections.add(Ejection(wait.node, ALL_METHODS, Reason.SILENT, now, math.inf))
        return wait.is_silent

    def _move_keys_if_due(self, wait: _Wait, now: float) -> bool:
        """Move the keys of a node that has been silent for ``KEYS_STAY`` seconds.

        Return whether they moved just now.
        """
        ejection = self._ejections.get(wait.node, ALL_METHODS)
        # `breaks` says which calls the ejection diverts. It is `Tie.NONE` as long as the keys have not moved.
        if ejection is None or ejection.breaks is not Tie.NONE or now < ejection.since + KEYS_STAY:
            return False
        self._ejections.move_keys(ejection)
        return True

    def _restore(self, wait: _Wait) -> None:
        """End the ejection of a node, if it was ejected for its silence."""
        ejection = self._ejections.get(wait.node, ALL_METHODS)
        if ejection is not None and ejection.reason is Reason.SILENT:
            self._ejections.remove(ejection)
