"""A node announces the methods that fail for all its callers, so that not every client has to find that out.

Without this, each of a thousand clients would lose a few calls to a broken node before it avoids the node.
:class:`FailingMethods` runs on the node, and decides what to announce. :class:`Announcements` runs on each client, and
*ejects* the node: it sends no calls of that method there for a pause, and then a *trial* call (``ejections.py``).

The rules of this file:

* A *run* is a series of failures without a success between them. A method is failing if its run has hit at least three
  callers, and is too long to be chance, given how often the method has failed before.
* Each caller adds at most two failures to a run, so the bad requests of one caller cannot take a node away from the
  other callers.
* The node announces a failing method in a gossiped tag, until a call succeeds or none has failed for a while. It still
  accepts all calls.
* Each client ejects the node for a random pause, and the first client to try it again does so for all. If the trial
  succeeds, the node removes the tag. If it fails, the node changes a number in the tag, which restarts the pauses of
  the other clients (as IGMP suppresses duplicate reports).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from typing import TYPE_CHECKING

import msgspec

from rpcnet._util.bounded_dict import BoundedDict

from .ejections import Ejection, Ejections, Nodes, Reason

if TYPE_CHECKING:
    from random import Random

FAILING_TAG = "rpcnet.failing"
"""Its value is ``service.method:number`` for each method, with commas between them."""
_MIN_CALLERS = 3
_MAX_PER_CALLER = 2
_MAX_RUN = 20  # A run of this length is announced however often the method has failed before.
_LEAST_SHARE = 0.02  # Even a method that has never failed is assumed to fail in this share of its calls.
_BY_CHANCE = 1e-6  # A run is announced if it is less probable than this.
_KEPT = 0.95  # With each call, the moving average of the share of failures keeps this much of its old value.
_TRIAL_GAP = 2.0
"""A failure that comes after this many seconds without any failure is taken to be a client's trial."""
_LIFETIME = 45.0  # An announcement is withdrawn after this many seconds without a failure.
# A client's pause is ``_MIN_PAUSE`` plus a random part of a spread, in seconds. The spread is shorter for a
# *repeatable* method, whose failed trial is retried on another node and so costs no call.
_MIN_PAUSE = 3.0
_REPEATABLE_SPREAD = 10.0
_SPREAD = 37.0
_MAX_REMEMBERED = 4096


def failing_in(tags: Mapping[str, str]) -> dict[str, str]:
    """Return the methods that a node announces as failing, each with the number that changes after a failed trial."""
    entries = [entry.partition(":") for entry in tags.get(FAILING_TAG, "").split(",") if entry]
    return {method: number for method, _, number in entries}


class _Failures(msgspec.Struct, eq=False):
    """The recent failures of one method."""

    share: float = 0.0
    """A moving average of the share of calls that have failed, before the current run."""
    run: Counter[object] = msgspec.field(default_factory=Counter)
    """The failures since the last success, by caller."""
    latest: float = 0.0
    """The time of the latest failure."""


class FailingMethods:
    """Decides which methods a node announces as failing. Each ``method`` is given by its number on that node."""

    def __init__(self) -> None:
        self.watched: dict[int, _Failures] = {}
        """The methods that have failed recently. The successes of other methods need not be counted."""
        self.announced: dict[int, int] = {}
        """The failing methods, each with the number for the tag."""
        self._serial = 0
        """The latest number that was put into the tag. It counts from 1 to 999, and then starts again."""

    def succeeded(self, method: int) -> bool:
        """Count a success of a watched method; return whether ``announced`` has changed."""
        failures = self.watched[method]
        # Add the run that ends here to the moving average. Each of its failures shrinks the share of successes.
        share_of_successes = (1 - failures.share) * _KEPT ** failures.run.total()
        # Then add this success, which shrinks the share of failures.
        failures.share = (1 - share_of_successes) * _KEPT
        failures.run.clear()
        if failures.share < _LEAST_SHARE / 10:
            del self.watched[method]
        return self.announced.pop(method, None) is not None

    def failed(self, method: int, caller: object, now: float) -> bool:
        """Count a failure; return whether ``announced`` has changed."""
        failures = self.watched.setdefault(method, _Failures())
        run = failures.run
        previous_failure_at = failures.latest
        failures.latest = now
        if method in self.announced:
            needs_new_number = now >= previous_failure_at + _TRIAL_GAP  # A client's trial has failed.
        else:
            run[caller] = min(run[caller] + 1, _MAX_PER_CALLER)
            # The probability of this run, if each call failed independently at the method's usual rate.
            is_unlikely = max(failures.share, _LEAST_SHARE) ** run.total() < _BY_CHANCE
            needs_new_number = len(run) >= _MIN_CALLERS and (is_unlikely or run.total() >= _MAX_RUN)
        if needs_new_number:
            self._serial = self._serial % 999 + 1
            self.announced[method] = self._serial
        return needs_new_number

    def expire(self, now: float) -> float:
        """Withdraw the announcements that no recent failure has confirmed; return when the next one expires."""
        expired = [method for method in self.announced if self.watched[method].latest + _LIFETIME <= now]
        for method in expired:
            del self.announced[method], self.watched[method]
        return min([self.watched[method].latest + _LIFETIME for method in self.announced], default=math.inf)


class Announcements:
    """Ejects, for one client and one method, the nodes that announce that the method is failing."""

    def __init__(self, method: str, ejections: Ejections, rng: Random) -> None:
        self._method = method
        self._ejections = ejections
        self._rng = rng
        self._numbers: BoundedDict[str, str] = BoundedDict(_MAX_REMEMBERED)
        """The number that each announcing node had in its tag when it was last read, by node id."""

    def read(self, nodes: Nodes, now: float, *, is_repeatable: bool) -> None:
        """Eject and restore the nodes whose announcements have changed."""
        for node in [node for node in nodes if FAILING_TAG in node.tags or node.id in self._numbers]:
            number = failing_in(node.tags).get(self._method)
            before = self._numbers.pop(node.id, None)
            if number is not None:
                self._numbers[node.id] = number
            # None means that the node does not announce this method.
            if number == before:
                continue
            if number is not None:  # The announcement is new, or the trial of a client has failed.
                # The square root makes short pauses rare, so that few of many clients try the node at the same time.
                pause = _MIN_PAUSE + (_REPEATABLE_SPREAD if is_repeatable else _SPREAD) * math.sqrt(self._rng.random())
                self._ejections.add(Ejection(node, self._method, Reason.ANNOUNCED, now, pause, is_repeatable))
            elif (ejection := self._ejections.get(node, self._method)) is not None:  # It has been withdrawn.
                self._ejections.restore(ejection, now)
