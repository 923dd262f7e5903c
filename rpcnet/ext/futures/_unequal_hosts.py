"""What an executor has learned about its hosts: which ones a task must avoid, and which ones deserve a warning.

The farm chooses among the other hosts, and only its judge (``places.py``) makes one pause. The rules of this file:

* A task avoids the hosts that cannot load it or run the initializer, as long as any other runs or is expected. Then it
  goes anywhere, and fails with the error that it meets.
* The second run of a task avoids the host of the first. It has no third, so it also avoids hosts that keep failing,
  unless no other runs.
* It waits for a host that does not run only while the first one is in doubt. A missing input must not wait for the
  queue of a batch system, but a broken host that is alone for a while must not fail the whole batch.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable
from functools import lru_cache

import attrs

from rpcnet._hosts.roster import NAME_TAG, HostState, Roster
from rpcnet.selectors import Operator, Selector, Term

from ._groups import Group, Task

_IDEMPOTENT = "; with idempotent=True, a task runs again elsewhere after OSError or ImportError"
_AVOIDED_AFTER = 2
_NAMED_AFTER = 5
_NAMED_AFTER_IF_TRUSTED = 20
"""Failures in a row. Even if half of all inputs are bad, a healthy host has twenty once in a million tasks."""


@attrs.define
class _Record:
    is_trusted: bool = False
    """Whether it has had a result, and no task that it has failed has succeeded elsewhere since."""
    failures: int = 0
    """In a row."""
    failing_since: int = 0
    failed_at: int = 0
    """These two are numbers among the failures of all hosts."""
    error: str = ""


class UnequalHosts:
    """The evidence of one executor. Only its thread uses this."""

    def __init__(self, roster: Roster, warn: Callable[..., None], *, idempotent: bool) -> None:
        self._roster = roster
        self._warn = warn
        self._remedy = "unless those inputs are bad, repair it or remove it from hosts=" + _IDEMPOTENT * (
            not idempotent
        )
        self._records = defaultdict[str, _Record](_Record)
        self._suspects: set[str] = set()
        self._uninitialized: dict[str, int] = {}
        """With their boot ids, because a batch system may choose another machine the next time."""
        self.left_out: frozenset[str] = frozenset()
        """Those without room for the mirror."""
        self._serial = itertools.count(1)
        self._seen: object = None

    def avoided_by(self, group: Group, task: Task) -> frozenset[str] | None:
        """Return the hosts that must not get a task; None if there is no host for its second run."""
        if not (self._uninitialized or self.left_out or group.refused_by or task.refused_by):
            return frozenset()
        unfit = self._unfit()
        is_expected = self.expects_other_than(avoided := group.refused_by | task.refused_by | unfit)
        if task.first_run is None:
            return avoided if is_expected else unfit if self.expects_other_than(unfit) else frozenset()
        if running := self.running() - avoided:
            failing = {name for name in running if self._records[name].failures >= _AVOIDED_AFTER}
            return avoided if failing == running else avoided | failing
        if not is_expected or self._records[task.first_run.host].is_trusted:
            return None
        text = "a task has failed on %s, and waits for another host to start: %s"
        self._warn(("waits", task.first_run.host), text, task.first_run.host, task.first_run.summary)
        return avoided

    def _unfit(self) -> frozenset[str]:
        hosts = self._roster.hosts.items()
        return self.left_out.union(name for name, each in hosts if self._uninitialized.get(name, -1) == each.boot_id)

    def expects_other_than(self, avoided: frozenset[str]) -> bool:
        """Return whether another host runs or is expected, on which the initializer has not failed."""
        avoided |= self._unfit()
        return any(each.state.is_expected for name, each in self._roster.hosts.items() if name not in avoided)

    def running(self) -> set[str]:
        return {name for name, each in self._roster.hosts.items() if each.state is HostState.RUNNING}

    def are_all_away(self) -> bool:
        """Return whether no host runs, but one is expected."""
        hosts = self._roster.hosts.values()
        return all(each.state is not HostState.RUNNING for each in hosts) and any(
            each.state.is_expected for each in hosts
        )

    def take_news(self) -> bool:
        """Return whether held tasks may have lost their reason to wait, since this was last called."""
        before = self._seen
        self._seen = self._roster.hosts
        return before is not self._seen

    def note_failed_initializer(self, host: str, boot_id: int) -> None:
        self._uninitialized[host], self._seen = boot_id, None

    def note_failure(self, host: str, summary: str, *, needs_proof: bool = False) -> None:
        """Count a failed task. If a second run can tell a bad input from a broken host, only that warns."""
        record = self._records[host]
        record.failures, record.failed_at, record.error = record.failures + 1, next(self._serial), summary
        if record.failures == 1:
            record.failing_since = record.failed_at
        if not needs_proof and record.failures >= (_NAMED_AFTER_IF_TRUSTED if record.is_trusted else _NAMED_AFTER):
            self._suspects.add(host)

    def note_result(self, host: str, task: Task) -> None:
        record = self._records[host]
        if not record.is_trusted:
            self._seen = None
        record.is_trusted = True
        record.failures = 0
        self._suspects.discard(host)
        if (first := task.first_run) is not None:
            self._records[first.host].is_trusted = False
            text = "%s has failed a task that has then succeeded on %s: %s"
            self._warn(("broken", first.host), text, first.host, host, first.summary)
        for name in self._suspects:
            if record.failed_at < (other := self._records[name]).failing_since:
                text = "%s has failed %d tasks in a row while those on %s succeed, the latest with %s; %s"
                self._warn(("broken", name), text, name, other.failures, host, other.error, self._remedy)


@lru_cache(maxsize=256)
def all_but(hosts: frozenset[str]) -> Selector:
    """Return the selector for the other hosts."""
    return Selector([Term(NAME_TAG, Operator.NOT_IN, tuple(sorted(hosts)))] if hosts else [])
