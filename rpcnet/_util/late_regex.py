"""Regular expressions that are compiled at their first use, so that a process does not pay for them at its start."""

from __future__ import annotations

import re
from typing import Any, cast


def compile_later(pattern: str, flags: int = 0) -> re.Pattern[str]:
    """Return an object with the methods of ``re.compile(pattern, flags)``. The functions of ``re`` do not accept it."""
    return cast("re.Pattern[str]", _LateRegex(pattern, flags))


class _LateRegex:
    def __init__(self, pattern: str, flags: int) -> None:
        self._arguments = (pattern, flags)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # For example, `copy` and `inspect` look for special names.
            raise AttributeError(name)
        attribute = getattr(re.compile(*self._arguments), name)
        setattr(self, name, attribute)  # Later reads do not come here.
        return attribute
