"""Private copies of ordinary values by the native copier. It declines the rest, which ``private_copies.py`` copies."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any, NoReturn

import attrs

from .copies import Copier
from .native import Engine
from .planner import copying_plan

_MAX_SET_ELEMENTS = 100
"""The native copier counts a set as one value, so it only gets small ones."""


class _Declined(Exception):
    """A value is large or very deep, or has a part that the native copier does not know, such as an array."""


def _decline() -> NoReturn:
    raise _Declined


def _copy_set(value: Any, originals: dict[int, Any]) -> Any:
    if type(value) is frozenset:
        return value
    if type(value) is not set or len(value) > _MAX_SET_ELEMENTS:
        raise _Declined
    made = value.copy()
    originals[id(made)] = value
    return made


class QuickCopier:
    """Copies the values of some annotations."""

    def __init__(self, engine: Engine | None, annotations: Sequence[Any]) -> None:
        self._engine = engine
        self._annotations = annotations

    @functools.cached_property
    def _copier(self) -> Copier | None:
        if self._engine is None:
            return None
        plan = copying_plan(self._annotations)
        layouts = [layout for layout in plan.layouts if not hasattr(layout.cls, "__del__")]
        return self._engine.copier(attrs.evolve(plan, layouts=layouts, copied=_copy_set, checkpoint=_decline))

    def copy(self, value: Any) -> Any:
        """Return the same copy as ``private_copies.py`` would, or ``NotImplemented``."""
        originals: dict[int, Any] = {}
        try:
            made = NotImplemented if self._copier is None else self._copier.copied(value, originals)
        except Exception:  # noqa: BLE001 - the Python copier decides what becomes of it
            return NotImplemented
        has_part_twice = len(originals) > 1 and len(set(map(id, originals.values()))) < len(originals)
        return NotImplemented if has_part_twice else made
