"""The lifecycle that ``Node`` and ``Server`` share: one ``async with`` block.

The classes are imported by programs that only name them, so this file imports nothing else of rpcnet. What runs inside
the block is in ``_assembly/server.py`` and ``_assembly/node.py``, and is imported when the first object is created.
"""

from __future__ import annotations

import sys
from types import TracebackType
from typing import TYPE_CHECKING, Any, ForwardRef, Self

from rpcnet._util.blocks import AsyncOnly

if TYPE_CHECKING:
    from .server import Assembly


def import_late(module: str) -> Any:
    """Import a module of rpcnet through the package, which gives the public classes in it their public path."""
    return getattr(sys.modules["rpcnet"], module)


def late_types(module: str, *names: str) -> dict[str, Any]:
    """Return globals for a file whose annotations name types of a module that it must not import yet.

    ``typing.get_type_hints()`` evaluates them, and so imports the module.
    """

    def imported(name: str) -> object:
        return getattr(import_late(module), name)

    function = "_late_type"
    return {function: imported, **{name: ForwardRef(f"{function}({name!r})") for name in names}}


class Lifecycle(AsyncOnly):
    """An object that serves calls inside its ``async with`` block."""

    _assembly: Assembly[Any]
    """Its settings and, after it was entered, its running parts."""

    def __repr__(self) -> str:
        """Return the name, the address and whether it runs."""
        state = "not running" if self._assembly.parts is None else f"at {self._assembly.parts.address}"
        return f"<rpcnet.{type(self).__name__} {self._assembly.name!r} {state}>"

    async def __aenter__(self) -> Self:
        """Bind the port, start the tasks and, for a node, join."""
        await self._assembly.enter()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        """Drain, say goodbye and close."""
        return await self._assembly.exit(kind, error, traceback)

    @property
    def _running(self) -> Any:
        return self._assembly.running

    def _kill(self) -> None:
        """Skip the goodbye at the end of the block, as if the process were killed; for simulations."""
        if self._assembly.parts is not None:
            self._assembly.parts.is_killed = True
