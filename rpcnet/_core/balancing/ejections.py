"""The table of the nodes that one client avoids, and their way back.

To *eject* a node is to send it no calls for a *pause*, either for one method or for all. After the pause, the node gets
a *trial* call, which either restores it or ejects it again::

    ejected --(pause is over)--> trial offered --(a call begins)--> on trial --(success)--> restored
       ^                                                               |
       +--------------------------(failure)----------------------------+

``outliers.py``, ``places.py``, ``failing.py``, ``breaker.py`` and ``_clients/silence.py`` decide which nodes to eject,
and judge their trials: they call ``restore`` after a success, and ``add`` again after a failure. This table times the
pauses, and tells the client which nodes it may call.

An ejection is *timed* if this table grants its trials and ends it. An *untimed* ejection is left to the code that has
added it. There are two kinds: ``_clients/silence.py`` ejects a silent node for all methods, and
``_clients/jobs/job_places.py`` ejects a node for one method if ``places.py`` finds that it fails long-running calls.

The rules of this file:

* A trial may not end for a long time, as with a stream or a long job. The node then gets further trials, and is
  restored when none has failed during a *probation* time.
* A failed trial costs nothing if its call is *repeatable*, that is, can be retried on another node. So if a node is
  ejected for several methods, the trial of a method with repeatable calls comes first, and the other methods wait.
* When a node recovers for a method, trials begin immediately for its other methods, and for the other nodes of that
  method. Their failures may have had the same cause, and the recovered node must not get all calls.
* If all nodes are ejected, all are called.
* Overload can make healthy nodes slow, and skipping all slow nodes would overload the rest. So only a share of the
  nodes is skipped for being slow: the nodes that were ejected first (Envoy's "panic threshold" and "outlier
  detection").
* Bad requests can eject healthy nodes. So when the remaining nodes are overloaded, the ejected nodes get their trials
  immediately, through :meth:`Ejections.reconsider`.
* A call may have a *key*, which routes it to the one node that has the key's state, the key's *owner*. Most ejections
  do not apply to such a call; see :class:`Tie`.
* An ejection belongs to a *boot id*, which changes whenever the node starts. So a restarted process is not ejected.
"""

from __future__ import annotations

import enum
import math
from typing import TypeAlias

import attrs

from rpcnet._util.bounded_dict import BoundedDict
from rpcnet.events import NodeInfo

Nodes: TypeAlias = tuple[NodeInfo, ...]
ALL_METHODS = "*"
MAX_PAUSE = 30.0  # In seconds, like the limits of the probation below.
KEYS_STAY = 2.0
"""Seconds for which a node keeps its keys although it is silent, or fails all their calls."""
_MIN_PROBATION = 15.0
_MAX_PROBATION = 120.0
_FORGET_AFTER = 60.0
"""Seconds after which a node that was offered a trial, and has not been called, is forgotten."""
_MAX_EJECTIONS = 4096
_MAX_SETS = 256
"""For how many sets of nodes the result of :meth:`Ejections.usable` is cached."""


class Reason(enum.StrEnum):
    """Why a node is avoided."""

    ERRORS = "errors"
    REFUSALS = "refusals"  # Its handlers answer every call with an error status, such as ``ResourceExhausted``.
    TIMEOUTS = "timeouts"
    SLOW = "slow"
    SILENT = "silent"  # It has stopped responding altogether.
    ANNOUNCED = "announced"  # It has announced by gossip that the method is failing.
    BREAKER = "breaker"  # The client's circuit breaker has tripped.


_BROKEN = (Reason.ERRORS, Reason.REFUSALS, Reason.ANNOUNCED)
"""The reasons that overload cannot explain. All nodes that are ejected for them are skipped, as are all silent nodes.

The remaining reasons, ``TIMEOUTS``, ``SLOW`` and ``BREAKER``, count as *slow*: only a share of those nodes is skipped.
"""


class Tie(enum.IntEnum):
    """How firmly a call belongs to one node.

    An ejection has a field ``breaks``, and only diverts the calls whose tie is no stronger than that. For example, with
    ``breaks=Tie.NONE``, calls without a key avoid the ejected node, but calls with a key still go there.
    """

    NONE = 0
    """The call has no key, so any node will do."""
    KEY = 1
    """The call has a key, which may spill over to another node when its owner is crowded."""
    JOB_RETRY = 2
    """The call repeats a job. ``places.py`` chooses its node, so only a circuit breaker diverts it."""
    STRICT_KEY = 3
    """The call has a key that never spills over. No ejection diverts it."""


@attrs.define(eq=False)
class Ejection:
    """One node that is avoided for one method, or for ``ALL_METHODS``.

    Three fields hold the state of a timed ejection:

    | state         | ``trials`` | ``restored_at`` | at the time ``due``, :meth:`Ejections.on_time` ...         |
    | ------------- | ---------- | --------------- | ---------------------------------------------------------- |
    | pause         | 0          | infinite        | offers a trial, or first waits for another method's trial  |
    | trial offered | above 0    | either          | removes the ejection, because the offer was not used up    |
    | on trial      | 0          | finite          | removes it if the probation is over, else acts as in pause |

    :meth:`Ejections.begin` uses up an offer, one call at a time, and the first call sets ``restored_at``. After a
    failed trial, a new ``Ejection`` replaces this one, and begins with its pause.
    """

    node: NodeInfo
    method: str
    reason: Reason
    since: float
    """When the node was ejected, or has last failed a trial. Attempts that began earlier say nothing new."""
    pause: float
    """Seconds until the node's trial; infinite if this table does not time it."""
    is_repeatable: bool = False
    """Whether the call of a failed trial is retried on another node, so that the trial costs nothing."""
    fails_after: float = 0.0
    """The seconds that the last attempt took to fail."""
    breaks: Tie = Tie.NONE
    """The strongest tie of the calls that avoid the node. Calls with a stronger tie still go to it."""
    due: float = attrs.Factory(lambda self: self.since + self.pause, takes_self=True)
    """When the current state ends; see the table above."""
    trials: int = 0
    """How many trial calls the node may get now. While this is above 0, the ejection diverts no call."""
    restored_at: float = math.inf
    """The end of the probation, when the node is restored unless a trial fails; infinite until a trial has begun."""

    @property
    def is_timed(self) -> bool:
        """Whether this table grants the trials and ends the ejection. Otherwise the code that has added it does so."""
        return self.pause != math.inf


class Ejections:
    """The table of avoided nodes.

    Args:
        trials: how many calls a node gets after a pause.
        max_share: the largest share of the workers that is skipped for reasons that overload can cause.
    """

    def __init__(self, trials: int, max_share: float) -> None:
        self._trials = trials
        self._max_share = max_share
        self._usable: BoundedDict[tuple[int, str, Tie], tuple[Nodes, Nodes]] = BoundedDict(_MAX_SETS)
        """Cached results of :meth:`usable`: by (id of the tuple of nodes, method, tie), that tuple and the result."""
        self.current: BoundedDict[tuple[str, int, str], Ejection] = BoundedDict(_MAX_EJECTIONS)
        """By node id, boot id and method, in order of ejection."""
        self.count = 0
        """How often a node was ejected, or has failed a trial."""
        self.has_changed = False
        """Set by every change, and cleared by the client when it has reacted."""

    def get(self, node: NodeInfo, method: str) -> Ejection | None:
        return self.current.get((node.id, node.boot_id, method))

    def excludes(self, node: NodeInfo, method: str, tie: Tie) -> bool:
        """Return whether calls with this tie avoid a node, as long as they have another node to go to."""
        return any(
            ejection is not None and ejection.breaks >= tie and not ejection.trials
            for ejection in self._of(node, method)
        )

    def _of(self, node: NodeInfo, method: str) -> tuple[Ejection | None, Ejection | None]:
        """Return the ejections that may apply to a call: the one for its method, and the one for all methods."""
        return self.get(node, method), self.get(node, ALL_METHODS)

    def usable(self, method: str, nodes: Nodes, tie: Tie = Tie.NONE) -> Nodes:
        """Return the nodes that may be called; the same tuple as long as nothing changes."""
        known = self._usable.get((id(nodes), method, tie))
        if known is None:  # The entry holds the tuple, which keeps its id from being reused.
            known = self._usable[id(nodes), method, tie] = (nodes, self._without_ejected(method, nodes, tie))
        return known[1]

    def _without_ejected(self, method: str, nodes: Nodes, tie: Tie) -> Nodes:
        """Return the nodes without the ejected ones. If all are ejected, the least bad ones stay."""
        here = {(node.id, node.boot_id) for node in nodes}
        in_force = [
            ejection
            for (node_id, boot_id, _), ejection in self.current.items()
            if (node_id, boot_id) in here
            and ejection.method in (method, ALL_METHODS)
            and ejection.breaks >= tie
            and not ejection.trials
        ]

        # Sort the ejected nodes into three groups: silent, broken and slow.
        silent = {ejection.node.id for ejection in in_force if ejection.reason is Reason.SILENT}
        # An untimed ejection for this method means that the node fails long-running calls, so it counts as broken too.
        broken = {
            ejection.node.id
            for ejection in in_force
            if ejection.reason in _BROKEN or (ejection.method == method and not ejection.is_timed)
        }
        useless = broken | silent
        # ``current`` is in the order of ejection, so the nodes that were ejected first lead this list.
        slow = list(dict.fromkeys([ejection.node.id for ejection in in_force if ejection.node.id not in useless]))
        max_slow = max(1, int((len(nodes) - len(useless)) * self._max_share))

        # Skip one group after the other, the worst first, unless that would leave no node. A silent node may only be
        # computing, so it is better than a broken node, which would fail a whole backlog.
        for skipped in (broken, silent, set(slow[:max_slow])):
            if skipped:
                nodes = tuple([node for node in nodes if node.id not in skipped]) or nodes
        return nodes

    def add(self, ejection: Ejection) -> None:
        """Eject a node, or begin its next pause."""
        self.current[ejection.node.id, ejection.node.boot_id, ejection.method] = ejection
        self.count += 1
        self._note_change()

    def begin(self, node: NodeInfo, method: str, now: float) -> None:
        """Record that a node gets a call, which is a trial if its pause is over."""
        for ejection in self._of(node, method):
            if ejection is not None and ejection.trials:
                ejection.trials -= 1
                self._note_change()
                if ejection.is_timed:
                    # The probation lasts long enough for a failure like the last one to show.
                    probation = min(max(2 * ejection.fails_after, _MIN_PROBATION), _MAX_PROBATION)
                    # The first trial starts the probation, and further trials do not prolong it. In case this trial
                    # takes long, the node is offered another trial after one more pause.
                    ejection.restored_at = min(ejection.restored_at, now + probation)
                    ejection.due = min(now + ejection.pause, ejection.restored_at)

    def set_trials(self, ejection: Ejection, trials: int) -> None:
        """Set how many calls a node may get now; for an ejection that this table does not time."""
        if trials != ejection.trials:
            ejection.trials = trials
            self._note_change()

    def restore(self, ejection: Ejection, now: float) -> None:
        """End an ejection because the node has recovered, and offer trials where the cause may have been the same.

        Ejections for ``ALL_METHODS`` get no early trial: the circuit breaker sets its own pause, and the ejection of a
        silent node is untimed.
        """
        self.remove(ejection)
        for remaining in self.current.values():
            is_related = remaining.method == ejection.method or remaining.node.id == ejection.node.id
            if is_related and remaining.is_timed and remaining.method != ALL_METHODS:
                self._offer_trial(remaining, now)

    def reconsider(self, method: str, now: float, *, after: float = 0.0) -> None:
        """Shorten the pauses of the nodes that are ejected for a method, because these nodes may be healthy.

        ``after`` is the share of its pause after which a node gets its trial: 0 means now, and 0.5 halves the pause.
        """
        for ejection in self.current.values():
            is_pausing = not ejection.trials and ejection.restored_at == math.inf
            if ejection.method == method and ejection.is_timed and is_pausing:
                ejection.due = min(ejection.due, ejection.since + after * ejection.pause)
                if ejection.due <= now:
                    self._offer_trial(ejection, now)
                self._note_change()

    def move_keys(self, ejection: Ejection) -> None:
        """Apply an ejection also to the keys that may spill over."""
        ejection.breaks = max(ejection.breaks, Tie.KEY)
        self._note_change()

    def remove(self, ejection: Ejection) -> None:
        del self.current[ejection.node.id, ejection.node.boot_id, ejection.method]
        self._note_change()

    def due(self) -> float:
        """Return when :meth:`on_time` has something to do."""
        return min([ejection.due for ejection in self.current.values()], default=math.inf)

    def on_time(self, now: float) -> None:
        """Offer trials to the nodes whose pause is over, and end the ejections that are over."""
        # A failed trial fails a call, unless the call is repeatable. So if a node is also ejected for a method with
        # repeatable calls, that method tests the node first.
        repeatable_nodes = {ejection.node.id for ejection in self.current.values() if ejection.is_repeatable}
        for ejection in [ejection for ejection in self.current.values() if ejection.due <= now]:
            other_method_goes_first = (
                ejection.node.id in repeatable_nodes and not ejection.is_repeatable and ejection.method != ALL_METHODS
            )
            if ejection.trials or now >= ejection.restored_at:
                # The offered trial was never used, or the probation has passed without a failure.
                self.remove(ejection)
            elif other_method_goes_first and now < ejection.since + MAX_PAUSE:
                # Wait for that other method, but at most for the longest pause. If the other method's trial succeeds,
                # `restore` offers this trial immediately.
                ejection.due = ejection.since + MAX_PAUSE
            else:
                self._offer_trial(ejection, now)
        self._note_change()

    def _offer_trial(self, ejection: Ejection, now: float) -> None:
        """Let the node get trial calls from now on. If it gets none for a while, the ejection is dropped."""
        ejection.trials = self._trials
        ejection.due = now + _FORGET_AFTER

    def _note_change(self) -> None:
        self._usable.clear()
        self.has_changed = True
