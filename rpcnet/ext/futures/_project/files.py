"""What the dispatcher does about files: it begins and ends the rounds of a mirror, and passes on their errors.

An error of a round takes the place of its last result, so that the script does not go on with incomplete files. If the
script never gets it raised, the shutdown raises it. If nobody waits for that either, it is logged.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from rpcnet._hosts.project import Project
from rpcnet.errors import ConfigError
from rpcnet.ext.futures._groups import Outcome
from rpcnet.ext.futures._pickles import Pickle

from .accesses import FileReport
from .outputs import Outputs
from .strays import Strays

if TYPE_CHECKING:
    from rpcnet._hosts.mirror.rounds import Mirror

log = logging.getLogger("rpcnet.client")
_MAX_UNSEEN = 10


class ProjectFiles:
    """The files of one executor. Without hosts, it does nothing."""

    def __init__(self, project: Project, *, idempotent: bool) -> None:
        self.mirror = _mirror_of(project, idempotent=idempotent) if project.mirrored else None
        self.is_shutdown_awaited = False
        self._strays = Strays(project, self.mirror)
        self._outputs = None if self.mirror is None else Outputs(self.mirror)
        self._errors: list[OSError] = []

    @property
    def is_in_round(self) -> bool:
        return self.mirror is not None and self.mirror.is_in_round

    def open(self) -> None:
        """Fetch what earlier runs have left, or raise ``OSError``."""
        if self.mirror is not None:
            try:
                _raise(self.mirror.open())
            except BaseException:
                self.abandon()
                raise

    def begin_round(self) -> Callable[[], BaseException] | None:
        """Send the script's changes unless tasks are running. If that fails, return the outcome of waiting tasks."""
        if self.mirror is None or self.mirror.is_in_round or not (problems := _problems_of(self.mirror.begin_round)):
            return None
        return self._error(problems, is_wanted=not self.mirror.stop_sending.is_set())

    def end_round(self, outcomes: dict[int, Outcome]) -> None:
        """Fetch the changes of the hosts. If that fails, change the outcomes of the last chunk."""
        if self._outputs is not None and (problems := _problems_of(self._outputs.fetch)):
            error = self._error(problems)
            if outcomes and isinstance(outcomes[max(outcomes)], Pickle):
                outcomes[max(outcomes)] = error
            else:
                log.error("%s", error())

    def _error(self, problems: list[str], *, is_wanted: bool = True) -> Callable[[], BaseException]:
        error = OSError("\n".join(problems))
        self._errors = self._unseen()
        if len(self._errors) >= _MAX_UNSEEN:
            log.error("%s", self._errors.pop())
        self._errors += [error] * is_wanted
        return lambda: error

    def _unseen(self) -> list[OSError]:
        return [each for each in self._errors if each.__traceback__ is None]

    def take_report(self, report: FileReport, outcomes: dict[int, Outcome]) -> None:
        """Warn of the files that a chunk has used, and explain its ``FileNotFoundError``."""
        if self._outputs is not None and outcomes:
            self._outputs.note(report, outcomes.values())
        if note := self._strays.check(report):
            outcomes.update({at: partial(_with_note, each, note) for at, each in outcomes.items() if callable(each)})

    def stop_sending(self, *, is_stopped: bool) -> None:
        """Interrupt the transfer for tasks that were cancelled, or allow transfers again."""
        if self.mirror is not None:
            (self.mirror.stop_sending.set if is_stopped else self.mirror.stop_sending.clear)()

    def abandon(self) -> None:
        """Leave the remaining outputs to the next run."""
        self.is_shutdown_awaited = False
        if self.mirror is not None:
            self.mirror.abandon()

    def close(self) -> None:
        """Fetch for the last time."""
        if self._outputs is not None:
            self._outputs.forget()
        if self.mirror is not None and (problems := _problems_of(self.mirror.close)):
            self._error(problems)
        if not self.is_shutdown_awaited:
            for text in dict.fromkeys(map(str, self._unseen())):
                log.error("%s", text)

    def raise_unseen(self) -> None:
        errors, self._errors = self._unseen(), []
        _raise(list(dict.fromkeys(map(str, errors))) + ([] if self.mirror is None else self.mirror.late_writes()))


def _mirror_of(project: Project, *, idempotent: bool) -> Mirror:
    try:
        from rpcnet._hosts.mirror.rounds import Mirror  # noqa: PLC0415 - other executors need no xxhash
    except ModuleNotFoundError as error:
        raise ConfigError(f"mirror= needs the package {error.name}, which the extra 'futures' installs") from None
    return Mirror(project, retries=idempotent)


def _problems_of(step: Callable[[], list[str]]) -> list[str]:
    try:
        return step()
    except Exception as error:  # such as MemoryError; no future may wait forever, or look complete
        log.exception("the mirror has failed")
        return [f"the mirror has failed: {error!r}"]


def _raise(problems: list[str]) -> None:
    if problems:
        raise OSError("\n".join(problems))


def _with_note(make: Callable[[], BaseException], note: str) -> BaseException:
    error = make()
    vars(error).setdefault("__notes__", []).append(note)  # the class may be frozen
    return error
