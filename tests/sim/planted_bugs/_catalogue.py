"""All programs with planted bugs, in one form.

To add a protocol for three hosts, write one file, and add its name to ``PROTOCOLS``. The file defines:

* ``Bug``, an enum whose values describe the bugs;
* ``async def scenario(cluster, schedule, bug)``, which runs the correct program if ``bug`` is None;
* ``SYMPTOM``, a regular expression for the messages of its invariants. Any other error is not a finding;
* ``SECONDS``, the length of its random schedules;
* optionally ``KINDS``, if the correct program only survives some kinds of faults.
"""

from __future__ import annotations

import importlib
from collections.abc import Awaitable, Callable
from functools import partial

import _planted_bugs as small
import attrs

PROTOCOLS = [
    "raft",
    "commit",
    "register",
    "paxos",
    "cache",
    "work_queue",
]
"""Each is in the file with that name and a leading underscore."""

SMALL_PROGRAMS = {
    "double_charge": (small.DoubleCharge, "charged twice", "a retry charges twice"),
    "stale_lock": (small.StaleLock, "never released", "a lock is only released in `finally`"),
    "missed_restart": (small.MissedRestart, "never finished", "a takeover misses a restart"),
    "two_leaders": (small.TwoLeaders, "issued twice", "two leaders use one counter"),
    "lost_update": (small.LostUpdate, "lost update", "a plain handler loses an update"),
    "expired_lease": (small.ExpiredLease, "stale write", "a lease expires during a pause"),
    "late_reservation": (small.LateReservation, "cancelled but held", "a cancellation overtakes its reservation"),
    "late_fill": (small.LateFill, "stale read", "a cache is filled after an invalidation"),
}
"""The class, the symptom and the bug of each program in ``_planted_bugs.py``."""
SMALL_SECONDS = 20


@attrs.frozen
class Program:
    """A program with one bug, or with none."""

    scenario: Callable[..., Awaitable[None]]
    """Takes the cluster and ``schedule=``."""
    seconds: float
    symptom: str
    kinds: tuple[type, ...] | None = None
    bug: str = ""


BUGGY: dict[str, Program] = {}
CORRECT: dict[str, Program] = {}


def _add_protocol(name: str) -> None:
    module = importlib.import_module(f"_{name}")
    common = (module.SECONDS, module.SYMPTOM, getattr(module, "KINDS", None))
    CORRECT[name] = Program(partial(module.scenario, bug=None), *common)
    for bug in module.Bug:
        BUGGY[f"{name}.{bug.name.lower()}"] = Program(partial(module.scenario, bug=bug), *common, bug=bug.value)


def _add_small_program(name: str, program: type, symptom: str, bug: str) -> None:
    CORRECT[name] = Program(partial(small.scenario, program, is_corrected=True), SMALL_SECONDS, symptom)
    BUGGY[name] = Program(partial(small.scenario, program, is_corrected=False), SMALL_SECONDS, symptom, bug=bug)


for _name in PROTOCOLS:
    _add_protocol(_name)
for _name, _details in SMALL_PROGRAMS.items():
    _add_small_program(_name, *_details)
