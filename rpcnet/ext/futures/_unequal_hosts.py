"""What an executor has learned about its hosts: which hosts a task must avoid, and which hosts deserve a warning.

A host is a machine from ``hosts=``. One host may lack a package or a file that the others have. Its tasks then fail
quickly, so it would take, and fail, most of the work. The dispatcher reports outcomes here, and asks which hosts a task
must avoid. The client's scheduler chooses among the remaining hosts. Pausing a host for all tasks is not decided here,
but in ``_core/balancing/places.py``.

If the executor is idempotent, a task that raises ``OSError`` or ``ImportError`` gets a *second run* on another host. A
host is *trusted* if it has returned a result, and none of its failed tasks has succeeded elsewhere since then.

The rules of this file:

* A task avoids the hosts that cannot load it or cannot run the initializer, as long as another host runs or is expected
  to start. Otherwise the task goes to any host, and fails with the error that it meets there.
* A second run avoids the host of the first run. There is no third run, so it also avoids hosts that keep failing,
  unless no other host runs.
* If no other host runs, a second run waits for one only if the first host is not trusted. A task whose input is missing
  must not wait for the queue of a batch system. But a broken host that is alone for a while must not fail all tasks.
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
"""After this many failures in a row, second runs avoid a host."""
_NAMED_AFTER = 5
"""After this many failures in a row, a host becomes a suspect for a warning."""
_NAMED_AFTER_IF_TRUSTED = 20
"""The same for a trusted host. Even if half of all inputs are bad, a healthy host gets there once in a million
tasks."""


@attrs.define
class _Record:
    """The recent outcomes of one host. Its times are serial numbers that count the failures of all hosts."""

    is_trusted: bool = False
    failures: int = 0
    """How many tasks have failed since the last result."""
    failing_since: int = 0
    """The time of the first of these failures."""
    failed_at: int = 0
    """The time of the latest failure."""
    error: str = ""
    """The summary of the latest failure."""


class UnequalHosts:
    """The records of one executor's hosts. Only the dispatcher's thread uses this object."""

    def __init__(self, roster: Roster, warn: Callable[..., None], *, idempotent: bool) -> None:
        self._roster = roster
        self._warn = warn
        self._remedy = "unless those inputs are bad, repair it or remove it from hosts="
        if not idempotent:
            self._remedy += _IDEMPOTENT
        self._records = defaultdict[str, _Record](_Record)
        self._suspects: set[str] = set()
        """The hosts with many failures in a row. A warning names them as soon as another host does better."""
        self._uninitialized: dict[str, int] = {}
        """The hosts on which the initializer has failed, with the boot id of that start. After a restart, the entry no
        longer counts, because a batch system may have chosen another machine."""
        self.left_out: frozenset[str] = frozenset()
        """The hosts that have no room on their disk for the files of ``mirror=``."""
        self._serial = itertools.count(1)
        self._seen: object = None
        """The states of the hosts at the last :meth:`take_news`. Setting this to None also counts as news."""

    def avoided_by(self, group: Group, task: Task) -> frozenset[str] | None:
        """Return the hosts that must not get a task; None if there is no host for its second run."""
        if not (self._uninitialized or self.left_out or group.refused_by or task.refused_by):
            return frozenset()
        unfit = self._unfit()
        avoided = group.refused_by | task.refused_by | unfit
        is_other_expected = self.expects_other_than(avoided)
        if task.first_run is None:
            # Avoid as many hosts as possible, but leave at least one.
            if is_other_expected:
                return avoided
            return unfit if self.expects_other_than(unfit) else frozenset()

        # This is a second run.
        candidates = self.running() - avoided
        if candidates:
            failing = {name for name in candidates if self._records[name].failures >= _AVOIDED_AFTER}
            return avoided if failing == candidates else avoided | failing
        if not is_other_expected or self._records[task.first_run.host].is_trusted:
            return None
        text = "a task has failed on %s, and waits for another host to start: %s"
        self._warn(("waits", task.first_run.host), text, task.first_run.host, task.first_run.summary)
        return avoided

    def _unfit(self) -> frozenset[str]:
        """Return the hosts that can run no task at all: they are left out, or their initializer has failed."""
        hosts = self._roster.hosts.items()
        return self.left_out.union(name for name, entry in hosts if self._uninitialized.get(name, -1) == entry.boot_id)

    def expects_other_than(self, avoided: frozenset[str]) -> bool:
        """Return whether a host that is neither avoided nor unfit runs, or is expected to start."""
        avoided |= self._unfit()
        return any(entry.state.is_expected for name, entry in self._roster.hosts.items() if name not in avoided)

    def running(self) -> set[str]:
        return {name for name, entry in self._roster.hosts.items() if entry.state is HostState.RUNNING}

    def are_all_away(self) -> bool:
        """Return whether no host runs, but some host is expected to start."""
        hosts = self._roster.hosts.values()
        if any(entry.state is HostState.RUNNING for entry in hosts):
            return False
        return any(entry.state.is_expected for entry in hosts)

    def take_news(self) -> bool:
        """Return whether anything has changed since the last call that may end the wait of tasks without a host."""
        before = self._seen
        self._seen = self._roster.hosts
        return before is not self._seen

    def note_failed_initializer(self, host: str, boot_id: int) -> None:
        self._uninitialized[host] = boot_id
        self._seen = None

    def note_failure(self, host: str, summary: str, *, needs_proof: bool = False) -> None:
        """Count a failed task.

        ``needs_proof`` means that a second run can tell a bad input from a broken host. Such a failure does not make
        the host a suspect, because a successful second run gives its own warning.
        """
        record = self._records[host]
        record.failures += 1
        record.failed_at = next(self._serial)
        record.error = summary
        if record.failures == 1:
            record.failing_since = record.failed_at
        if not needs_proof and record.failures >= (_NAMED_AFTER_IF_TRUSTED if record.is_trusted else _NAMED_AFTER):
            self._suspects.add(host)

    def note_result(self, host: str, task: Task) -> None:
        """Note that a task has succeeded on a host, and warn of the hosts that this result shows to be broken."""
        record = self._records[host]
        if not record.is_trusted:
            self._seen = None  # Second runs that wait because this host was not trusted can end now.
        record.is_trusted = True
        record.failures = 0
        self._suspects.discard(host)
        if (first := task.first_run) is not None:
            self._records[first.host].is_trusted = False
            text = "%s has failed a task that has then succeeded on %s: %s"
            self._warn(("broken", first.host), text, first.host, host, first.summary)
        for name in self._suspects:
            suspect = self._records[name]
            # This host has not failed once during the suspect's whole series of failures.
            if record.failed_at < suspect.failing_since:
                text = "%s has failed %d tasks in a row while those on %s succeed, the latest with %s; %s"
                self._warn(("broken", name), text, name, suspect.failures, host, suspect.error, self._remedy)


@lru_cache(maxsize=256)
def all_but(hosts: frozenset[str]) -> Selector:
    """Return a selector that matches all hosts except the given hosts."""
    return Selector([Term(NAME_TAG, Operator.NOT_IN, tuple(sorted(hosts)))] if hosts else [])
