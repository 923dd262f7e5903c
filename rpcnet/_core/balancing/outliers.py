"""Outlier detection: finds the nodes that serve one method worse than their peers do.

A node that fails every call immediately has no calls in flight, so least connections prefers it. A fixed number of
failures cannot tell such a node from a call that fails everywhere. So each node is compared with its *peers*: the other
nodes that are not ejected. To *eject* a node is to send it no calls for a pause, and then a *trial* call
(``ejections.py``). The client reports the outcome of every attempt to :class:`Outliers`, which decides on ejections.

The main test collects *evidence* against a node (Page's CUSUM test):

* A failure adds evidence, and the more so the rarer failures are on the peers. A success removes some evidence. For
  example, if the peers never fail, each failure adds ln(0.5 / 0.01) = 3.9, so two failures reach the threshold of 6. If
  half of the attempts on the peers fail, a failure adds nothing.
* Frequent calls have more runs of bad luck. So they need more evidence, and their first pause is shorter.
* Each ejected node raises the evidence that is needed for the next one. But once a node is ejected, a further node that
  fails six times in a row is ejected too, so that the last nodes of a shared outage do not get all calls.

Refusals and calls with a key have tests of their own. A *refusal* is an error status that a handler raises as a regular
answer, such as ``ResourceExhausted``. A *key* routes a call to the one node that has the key's state, the key's
*owner*. Each test has its own counters in the node's ``_Suspect``:

| failure       | test                   | counters                             | a success ...                    |
| ------------- | ---------------------- | ------------------------------------ | -------------------------------- |
| without a key | ``_judge_failure``     | ``evidence``, ``in_a_row``           | lowers evidence, resets in_a_row |
| with a key    | ``_judge_key``         | ``n_keys``, ``keys_fail_since``      | resets both                      |
| refusal       | ``_judge_refusal``     | ``refusals``                         | resets it                        |

If a success leaves no evidence, the ``_Suspect`` is deleted.

The other rules of this file:

* An attempt that takes much longer than the attempts on the peers is *late*, and counts as failed; see ``late_after``.
* Calls that can take over a second are *jobs*. Jobs differ in length, so no attempt is late while the recent attempts
  on the peers take that long.
* Two signs suggest that bad requests or overload, and not the nodes, have caused the ejections: a node that has failed
  repeatedly recovers by itself, or a remaining node misses a deadline. The pauses are then cut short.
* Only the latest attempts are kept, so no cost depends on the number of nodes.
"""

from __future__ import annotations

import math
from collections import deque

import msgspec

from rpcnet._util.bounded_dict import BoundedDict
from rpcnet.events import NodeInfo

from .ejections import ALL_METHODS, KEYS_STAY, MAX_PAUSE, Ejection, Ejections, Reason, Tie

_WINDOW = 128  # How many of the latest attempts are kept.
_LATE_WINDOW = 16  # How many of the latest late successes are kept.
# Shares of failed attempts:
_LEAST_SHARE = 0.01  # Even peers that have never failed are assumed to fail this often.
_RARE_SHARE = 0.1  # Below this share, the method counts as working.
_UNKNOWN_SHARE = 0.15  # This is assumed of peers without any attempts.
_BROKEN_SHARE = 0.5  # This is assumed of a broken node.
_EVIDENCE = 6.0
"""The evidence that ejects a node: the logarithm of how much likelier its outcomes are if it is broken."""
_EVIDENCE_PER_EJECTED = 2.0  # The threshold rises by this much for each ejected node, up to three nodes.
_SHARED_OUTAGE_RUN = 6
"""Once some node is ejected, this many failures in a row eject another node."""
_REFUSALS_PER_TEST = 6  # A node is compared with its peers each time that it has refused this many more calls.
_BY_CHANCE = 1e-6  # A run of refusals ejects a node if it is less probable than this.
_EARLY_TRIAL_SHARE = 1 / 16
"""If an ejection may have another explanation, the node gets its trial after this share of its pause."""
_LOW_RATE = 10.0
"""The calls per second up to which ``_EVIDENCE`` and ``_FIRST_PAUSE`` apply unchanged."""
_MIN_PAUSE = 0.5
_FIRST_PAUSE = 4.0
_MIN_RESULTS = 5  # Fewer attempts on the peers allow no comparison with them.
_MIN_KEYS = 6  # This many different keys must fail before a node loses its keys.
# An attempt is late after this factor times the longest attempt on the peers, plus a margin, but not before 0.1 s.
_LATE_FACTOR = 3.0
_LATE_MARGIN = 0.05
_MIN_LATE = 0.1
_JOB_SECONDS = 1.0  # Calls that can take longer are jobs, and never late.
_MAX_REMEMBERED = 1024

_Outcome = tuple[NodeInfo, float, float | None]
"""An attempt: its node, when it ended, and how many seconds it took, which is None if it failed."""


class _Suspect(msgspec.Struct, eq=False):
    """A node that has failed recently."""

    evidence: float = 0.0
    in_a_row: int = 0
    """The failures of calls without a key since the last success."""
    pause: float = 0.0
    """The length of its latest pause; 0 if it has not been ejected."""
    n_keys: int = 0
    """How many different keys have failed since the last success."""
    keys_fail_since: float = math.inf
    """When the first of those keys failed."""
    refusals: int = 0
    """The refusals since the last success."""


class Outliers:
    """Compares how the nodes serve one method for one client, and ejects the outliers.

    Args:
        method: the full name of the method.
        ejections: the client's table of ejected nodes.
        pauses: the first and the longest pause in seconds, if a policy sets them.
    """

    def __init__(self, method: str, ejections: Ejections, pauses: tuple[float, float] | None = None) -> None:
        self._method = method
        self._ejections = ejections
        self._pauses = pauses
        self._recent: deque[_Outcome] = deque(maxlen=_WINDOW)
        """The latest successes and failures on all nodes."""
        self._late: deque[_Outcome] = deque(maxlen=_LATE_WINDOW)
        """The latest attempts that were late, but have succeeded in the end."""
        self._refused: deque[_Outcome] = deque(maxlen=_WINDOW)
        """The latest refusals on all nodes."""
        self._suspects: BoundedDict[tuple[str, int], _Suspect] = BoundedDict(_MAX_REMEMBERED)
        """By node id and boot id."""
        self._failed_keys: BoundedDict[str, float] = BoundedDict(_MAX_REMEMBERED)
        """When each key was last counted as failed."""

    def succeeded(self, node: NodeInfo, begun: float, now: float) -> None:
        """Count an attempt that its node has answered in time."""
        self._recent.append((node, now, now - begun))
        # This runs for every call, so the usual case of no ejections and no suspects is checked first.
        if self._ejections.current and (ejection := self._ejections.get(node, self._method)) is not None:
            # An attempt that began before the ejection is no trial.
            if begun < ejection.since:
                return
            self._ejections.restore(ejection, now)
        if self._suspects and (suspect := self._suspects.get((node.id, node.boot_id))) is not None:
            if max(suspect.in_a_row, suspect.refusals) > 1:
                # This node has recovered by itself, so the requests may have been bad, also on the ejected nodes.
                self._ejections.reconsider(self._method, now, after=_EARLY_TRIAL_SHARE)
            suspect.in_a_row = 0
            suspect.n_keys = 0
            suspect.refusals = 0
            suspect.keys_fail_since = math.inf
            # A success removes evidence, because a broken node succeeds only half as often: this adds ln(0.5) = -0.7.
            suspect.evidence += math.log(1 - _BROKEN_SHARE)
            if suspect.evidence <= 0:
                del self._suspects[node.id, node.boot_id]

    def succeeded_late(self, node: NodeInfo, begun: float, now: float) -> None:
        """Record the duration of a late attempt that has succeeded after all, because such durations may be normal."""
        self._late.append((node, now, now - begun))

    def failed(
        self, node: NodeInfo, reason: Reason, begun: float, now: float, *, key: str | None, is_repeatable: bool
    ) -> None:
        """Count an attempt that has failed or is late, and eject its node if the evidence suffices.

        Args:
            node: the node of the attempt.
            reason: the kind of failure.
            begun: when the attempt began.
            now: the current time.
            key: the key by which the call was routed, if any.
            is_repeatable: whether a failed call of this method is retried on another node.
        """
        ejection = self._ejections.get(node, self._method)
        suspect = self._ensure_suspect(node)
        # Which calls will avoid the node if this failure ejects it? With `Tie.NONE`, only the calls without a key do.
        # With `Tie.KEY`, so do the calls whose key may spill over. An ejection keeps this value in its field `breaks`.
        tie = Tie.NONE if key is None else Tie.KEY
        if ejection is not None and ejection.breaks >= tie:
            # The node is already ejected for calls like this one.
            # `restored_at` is when the node will be restored if no trial fails. The first trial sets that time.
            has_trial_begun = ejection.restored_at != math.inf
            if begun < ejection.since or not has_trial_begun:
                return  # The attempt is no trial: it began before the ejection, or had no other node to go to.
            # A failed trial ejects the node again, without any further evidence.
            suspect.pause = ejection.pause
            tie = ejection.breaks
        elif not self._judge(node, suspect, reason, key, now):
            # The evidence does not suffice, so the node stays in use.
            if reason is Reason.TIMEOUTS:
                # A node that is in use has missed a deadline. It may be overloaded because it gets the calls of the
                # ejected nodes, and these may only have been overloaded too. So their trials come sooner.
                self._ejections.reconsider(self._method, now, after=_EARLY_TRIAL_SHARE)
            return

        # Eject the node. Its pause doubles with each ejection, and starts shorter if calls are frequent.
        first, longest = self._pauses or (max(_FIRST_PAUSE / self._pace(now), _MIN_PAUSE), MAX_PAUSE)
        suspect.pause = min(2 * suspect.pause if suspect.pause else first, longest)
        # `is_repeatable` decides which method gets its trial first. `fails_after` says how long to watch a trial.
        self._ejections.add(
            Ejection(node, self._method, reason, now, suspect.pause, is_repeatable, fails_after=now - begun, breaks=tie)
        )

    def failed_job(self, node: NodeInfo, now: float) -> None:
        """Record the failure of a job, for comparisons. ``places.py``, and not this class, ejects nodes for jobs."""
        self._recent.append((node, now, None))

    def refused(self, node: NodeInfo, begun: float, now: float) -> None:
        """Count an attempt without a key, whose handler has raised a status that the request may have caused."""
        ejection = self._ejections.get(node, self._method)
        if ejection is None or ejection.reason is Reason.REFUSALS:
            # The node is in use, or was ejected for refusing. In both cases, this refusal counts against it.
            self.failed(node, Reason.REFUSALS, begun, now, key=None, is_repeatable=False)
        else:
            # The node was ejected for errors or slowness, and has now given a regular answer.
            self.succeeded(node, begun, now)

    def _ensure_suspect(self, node: NodeInfo) -> _Suspect:
        """Return the record of a node's failures, and create it if there is none."""
        suspect = self._suspects[node.id, node.boot_id] = self._suspects.get((node.id, node.boot_id)) or _Suspect()
        return suspect

    def _judge(self, node: NodeInfo, suspect: _Suspect, reason: Reason, key: str | None, now: float) -> bool:
        """Count a failure with the test for its kind, and return whether the node must be ejected."""
        if reason is Reason.REFUSALS:
            return self._judge_refusal(node, suspect, now)
        return self._judge_failure(node, suspect, now) if key is None else self._judge_key(node, suspect, key, now)

    def _judge_refusal(self, node: NodeInfo, suspect: _Suspect, now: float) -> bool:
        """Count a refusal; return whether the node's run of refusals is too long to be chance, given its peers.

        A refusal is a regular answer, so refusals only eject a node that gives nothing else.
        """
        self._refused.append((node, now, None))
        suspect.refusals += 1
        if suspect.refusals % _REFUSALS_PER_TEST:
            return False  # Refusals can be frequent, so most of them skip the comparison below.
        # `_recent` and `_refused` each keep a window of the latest attempts, and a full window has lost its older
        # entries. So the two may reach back to different times. Only the period that both cover is compared.
        full_windows = [window for window in (self._recent, self._refused) if len(window) == _WINDOW]
        since = max([_oldest_end(window) for window in full_windows], default=-math.inf)
        outcomes = self._on_peers(node, self._recent, since) + self._on_peers(node, self._refused, since)
        # The share of the attempts on the peers that were refused or have failed. The 1 keeps it above zero.
        share = (outcomes.count(None) + 1) / (len(outcomes) + 1)
        # If the node were like its peers, its run of refusals would have the probability ``share**refusals``.
        return share <= _BROKEN_SHARE and share**suspect.refusals < _BY_CHANCE

    def _judge_key(self, node: NodeInfo, suspect: _Suspect, key: str, now: float) -> bool:
        """Count the failure of a key; return whether the node keeps failing different keys while its peers work.

        Moving keys to another node loses their state. So a node keeps its keys until ``_MIN_KEYS`` different keys have
        failed there, and it has had no success for ``KEYS_STAY`` seconds since the first of them.
        """
        # A failing key counts only once in ``MAX_PAUSE`` seconds, or one bad key would eject one owner after another.
        if now >= self._failed_keys.get(key, -math.inf) + MAX_PAUSE:
            self._failed_keys.renew(key, now)
            self._recent.append((node, now, None))
            suspect.n_keys += 1
            suspect.keys_fail_since = min(suspect.keys_fail_since, now)
        if suspect.n_keys < _MIN_KEYS or now < suspect.keys_fail_since + KEYS_STAY:
            return False
        # Leave out all nodes that fail many keys, as this node does, or two broken nodes would excuse each other.
        alike = {node_id for (node_id, _), record in self._suspects.items() if record.n_keys >= _MIN_KEYS}
        outcomes = [took for peer, end, took in self._recent if end >= suspect.keys_fail_since and peer.id not in alike]
        # The peers work if their failures are rare, compared both with their own attempts and with this node's keys.
        # For example, if up to ten keys have failed here, the peers must have had no failure at all since the first.
        n_attempts = len(outcomes)
        return n_attempts >= _MIN_RESULTS and outcomes.count(None) < _RARE_SHARE * min(n_attempts, suspect.n_keys)

    def _judge_failure(self, node: NodeInfo, suspect: _Suspect, now: float) -> bool:
        """Add the evidence of a failure; return whether the node fails clearly more often than its peers."""
        self._recent.append((node, now, None))
        n_ejected = [method for _, _, method in self._ejections.current].count(self._method)
        needed = _EVIDENCE + math.log(self._pace(now)) + _EVIDENCE_PER_EJECTED * min(n_ejected, 3)
        # How much likelier this failure is on a broken node than on a node like the peers, as a logarithm.
        step = math.log(_BROKEN_SHARE / min(self._share_on_peers(node), _BROKEN_SHARE))
        suspect.evidence = min(suspect.evidence + step, needed)  # The evidence is capped at the threshold.
        suspect.in_a_row += 1
        # Because of the cap, "equal" means "reached". A failure that is as likely on the peers (a step of 0)
        # never suffices.
        has_enough_evidence = step > 0 and suspect.evidence == needed
        is_in_shared_outage = n_ejected > 0 and suspect.in_a_row >= _SHARED_OUTAGE_RUN
        return has_enough_evidence or is_in_shared_outage

    def _pace(self, now: float) -> float:
        """Return the rate of attempts as a multiple of ``_LOW_RATE``, and at least 1."""
        if len(self._recent) < _WINDOW:
            return 1.0
        return max(_WINDOW / max(now - _oldest_end(self._recent), 0.001) / _LOW_RATE, 1.0)

    def fails_several_keys(self, node: NodeInfo) -> bool:
        """Return whether a node has failed for several keys since its last success, so one key is not the cause."""
        return self._ensure_suspect(node).n_keys > 1

    def is_ejected(self, node: NodeInfo) -> bool:
        """Return whether a node is avoided for this method, for any reason."""
        return bool(self._ejections.get(node, self._method) or self._ejections.get(node, ALL_METHODS))

    def _on_peers(self, node: NodeInfo, outcomes: deque[_Outcome], since: float = -math.inf) -> list[float | None]:
        """Return the durations of the attempts on a node's peers that ended at ``since`` or later; None is a failure.

        The peers are all other nodes that are not ejected for this method or for all methods. As an exception, a node
        that is ejected for silence, which means that it has stopped responding altogether, still counts as a peer.
        """
        methods = (self._method, ALL_METHODS)
        excluded = {
            ejection.node.id
            for ejection in self._ejections.current.values()
            if ejection.method in methods and ejection.reason is not Reason.SILENT
        }
        excluded.add(node.id)
        return [seconds for peer, end, seconds in outcomes if peer.id not in excluded and end >= since]

    def _share_on_peers(self, node: NodeInfo) -> float:
        """Return the estimated share of attempts that fail on a node's peers."""
        outcomes = self._on_peers(node, self._recent)
        # One imaginary attempt, which fails with ``_UNKNOWN_SHARE``, gives an estimate even without any outcomes.
        return max((outcomes.count(None) + _UNKNOWN_SHARE) / (len(outcomes) + 1), _LEAST_SHARE)

    def works_elsewhere(self, node: NodeInfo, *, if_unknown: bool = False) -> bool:
        """Return whether an attempt on another node will probably succeed; ``if_unknown`` if none had an attempt."""
        outcomes = self._on_peers(node, self._recent)
        return outcomes.count(None) < _RARE_SHARE * len(outcomes) if outcomes else if_unknown

    def is_short(self) -> bool:
        """Return whether nine of ten calls are known to be shorter than a job."""
        times = sorted([seconds for _, _, seconds in self._recent if seconds is not None])
        return bool(times) and times[len(times) * 9 // 10] <= _JOB_SECONDS  # The 90th percentile.

    def late_after(self, node: NodeInfo, now: float, running: float = 0.0) -> float:
        """Return the seconds after which an attempt on a node is late; infinite if it never is.

        The limit is about three times the longest recent attempt on the peers, ignoring the slowest 2 %. ``running`` is
        the age in seconds of the oldest attempt that still runs on a peer, which counts as such an attempt too.
        """
        while self._late and self._late[0][1] < now - MAX_PAUSE:  # [0][1] is the end of the oldest attempt.
            self._late.popleft()
        outcomes = self._on_peers(node, self._recent) + self._on_peers(node, self._late)
        times = sorted([seconds for seconds in outcomes if seconds is not None])
        if len(times) < _MIN_RESULTS:
            return math.inf
        longest = max(times[len(times) * 49 // 50], running)  # The 98th percentile.
        if longest > _JOB_SECONDS:
            return math.inf
        return max(_LATE_FACTOR * longest + _LATE_MARGIN, _MIN_LATE)


def _oldest_end(outcomes: deque[_Outcome]) -> float:
    """Return when the oldest of these attempts ended."""
    _, end, _ = outcomes[0]
    return end
