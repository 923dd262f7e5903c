"""Async context managers that raise a helpful error if a user forgets ``async with``, or uses another thread."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import TYPE_CHECKING, Any, NoReturn

from rpcnet.errors import Aborted

from .concurrency.threads import check_run, enter_run

STREAM_USAGE = "async with stub.method(...) as values:"
"""The correct usage of a call whose results are a stream."""


class StreamClosed(Aborted):
    """The results of a streaming call were read after its ``async with`` block had been left early."""


class AsyncOnly:
    """Suggests ``async with`` if the object is used with ``with``.

    ``await`` gets no such help, because programs that test whether an object is awaitable would get the wrong answer.
    """

    _usage: str = "async with ... as ...:"
    """The correct usage, for errors."""

    if not TYPE_CHECKING:  # type checkers find these mistakes themselves

        def __enter__(self) -> NoReturn:
            raise TypeError(f"this block needs `async`: write `{self._usage}`")

        def __exit__(self, *error: object) -> NoReturn:
            raise AssertionError("without this method, `with` would not ask for __enter__")


class AsyncOnlyStream(AsyncOnly):
    """Also suggests ``async with`` if the object is iterated without entering it."""

    if not TYPE_CHECKING:

        def __aiter__(self) -> NoReturn:
            raise TypeError(f"enter this block first, then iterate over the result: write `{self._usage}`")

        __anext__ = __iter__ = __aiter__


class Block[T](AsyncOnlyStream, AbstractAsyncContextManager[T]):
    """Wraps an async context manager, and checks that it is entered once, and entered and left in one run of Trio.

    Args:
        manager: the context manager to enter.
        usage: the correct usage, for errors.
        thread: the thread of the run that must enter it; None for any run.
    """

    def __init__(self, manager: AbstractAsyncContextManager[T], usage: str, thread: int | None = None) -> None:
        self._manager = manager
        self._usage = usage
        self._thread = thread
        self._is_entered = False

    def __repr__(self) -> str:
        """Return the correct usage."""
        return f"<rpcnet block `{self._usage}`>"

    async def __aenter__(self) -> T:
        """Enter the block."""
        if self._thread is None:
            self._thread = enter_run()
        check_run(self._thread)
        if self._is_entered:
            raise RuntimeError("a block can be entered once; create a new one")
        self._is_entered = True
        return await self._manager.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        """Leave the block."""
        if self._thread is None or not self._is_entered:
            raise RuntimeError("the block was not entered")
        check_run(self._thread)
        return await self._manager.__aexit__(kind, error, traceback)

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            if name.startswith("_"):
                raise AttributeError(name)
            raise AttributeError(f"{name!r} is an attribute of what this block returns: write `{self._usage}`")
