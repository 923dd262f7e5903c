"""What an executor has learned about its hosts: which hosts a task must avoid, and which hosts deserve a warning.

A host is a machine from ``hosts=``. One host may lack a package or a file that the others have. Its tasks then fail
quickly, so it would take, and fail, most of the work. The executor's dispatcher (the thread that sends the tasks)
reports outcomes here, and asks which hosts a task must avoid. The client's scheduler chooses among the remaining hosts.
That scheduler may also pause a host for all tasks; see ``_core/balancing/places.py``.

If the executor is idempotent, a task that raises ``OSError`` or ``ImportError`` gets a *second run* on another host. A
host is *trusted* if it has returned a result, and none of its failed tasks has succeeded elsewhere since then.

For example, host A lacks an input file. A task fails there, and its second run succeeds on host B. A is then no longer
trusted, and a warning names it. The rules for choosing hosts are in :meth:`UnequalHosts.avoided_by`.

The *roster* lists the hosts with their states. A host is *expected* if it runs, or is starting or restarting.

A host can be in trouble in four independent ways::

    the host      when                                                     consequence
    is unfit      its initializer has failed, or its disk has no room      all tasks avoid it
    has refused   it could not load a task, or failed its first run        that task avoids it
    is failing    `_AVOIDED_AFTER` tasks in a row have failed              second runs avoid it
    is a suspect  `_NAMED_AFTER` tasks in a row have failed, or more if    a warning names it once another host does
                  the host is trusted                                      better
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
"""The same limit for a trusted host. It is high, so that bad inputs do not put the blame on a healthy host: even if
half of all inputs are bad, 20 failures in a row happen once in a million tasks."""


@attrs.define
class _Record:
    """The recent outcomes of one host. A *time* here is a serial number, which counts the failures of all hosts."""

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
    """The records of one executor's hosts. Only the dispatcher's thread uses this object.

    ``warn(subject, text, *args)`` logs a warning, once for each subject.
    """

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
        """The hosts on which the initializer has failed, each with its boot id, which changes when the host restarts.
        After a restart, the entry no longer counts, because a batch system may have chosen another machine."""
        self.left_out: frozenset[str] = frozenset()
        """The hosts that have no room on their disk for the files of ``mirror=``. The dispatcher sets this."""
        self._serial = itertools.count(1)
        self._seen: object = None
        """The value of ``Roster.hosts`` at the last :meth:`take_news`. The roster replaces that mapping whenever a host
        changes. Setting this to None makes the next :meth:`take_news` return True even if no host has changed."""

    def avoided_by(self, group: Group, task: Task) -> frozenset[str] | None:
        """Return the hosts that must not get a task; None if there is no host for its second run.

        ``group`` has all tasks with the same function. ``group.refused_by`` lists the hosts that could not load that
        function. ``task.refused_by`` lists the hosts that could not load the task, and the host on which its first run
        has failed. ``task.first_run`` describes that failure, and is None unless this is a second run.
        """
        if not (self._uninitialized or self.left_out or group.refused_by or task.refused_by):
            return frozenset()
        unfit = self._unfit()
        avoided = group.refused_by | task.refused_by | unfit
        is_other_expected = self.expects_other_than(avoided)
        if task.first_run is None:
            # A first run must go somewhere. If no host is left, allow the hosts that have refused the task, and as a
            # last resort the unfit hosts too. The task then fails with the error that it meets there.
            if is_other_expected:
                return avoided
            return unfit if self.expects_other_than(unfit) else frozenset()

        # This is a second run.
        candidates = self.running() - avoided
        if candidates:
            # There is no third run, so also avoid the hosts that keep failing, unless all candidates do.
            failing = {name for name in candidates if self._records[name].failures >= _AVOIDED_AFTER}
            return avoided if failing == candidates else avoided | failing
        if not is_other_expected:
            return None
        # Another host is expected, but a batch system such as Slurm may start it much later.
        if self._records[task.first_run.host].is_trusted:
            return None  # The task's input is probably at fault, so the task does not wait.
        # The task waits, so that a broken host that is alone for a while does not fail all tasks.
        text = "a task has failed on %s, and waits for another host to start: %s"
        self._warn(("waits", task.first_run.host), text, task.first_run.host, task.first_run.summary)
        return avoided

    def _unfit(self) -> frozenset[str]:
        """Return the hosts that can run no task at all: they are left out, or their initializer has failed."""
        hosts = self._roster.hosts.items()
        # A failed initializer only counts until its host restarts. The default -1 equals no boot id.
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
        """Return whether the hosts or their records have changed since the last call.

        If so, the dispatcher looks again at the tasks for which it had no host.
        """
        before = self._seen
        self._seen = self._roster.hosts
        return before is not self._seen

    def note_failed_initializer(self, host: str, boot_id: int) -> None:
        self._uninitialized[host] = boot_id
        self._seen = None

    def note_failure(self, host: str, summary: str, *, needs_cross_check: bool = False) -> None:
        """Count a failed task.

        ``needs_cross_check`` is true if the task may get a second run, which shows whether the input or the host was at
        fault. Such a failure does not make the host a suspect, because a successful second run gives its own warning.
        """
        record = self._records[host]
        record.failures += 1
        record.failed_at = next(self._serial)
        record.error = summary
        if record.failures == 1:
            record.failing_since = record.failed_at
        named_after = _NAMED_AFTER_IF_TRUSTED if record.is_trusted else _NAMED_AFTER
        if not needs_cross_check and record.failures >= named_after:
            self._suspects.add(host)

    def note_result(self, host: str, task: Task) -> None:
        """Note that a task has succeeded on a host, and warn of the hosts that this result shows to be broken."""
        record = self._records[host]
        if not record.is_trusted:
            self._seen = None  # Second runs that wait because this host was not trusted can end now.
        record.is_trusted = True
        record.failures = 0
        self._suspects.discard(host)
        if (first := task.first_run) is not None:  # This was a second run, so the host of the first run was at fault.
            self._records[first.host].is_trusted = False
            text = "%s has failed a task that has then succeeded on %s: %s"
            self._warn(("broken", first.host), text, first.host, host, first.summary)
        for name in self._suspects:
            suspect = self._records[name]
            # Blame the suspect only if this host has not failed once during the suspect's whole series of failures.
            # If both hosts have failed in that time, the cause may be a series of bad inputs.
            if record.failed_at < suspect.failing_since:
                text = "%s has failed %d tasks in a row while those on %s succeed, the latest with %s; %s"
                self._warn(("broken", name), text, name, suspect.failures, host, suspect.error, self._remedy)


@lru_cache(maxsize=256)
def all_but(hosts: frozenset[str]) -> Selector:
    """Return a selector that matches all hosts except the given hosts."""
    return Selector([Term(NAME_TAG, Operator.NOT_IN, tuple(sorted(hosts)))] if hosts else [])
