"""Notices that the user's program has reloaded an edited module, whose old code the executor's workers may keep."""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from pathlib import Path

from rpcnet.ext.futures._script.program import variables_of


class Modules:
    """Tracks the reloads of modules, since the start of an executor."""

    def __init__(self) -> None:
        started = time.time()
        self._loaded = {name: (variables_of(name).get("__spec__"), started) for name in list(sys.modules)}
        """For each module: the spec that it had when it was first seen here, and the time of that."""

    def is_reloaded(self, name: str) -> bool:
        """Return whether a module was reloaded, and its file was modified after the module was first seen here."""
        variables = variables_of(name)
        first_spec, first_seen_at = self._loaded.setdefault(name, (variables.get("__spec__"), time.time()))
        has_new_spec = first_spec is not variables.get("__spec__")  # `importlib.reload` replaces the spec.
        # IPython's autoreload may replace the code of functions and keep the spec. With it, every edited file counts.
        if has_new_spec or "IPython.extensions.autoreload" in sys.modules:
            with suppress(OSError, KeyError):
                return Path(variables["__file__"]).stat().st_mtime > first_seen_at
        return False
