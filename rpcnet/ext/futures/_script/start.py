"""What the script changes in its own process between the creation of an executor and the first task.

The standard pools start their workers with the first task, so those workers inherit the environment variables and the
working directory of that moment. An executor's workers start earlier. So on this machine, they repeat the changes
before their initializer. Hosts have other directories, and only get variables on request, so there it is an error.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from contextlib import suppress

import attrs

from rpcnet._hosts.variables import remedy_for, set_by_program
from rpcnet.errors import ConfigError


@attrs.frozen
class StartChanges:
    """The changes that a worker on this machine repeats."""

    variables: dict[str, str | None] = attrs.field(repr=False)
    """None stands for a variable that was removed."""
    directory: str | None

    def apply(self) -> None:
        for name, value in self.variables.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value
        if self.directory is not None:
            # A worker may get its first task long after the script has left a temporary directory again.
            with suppress(FileNotFoundError):
                os.chdir(self.directory)


class Start:
    """The script's process when an executor is created.

    Args:
        given: the variables of ``env=``, which take precedence.
        has_hosts: whether the executor has ``hosts=``.
    """

    def __init__(self, given: Collection[str], *, has_hosts: bool) -> None:
        self._given = given
        self._has_hosts = has_hosts
        self._variables: dict[str, str] | None = dict(os.environ)
        """None once the first task has been submitted."""
        self._directory = _working_directory()
        self.changes: StartChanges | None = None
        """None if nothing has changed, which is the usual case."""

    def note_task(self) -> None:
        """Find the changes if this is the first task. Raise ``ConfigError`` if hosts would miss them."""
        if (before := self._variables) is None:
            return
        names = (before.keys() | os.environ.keys()).difference(self._given)
        variables = {name: os.environ.get(name) for name in names if os.environ.get(name) != before.get(name)}
        directory = _working_directory()
        if directory == self._directory:
            directory = None
        if self._has_hosts:
            _refuse(variables, before, directory)
        elif variables or directory:
            self.changes = StartChanges(variables, directory)
        self._variables = None


def _refuse(changed: Collection[str], before: dict[str, str], directory: str | None) -> None:
    if directory is not None:
        raise ConfigError(
            f"the script has changed its working directory to {directory!r} since it has started its hosts; "
            "call os.chdir before you create the executor, or in the task"
        )
    if changed:
        from rpcnet._hosts.code import own_module_files  # noqa: PLC0415 - other executors do not need it

        if names := [name for name in set_by_program(own_module_files(), before) if name in changed]:
            raise ConfigError(
                f"the script has set {', '.join(names)} since it has started its hosts; "
                f"do that before you create the executor, and {remedy_for(names)}"
            )


def _working_directory() -> str | None:
    with suppress(OSError):  # It may have been deleted.
        return os.getcwd()  # noqa: PTH109 - a str is quicker to pickle
    return None
