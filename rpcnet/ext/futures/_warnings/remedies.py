"""Adds notes with remedies to the errors that a task has with this executor, but would not have in a forked pool.

The cause is always that workers get the functions, classes and globals of the user's program (the *script*) as pickles.
"""

from __future__ import annotations

import re
import sys
from contextlib import suppress

from rpcnet.ext.futures._script import scopes
from rpcnet.ext.futures._script.picklers import Contents, DataPickler
from rpcnet.ext.futures._script.scopes import MAIN

MOVE = "if a function or a class of the script is the cause, move it into a module, and import it"
_QUOTED = re.compile(r"'(\w+)'")


def _unpicklable_global(contents: Contents) -> str | None:
    """Return the name of the first global that a task uses and that cannot be pickled; None if there is none."""
    for name in sorted(contents.globals.copy()):
        value = vars(sys.modules[MAIN]).get(name)
        try:
            DataPickler(in_files=True).pickled(value)
        except Exception:  # noqa: BLE001 - pickling runs code of the application
            return name
    return None


def explain_pickling(error: Exception, contents: Contents) -> None:
    """Add a remedy to the error of a pickler. ``contents`` lists what that pickler has taken from the script."""
    if isinstance(error, ValueError) and "the limit is" in str(error):
        return  # The error of `check_size` has its own remedy.
    name = _unpicklable_global(contents)
    if "through inheritance" in str(error):  # This is how locks and queues of `multiprocessing` refuse to be pickled.
        remedy = (
            "workers are not forked: return the values, or use a lock or a queue from multiprocessing.Manager(), "
            "which works only on the script's machine"
        )
    elif name is not None:
        remedy = "move it into a module, or leave it None in the script and create it in an initializer"
    else:
        remedy = MOVE if contents.code or contents.classes else ""
    if remedy:
        error.add_note(remedy if name is None else f"the global {name!r} cannot be pickled; {remedy}")


def explain_empty_bodies(error: BaseException) -> None:
    """In a worker: add a note if a task's error may come from the way in which its classes were loaded.

    Unpickling creates a class with an empty body, and sets the attributes afterwards. A metaclass that reads the body,
    as that of backtrader reads ``params``, has then seen nothing.
    """
    if not isinstance(error, (AttributeError, KeyError, TypeError)):
        return
    names = [cls.__qualname__ for cls in scopes.current.classes.values() if cls in scopes.built_from_empty_body]
    if names:
        error.add_note(f"in the worker, a library has seen an empty class body for {', '.join(names)}; {MOVE}")


def explain_missing_name(error: BaseException, summary: str, traceback: str) -> None:
    """In the script: add a note if a task has missed a global that the script does have.

    A task gets only the globals that its code names. So it misses a global that it looks up by a string, as with
    ``eval`` or ``pickle.load``. ``summary`` and ``traceback`` are the texts of the error from the worker.
    """
    is_lookup = (
        isinstance(error, NameError)
        or (isinstance(error, AttributeError) and (MAIN in summary or "Can't get attribute" in summary))
        or (isinstance(error, KeyError) and "globals()" in traceback)
    )
    if is_lookup and (names := [name for name in _QUOTED.findall(summary) if name in vars(sys.modules[MAIN])]):
        with suppress(Exception):  # the class may be frozen
            error.add_note(
                f"a task gets only the globals that its code names: use {names[0]} in its function, "
                "or move it into a module"
            )
