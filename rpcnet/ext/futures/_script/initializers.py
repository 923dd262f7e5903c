"""What a worker does before its first task: it runs the executor's ``initializer``.

It also adopts two settings of the user's program (the *script*): the recursion limit, and the context of ``decimal``.

An initializer typically sets a global, such as ``model = load()``. But each task brings a new copy of the script's
globals, in which ``model`` is still None. So the worker compares all variables before and after the initializer. Those
that were assigned or changed in place are stored in the dictionary ``scopes.initialized``. When a task is loaded, they
replace the copies that it brings.
"""

from __future__ import annotations

import builtins
import decimal
import math
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from rpcnet._util.hidden import Hidden
from rpcnet.ext.futures._modules.adopting import Adopter
from rpcnet.ext.futures._pickles import digest_of, pack, unpack
from rpcnet.ext.futures._warnings.remedies import explain_pickling

from . import scopes, streams
from .caches import CachedFunction
from .picklers import Contents, ResultPickler, TaskPickler
from .state import ScriptState
from .type_hints import despite_annotations

_USUAL_DECIMALS = decimal.Context(28, decimal.ROUND_HALF_EVEN, -999_999, 999_999)
"""Python's default context. Only the settings that differ from it are sent."""


def pickled_initializer(initializer: object, args: Iterable[object]) -> tuple[Hidden[list[bytes]], ScriptState]:
    """In the script: return the message from which a worker creates its :class:`Initializer`, and the script's state.

    ``Hidden`` keeps the message out of ``repr``, because it may contain secrets.
    """
    if initializer is not None and not callable(initializer):
        raise TypeError("initializer must be a callable")
    call = (initializer, () if initializer is None else tuple(args))
    decimals = {name: getattr(decimal.getcontext(), name) for name in ("prec", "rounding", "Emin", "Emax")}
    changed = {name: value for name, value in decimals.items() if value != getattr(_USUAL_DECIMALS, name)}
    contents = Contents()
    try:
        # `despite_annotations` calls the pickler. If that fails, it tries again with unpicklable annotations as text.
        # Without `in_files`, even long parts travel inside the message.
        pickled = despite_annotations(TaskPickler(contents).pickled, call).for_sending(in_files=False)
    except Exception as error:
        explain_pickling(error, contents)
        raise
    script = ScriptState(contents)
    header, settings, _ = script.surroundings(contents, in_files=False)
    parts = pack([pickled, *settings], (changed, sys.getrecursionlimit(), header and header.changes))
    return Hidden(list(map(bytes, parts))), script


class Initializer:
    """The initializer in a worker. The constructor unpickles it, and applies the script's settings."""

    def __init__(self, parts: Iterable[bytes], adopter: Adopter) -> None:
        [pickled, *settings], (decimals, recursion_limit, changes) = unpack([memoryview(part) for part in parts])
        sys.setrecursionlimit(max(recursion_limit, sys.getrecursionlimit()))
        for name, value in decimals.items():
            setattr(decimal.getcontext(), name, value)
        adopter.prepare(changes, settings, lambda: None)
        # Unpickling puts the script's globals, classes and functions into the current *scope*. Keep this scope.
        scopes.current = scopes.initial = scopes.Scope()
        self._function: Callable[..., object] | None
        self._function, self._args = pickled.load(copies=True)  # Arrays get their own memory, not that of `parts`.
        adopter.finish()

    def run(self) -> None:
        """Call the initializer, and record the variables that it has changed."""
        if self._function is None:
            return
        before = {(owner, name): _Snapshot(owner, value) for owner, name, value in _variables()}
        states = streams.worker.states()
        self._function(*self._args)
        streams.worker.respect_initializer(states)
        changed: dict[str, dict[str, Any]] = {scopes.MAIN: {}}  # `scopes.py` expects this key, even without changes.
        for owner, name, value in _variables():
            earlier = before.get((owner, name))
            if earlier is None or earlier.differs_from(value):
                changed.setdefault(owner, {})[name] = value
        scopes.initialized.update(changed)


class _Snapshot:
    """A variable before the initializer has run."""

    def __init__(self, owner: str, value: object) -> None:
        self._owner = owner
        self._value = value
        self._content = _content(owner, value)
        """A summary of the value's pickle. None for code, which only counts as changed if it is replaced."""

    def differs_from(self, value: object) -> bool:
        """Return whether the initializer has assigned the variable, or has changed it in place."""
        if value is not self._value:
            return True
        if self._content is None:
            return False
        # A table that the initializer has filled would take as much memory again as a pickle. So pickling stops as soon
        # as it exceeds the old size, which already proves a change.
        return _content(self._owner, value, self._content.size) != self._content


class _Content(NamedTuple):
    """A summary of a value's pickle, which shows whether the value has been changed in place."""

    size: int
    digest: object


def _variables() -> Iterator[tuple[str, str, object]]:
    """Yield the initializer's globals, and the attributes of its classes and functions, as ``(owner, name, value)``.

    The owner is ``scopes.MAIN`` for a global, the unique id of a class, or the qualified name of a function. Lambdas
    and local functions, which have "<" in their names, are left out. So are special attributes such as ``__doc__``.
    """
    scope = scopes.initial
    owners: dict[str, Mapping[str, object]] = {scopes.MAIN: scope.namespaces.get(scopes.MAIN, {})}
    owners |= {key: vars(cls) for key, cls in scope.classes.items()}
    owners |= {
        name: vars(value) for name, value in scope.named.items() if type(value) is FunctionType and "<" not in name
    }
    for owner, variables in owners.items():
        for name, value in list(variables.items()):
            # A special attribute is `_abc_impl`, or begins and ends with an underscore. Globals are never left out.
            is_special_attribute = owner != scopes.MAIN and (name == "_abc_impl" or name[:1] == name[-1:] == "_")
            if not is_special_attribute:
                yield owner, name, value


def _content(owner: str, value: object, max_bytes: float = math.inf) -> _Content | None:
    """Return the summary of a value, or None for code, which is not compared.

    If the pickle fails or exceeds ``max_bytes``, the summary differs from all others, so the value counts as changed.
    """
    is_method = owner != scopes.MAIN and hasattr(type(value), "__get__")
    if isinstance(value, (ModuleType, type, FunctionType, CachedFunction)) or is_method or value is vars(builtins):
        return None

    bytes_left = max_bytes

    def check_length(piece: Any) -> None:
        """End the pickling as soon as it has written more than ``max_bytes``."""
        nonlocal bytes_left
        bytes_left -= memoryview(piece).nbytes
        if bytes_left < 0:
            raise OverflowError

    try:
        pickled = ResultPickler(check_length).pickled(value)
    except Exception:  # noqa: BLE001 - it has grown, or holds a connection now
        return _Content(0, object())  # This equals no other content.
    return _Content(pickled.size, digest_of(pickled))
