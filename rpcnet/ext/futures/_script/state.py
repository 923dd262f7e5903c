"""In the script: collects what the tasks of a call need beside their own pickles."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rpcnet.ext.futures._modules.sending import Changes, Settings
from rpcnet.ext.futures._pickles import Pickle

from . import program
from .functions import is_mutable
from .picklers import Contents
from .scopes import MAIN
from .start import StartChanges
from .streams import CommonGenerators


class Header(NamedTuple):
    """The part of :class:`Surroundings` that travels in the header of a chunk."""

    changes: Changes | None
    """The settings and plugins of the script's own modules."""
    replaced_globals: tuple[str, ...]
    """The initializer's globals to which the script has assigned another object since; see ``stored.py``."""
    start: StartChanges | None = None


class Surroundings(NamedTuple):
    """The state of the script that some tasks must see."""

    header: Header | None = None
    """None if there is nothing to tell, which is the usual case."""
    pickles: Sequence[Pickle] = ()
    """The value of each setting."""
    modules: frozenset[str] = frozenset()
    """The script's own modules that the tasks use."""


class ScriptState:
    """Follows the script for one executor.

    Args:
        initializer: what the initializer's pickle contains. It keeps those classes alive, because results may refer to
            them.
    """

    def __init__(self, initializer: Contents) -> None:
        self.generators = CommonGenerators(initializer.generators)
        self.start: StartChanges | None = None
        """What the script has changed in its process before the first task. The executor sets this."""
        self._settings = Settings(initializer)
        variables = program.variables_of(MAIN)
        self._globals = {name: variables[name] for name in initializer.globals if is_mutable(variables.get(name))}
        """The mutable globals that the initializer has got."""

    def surroundings(self, contents: Contents, *, in_files: bool) -> Surroundings:
        """Return the present state for the tasks with some contents, and add to them what the settings contain.

        Raises:
            Exception: a setting cannot be pickled.
        """
        changes, pickles, modules = self._settings.of(contents, in_files=in_files)
        variables = program.variables_of(MAIN)
        replaced = tuple(name for name, value in self._globals.items() if variables.get(name) is not value)
        header = Header(changes, replaced, self.start)
        return Surroundings(header if any(header) else None, pickles, frozenset(modules))
