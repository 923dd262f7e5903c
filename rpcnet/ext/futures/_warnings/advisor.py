"""Decides on the warnings of an executor.

Each task gets copies of the globals of the user's program (the *script*), which is not how a forked pool works. That
can make a correct script slow, or silently lose a change. The advisor collects evidence from the script and from the
replies of workers (``watches.py``). It logs each warning once, with a remedy, and only if there is evidence of harm.

For example, a function uses a large global table. If copying that table for each task takes longer than running the
tasks, a warning names the global. It suggests ``keep_globals=True``, with which each worker loads a function only once.

In this file, a ``Contents`` lists the globals, code and modules that the pickles of some tasks have taken from the
script.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress

from rpcnet.ext.futures._files import FileRange
from rpcnet.ext.futures._pickles import Pickle
from rpcnet.ext.futures._script.names import names_in
from rpcnet.ext.futures._script.picklers import Contents
from rpcnet.ext.futures._script.streams import name_of

from .modules import Modules
from .watches import WATCHED_TASKS, Advanced, Default, Overwritten, Refilled, Report

log = logging.getLogger("rpcnet.client")
COPY_SECONDS = 3.0
"""After this much time spent on copying, the advisor compares it with the time for which the tasks have run."""
WAITING_BYTES = 2 << 30
"""Waiting tasks that hold more memory than this get a warning."""
_LARGE_BYTES = 32 << 10
"""The times of tasks whose pickles are smaller than this are ignored, because copying is not what makes them slow."""
_MEASURED_BYTES = 100_000
"""A warning only names a global of at least this size, because smaller sizes are unreliable.

A pickler writes frames of 64 KiB, and a tiny global that happens to complete a frame is charged with the whole frame.
"""
_MAX_WARNINGS = 100
_MAX_STATES = 1024
"""The most entries in ``Advisor._advanced``."""
_LEAST_REFILLS = 4
"""A warning about a global or a cache needs more than this many tasks that have computed it again."""


class Advisor:
    """Collects the evidence. Only the executor's thread may call the methods that begin with ``note``."""

    def __init__(self, *, keeps_globals: bool) -> None:
        self._keeps_globals = keeps_globals
        self._modules = Modules()
        self._warned: set[object] = set()
        """The subjects of the warnings so far. A subject is any hashable value, such as a string or a class."""
        self._copy_seconds = self._run_seconds = 0.0
        """The time that tasks have spent on copying and on running, since the last comparison of the two."""
        self._patience = COPY_SECONDS
        """The copying time at which the next comparison is due."""
        self._refills = Counter[str]()
        """How often tasks have computed each global or cache again."""
        self._advanced: dict[tuple[int, bytes], list[Advanced]] = {}
        """The reports of tasks that got equal copies of a random generator, by its serial number and initial state."""
        self._bytes_until_check = WAITING_BYTES
        """How many more bytes of tasks may be submitted before :meth:`check_memory` is due."""

    def warn(self, subject: object, text: str, *args: object) -> None:
        """Log a warning, unless there was one about this subject."""
        if subject not in self._warned and len(self._warned) < _MAX_WARNINGS:
            self._warned.add(subject)
            log.warning(text, *args)

    def check_modules(self, modules: Iterable[str]) -> None:
        """Warn if the script has reloaded one of the modules that some tasks use."""
        for name in filter(self._modules.is_reloaded, modules):
            text = "the module %s has changed since the executor started, so tasks may run its old code; %s"
            self.warn(("module", name), text, name, "create a new executor")

    def is_memory_due(self, added_bytes: int) -> bool:
        """Count the bytes of new tasks, and return whether enough were added to run ``check_memory`` again."""
        self._bytes_until_check -= added_bytes
        return self._bytes_until_check < 0 and "memory" not in self._warned

    def check_memory(self, pickles: list[Pickle]) -> None:
        """Warn if the pickles of the waiting tasks take much memory, even though equal parts are stored only once."""
        # Check again when another quarter of the present size has been submitted, so that the checks of a growing queue
        # become rarer.
        self._bytes_until_check = max(WAITING_BYTES, sum(pickled.size for pickled in pickles)) // 4
        # A pickle consists of `pieces`, which are its stream, and of `buffers`, such as the data of large arrays.
        parts = (
            part
            for pickled in pickles
            for part in (*pickled.pieces, *pickled.buffers)
            if not isinstance(part, FileRange)
        )
        # Tasks may share a part, or have views of the same memory (`memoryview.obj`). Count such memory only once.
        size_by_owner = {id(getattr(part, "obj", part)): len(part) for part in parts}
        size = sum(size_by_owner.values())
        if size > WAITING_BYTES:
            text = "the copies of waiting tasks take %d MB; use map() with buffersize=, or pass the names of files%s"
            further_remedy = "" if self._keeps_globals else ", or keep_globals=True for large globals"
            self.warn("memory", text, size // 10**6, further_remedy)

    def note_costs(self, contents: Contents, sizes: tuple[int, int], copy_seconds: float, run_seconds: float) -> None:
        """Add the times of some tasks, and warn if copying dominates.

        ``sizes`` has the bytes of the function's pickle, and the bytes of one task's arguments.
        """
        if sum(sizes) < _LARGE_BYTES or "copies" in self._warned:
            return
        self._copy_seconds += copy_seconds
        self._run_seconds += run_seconds
        if self._copy_seconds < self._patience:
            return
        function_size, arguments_size = sizes
        if self._copy_seconds > self._run_seconds:
            # Only warn if there is a remedy. That needs either a global with at least an eighth of a task's bytes, or a
            # function that is larger than its arguments.
            size, name = contents.largest_global
            if size >= max(sum(sizes) / 8, _MEASURED_BYTES):
                self._warn_of_copies(f"the largest global is {name!r}", size)
            elif function_size > arguments_size:
                self._warn_of_copies("most of it comes with the function", function_size)
            self._patience *= 2  # If there was no remedy, and so no warning, the next comparison comes later.
        self._copy_seconds = self._run_seconds = 0

    def _warn_of_copies(self, cause: str, size: int) -> None:
        remedy = "ClusterExecutor(keep_globals=True) loads it once in each worker"
        if self._keeps_globals:
            remedy = "keep_globals=True needs the same plain function each time, so pass what differs as its arguments"
        text = "copying data for tasks took %.1f s, and running them %.1f s; %s, with %.1f MB; %s"
        self.warn("copies", text, self._copy_seconds, self._run_seconds, cause, size / 1e6, remedy)

    def note_reports(self, reports: Iterable[Report], contents: Contents, workers: int) -> None:
        """Record what a worker has observed, and warn if that completes the evidence."""
        for report in reports:
            match report:
                # The task has changed the state of its copy of a random generator.
                case Advanced():
                    self._note_generator(report, contents)
                # The task has filled a global or a cache that was empty in its copy.
                case Refilled(what):
                    self._refills[what] += 1
                    # Even with keep_globals, each worker would fill it once. So only many more refills are evidence.
                    if self._refills[what] > max(_LEAST_REFILLS, 2 * workers) and not self._keeps_globals:
                        text = "each task fills %s again, because it has its own copy of the globals; %s"
                        self.warn(report, text, what, "ClusterExecutor(keep_globals=True) keeps them in each worker")
                # The task has written to its copy of an array that the script expects to be shared.
                case Overwritten(shape):
                    text = "a task has written to its copy of a memmap or a shared array of shape %s, which is lost; %s"
                    self.warn(Overwritten, text, shape, "return the values, or open it by its name in the task")
                # A variable that could not be sent has another value in the worker.
                case Default(module, name):
                    text = "the script has changed %s.%s, but tasks see the value from the module's file; %s"
                    self.warn((module, name), text, module, name, "set it in an initializer, or pass it as an argument")

    def _note_generator(self, report: Advanced, contents: Contents) -> None:
        """Record that a task has used its copy of a random generator, and warn if tasks draw the same numbers."""
        if len(self._advanced) >= _MAX_STATES:
            del self._advanced[next(iter(self._advanced))]  # Forget the oldest entry.
        equal_copies = self._advanced.setdefault((report.serial, report.before), [])
        if Advanced in self._warned or len(equal_copies) >= WATCHED_TASKS:
            return
        equal_copies.append(report)
        with suppress(Exception):  # loading a generator may run code of the application
            if _draw_equal_numbers(equal_copies, contents):
                name = name_of(report.serial)
                self.warn(
                    Advanced,
                    "tasks draw the same random numbers from their copies of %s; pass a different seed to each task, "
                    "and create the generator there",
                    "one generator" if name is None else f"the generator {name!r}",
                )


def _draw_equal_numbers(reports: list[Advanced], contents: Contents) -> bool:
    """Return whether tasks that got equal copies of one generator have drawn the same numbers by mistake."""
    if len(reports) < 2:
        return False
    # If the tasks' code uses a name such as `seed` that the generator has, the tasks may have seeded it on purpose.
    names = {name for code in contents.code.copy() for name in names_in(code)}
    if reports[0].can_be_seeded_by(names):
        return False  # Equal seeds give equal numbers in a plain loop too.
    # A changed state alone is no evidence, because the task may have set a seed. So either at least two tasks have
    # provably drawn numbers (`has_drawn`), or all watched tasks have left the generator in the same state. A worker
    # only watches the first `WATCHED_TASKS` tasks of a call.
    have_ended_alike = reports == [reports[0]] * WATCHED_TASKS
    return have_ended_alike or sum(map(Advanced.has_drawn, reports)) > 1
