"""Decides when the mirrored files of an executor travel between the script and its hosts.

The *script* is the user's program, and a *host* is another machine that runs its tasks. A task must see the files that
the script had when it submitted the task, and the script must have a task's *outputs* when it gets the result. The
executor ensures both with a :class:`Mirror`. A *round* lasts from the first task of an idle executor to its last
result:

1. ``begin_round`` scans the script's files, and sends all changes.
2. While tasks run, ``send_changes`` runs before newly submitted tasks start, and ``fetch_for_results`` runs before a
   result is delivered. Both are *early* transfers: they leave out what running tasks are still working on.
3. ``end_round`` fetches all the rest, and reports the conflicts.

The steps 1 and 3 block the executor. Step 2 runs in background threads, and the executor follows it by *moments*, which
are numbers from one counter. For example, a task is submitted at moment 7, and the executor calls
``request_sending(7)``. The sending thread draws moment 8, sends the changes, and sets ``Mirror.sent`` to a *receipt*
with moment 8. That is later than 7, so the task may start. A result likewise waits for the receipt of its host.

Further words of this file:

* A ``Remote`` is the script's connection to one host. Its ``prefix`` is the directory of the host's copies.
* A host that shares the script's disk works *in place*: it has no ``prefix``, and gets no copies.
* A host whose disk is full is *left out*: it gets no further tasks or files, and its copies are removed.
* A *batch* is the tasks of one ``map`` or ``submit``. They may need the outputs of other batches, but not of their own.
* To *commit* is to flush the fetched files to the script's disk, and to tell the hosts that these files are safe.
* The *round lock* is ``Mirror._round_lock``, which a thread holds to send, to begin or end a round, or to add a host.
* A ``Look`` asks a host which of its files have changed. With ``is_early``, a request assumes that tasks may still be
  running there, and leaves their files alone.
* *Leftovers* are the files of a lost task that has run again. Both runs write the same files, so ``expects_leftovers``
  says not to report that as a conflict. It is true if lost tasks are retried, and always when the mirror opens or a
  host joins a round, because those fetches bring the files of an earlier connection.

The rules of this file:

* One thread sends. Each host has its own thread that fetches, so a slow host does not delay the results of other hosts.
* One transfer serves all requests that were made before it began.
* An output only goes on to other hosts when a later batch may need it. For example, the outputs of a first ``map`` are
  forwarded when a second ``map`` is submitted. :meth:`Mirror.note_submission` records which outputs are needed.
* A host holds back a new file of a running task, because it may be a scratch file. For hosts that work in place, that
  decision depends on whether a batch has begun since the receiver last got files; see ``in_place.py``.
* A file that is in use on either side does not stop other work. If it is an input, its copy on a host is *outdated*,
  and only the tasks that open it fail. If it is an output that a task has left open, its host's results wait for it.
* A host that joins during a round first hands over the files that it still has from an earlier connection, and gets the
  script's files. Only then does it get a task.
* To avoid deadlocks, a thread takes the round lock before the locks of hosts, and only the holder of the round lock
  takes the locks of several hosts.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence

from rpcnet._hosts.project import Project
from rpcnet._util.log_text import on_one_line

from . import databases
from .collection import NO_SHARING, Collection
from .decisions import Origin
from .errands import Errand
from .failures import Cause, Failure, failure_of, listed
from .in_place import HostsInPlace
from .ledger import Ledger
from .link import Link
from .marks import stamp_at
from .messages import Commit, Look, Outdated
from .reminders import Reminders
from .remote import Receipt, Remote, for_each
from .sending import Failures, Sender
from .tree import MAX_FILES

log = logging.getLogger("rpcnet.client")
_ATTEMPTS = 3
"""How often a transfer is tried if files change while they are copied."""
_ATTEMPTS_AT_BEGINNING = 30
"""The same for the sending that begins a round, as long as no single file has failed ``_ATTEMPTS`` times.

A failure of this sending fails tasks, and a script that writes its next inputs may disturb each attempt with another
temporary file.
"""
_COMMIT_AFTER = 5.0
"""Seconds from a fetch to its commit, as for the journal of ext4.

No result waits for the commit, because the host keeps its copies of the files until then.
"""
_IN_USE = (Cause.CHANGED, Cause.HELD, Cause.LOCKED)
"""The failures that mean that a file is in use on either side.

``CHANGED``: the file changed while it was copied. ``HELD``: the receiving host has a change of its own, which must be
fetched first. ``LOCKED``: a process has locked the file.

``send_changes`` tolerates them, because most tasks do not need such a file. A change that is ``HELD`` ends as a
conflict, unless it is a scratch file. The other two causes make the host's copy outdated.
"""
_IN_LOG = Failure(Cause.LOCKED, "its latest commits are only in its write-ahead log; close the database first")
_RETRY_INTERVAL = 0.05
"""Seconds between two attempts to copy a file that is in use."""
_LOCK_TIMEOUT = 1.0
"""Seconds for which a sending waits for a new lock, because the script may only be committing a transaction."""
_AWAITED_TIMEOUT = 5.0
"""Seconds for which results wait for a file that is in use, counted from when no task runs on its host."""


class Mirror:
    """The script's side of ``mirror=``. Its methods return *problems*: error texts, which the executor raises.

    Three events interrupt a sending. Each sending watches one of them::

        event          interrupts                      is set by               is cleared by
        stop_sending   `begin_round`                   the executor            the executor
        _ending        `send_changes`, and the         `end_round`, `close`    `end_round`, when it has the round lock
                       second pass of `join`
        _closing       the first pass of `join`        `close`, `abandon`      nothing

    A host is in these collections, in the order of its life::

        collection     from                                    until
        _joining       the start of `join` (as its link)       the end of `join`
        remotes        a successful `join`                     the host's next connection replaces it
        _needs_fetch   a successful `join`, or a transfer      the next full fetch (`_fetch_all`) without a failure
                       that fails while no task runs
        _taking_part   `begin_round`, or `join` in a round     `end_round`
        _settled       `close`, if all its files are back      the end

    Args:
        project: the script's project.
        retries: whether lost tasks run again.
    """

    def __init__(self, project: Project, *, retries: bool) -> None:
        self.project = project
        self.ledger = Ledger(project)
        """Records what has come back from the hosts. ``ledger.now()`` draws a new moment."""
        self.remotes: Mapping[str, Remote] = {}
        """The latest connection to each host. The dict is replaced rather than changed, so any thread may read it."""
        self.sent = Receipt()
        """The receipt of the latest sending.

        A task that was submitted before ``sent.moment`` may start. If there is a ``sent.problem``, it fails instead.
        """
        self.is_in_round = False
        self.on_receipt: Callable[[], object] = bool
        """Is called, from any thread, when a receipt may have changed. By default it does nothing."""
        self.stop_sending = threading.Event()
        """The executor sets this to interrupt the sending in :meth:`begin_round`."""
        self._retries = retries
        self._sender = Sender(project, self.ledger)
        self._reminders = Reminders(project.directory)
        self._round_lock = threading.RLock()
        """Held to send, to begin or end a round, and to add a host."""
        self._ending = threading.Event()
        """Set while the end of a round waits for the round lock. It interrupts a sending, which no task still needs."""
        self._closing = threading.Event()
        """Set for good when the mirror is closed or abandoned."""
        self._sending = Errand("rpcnet mirror", self._send_on_request)
        """The thread that sends during a round."""
        self._fetching: dict[Remote, Errand] = {}
        """The thread that fetches from each host during a round."""
        self._outputs_until = 0
        """The submitted tasks need the outputs that were fetched before this moment."""
        self._batches = 0
        """How many batches of tasks have begun."""
        self._batches_at_sending = 0
        """The value of ``_batches`` at the latest sending."""
        self._batches_at_round = 0
        """The value of ``_batches`` when the current round began."""
        self._crashed_at: dict[str, int] = {}
        """The moment of the latest crash of a worker process, by host."""
        self._joining: set[Link] = set()
        """The links of the hosts that are inside :meth:`join`, so that :meth:`abandon` can close them too."""
        self._taking_part: set[Remote] = set()
        """The hosts of this round, including lost ones."""
        self._needs_fetch: set[Remote] = set()
        """The hosts that may have unfetched changes between rounds: new hosts, and hosts with a failed transfer."""
        self._settled: list[Remote] = []
        """The hosts whose files were all back when the mirror was closed."""
        self._postponed: list[str] = []
        """The problems that describe the conflicts of this round. They are only returned at the end of the round."""

    def _connected(self) -> list[Remote]:
        return [remote for remote in self.remotes.values() if not remote.link.is_closed]

    def _receivers(self) -> list[Remote]:
        """Return the hosts that get copies of the script's files."""
        return [remote for remote in self._connected() if remote.prefix and not remote.is_left_out]

    def _in_place(self) -> list[Remote]:
        """Return the hosts that work on the script's own disk."""
        return [remote for remote in self._connected() if not remote.prefix]

    # --- hosts come and go

    def workspace_of(self, host: str) -> str:
        """Return the name of the cache directory in which a host has last had its copies; empty if there is none."""
        remote = self.remotes.get(host)
        # A prefix has the form `CACHE/WORKSPACE/tree`.
        return remote.prefix.split("/")[-2] if remote is not None and remote.prefix else ""

    def join(self, host: str, link: Link) -> list[str]:
        """Add a host, and return the problems. The host may only get tasks after this has returned no problems."""
        remote = Remote(host, link, self.project)
        self._joining.add(link)
        try:
            # The first pass copies most files without the round lock, so that it does not hold up the other hosts. The
            # second pass, with the round lock, copies what has changed meanwhile. That pass must also stop for the end
            # of the round, which is then waiting for the round lock.
            if problems := self._catch_up(remote, self._closing):
                return problems
            with self._round_lock:
                if problems := self._catch_up(remote, self._ending):
                    return problems
                self._add(remote)
                return []
        finally:
            self._joining.discard(link)

    def _catch_up(self, remote: Remote, stop: threading.Event) -> list[str]:
        """During a round, fetch what a joining host has left, and send it the script's files. Return the problems."""
        if not (self.is_in_round and remote.prefix) or stop.is_set():
            return []
        # The returned failures are ignored, because the end of the round tries those files again.
        self._collect([remote], Look(is_early=False), expects_leftovers=True)
        problems = self._commit([remote])
        # The new files of tasks that run in place are usually held back, but a batch that began later may need them.
        # This host has missed all sendings of the round, so every batch since the beginning of the round is new to it.
        in_place = HostsInPlace(self._in_place(), is_for_new_batch=self._batches > self._batches_at_round)
        try:
            failures = _attempts(functools.partial(self._sender.catch_up, remote, stop, in_place))
        except OSError as error:
            return [_unlisted(error)]
        if _hosts_with(failures, Cause.NO_ROOM):
            self._free(remote)  # The host gets no task after this problem, so its partial copy is of no use.
        self._mark_outdated([remote], failures)
        if stop.is_set():
            return []  # The round or the mirror ends, which has interrupted the transfer.
        # Unlike in `send_changes`, HELD is a problem. No task runs on this host, and its changes were just fetched.
        return problems + self._not_sent(failures, tolerated=(Cause.CHANGED, Cause.LOCKED))

    def _add(self, remote: Remote) -> None:
        """Add a host in place of its earlier connection, and start the thread that fetches from it."""
        if (former := self.remotes.get(remote.host)) in self._fetching:
            self._fetching.pop(former).stop()
        if remote.prefix and not self._closing.is_set():
            self._fetching[remote] = errand = Errand(
                f"rpcnet mirror {remote.host}",
                functools.partial(self._fetch_on_request, remote),
                functools.partial(self._commit_if_due, remote),
            )
            errand.start()
        self.remotes = {**self.remotes, remote.host: remote}
        self._needs_fetch.add(remote)
        if self.is_in_round:
            self._enlist(remote)

    def _enlist(self, remote: Remote) -> None:
        """Let a host take part in the current round, and leave a note for later runs in case this run is killed."""
        self._taking_part.add(remote)
        if remote.prefix:
            self._reminders.add(remote)

    def _leave_out_full(self, failures: Failures) -> None:
        """Stop using the hosts whose disks are full, and drop their failures, unless no other host would be left."""
        full = _hosts_with(failures, Cause.NO_ROOM)
        # The test is whether a usable host remains. Otherwise the failures stay, and the caller reports them.
        if any(remote not in full and not remote.is_left_out for remote in self._connected()):
            for remote in full:
                del failures[remote]
                remote.is_left_out = True
                remedy = "make room, set Host(directory=...), or send less with exclude="
                log.warning("a host is left out: there is no room for the mirror in %s; %s", remote.place, remedy)

    def _free(self, remote: Remote) -> None:
        """Remove the copies of the script's files from a host on which no task runs."""
        if not remote.bases:  # `bases` has an entry for each file that the host has in common with the script.
            return
        problems = self._commit([remote])
        if not problems:  # Until a flush has worked, the host may have the only safe copy of a file.
            remote.remove(remote.bases, is_early=False)

    # --- while no task runs

    @contextlib.contextmanager
    def _all_hosts(self) -> Iterator[list[Remote]]:
        """Hold the round lock and the locks of all hosts, and yield the connected hosts.

        After the block, remove the copies from the hosts that are left out.
        """
        with self._round_lock, contextlib.ExitStack() as locks:
            for remote in self.remotes.values():  # also the lost hosts, whose threads may still be writing files
                locks.enter_context(remote.lock)
            remotes = self._connected()
            yield remotes
            for_each([remote for remote in remotes if remote.is_left_out], self._free)

    def open(self) -> list[str]:
        """Start the mirror, and fetch the outputs that earlier runs have left on the hosts. Return the problems.

        Those outputs are only kept aside, because a script may skip the tasks whose outputs exist.
        """
        self._sending.start()
        with self._all_hosts() as remotes:
            problems = self._fetch_all(remotes, expects_leftovers=True) + self._commit(remotes)
            self._reminders.warn()
        if pending := list(map(self.project.shown, self.ledger.aside.pending_of_others())):
            log.warning(
                "unless another script is still running, one was killed while its tasks replaced or deleted files. "
                "Those may be incomplete; restore or remove the earlier versions in:%s",
                listed(pending),
            )
        return problems

    def begin_round(self) -> list[str]:
        """Send the script's changes. If there are problems, no round has begun."""
        with self._all_hosts() as remotes:
            if self._needs_fetch:
                problems = self._fetch_all(remotes, expects_leftovers=self._retries) + self._commit(remotes)
                if problems:
                    return problems
            else:
                # Somebody may have cleaned a host's cache since the last round. Ask now, so that the missing files are
                # sent again. Otherwise the next tasks would lack those files, and would seem to have deleted them.
                # With `is_early`, the host normally checks only the files that have had events, and does not scan all.
                self._collect(self._receivers(), Look(is_early=True), expects_leftovers=self._retries)
            moment = self.ledger.now()
            self._batches_at_round = self._batches_at_sending = self._batches
            if problems := self._send_all():
                # A host refuses to overwrite a change of its own, so the next attempt must fetch first.
                self._needs_fetch.update(remotes)
                return problems
            for remote in remotes:
                self._enlist(remote)
            self.sent = Receipt(moment)
            self.is_in_round = True
            return []

    def _send_all(self) -> list[str]:
        """Scan the script's files, send each host what it lacks, and return the problems."""
        if not (receivers := self._receivers()):
            return []
        try:
            send = functools.partial(self._sender.send_all, receivers, self.stop_sending)
            failures = _attempts(send, _ATTEMPTS_AT_BEGINNING)
        except OSError as error:
            return [_unlisted(error)]
        self._leave_out_full(failures)
        self._mark_outdated(self._receivers(), failures)
        return self._not_sent(failures, tolerated=())

    def end_round(self) -> list[str]:
        """Fetch the remaining changes of all hosts, and return the problems."""
        self._ending.set()
        with self._all_hosts() as remotes:
            self._ending.clear()
            self.is_in_round = False
            problems = self._fetch_all(remotes, expects_leftovers=self._retries)
            for remote in self._taking_part:
                if remote.link.is_closed:
                    problems += self._left_behind(remote)
            self._taking_part.clear()
            # Forget which outputs were held back. `release` returns their names for sending, but the next round scans
            # and sends everything anyway.
            self._sender.outputs_in_place.release(self.ledger.now())
            self._sender.left_open_in_place.clear()
            return problems

    def _fetch_all(self, remotes: list[Remote], *, expects_leftovers: bool) -> list[str]:
        """Fetch all changes while no task runs. Return the problems, including the conflicts of the round."""
        self._needs_fetch.clear()  # The hosts whose fetch fails are added again below.
        moment = self.ledger.now()
        problems = []
        if any(remote.prefix for remote in remotes):
            failures = self._collect_patiently(remotes, expects_leftovers=expects_leftovers)
            for remote, failed in failures.items():
                remote.receipt = Receipt(moment)  # without a problem, because this method returns the problems
                problems += self._not_fetched(remote, failed, tolerated=())
                if failed:
                    self._needs_fetch.add(remote)
                elif remote.prefix:
                    self._reminders.remove(remote)
        # The ledger keeps the old version of a replaced file until the replacing task has ended well, and then
        # *releases* it. A released version may only be deleted after a flush of the new version.
        if self.ledger.has_released:
            problems += self._commit(remotes)
        self.ledger.end_round()  # To the ledger, every full fetch ends a round, also the fetch in `open`.
        conflicts = self._postponed
        self._postponed = []
        return list(dict.fromkeys(conflicts + problems))  # without duplicates

    def _collect_patiently(self, remotes: list[Remote], *, expects_leftovers: bool) -> Failures:
        """Collect while no task runs. Wait a while if the script still reads a database for its previous result."""
        until = time.monotonic() + _AWAITED_TIMEOUT
        look = Look(is_early=False)
        while True:
            is_patient = time.monotonic() < until
            failures = self._collect(remotes, look, expects_leftovers=expects_leftovers, is_patient=is_patient)
            if not (is_patient and any(remote.awaited for remote in failures)):
                return failures
            time.sleep(_RETRY_INTERVAL)

    def merged_appends(self, appended: set[str]) -> list[str]:
        """After a round, return a problem if several hosts have appended equal text to one of the ``appended`` files.

        Their copies are equal, so this is not a conflict for the mirror. But the script has got the text only once.
        """
        merged = appended & self.ledger.merged
        # An empty file that is opened for appending is just a lock.
        names = [self.project.shown(name) for name in merged if stamp_at(name).size]
        if not names:
            return []
        problem = f"machines have appended the same text to files, which now have it only once:{listed(names)}"
        return [f"{problem}\n{NO_SHARING}"]

    def _left_behind(self, remote: Remote) -> list[str]:
        """Warn of the files that were still open on a lost host. Return a problem if it had disputed files."""
        where = f"They are in {remote.place}, until the next run with that host puts them aside"
        if names := list(map(self.project.shown, remote.open_files)):
            log.warning("%s was cut off with files that were still open. %s:%s", remote.host, where, listed(names))
        if names := list(map(self.project.shown, remote.disputed)):
            return [f"{remote.host} was cut off with conflicting versions of files. {where}:{listed(names)}"]
        return []

    def close(self) -> list[str]:
        """Stop the threads, fetch and commit for the last time, and return the problems."""
        self._stop_threads()
        self._ending.set()  # Interrupt a sending, which holds the round lock that the next line needs.
        with self._all_hosts() as remotes, contextlib.ExitStack() as parts:
            for part in (self._reminders, self._sender, self.ledger):
                parts.callback(part.close)
            # `end_round` takes the same locks again, which is possible because they are reentrant.
            problems = self.end_round() + self._commit(remotes)
            self._settled = [remote for remote in self._connected() if remote not in self._needs_fetch]
            return problems

    def abandon(self) -> None:
        """Make all transfers end now, and for good. Any thread may call this."""
        self._stop_threads()
        for link in [*self._joining, *(remote.link for remote in self.remotes.values())]:
            link.close()
        self.on_receipt()

    def _stop_threads(self) -> None:
        self._closing.set()
        for errand in (self._sending, *self._fetching.values()):
            errand.stop()

    def late_writes(self) -> list[str]:
        """Return a problem for each host whose processes have written after the last fetch.

        Call this after all hosts have ended. The *last words* of such a host are the name of a file that was written.
        """
        return [
            f"{on_one_line(name)} was still written when the workers ended, and is complete only in {remote.place}. "
            "Let each task wait for the processes that it starts"
            for remote in self._settled
            if (name := remote.link.take_last_words())
        ]

    # --- while tasks run: sending

    def note_submission(self, outputs_until: int, *, begins_batch: bool) -> int:
        """Record a submission of tasks, and return its moment.

        Args:
            outputs_until: the tasks need the outputs that were fetched before this moment.
            begins_batch: whether they are the first tasks of a batch.
        """
        self._outputs_until = max(self._outputs_until, outputs_until)
        if begins_batch:
            self._batches += 1
        return self.ledger.now()

    def note_outputs_in_place(self, stamps: Mapping[str, str], left_open: Iterable[str]) -> None:
        """Note the outputs that a chunk has written in place, by name. They are not sent until a later batch begins.

        ``left_open`` has the files that its worker still has open. They are sent, unlike other files that are open.
        """
        if len(self._sender.left_open_in_place) < MAX_FILES:
            self._sender.left_open_in_place.update(left_open)
        self._sender.outputs_in_place.add(stamps, self.ledger.now())

    def request_sending(self, moment: int) -> None:
        """Ask the sending thread for a transfer, after which :attr:`sent` is later than the given moment."""
        self._sending.request(moment)

    def _send_on_request(self, moment: int) -> None:
        """In the sending thread: send, unless the receipt already covers the requested moment."""
        with self._round_lock:
            try:
                if self.is_in_round and self.sent.moment < moment:
                    self.send_changes()
            except Exception as error:  # such as MemoryError; no task may wait forever
                log.exception("the mirror has failed")
                self.sent = Receipt(self.ledger.now(), f"the mirror has failed: {error!r}")
        self.on_receipt()

    def send_changes(self) -> None:
        """Send what the tasks need that have been submitted so far, and renew :attr:`sent`. Needs the round lock."""
        moment = self.ledger.now()
        batches = self._batches
        in_place = HostsInPlace(self._in_place(), is_for_new_batch=batches > self._batches_at_sending)
        self._batches_at_sending = batches

        def send() -> Failures:
            if not (receivers := self._receivers()):
                return {}
            return self._sender.send_changes(
                receivers,
                self._ending,
                outputs_until=self._outputs_until,
                in_place=in_place,
            )

        try:
            failures = _attempts(send)
            if holding := _hosts_with(failures, Cause.HELD):
                # These hosts have changes of their own in the way, such as what a failed task has left. Fetch them
                # first.
                for_each(holding, self._fetch_early)
                failures = _attempts(send)
            until = time.monotonic() + _LOCK_TIMEOUT
            while _has_new_locks(failures) and time.monotonic() < until and not self._ending.wait(_RETRY_INTERVAL):
                failures = _attempts(send)
        except OSError as error:
            self.sent = Receipt(moment, _unlisted(error))
            return
        self._leave_out_full(failures)
        self._mark_outdated(self._receivers(), failures)
        self.sent = Receipt(moment, "\n".join(self._not_sent(failures, tolerated=_IN_USE)))

    def _mark_outdated(self, remotes: Sequence[Remote], failures: Failures) -> None:
        """Tell some hosts which of their copies are outdated after a sending. This may add to its ``failures``."""
        # If `mirror=` lists a database itself, its log does not travel, and a commit to the log changes no stamp.
        in_log = {name: _IN_LOG for name in self.project.mirrored if databases.has_log(name)}

        def mark(remote: Remote) -> None:
            failures[remote] = in_log | failures.get(remote, {})
            errors = self._errors_of_outdated(remote, failures[remote])
            if errors == remote.outdated:
                return
            with remote.lock:
                refusal = remote.ask(Outdated(errors))
            failures[remote] |= refusal
            if not refusal:
                remote.outdated = errors

        for remote in remotes:
            for_each([remote], mark)  # With one host, this stays in the thread that may hold the host's lock.

    def _errors_of_outdated(self, remote: Remote, failed: Mapping[str, Failure]) -> dict[str, str]:
        """Return the errors for the tasks that open the files which a host has not received, by name."""
        errors = {}
        for name, failure in failed.items():
            if failure.cause in (Cause.CHANGED, Cause.LOCKED):
                text = f"{remote.host} lacks the latest version of {self.project.shown(name)}: {failure.text}"
                errors[name] = text
                if name.endswith("-wal"):  # The log has the latest commits of its database.
                    errors[databases.database_of(name)] = text
        return errors

    # --- while tasks run: fetching

    def request_fetch(self, remote: Remote, moment: int) -> None:
        """Ask for a fetch, after which the receipt of a host is later than the moment, unless the host is lost."""
        if (errand := self._fetching.get(remote)) is not None:
            errand.request(moment)

    def note_crash(self, host: str) -> None:
        """Note that a worker process has died after finishing some tasks, so the next fetch must include their files.

        A host holds back the files of running tasks, and the dead process could not announce that its tasks had ended.
        """
        self._crashed_at[host] = self.ledger.now()

    def _fetch_on_request(self, remote: Remote, moment: int) -> None:
        """In the thread of a host: fetch, unless its receipt already covers the requested moment."""
        try:
            if remote.receipt.moment < moment:
                self.fetch_for_results(remote)
        except Exception as error:  # such as MemoryError; no result may wait forever
            log.exception("the mirror has failed")
            remote.receipt = Receipt(self.ledger.now(), f"the mirror has failed: {error!r}")
        self.on_receipt()

    def fetch_for_results(self, remote: Remote) -> None:
        """Fetch from a host while tasks run, until the files of its finished tasks are back, and renew its receipt.

        A later task may lock an *awaited* file, such as its database, or keep changing a large one. Then results wait.
        That ends at the latest when the executor pauses the host, because too many of its results are waiting.
        """
        moment = self.ledger.now()
        failed = self._fetch_early(remote)
        awaited = remote.awaited
        until = time.monotonic() + _AWAITED_TIMEOUT
        while failed is not None and awaited and time.monotonic() < until:
            if self._closing.wait(_RETRY_INTERVAL):
                return
            failed = self._fetch_early(remote)
            # A file that has arrived in any attempt is recent enough for the moment of this receipt.
            awaited = {name: failure for name, failure in remote.awaited.items() if name in awaited}
            if remote.is_busy:
                until = time.monotonic() + _AWAITED_TIMEOUT
        if failed is None:
            return  # The host is lost or the round has ended, so no receipt is due.
        # Any other file that changes all the time, such as a progress file, must not make the result fail. Reading it
        # would be a race on one machine too.
        problems = self._not_fetched(remote, {**failed, **awaited}, tolerated=[Cause.CHANGED])
        with remote.lock:
            # Another thread may have given a later receipt.
            remote.receipt = max(remote.receipt, Receipt(moment, "\n".join(problems)))

    def _fetch_early(self, remote: Remote) -> dict[str, Failure] | None:
        """Fetch from a host while tasks run. Return the failed files; None if the host or the round is gone.

        Files that only running tasks have open stay on the host. So do *disputed* files, of which another machine has a
        conflicting version; the end of the round decides about those.
        """
        failed = self._collect_early(remote)
        disputed_at_first = remote.disputed  # A second fetch assigns a new set, and does not change this set.
        if disputed_at_first - remote.confirmed_disputes:
            # There is a new conflict, but it may not be real. For example, a task on host A has written half a file,
            # which the script has fetched. The task is then lost, and its retry on this host writes the whole file.
            # The script only learns of the loss when it asks A. So ask all other hosts, and then decide again.
            for_each([other for other in self._connected() if other is not remote], self._collect_early)
            failed = self._collect_early(remote)
        # Do not ask the other hosts again for the conflicts that have remained.
        remote.confirmed_disputes = disputed_at_first & remote.disputed
        return failed

    def _collect_early(self, remote: Remote) -> dict[str, Failure] | None:
        """Fetch from one host during a round. Return the failed files; None if the host or the round is gone."""
        # `follows_crash` is true if a worker process has died since the latest fetch; see `note_crash`.
        look = Look(is_early=True, follows_crash=self._crashed_at.get(remote.host, 0) > remote.receipt.moment)
        with remote.lock:
            if not self.is_in_round:
                return None  # The end of the round has taken all, and has given the receipt.
            return self._collect([remote], look, expects_leftovers=self._retries).get(remote)

    def _commit_if_due(self, remote: Remote) -> None:
        """In the thread of a host, about once a second: commit if a fetched file has waited for ``_COMMIT_AFTER``."""
        since = remote.uncommitted_since
        if since is not None and time.monotonic() >= since + _COMMIT_AFTER:
            with remote.lock:
                if not (self._closing.is_set() or remote.link.is_closed):
                    self._commit([remote])  # If this fails, the final commit reports the problem.

    # --- at any time, with the locks of the hosts

    def _collect(
        self, remotes: Sequence[Remote], look: Look, *, expects_leftovers: bool, is_patient: bool = False
    ) -> Failures:
        """Run a ``Collection``, and return the failures of each host that was not lost. Conflicts are postponed."""

        def collect() -> Failures:
            if any(remote.link.is_closed and not remote.prefix for remote in self._taking_part.copy()):
                # A host that worked in place is lost, so any file on the script's disk may be half written. The ledger
                # records that doubt until the end of the round.
                self.ledger.in_place = Origin.INTERRUPTED
            collection = Collection(
                self.project, self.ledger, look, expects_leftovers=expects_leftovers, is_patient=is_patient
            )
            conflicts = collection.run(remotes)
            self._postponed.extend(conflicts)
            if collection.kept:
                # The pass has decided conflicts, and has put the losing versions aside on the script's disk. The next
                # sending overwrites these versions on their hosts, so flush the script's copies of them first.
                self._commit(remotes)
            return collection.failed

        return _attempts(collect)

    def _commit(self, remotes: Iterable[Remote]) -> list[str]:
        """Flush the fetched files, and tell the hosts that these files are safe. Return the problems."""

        def commit(remote: Remote) -> None:
            remote.ask(Commit())
            remote.uncommitted_since = None

        try:
            self.ledger.flush()
        except OSError as error:
            return [f"the fetched files cannot be written to the disk: {failure_of(error).text}"]
        for_each([remote for remote in remotes if remote.prefix], commit)
        return []

    # --- messages

    def _not_sent(self, failures: Failures, tolerated: Sequence[Cause]) -> list[str]:
        """Return one problem for each host that has not received some files, ignoring the tolerated causes."""
        return [
            f"files cannot be copied to {remote.place}:{listed(lines)}"
            for remote, failed in failures.items()
            if (lines := self._lines(failed, tolerated))
        ]

    def _not_fetched(self, remote: Remote, failed: Mapping[str, Failure], tolerated: Sequence[Cause]) -> list[str]:
        """Return a list with one problem if some files of a host have not come back, ignoring the tolerated causes."""
        lines = self._lines(failed, tolerated)
        return [f"files have not come back from {remote.place}:{listed(lines)}"] if lines else []

    def _lines(self, failed: Mapping[str, Failure], tolerated: Container[Cause]) -> list[str]:
        """Return a line of text for each failed file whose cause is not tolerated."""
        shown = self.project.shown
        return [f"{shown(name)}: {failure.text}" for name, failure in failed.items() if failure.cause not in tolerated]


def _attempts(transfer: Callable[[], Failures], limit: int = _ATTEMPTS) -> Failures:
    """Run a transfer up to ``limit`` times, until no file changes while it is copied, or one file keeps changing."""
    changes: Counter[tuple[Remote, str]] = Counter()
    for attempt in range(1, limit + 1):
        failures = transfer()
        causes = {(remote, name): each.cause for remote, failed in failures.items() for name, each in failed.items()}
        changed = [file for file, cause in causes.items() if cause is Cause.CHANGED]
        changes.update(changed)
        if not changed or _ATTEMPTS in changes.values():
            break
        if attempt >= _ATTEMPTS and len(changed) < len(causes):
            break  # Further attempts cannot help against the other failures, such as a full disk.
    return failures


def _hosts_with(failures: Failures, cause: Cause) -> list[Remote]:
    """Return the hosts on which at least one file has failed with the given cause."""
    return [remote for remote, failed in failures.items() if any(failure.cause is cause for failure in failed.values())]


def _has_new_locks(failures: Failures) -> bool:
    """Return whether a file has failed because of a lock, and is not known to be outdated yet."""
    return any(
        failure.cause is Cause.LOCKED and name not in remote.outdated
        for remote, failed in failures.items()
        for name, failure in failed.items()
    )


def _unlisted(error: OSError) -> str:
    """Return the problem for an error in scanning the script's own files."""
    return f"the script's files cannot be mirrored: {failure_of(error).text}"
