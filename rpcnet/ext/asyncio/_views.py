"""Wrap objects of rpcnet for asyncio: the same methods, awaited from asyncio.

The rules of this file:

* A view has the attributes of its target. The type of a method's result determines what asyncio gets: a coroutine runs
  in Trio and is awaited here, a Trio context manager is entered here, an object with such methods is wrapped in a view,
  and data is returned unchanged. So there is no list of methods, and new features of nodes work in asyncio, too.
* Arguments are converted in the other direction: views and their methods become the original objects, and an asyncio
  iterable becomes one that Trio can iterate.
"""

from __future__ import annotations

import asyncio
import enum
import functools
import inspect
from collections.abc import AsyncIterable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from typing import Any, Self
from weakref import WeakKeyDictionary

import attrs
import trio

from rpcnet._net.rpc.stream_values import BATCH, ReceivedValues
from rpcnet.files import FileBlocks

from ._guest import Guest
from ._host import HostIterator
from ._managers import HostedBlock

deadlines: WeakKeyDictionary[asyncio.Task[Any], float] = WeakKeyDictionary()
"""The deadlines of asyncio tasks that have one, in the time of their loop."""


def deadline() -> float:
    """Return the deadline of this asyncio task in Trio time; infinity without one."""
    task = asyncio.current_task()
    until = None if task is None else deadlines.get(task)
    return float("inf") if until is None else trio.current_time() + until - asyncio.get_running_loop().time()


class View:
    """Wraps a Trio object for asyncio.

    Args:
        target: the object.
        guest: the run to which it belongs.
    """

    def __init__(self, target: Any, guest: Guest) -> None:
        self.__target = target
        self.__guest = guest
        self.__left = BATCH

    def __repr__(self) -> str:
        return f"<asyncio view of {self.__target!r}>"

    def __getattr__(self, name: str) -> Any:
        """Return an attribute, converted for asyncio. Special attributes of Python are hidden."""
        if name.startswith("__"):
            raise AttributeError(name)
        value = getattr(self.__target, name)
        if not inspect.isroutine(value) and not isinstance(value, functools.partial):
            return shown(value, self.__guest)
        method = functools.partial(call, self.__guest, value)
        self.__dict__[name] = method  # methods do not change, so the next access is direct
        return method

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        """Return the next value of a stream. Yields to the loop at least every 64 values; cancelling loses none."""
        if self.__left and isinstance(self.__target, ReceivedValues):
            for value in self.__target.arrived():
                self.__left -= 1
                return value
        self.__left = BATCH
        return await self.__guest.run(lambda _: self.__target.__anext__(), deadline())


def shown(value: Any, guest: Guest) -> Any:
    """Convert a Trio object for asyncio."""
    return View(value, guest) if _is_live(type(value)) else value


def call(guest: Guest, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call a method, and convert its result for asyncio."""
    result = function(*map(passed, args), **{name: passed(value) for name, value in kwargs.items()})
    if inspect.iscoroutine(result):
        return _run(guest, result)
    if isinstance(result, AbstractAsyncContextManager):
        return HostedBlock(lambda: result, guest, shown, deadline)
    return shown(result, guest)


def passed(value: Any) -> Any:
    """Convert an argument from asyncio for Trio."""
    if isinstance(value, View):
        return value._View__target  # noqa: SLF001 - private only for users
    if isinstance(value, functools.partial) and value.func is call:  # a method of a view, perhaps with arguments
        _, method, *args = value.args
        return functools.partial(method, *args, **value.keywords) if args or value.keywords else method
    if isinstance(value, AsyncIterable) and not isinstance(value, FileBlocks):
        return HostIterator(asyncio.get_running_loop(), value)
    return value


async def _run(guest: Guest, coroutine: Coroutine[Any, Any, Any]) -> Any:
    return await guest.run(lambda _: coroutine, deadline())


def _is_live(kind: type) -> bool:
    """Return whether objects of a class have behaviour, rather than being only data."""
    if kind.__module__.partition(".")[0] not in ("rpcnet", "trio") or issubclass(kind, (BaseException, enum.Enum)):
        return False
    return not attrs.has(kind) or any(inspect.iscoroutinefunction(member) for member in vars(kind).values())
