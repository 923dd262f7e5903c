"""``Host``, the public settings of one entry of ``hosts=``: a machine on which a script starts worker processes."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import attrs

from rpcnet._util.checks import is_number, is_whole_number
from rpcnet.errors import ConfigError
from rpcnet.processes import MAX_WORKERS

from .variables import Env, Variables

LOCALHOST = "localhost"
_MAX_NAME_CHARS = 100
_MAX_HOSTS = 256


def _as_text(value: Any) -> Any:
    """Convert a path to a string. Like the next converter, it leaves an invalid value for the checks to report."""
    return os.fspath(value) if isinstance(value, os.PathLike) else value


def _as_words(value: Any) -> Any:
    return tuple(map(_as_text, value)) if isinstance(value, (list, tuple)) else value


def _is_text(value: object) -> bool:
    return isinstance(value, str) and bool(value) and "\0" not in value


def _is_destination(name: str) -> bool:
    """Return whether a name is safe for ssh, which puts its parts into a ``ProxyCommand`` that a shell runs."""
    has_no_shell_code = all(char.isalnum() or char in "@._-:/[]%+" for char in name)
    has_option = re.search(r"[@/\[]-", name)  # a part that begins with a dash
    return has_no_shell_code and not has_option


@attrs.frozen
class Host:
    """An entry of ``hosts=`` with settings of its own: ``Host("gpu", workers=1, tags={"gpu": "yes"})``.

    Raises:
        ConfigError: an argument is wrong; the message names it.
    """

    name: str
    """The destination for ssh, such as ``"m1"`` or ``"ana@10.0.0.7"``, or ``"localhost"`` for this machine without ssh.

    It is also the name of the host's node, for ``node=``, and marks its output. A name that is listed again gets a
    number, as in ``m1#2``.
    """
    workers: int | None = attrs.field(default=None, kw_only=True)
    """The number of worker processes; by default the length of the lists in ``env``, or else the client's number.

    Without either, the host starts one process for each core, up to ``SLURM_CPUS_PER_TASK``.
    """
    python: str | None = attrs.field(default=None, kw_only=True, converter=_as_text)
    """The path or the name of the host's Python; by default the script's own path if it exists, or else ``python3``.

    ``~/`` is the home directory on the host. With an executor or ``install=True``, a name with the script's version,
    such as ``python3.14``, is tried before ``python3``.

    The directory of this Python is added to the host's ``PATH``. It comes first with ``install=``, or if the script's
    own virtual environment is activated, and otherwise last. That matters if a job starts ``python3`` as a subprocess.
    """
    directory: str | None = attrs.field(default=None, kw_only=True, converter=_as_text)
    """The working directory of jobs; by default that of the script if the host has it, or else the home directory.

    It must exist. With ``mirror=``, the host keeps its copy of the project in ``.rpcnet-mirrors`` in this directory.
    """
    tags: Mapping[str, str] = attrs.field(factory=dict, kw_only=True, hash=False)
    """The tags of the host's node, which ``where=`` selects."""
    command: Sequence[str] | None = attrs.field(default=None, kw_only=True, converter=_as_words)
    """A command in place of ssh, such as ``["kubectl", "exec", "-i", "my-pod", "--"]``. ``/bin/sh`` is appended.

    The command must not buffer output, so ``--unbuffered`` is added after the word ``srun``.
    """
    start_timeout: float = attrs.field(default=30.0, kw_only=True)
    """Seconds for the command to start Python on the host."""
    setup_timeout: float | None = attrs.field(default=None, kw_only=True)
    """Seconds from then until its workers are ready; by default 300, or 1,800 with ``install=True``."""
    wait: bool = attrs.field(default=True, kw_only=True)
    """Whether the client waits for this host before it opens. Otherwise the host joins when it is ready.

    With ``start_workers``, a stub needs ``wait_for_worker=`` if its ``where=`` matches only hosts that may join later.
    """
    env: Env | None = attrs.field(default=None, kw_only=True, hash=False, repr=False)
    """Environment variables for its workers, over those of the client. A list has one value for each worker.

    All lists must have the same length. The host's command and pip do not get these variables.
    """

    def __attrs_post_init__(self) -> None:
        """Check the fields."""
        name = self.name
        if not (_is_text(name) and name.isprintable() and len(name) <= _MAX_NAME_CHARS):
            raise ConfigError(f"Host({name!r}): the name must be a str of 1 to {_MAX_NAME_CHARS} printable characters")
        if name.startswith("-") or (self.command is None and not _is_destination(name)):
            raise ConfigError(
                f"Host({name!r}): the name must be a destination of ssh, such as 'ana@m1'; put options into "
                "~/.ssh/config, or into command=['ssh', ...]"
            )
        for field, rule in self._broken_rules():
            shown = "..." if field == "command" else repr(getattr(self, field))  # it may have a credential
            raise ConfigError(f"Host({name!r}, {field}={shown}): must be {rule}")
        Variables(self.env).check_workers(self.workers)

    def _broken_rules(self) -> Iterable[tuple[str, str]]:
        """Yield the name of each invalid field, and what its value must be."""
        tags: object = self.tags
        if self.workers is not None and not (is_whole_number(self.workers) and 1 <= self.workers <= MAX_WORKERS):
            yield "workers", f"a whole number from 1 to {MAX_WORKERS}"
        for field in ("python", "directory"):
            if getattr(self, field) is not None and not _is_text(getattr(self, field)):
                yield field, "a path"
        if not (isinstance(tags, Mapping) and all(isinstance(text, str) for pair in tags.items() for text in pair)):
            yield "tags", "a dict[str, str]"
        if self.wait not in (True, False):
            yield "wait", "True or False"
        command = self.command
        if command is not None and not (isinstance(command, tuple) and command and all(map(_is_text, command))):
            yield "command", "a list of strings, such as ['srun', '--ntasks=1']"
        if not (is_number(self.start_timeout) and self.start_timeout > 0):
            yield "start_timeout", "a number of seconds above 0"
        if self.setup_timeout is not None and not (is_number(self.setup_timeout) and self.setup_timeout > 0):
            yield "setup_timeout", "a number of seconds above 0"


def is_local(host: Host) -> bool:
    """Return whether a host is this machine, without a command."""
    return host.name == LOCALHOST and host.command is None


def hosts_by_name(hosts: Iterable[str | Host]) -> dict[str, Host]:
    """Return hosts by the names of their nodes. A name that repeats gets a number, as in ``m1#2``.

    Raises:
        ConfigError: it is not a list of hosts.
    """
    unchecked: object = hosts
    if isinstance(unchecked, (str, bytes)) or not isinstance(unchecked, Iterable):
        raise ConfigError(f"hosts = {hosts!r}: must be a list, as in hosts=['localhost', 'm1']")
    named: dict[str, Host] = {}
    counts = Counter[str]()
    for entry in hosts:
        host = entry if isinstance(entry, Host) else Host(entry)
        name = host.name
        while name in named:
            counts[host.name] += 1
            name = f"{host.name}#{counts[host.name] + 1}"
        named[name] = host
    if not 1 <= len(named) <= _MAX_HOSTS:
        raise ConfigError(f"hosts: must have 1 to {_MAX_HOSTS} entries, not {len(named)}")
    return named
