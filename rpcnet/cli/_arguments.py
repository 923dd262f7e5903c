"""The arguments of the application of ``rpcnet run``, and what a reload does with a changed settings file."""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import rpcnet
from rpcnet._services.application import Arguments, ArgumentText
from rpcnet._util.hidden import Hidden

from ._options import pairs
from ._settings import arguments_in, keys_in

log = logging.getLogger("rpcnet.cli")


class ArgumentSource:
    """The settings file, and the ``NAME=VALUE`` words that override its arguments.

    Raises:
        ConfigError: one of them is invalid.
    """

    def __init__(self, file: Path | None, words: Sequence[str] | None) -> None:
        self._file = file and _through_link(file)
        self._words = words
        self._keys = keys_in(self._file)
        self.at_start = self._read()

    def _read(self) -> Arguments:
        texts = arguments_in(self._file) | pairs("the argument", self._words)
        return Hidden({name: ArgumentText(text) for name, text in texts.items()})

    def reload(self, pools: Sequence[rpcnet.ProcessPool], *, passes_arguments: bool) -> None:
        """Read the file again, warn of the changes that need a restart, and replace the worker processes.

        Args:
            pools: those of the node.
            passes_arguments: whether the arguments are for the pools, and not for a function that has created them.
        """
        try:
            keys, arguments = keys_in(self._file), self._read()
        except Exception as error:  # noqa: BLE001 - it would end the node
            log.warning("%s; the previous settings stay in force", str(error))  # its frames have the file
        else:
            changed = [key for key in self._keys | keys if self._keys.get(key) != keys.get(key)]
            if passes_arguments:
                for pool in pools:
                    pool._set_arguments(arguments.reveal())  # noqa: SLF001 - the command is part of the package
            elif arguments.reveal() != self.at_start.reveal():
                changed.append("[arguments]")
            if changed:
                log.warning("%s: the change of %s has no effect until a restart", self._file, ", ".join(changed))
        for pool in pools:
            pool.reload()


def _through_link(file: Path) -> Path:
    """Return a path that follows the working directory to the next release, as worker processes do."""
    with suppress(KeyError, OSError):
        if file.is_file() and (named := Path(os.environ["PWD"], file)).samefile(file):
            return named
    return file
