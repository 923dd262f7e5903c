"""The fast path of ``private_copies.py``: copies ordinary arguments and results with the native copier.

A value that is serialized later, such as after middleware has run, is copied first, so that the application cannot
change it in the meantime. The *native copier* is the part of the Rust engine that makes such copies.

The native copier calls back into Python for a class that it does not know, and at intervals during a large value. Here,
both callbacks raise, except for small sets. The copy is then *declined*, and the caller uses ``private_copies.py``.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any, NoReturn

import msgspec

from .copies import Copier
from .native import Engine
from .planner import copying_plan

_MAX_SET_ELEMENTS = 100
"""The native copier counts a set as one value, so it only gets small ones."""


class _Declined(Exception):
    """A value is large or very deep, or has a part that the native copier does not know, such as an array."""


def _decline() -> NoReturn:
    """Replace the callback that the native copier calls during a large value, and end the copy there."""
    raise _Declined


def _copy_set(value: Any, originals: dict[int, Any]) -> Any:
    """Copy a value that the native copier does not know if it is a small set, and decline anything else."""
    if type(value) is frozenset:
        return value
    if type(value) is not set or len(value) > _MAX_SET_ELEMENTS:
        raise _Declined
    clone = value.copy()
    originals[id(clone)] = value
    return clone


class QuickCopier:
    """Copies the values of some annotations."""

    def __init__(self, engine: Engine | None, annotations: Sequence[Any]) -> None:
        self._engine = engine
        self._annotations = annotations

    @functools.cached_property
    def _copier(self) -> Copier | None:
        """The native copier, which is created on first use; None without an engine."""
        if self._engine is None:
            return None
        plan = copying_plan(self._annotations)
        # An object with a finalizer must not be copied, because the finalizer would run twice.
        layouts = [layout for layout in plan.layouts if not hasattr(layout.cls, "__del__")]
        return self._engine.copier(
            msgspec.structs.replace(plan, layouts=layouts, copied=_copy_set, checkpoint=_decline)
        )

    def copy(self, value: Any) -> Any:
        """Return the same copy as ``private_copies.py`` would, or ``NotImplemented``."""
        originals: dict[int, Any] = {}  # The copier adds the original of each copied part, by the id of the copy.
        try:
            clone = NotImplemented if self._copier is None else self._copier.copied(value, originals)
        except Exception:  # noqa: BLE001 - the Python copier decides what becomes of it
            return NotImplemented
        # The native copier copies an object twice if it occurs twice, whereas `private_copies.py` keeps it one object.
        # Such an object appears twice among the originals, and the copy is then declined.
        has_part_twice = len(originals) > 1 and len(set(map(id, originals.values()))) < len(originals)
        return NotImplemented if has_part_twice else clone
