"""What a worker process inherits from the program that starts it, beyond what the operating system passes on.

A worker process is a new interpreter. But the application's code should find the same ``sys.argv``, the same settings
of ``multiprocessing`` and, for a script, the same warning filters as in the program. The program captures this state
with :meth:`Inheritance.of_this_program`, and the worker process restores it with :meth:`Inheritance.applied`.

The rules of this file:

* The state is one value of plain data, so that it can also be sent to another machine.
* The state contains what a child of ``multiprocessing`` gets with the start method ``spawn``. Warning filters are an
  optional addition.
* The worker process sets the start method and the filters after it has imported the application, which is the order
  that the program itself has usually had. Also, if a script chooses the start method at its top level, that call would
  fail if the method were already set.
"""

from __future__ import annotations

import os
import re
import sys
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import takewhile
from pathlib import Path
from typing import Any, NamedTuple, Self

import attrs

from .layout import install as install_layout
from .scripts import MAIN, MAIN_IN_WORKER, Script


class WarningFilter(NamedTuple):
    """An entry of ``warnings.filters``, as plain data.

    It has the name of its category instead of the class, so that no worker process imports a library only to ignore the
    warnings of that library.
    """

    action: Any
    """What to do with a matching warning, such as ``"ignore"`` or ``"error"``."""
    message: str
    """A regular expression for the message."""
    category: str
    """The class of the warning, as ``"module:name"``."""
    module: str
    """A regular expression for the name of the module that causes the warning."""
    line: int
    """The line number at which the warning must occur; 0 for any line."""

    def install(self) -> None:
        """Make this the first filter of the current process."""
        module, _, name = self.category.partition(":")
        category: Any = getattr(sys.modules.get(module), name, None)
        if not (isinstance(category, type) and issubclass(category, Warning)):
            category = _NamedCategory(name, (Warning,), {"__module__": module})  # The class is not imported here.
        pattern = self.module
        if pattern and re.match(pattern, MAIN):
            pattern += rf"|{MAIN_IN_WORKER}\Z"  # The script has this other name in a worker process.
        warnings.filterwarnings(self.action, self.message, category, pattern, self.line)


class _NamedCategory(type):
    """The metaclass of a stand-in for a category of warnings that has not been imported.

    The module ``warnings`` matches categories with ``issubclass``. The stand-in answers by comparing names, so it
    matches the real class if that is imported later.
    """

    def __subclasscheck__(cls, other: type) -> bool:
        return _name_of(cls) in map(_name_of, other.__mro__)


def _name_of(category: type) -> str:
    """Return ``"module:name"`` for a class. The name of the script's module is the same in every process."""
    module = MAIN if category.__module__ == MAIN_IN_WORKER else category.__module__
    return f"{module}:{category.__qualname__}"


def _current_filters() -> list[WarningFilter]:
    """Return the warning filters of this process, the filter with the highest precedence first."""

    def pattern(part: Any) -> str:
        if isinstance(part, str):  # Python's default filters have a plain string, which must match exactly.
            return rf"{re.escape(part)}\Z"
        return str(getattr(part, "pattern", ""))  # A compiled pattern, or None.

    return [
        WarningFilter(action, pattern(message), _name_of(category), pattern(module), line)
        for action, message, category, module, line in warnings.filters
        if isinstance(category, type)
    ]


@attrs.frozen(kw_only=True, repr=False)
class Inheritance:
    """The state of a program at one moment. It has no repr, because ``argv`` and ``authkey`` may be secret."""

    script: Script | None = None
    """The program's main module, if the worker processes need a class that is defined there."""
    argv: Sequence[bytes] = ()
    """``sys.argv``, as bytes because the arguments need not be valid Unicode."""
    start_method: str | None = None
    """The start method of ``multiprocessing``; None for the default."""
    authkey: bytes | None = None
    """The authentication key of ``multiprocessing``, without which the proxy of a ``Manager`` is refused."""
    warning_filters: Sequence[WarningFilter] = ()
    layout: str = ""
    """If the process runs on another machine: where the program's files are there, as JSON. Otherwise empty."""

    @classmethod
    def of_this_program(cls, script: Script | None, *, with_warning_filters: bool) -> Self:
        """Return the current state."""
        multiprocessing = sys.modules.get("multiprocessing")
        argv = sys.argv[:1] if is_rpcnet_command() else sys.argv
        return cls(
            script=script,
            argv=[os.fsencode(str(argument)) for argument in argv],
            start_method=_chosen_start_method(),
            authkey=None if multiprocessing is None else bytes(multiprocessing.current_process().authkey),
            warning_filters=_current_filters() if with_warning_filters else (),
        )

    def as_data(self) -> dict[str, Any]:
        """Return the fields as a dict, which can be serialized as CBOR."""
        return attrs.asdict(self, recurse=False)

    @classmethod
    def from_data(cls, data: Mapping[str, Any]) -> Self:
        """Undo :meth:`as_data`."""
        script = Script(*data["script"]) if data["script"] else None
        filters = [WarningFilter(*fields) for fields in data.get("warning_filters", ())]
        return cls(**{**data, "script": script, "warning_filters": filters})

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Give this process the inherited state. The body of the ``with`` block imports the application."""
        sys.argv[:] = [os.fsdecode(argument) for argument in self.argv] or sys.argv[:1]  # `argv` must not be empty.
        if self.layout:
            install_layout(self.layout)
        if self.authkey is not None:
            import multiprocessing  # noqa: PLC0415 - only if the program has imported it

            multiprocessing.current_process().authkey = self.authkey
        if self.start_method is not None:
            _allow_repetition(self.start_method)
        filters_before_import = _current_filters()
        yield
        # The application has been imported. It may have chosen a start method itself.
        if self.start_method is not None and _chosen_start_method() is None:
            import multiprocessing  # noqa: PLC0415 - as above

            multiprocessing.set_start_method(self.start_method, force=True)
        if self.warning_filters:
            # The import may have added filters, which are at the front of the list. Those that the parent program lacks
            # must stay in front of the inherited filters, so they are installed again together with them.
            added_by_import = takewhile(lambda entry: entry not in filters_before_import, _current_filters())
            only_here = [entry for entry in added_by_import if entry not in self.warning_filters]
            # `install` puts each filter at the front, so the filters are installed in reverse order.
            for entry in reversed([*only_here, *self.warning_filters]):
                entry.install()


def _allow_repetition(inherited: str) -> None:
    """Replace ``multiprocessing.set_start_method`` with a version that accepts the inherited method a second time.

    Python refuses a second call of that function. But a service cannot know that its process has inherited a start
    method, so its own call must not fail if it names the same method.

    This has to happen before the application is imported, which may copy the function with ``from ... import``.
    """
    import multiprocessing  # noqa: PLC0415 - only if the program has imported it

    original = multiprocessing.set_start_method

    def set_start_method(method: str | None, force: bool = False) -> None:  # noqa: FBT001, FBT002 - as the original
        is_repetition = method == inherited == _chosen_start_method()
        original(method, force or is_repetition)

    # With these names, pickle finds the function.
    set_start_method.__module__ = "multiprocessing"
    set_start_method.__qualname__ = "set_start_method"
    multiprocessing.set_start_method = set_start_method


def _chosen_start_method() -> str | None:
    """Return the start method of ``multiprocessing``; None if it is not set, or is the default.

    The default does not count as a choice, because merely creating a lock sets it.
    """
    if (multiprocessing := sys.modules.get("multiprocessing")) is None:
        return None
    method: str | None = multiprocessing.get_start_method(allow_none=True)
    default = multiprocessing.get_all_start_methods()[0]
    return None if method == default else method


def is_rpcnet_command() -> bool:
    """Return whether the program is rpcnet's own command, whose arguments mean nothing to an application."""
    program = Path(*map(str, sys.argv[:1]))
    return program.name == "rpcnet" or program.parts[-2:] == ("rpcnet", "__main__.py")
