"""Exempts rpcnet's own modules from ``PYTHON_LAZY_IMPORTS=all``, which Python has since 3.15.

rpcnet chooses the moment of its imports itself. It imports a feature only when a program asks for it, and other modules
early on purpose: to register an exit handler before the program does, to share a module with the forks of a fork
server, to notice a missing extra at the start, or to keep an import from blocking a running node. If Python postponed
those imports, each of these would fail silently.

The application and most libraries stay lazy, and a filter that the application has set still decides for them.
"""

import sys
from collections.abc import Callable
from typing import Any

_EAGER_PACKAGES = (
    "rpcnet",
    "aioquic",  # It registers its algorithms for congestion control by importing them.
    "trio_asyncio",  # asyncio only has the names that it needs during its import.
)


def keep_own_imports_eager() -> None:
    """Set Python's filter for lazy imports."""
    system: Any = sys  # The types of Python 3.14 lack these functions.
    previous: Callable[..., bool] | None = system.get_lazy_imports_filter()

    def may_be_lazy(importer: str | None, *imported: object) -> bool:
        if _package_of(importer) in _EAGER_PACKAGES:
            return False
        return previous is None or previous(importer, *imported)

    system.set_lazy_imports_filter(may_be_lazy)


def _package_of(module: str | None) -> str:
    """Return the top-level package of a module. The name is None for code that ``exec`` runs without one."""
    if module == "__main__":
        # With `python -m`, as in a worker process, only the spec has the real name.
        spec = getattr(sys.modules.get(module), "__spec__", None)
        module = getattr(spec, "name", None)
    return (module or "").partition(".")[0]
