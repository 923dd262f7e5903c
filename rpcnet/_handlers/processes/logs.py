"""The exception of a log record, as a worker process sends it to its node.

Exceptions and tracebacks often cannot be pickled. So the worker process sends plain data, from which the node builds
a similar exception for its own log handlers. ``_processes/logs.py`` sends and receives it. The class is here because
its pickled name must not change; see ``__init__.py``.
"""

from __future__ import annotations

import builtins
import contextlib
from collections.abc import Generator
from types import FunctionType, TracebackType
from typing import NamedTuple


class _Error(NamedTuple):
    """An exception as data."""

    module: str
    name: str
    """The qualified name of its class."""
    base: str
    """The name of its nearest built-in class."""
    text: str
    """The result of ``str()``."""
    arguments: tuple[object, ...]
    notes: list[str] | None
    frames: list[tuple[str, str, str, int]]
    """The module, the file, the function and the line of each frame of the traceback."""
    cause: _Error | None
    context: _Error | None
    members: list[_Error]
    """The errors inside an exception group."""

    def rebuilt(self) -> BaseException:
        """Return an exception that looks the same to the handlers of a log."""
        error = self._instance()
        error.__context__ = None if self.context is None else self.context.rebuilt()
        if self.cause is not None:
            error.__cause__ = self.cause.rebuilt()
        if self.notes is not None:
            error.__notes__ = self.notes
        trace = None
        # A traceback needs real frames. An unstarted generator provides one, with whatever names its code is given.
        for module, file, function, line in reversed(self.frames):
            code = _frame.__code__.replace(co_filename=file, co_name=function, co_firstlineno=max(line, 0))
            generator = FunctionType(code, {"__name__": module})()
            trace = TracebackType(trace, generator.gi_frame, -1, line)
        return error.with_traceback(trace)

    def _instance(self) -> BaseException:
        """Create the exception, with its real class if that is built in, and otherwise with a made-up class."""
        base: type[BaseException] = getattr(builtins, self.base)
        text = self.text
        is_group = issubclass(base, BaseExceptionGroup)
        arguments = self.arguments
        if is_group:
            arguments = (str(self.arguments[0]), [member.rebuilt() for member in self.members])
        error: BaseException
        if self.module == "builtins" and self.name == self.base:
            with contextlib.suppress(Exception):  # its arguments may have become text
                if str(error := base(*arguments)) == text:
                    return error

        # Make up a class with the same name and text. A group cannot be empty, so such a group gets another base.
        names = {"__module__": self.module, "__qualname__": self.name, "__str__": lambda _: text}
        bases = (Exception if is_group and not self.members else base,)
        kind: type[BaseException] = type(self.name.rpartition(".")[2], bases, names)
        error = kind.__new__(kind, *arguments)  # skips `__init__`, which might reject these arguments
        return error


def _frame() -> Generator[None]:
    """Provide a frame without running anything."""
    yield  # pragma: no cover
