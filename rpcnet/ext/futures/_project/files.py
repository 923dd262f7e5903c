"""The dispatcher's interface to the mirror: it requests transfers of files, and passes on their errors.

The *mirror* (``_hosts/mirror/``) copies the files from ``mirror=`` between the user's program (the *script*) and the
hosts. The *dispatcher* is the executor's thread, which sends tasks to the hosts in *chunks*. The ordinary path is:

1. :meth:`ProjectFiles.submitted` marks new tasks with the present *moment*, a reading of the mirror's clock. The
   dispatcher sends a task once :meth:`ProjectFiles.sent` says that the hosts have the files of that moment.
2. When a chunk has run, its *outcomes* wait in a *parcel*, and :meth:`ProjectFiles.request_files` fetches its files.
   An outcome is either a result (a ``Pickle``), or a function that returns an exception.
3. When those files are back, :meth:`ProjectFiles.hand_over` releases the outcomes.

A *round* lasts from the first task of an idle executor until no task is left. A *batch* is one call of ``submit``, of
``map`` or of joblib. A *group* consists of tasks with the same function, and belongs to one batch.

The script must not go on with incomplete files, so no error of the mirror may get lost:

* If a transfer fails, its error replaces the results whose files it may concern.
* The mirror reports conflicting changes of the hosts when the round ends. That error replaces the round's last result.
* An error is *unseen* until it has been raised in the script. ``shutdown`` raises the unseen errors. If the script does
  not wait for the shutdown, they are logged.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING

from rpcnet._hosts.project import Project
from rpcnet.errors import ConfigError
from rpcnet.ext.futures._groups import Batch, Group, Outcome, Task
from rpcnet.ext.futures._pickles import Pickle

from .accesses import FileReport
from .parcels import Parcel
from .strays import Strays

if TYPE_CHECKING:
    from rpcnet._hosts.mirror.rounds import Mirror

log = logging.getLogger("rpcnet.client")
_MAX_UNSEEN = 10
"""The most unseen errors that are kept for ``shutdown``. If another comes, the latest kept error is logged instead."""
_MAX_APPENDED = 100_000
"""About how many files are remembered to which tasks have appended."""


class ProjectFiles:
    """The files of one executor. Without ``mirror=``, it only warns of files that do not travel.

    ``idempotent`` says whether lost tasks run again. Two runs then write the same files, which is not a conflict.
    """

    def __init__(self, project: Project, *, idempotent: bool) -> None:
        self.mirror = _mirror_of(project, idempotent=idempotent) if project.mirrored else None
        self.is_shutdown_awaited = False
        """Whether the script waits in ``shutdown``, which then raises the unseen errors."""
        self._strays = Strays(project)
        """Warns of tasks that have used files which are not mirrored."""
        self._appended: set[str] = set()
        """The mirrored files that tasks have opened for appending. A worker may keep such a file open for good."""
        self._errors: list[OSError] = []
        """The errors that may still be unseen. An error has been seen once it has a traceback, from being raised."""
        self._deliveries: dict[Batch, int] = {}
        """The moment at which a batch has last delivered an outcome to the script. The newest batch comes last.

        :meth:`submitted` needs the latest delivery of any batch but the submitting one. That is the newest entry or
        the entry before it, so :meth:`hand_over` keeps only these two.
        """

    @property
    def is_in_round(self) -> bool:
        return self.mirror is not None and self.mirror.is_in_round

    def open(self) -> None:
        """Put aside the outputs that earlier runs of the script have left on the hosts, or raise ``OSError``."""
        if self.mirror is not None:
            _raise(self.mirror.open())

    @contextmanager
    def abandoned_on_error(self) -> Iterator[None]:
        """End the threads of the mirror if the executor does not start."""
        try:
            yield
        except BaseException:
            self.abandon()
            raise

    def begin_round(self) -> Callable[[], BaseException] | None:
        """Begin a round unless one is running, and send the script's changes to the hosts.

        Return None after success, and otherwise the outcome for the waiting tasks.
        """
        if self.mirror is None or self.mirror.is_in_round:
            return None
        problems = _problems_of(self.mirror.begin_round)
        if not problems:
            return None
        # `stop_sending` is set if the script has cancelled its tasks. The script has then interrupted the transfer
        # itself, so the shutdown must not raise this error.
        return self._error(problems, is_wanted=not self.mirror.stop_sending.is_set())

    def end_round(self, last: Parcel | None) -> None:
        """Fetch the remaining changes of the hosts. ``last`` is the last parcel of the round, if one still waits.

        If fetching fails, the error replaces the last result in that parcel. Without such a result, it is logged.
        """
        if self.mirror is None:
            return
        problems = _problems_of(self.mirror.end_round)
        problems += self.mirror.merged_appends(self._appended)
        if not problems:
            return
        error = self._error(problems)
        # `outcomes` is a dict by position, so the highest key is the last task of the parcel.
        if last is not None and isinstance(last.outcomes[max(last.outcomes)], Pickle):
            last.replace_result(max(last.outcomes), error)
        else:
            log.error("%s", error())

    def submitted(self, group: Group, tasks: list[Task]) -> list[Task]:
        """Request the transfer of the script's current files, and return the tasks marked with this moment.

        The caller holds the dispatcher's lock.
        """
        if self.mirror is None:
            return tasks
        # Once the script has got a result, new tasks may read the files that the result's task has written. But the
        # tasks of one batch (such as one `map`) do not need each other's outputs. So find the latest moment at which
        # another batch has delivered a result. The new tasks need the outputs that were fetched before that moment.
        of_others = [moment for batch, moment in self._deliveries.items() if batch is not group.batch]
        moment = self.mirror.note_submission(max(of_others, default=0), begins_batch=not group.batch.has_begun)
        group.batch.has_begun = True
        self.mirror.request_sending(moment)
        return [task._replace(submitted_at=moment) for task in tasks]

    def sent(self) -> tuple[float, str]:
        """Return how far the transfers to the hosts have got, as ``(moment, problem)``.

        The transfer has ended for all tasks that were submitted before that moment. ``problem`` is the text of its
        error, or empty if it has succeeded.
        """
        if self.mirror is None or not self.mirror.is_in_round:
            return math.inf, ""  # No task has to wait here: the first chunk begins a round, which sends all files.
        return self.mirror.sent

    def error_of_sending(self, problem: str) -> Callable[[], BaseException]:
        """Return the outcome for the tasks whose files could not be sent."""
        return self._error([problem])

    def left_out(self) -> frozenset[str]:
        """Return the hosts that have no room for the mirror."""
        if self.mirror is None:
            return frozenset()
        return frozenset(host for host, remote in self.mirror.remotes.items() if remote.is_left_out)

    def request_files(self, parcels: Iterable[Parcel]) -> None:
        """Ask the mirror to fetch the files for which parcels wait.

        A parcel has no ``remote`` if no files have to come back, as from a host that uses the script's own files.
        """
        for parcel in parcels:
            if self.mirror is not None and parcel.remote is not None:
                self.mirror.request_fetch(parcel.remote, parcel.moment)

    def hand_over(self, parcel: Parcel) -> dict[int, Outcome]:
        """Return the outcomes of a parcel whose transfer has ended, and note the moment, for later submissions."""
        if self.mirror is None:
            return parcel.outcomes
        batch = parcel.group.batch
        # Keep the latest other batch, and then this batch.
        of_other_batches = [(earlier, moment) for earlier, moment in self._deliveries.items() if earlier is not batch]
        self._deliveries = dict([*of_other_batches[-1:], (batch, self.mirror.ledger.now())])
        if parcel.remote is None:  # No files had to come back.
            return parcel.outcomes
        # `receipt` describes the latest fetch from the host. If that has failed, its error replaces all results.
        problem = parcel.remote.receipt.problem
        if not problem:
            return parcel.outcomes
        error = self._error([problem])
        for position, outcome in parcel.outcomes.items():
            if isinstance(outcome, Pickle):
                parcel.replace_result(position, error)
        return parcel.outcomes

    def _error(self, problems: list[str], *, is_wanted: bool = True) -> Callable[[], BaseException]:
        """Record an ``OSError`` as unseen, and return it in the form of an outcome.

        If ``is_wanted`` is False, the error is not recorded, so ``shutdown`` will not raise it.
        """
        error = OSError("\n".join(problems))
        self._errors = self._unseen()  # Forget the errors that the script has seen by now.
        if equal := [earlier for earlier in self._errors if earlier.args == error.args]:
            return lambda: equal[0]  # One failure may concern many results, of which the script only reads the first.
        if len(self._errors) >= _MAX_UNSEEN:
            log.error("%s", self._errors.pop())
        if is_wanted:
            self._errors.append(error)
        return lambda: error

    def _unseen(self) -> list[OSError]:
        """Return the errors that have never been raised, and so have no traceback."""
        return [error for error in self._errors if error.__traceback__ is None]

    def take_report(self, report: FileReport, outcomes: dict[int, Outcome]) -> None:
        """Warn of the files that a chunk has used. To explain a ``FileNotFoundError``, add a note in ``outcomes``.

        A host that uses the script's own files writes its outputs *in place*. The mirror is told about these outputs,
        so that it does not send them to the other hosts before a later batch begins.
        """
        if self.mirror is not None and (report.outputs or report.left_open):
            self.mirror.note_outputs_in_place(report.outputs, report.left_open)
        if len(self._appended) < _MAX_APPENDED:
            self._appended.update(report.appended)
        if note := self._strays.check(report):
            for position, outcome in outcomes.items():
                if callable(outcome):  # It is an exception.
                    outcomes[position] = partial(_with_note, outcome, note)

    def error_of(self, host: str, report: FileReport | None) -> str:
        """Return why the results of a host's chunk cannot be trusted; an empty string if they can."""
        return self._strays.error_of(host, () if report is None else report.absent)

    def stop_sending(self, *, is_stopped: bool) -> None:
        """With ``is_stopped``, interrupt the transfer for cancelled tasks. Without it, allow transfers again."""
        if self.mirror is None:
            return
        if is_stopped:
            self.mirror.stop_sending.set()
        else:
            self.mirror.stop_sending.clear()

    def abandon(self) -> None:
        """Stop the mirror without fetching the remaining outputs. The next run of the script fetches them."""
        self.is_shutdown_awaited = False
        if self.mirror is not None:
            self.mirror.abandon()

    def close(self) -> None:
        """Fetch the changes of the hosts for the last time. Log unseen errors unless ``shutdown`` will raise them."""
        if self.mirror is not None and (problems := _problems_of(self.mirror.close)):
            self._error(problems)  # No task is left to get this outcome. The call only records the error as unseen.
        if not self.is_shutdown_awaited:
            for text in dict.fromkeys(map(str, self._unseen())):
                log.error("%s", text)

    def raise_unseen(self) -> None:
        """Raise one ``OSError`` for all unseen errors, and for files that a host has written after the last fetch."""
        errors = self._unseen()
        self._errors = []
        problems = list(dict.fromkeys(map(str, errors)))
        if self.mirror is not None:
            problems += self.mirror.late_writes()
        _raise(problems)


def _mirror_of(project: Project, *, idempotent: bool) -> Mirror:
    try:
        from rpcnet._hosts.mirror.rounds import Mirror  # noqa: PLC0415 - other executors need no xxhash
    except ModuleNotFoundError as error:
        raise ConfigError(f"mirror= needs the package {error.name}, which the extra 'futures' installs") from None
    return Mirror(project, retries=idempotent)


def _problems_of(step: Callable[[], list[str]]) -> list[str]:
    """Run a step of the mirror, and return the texts of its problems, including an unexpected exception."""
    try:
        return step()
    except Exception as error:  # such as MemoryError; no future may wait forever, or look complete
        log.exception("the mirror has failed")
        return [f"the mirror has failed: {error!r}"]


def _raise(problems: list[str]) -> None:
    if problems:
        raise OSError("\n".join(problems))


def _with_note(make: Callable[[], BaseException], note: str) -> BaseException:
    """Create the exception of an outcome, and add a note to it."""
    error = make()
    vars(error).setdefault("__notes__", []).append(note)  # the class may be frozen
    return error
