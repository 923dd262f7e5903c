"""Imports that wait until the first ``Node`` or ``Server`` is created, because they load nearly all of rpcnet."""

from __future__ import annotations

import sys
from typing import Any, ForwardRef


def import_late(path: str) -> Any:
    """Return an object, given its path inside the package, such as ``"_assembly.node.NodeAssembly"``."""
    module, _, name = path.rpartition(".")
    return getattr(sys.modules["rpcnet"]._load(module), name)  # noqa: SLF001 - private to the package


def late_types(*paths: str) -> dict[str, Any]:
    """Return globals for types that a file imports for type checkers only, so that ``get_type_hints()`` finds them.

    Each value is a forward reference, which only imports its type when the annotation is evaluated.
    """
    return {path.rpartition(".")[2]: ForwardRef(f"import_late({path!r})") for path in paths}
