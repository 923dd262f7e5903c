"""Monitor every node of a run: the invariants of its state machines, and the errors that it logs.

The rules of this file:

* The invariants are those of the membership simulator, checked by the same code.
* Every error that a node logs is a violation, except for those that the campaign causes.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from rpcnet._core.membership.members import MemberRecord
from rpcnet._core.membership.swim import SwimMachine
from rpcnet._simulator.membership.invariants import watch

from .calls import Failing
from .supervision import Injected

__all__ = ["logged_errors", "watched_machines"]

_PLANNED = (Injected, Failing, ZeroDivisionError)


@contextmanager
def watched_machines() -> Iterator[None]:
    """Check every membership state machine that is created during the block; a violation raises, and is logged."""
    latest: dict[str, SwimMachine] = {}
    make = SwimMachine.__init__

    def own_record_of(node_id: str) -> MemberRecord:
        return latest[node_id].local

    def make_watched(machine: SwimMachine, *args: Any, **kwargs: Any) -> None:
        make(machine, *args, **kwargs)
        latest[machine.local.id] = machine
        watch(machine, own_record_of)

    SwimMachine.__init__ = make_watched  # type: ignore[method-assign, assignment]
    try:
        yield
    finally:
        SwimMachine.__init__ = make  # type: ignore[method-assign]


class _Handler(logging.Handler):
    def __init__(self, report: Callable[[str], None]) -> None:
        super().__init__(logging.ERROR)
        self._report = report

    def emit(self, record: logging.LogRecord) -> None:
        """Report errors that the campaign did not cause."""
        error = record.exc_info[1] if record.exc_info else None
        if not _is_planned(error):
            self._report(f"{record.getMessage()}: {error!r}")


def _is_planned(error: BaseException | None) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(_is_planned(each) for each in error.exceptions)
    return isinstance(error, _PLANNED)


@contextmanager
def logged_errors(report: Callable[[str], None]) -> Iterator[None]:
    """Report every unexpected error that is logged during the block, instead of printing it."""
    log, handler = logging.getLogger("rpcnet"), _Handler(report)
    level, propagates = log.level, log.propagate
    log.addHandler(handler)
    log.setLevel(logging.ERROR)
    log.propagate = False
    try:
        yield
    finally:
        log.propagate = propagates
        log.setLevel(level)
        log.removeHandler(handler)
