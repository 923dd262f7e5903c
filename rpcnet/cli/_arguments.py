"""The arguments that ``rpcnet run`` passes to the application, and what a reload does with a changed settings file.

The arguments come from the table ``[arguments]`` of the file of ``--config``, and from ``NAME=VALUE`` words on the
command line, which override the file. They may contain passwords, so they are wrapped in ``Hidden``, whose ``repr``
does not show them. ``reveal()`` returns the plain values.

A reload (SIGHUP or ``rpcnet reload``) replaces the worker processes, but not the node. So the new processes can get
changed arguments, while every other change in the file needs a restart, and causes a warning.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path

import rpcnet
from rpcnet._services.application import Arguments, ArgumentText
from rpcnet._util.hidden import Hidden

from ._options import pairs, through_link
from ._settings import arguments_in, keys_in

log = logging.getLogger("rpcnet.cli")


class ArgumentSource:
    """Reads the application's arguments from the settings file and the command line, at the start and at each reload.

    Raises:
        ConfigError: the file or one of the words is invalid.
    """

    def __init__(self, file: Path | None, words: Sequence[str] | None) -> None:
        self._file = None if file is None else through_link(file)
        self._words = words
        self._keys = keys_in(self._file)
        """The other settings in the file, as they were at the start."""
        self.at_start = self._read()
        """The arguments as they were at the start."""

    def _read(self) -> Arguments:
        # `ArgumentText` marks a value that is still text. It is converted later, by the application's annotations.
        given = {name: ArgumentText(text) for name, text in pairs("the argument", self._words).items()}
        return Hidden(arguments_in(self._file) | given)

    def reload(self, pools: Sequence[rpcnet.ProcessPool], *, passes_arguments: bool) -> None:
        """Read the file again, warn of the changes that need a restart, and replace the worker processes.

        Args:
            pools: the pools of worker processes of the node.
            passes_arguments: whether the worker processes get the arguments, as with ``--workers``. Otherwise the
                arguments went to a function of the application that has created the pools, and that does not run again.
        """
        try:
            keys = keys_in(self._file)
            arguments = self._read()
        except Exception as error:  # noqa: BLE001 - a mistake in the file must not end the node
            # Log only the text. The frames of the exception hold the content of the file, which may be secret.
            log.warning("%s; the previous settings stay in force", str(error))
        else:
            old_and_new_keys = self._keys | keys
            changed = [key for key in old_and_new_keys if self._keys.get(key) != keys.get(key)]
            if passes_arguments:
                for pool in pools:
                    pool._set_arguments(arguments.reveal())  # noqa: SLF001 - the command is part of the package
            elif arguments.reveal() != self.at_start.reveal():
                changed.append("[arguments]")
            if changed:
                log.warning("%s: the change of %s has no effect until a restart", self._file, ", ".join(changed))
        for pool in pools:
            pool.reload()
