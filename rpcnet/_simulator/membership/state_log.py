"""Records in which state each node of the membership simulator sees each other node, and answers queries about that.

The node that sees is the *observer*, and the node that is seen is the *subject*. Both are identified by number.
``world.py`` writes the log, and ``measures.py`` and ``plot.py`` read it after the run.

The rules of this file:

* Only changes are recorded. A run of a thousand nodes has up to a few million, so they are stored as numbers in arrays.
* An observer that restarts has forgotten all subjects. A single special entry records that.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterator

import attrs

from rpcnet.events import NodeState

UNKNOWN, ALIVE, SUSPECT, FAILED, LEFT = range(5)
_FORGETS = 255
"""The state in the special entry for a restart of the observer."""

CODES = {NodeState.ALIVE: ALIVE, NodeState.SUSPECT: SUSPECT, NodeState.FAILED: FAILED, NodeState.LEFT: LEFT}


@attrs.frozen
class Change:
    """One change of the state in which one node sees another."""

    at: float
    observer: int
    subject: int
    state: int
    """One of ``UNKNOWN``, ``ALIVE``, ``SUSPECT``, ``FAILED`` and ``LEFT``, unless :attr:`forgets` is true."""
    boot_id: int
    """The boot id with which the observer knows the subject. A node's boot id grows with each of its starts."""

    @property
    def forgets(self) -> bool:
        """Whether the observer has restarted, and has forgotten all other nodes."""
        return self.state == _FORGETS


class StateLog:
    """All changes of these states in a run, in order.

    Args:
        n_nodes: the number of nodes.
        converged: whether all nodes see each other as alive at the start.
    """

    def __init__(self, n_nodes: int, *, converged: bool) -> None:
        self.n_nodes = n_nodes
        self.converged = converged
        # Each array is a column of the log, with one field of `Change`.
        self._at = array("d")
        self._observers = array("l")
        self._subjects = array("l")
        self._states = array("B")
        self._boots = array("q")

    def __len__(self) -> int:
        return len(self._at)

    def add(self, at: float, observer: int, subject: int, state: int, boot_id: int) -> None:
        """Record the state in which an observer now sees a subject."""
        self._at.append(at)
        self._observers.append(observer)
        self._subjects.append(subject)
        self._states.append(state)
        self._boots.append(boot_id)

    def forget(self, at: float, observer: int) -> None:
        """Record that an observer has restarted."""
        self.add(at, observer, observer, _FORGETS, 0)

    def changes(self) -> Iterator[Change]:
        """Return all changes, in order."""
        return map(Change, self._at, self._observers, self._subjects, self._states, self._boots)

    def since(self, subject: int, states: tuple[int, ...], *, after: float) -> dict[int, float]:
        """Return, by observer, since when it has seen ``subject`` in one of ``states`` without interruption.

        Only changes from the time ``after`` on count. Observers that see another state at the end are left out.
        """
        since_by_observer: dict[int, float] = {}
        for change in self.changes():
            if change.forgets:
                since_by_observer.pop(change.observer, None)
            elif change.subject == subject and change.at >= after:
                if change.state in states:
                    since_by_observer.setdefault(change.observer, change.at)
                else:
                    since_by_observer.pop(change.observer, None)
        return since_by_observer

    def first_moment(
        self,
        wanted: Callable[[int, int], bool],
        holds: Callable[[Change], bool],
        *,
        after: float,
        initially: bool,
    ) -> float | None:
        """Return the first moment from ``after`` on at which a condition holds for all relevant pairs; None if never.

        Args:
            wanted: returns whether a pair of observer and subject is relevant.
            holds: returns whether the condition holds for a pair after a change.
            after: the earliest time that may be returned.
            initially: whether the condition holds for all pairs at the start.
        """
        n = self.n_nodes
        # Both arrays have one flag for each pair, at the index `observer * n + subject`.
        relevant = bytearray(
            observer != subject and wanted(observer, subject) for observer in range(n) for subject in range(n)
        )
        holding = bytearray(relevant) if initially else bytearray(n * n)
        missing = 0 if initially else sum(relevant)  # The relevant pairs for which the condition does not hold.
        # Replay the log, and keep `missing` up to date.
        for change in self.changes():
            if change.at > after and not missing:
                return after  # The condition already held at that time.
            if change.forgets:  # The observer has restarted, so the condition holds for none of its pairs.
                pairs_of_observer = slice(change.observer * n, (change.observer + 1) * n)
                missing += sum(holding[pairs_of_observer])
                holding[pairs_of_observer] = bytes(n)
                continue
            pair = change.observer * n + change.subject
            if not relevant[pair]:
                continue
            now_holds = holds(change)
            if now_holds and not holding[pair]:
                missing -= 1
            elif holding[pair] and not now_holds:
                missing += 1
            holding[pair] = now_holds
            if not missing and change.at >= after:
                return change.at
        return None if missing else after
