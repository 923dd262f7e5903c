"""Observes which lines of the script and of its own modules have run.

Suppose that the script has ``if options.cpu: config.GPU = None``. If that line has run, each worker must get None. If
not, each worker must keep the GPU that its own import of ``config`` has found. No comparison of values tells the two
cases apart, because ``config.GPU`` may have been None in the script anyway. So ``sys.monitoring`` reports each line.

The rules of this file:

* Observing begins when the script imports the executor. Whatever may have run before that counts as having run. So do
  all cells of a notebook, and all lines of a file that has been edited, because its line numbers may have changed.
* Python reports the first call of each function, and the first run of each line of own code. All later runs have their
  full speed.
"""

from __future__ import annotations

import dis
import math
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import CodeType, FrameType

import attrs

from rpcnet.ext.futures._script import program
from rpcnet.ext.futures._script.scopes import MAIN

_TOOLS = (4, 3)
"""The ids of ``sys.monitoring`` that are not reserved for debuggers, coverage tools, profilers or optimizers."""


@attrs.define(eq=False)
class File:
    """What has been observed of one source file."""

    since: int
    """When observing began for this file, as ``time.time_ns()``."""
    last_unobserved_line: float
    """The statements and the functions up to this line may have run before observing began."""
    lines: set[int] = attrs.field(factory=set)
    """The lines that have run."""


class _Observer:
    """The callbacks of ``sys.monitoring``, and what they have recorded. Any thread may run them."""

    def __init__(self) -> None:
        self.files: dict[str, File] = {}
        self._tool = 0
        self._begun = 0

    def begin(self) -> None:
        """Begin to observe, if it is a script's file that is importing the executor."""
        frames = [frame for frame in _stack() if program.is_own_file(frame.f_code.co_filename)]
        script = program.variables_of(MAIN).get("__file__")
        free_tools = [tool for tool in _TOOLS if sys.monitoring.get_tool(tool) is None]
        if program.cells() or not free_tools or all(frame.f_code.co_filename != script for frame in frames):
            return
        self._tool = free_tools[0]
        self._begun = time.time_ns()
        events = sys.monitoring.events
        sys.monitoring.use_tool_id(self._tool, "rpcnet")
        sys.monitoring.register_callback(self._tool, events.PY_START, self._note_start)
        sys.monitoring.register_callback(self._tool, events.LINE, self._note_line)
        for frame in frames:  # The outermost frame of a file comes last. That is its top level, if that still runs.
            is_top_level = frame.f_code.co_name == "<module>"
            self.files[frame.f_code.co_filename] = File(
                self._begun, _last_line_run(frame) if is_top_level else math.inf
            )
        for frame in frames:
            sys.monitoring.set_local_events(self._tool, frame.f_code, events.LINE)
        sys.monitoring.set_events(self._tool, events.PY_START)

    def _note_start(self, code: CodeType, _offset: int) -> object:
        # Python may have cleared the globals of this module if the program is ending.
        if not self._is_finalizing() and program.is_own_file(code.co_filename):
            is_being_imported = code.co_name == "<module>"
            file = File(time.time_ns(), 0) if is_being_imported else File(self._begun, math.inf)
            self.files.setdefault(code.co_filename, file)
            sys.monitoring.set_local_events(self._tool, code, sys.monitoring.events.LINE)
        return self._disable

    def _note_line(self, code: CodeType, line: int) -> object:
        self.files[code.co_filename].lines.add(line)
        return self._disable

    _is_finalizing = staticmethod(sys.is_finalizing)
    _disable = sys.monitoring.DISABLE


_observer = _Observer()
begin = _observer.begin


def file_of(module: str) -> File | None:
    """Return the observations of the script or of an own module; None if there are none for its present source."""
    path = program.variables_of(module).get("__file__", "")
    file = _observer.files.get(path)
    with suppress(OSError):
        if file is not None and Path(path).stat().st_mtime_ns < file.since:
            return file
    return None


def _stack() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe()  # noqa: SLF001 - documented, despite its underscore
    while frame is not None:
        yield frame
        frame = frame.f_back


def _last_line_run(frame: FrameType) -> float:
    """Return the highest line that a running frame may have reached."""
    for instruction in dis.get_instructions(frame.f_code):
        is_loop = instruction.opname == "JUMP_BACKWARD"
        if is_loop and instruction.argval <= frame.f_lasti < instruction.offset:
            return math.inf  # An earlier round of the loop may have run later lines.
    return frame.f_lineno
