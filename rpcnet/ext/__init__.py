"""Integrations with other software. Each module here is optional: ``import rpcnet`` loads none of them.

A module is imported when it is first used, so ``import rpcnet`` is enough for ``rpcnet.ext.sync.connect(...)``.
"""

import importlib
import importlib.util
from typing import TYPE_CHECKING

if not TYPE_CHECKING:  # type checkers would otherwise accept any attribute

    def __getattr__(name: str) -> object:
        if name.startswith("_") or not name.isidentifier() or importlib.util.find_spec(f"{__name__}.{name}") is None:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return importlib.import_module(f"{__name__}.{name}")
