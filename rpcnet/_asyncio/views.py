"""Wraps the objects of rpcnet for asyncio. The wrapper, a *view*, has the same methods, but asyncio tasks await them.

For example, ``rpcnet.ext.asyncio.Node`` gives out the view of an ordinary node. ``await node.registry.wait_for(3)``
then gets a view of the registry, runs ``wait_for`` in a Trio task, and returns the nodes unchanged, as data. The
*bridge* (``bridge.py``) runs such Trio tasks.

The rules of this file:

* A view has the attributes of its *target*, the object that it wraps. There is no list of methods, so new features of
  nodes work in asyncio too. Instead, the type of a method's result determines what asyncio gets:

  - a coroutine runs in Trio, and asyncio awaits it;
  - a Trio context manager is entered in Trio, through a ``BridgedBlock``;
  - another object with behaviour is wrapped in a view;
  - data is returned unchanged.

* Arguments are converted in the other direction: views and their methods become the original objects, and an asyncio
  iterable becomes one that Trio can iterate.
* Trio only runs in a later iteration of the loop, by when the program may have changed an argument. So the arguments
  of a remote call are copied first.
* For speed, an ordinary call of a stub is sent and awaited without any Trio task. Reading a stream only needs a Trio
  task for an error, or for a *bulky* value, which is so large that a thread decodes it.
* If a Trio task calls a method of a view, the original method is called without any conversion of its result.
"""

from __future__ import annotations

import asyncio
import enum
import functools
import inspect
import itertools
from collections.abc import AsyncIterable, AsyncIterator, Callable, Coroutine, Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from types import MethodType, NoneType
from typing import Any, Self

import attrs
import msgspec
import trio

from rpcnet._net.rpc.stream_values import CHUNK, ReceivedValues
from rpcnet._util.concurrency.threads import in_asyncio_task
from rpcnet._util.context import COPY_ARGUMENTS, AnyStub, CallableFromAsyncio, current_bridge
from rpcnet.files import FileBlocks

from .bridge import AsyncioBridge
from .host import CallerIterator
from .managers import BridgedBlock, TrioReader

_PLAIN_TYPES = (type, str, float, int, dict, NoneType)
"""The usual arguments of ``stub()``, which need no conversion."""


class View(TrioReader):
    """Wraps a Trio object for asyncio. ``TrioReader`` provides ``_read_in_trio``, which reads a value in a Trio task.

    Args:
        target: the object.
        bridge: the bridge to its run.
    """

    def __init__(self, target: Any, bridge: AsyncioBridge) -> None:
        # The names are mangled, so that they hide no attribute of the target.
        self.__target = target
        self.__bridge = bridge
        self.__left = CHUNK
        """How many more values of a stream may be returned without yielding to the loop."""

    def __repr__(self) -> str:
        return f"<asyncio view of {self.__target!r}>"

    def __eq__(self, other: object) -> bool:
        return bool(self.__target == _original(other))

    def __hash__(self) -> int:
        return hash(self.__target)

    def __getattr__(self, name: str) -> Any:
        """Return an attribute, converted for asyncio. Special attributes of Python are hidden."""
        if name.startswith("__"):
            raise AttributeError(name)
        value = getattr(self.__target, name)
        if not isinstance(value, (MethodType, functools.partial)) and not inspect.isroutine(value):
            return shown(value, self.__bridge)
        method = functools.partial(call, self.__bridge, value)
        self.__dict__[name] = method  # methods do not change, so the next access is direct
        return method

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        """Return the next value of a stream. Yields to the loop at least every 64 values; cancelling loses none."""
        values = self.__target
        bridge = self.__bridge
        if isinstance(values, ReceivedValues):
            # The fast path: take a value that has arrived. Both `for` loops below return the first such value, and do
            # nothing if there is no value. `arrived()` is lazy, so the further values stay in the stream.
            if self.__left:
                for value in values.arrived():
                    self.__left -= 1
                    return value
            # There is no value, or it is time to let other tasks run.
            bridge.check()  # Raise instead of waiting if the run of Trio has ended, or belongs to another loop.
            await _wait_readable(values, bridge.loop)
            self.__left = CHUNK - 1  # the next statement returns the first value of the new chunk
            for value in values.arrived():
                return value
            if values.is_exhausted:
                raise StopAsyncIteration
        return await self._read_in_trio(bridge, values.__anext__)  # an error, a bulky value, or another iterator


class _SizedView(View):
    """The view of an iterator that knows its length, which progress bars ask for."""

    def __len__(self) -> int:
        return len(_original(self))

    def __bool__(self) -> bool:
        return True  # otherwise Python would use `__len__`, and the view of an empty iterator would be false


async def next_values(stream: AsyncIterator[Any]) -> Iterable[Any] | None:
    """Wait for a value of a stream, and return all that have arrived, to be decoded one by one; None after the last."""
    values = _original(stream)
    if isinstance(values, ReceivedValues):  # middleware may have wrapped it
        await _wait_readable(values, asyncio.get_running_loop())
        arrived = values.arrived()
        for first in arrived:  # only runs if there is a value
            return itertools.chain((first,), arrived)
        if values.is_exhausted:
            return None
    # An error, a bulky value or another kind of iterator: read one value in the ordinary way.
    try:
        return (await anext(stream),)
    except StopAsyncIteration:
        return None


async def _wait_readable(values: ReceivedValues[Any], loop: asyncio.AbstractEventLoop) -> None:
    """Wait in asyncio until a value or the end has arrived. Always yields to the loop."""
    readable: asyncio.Future[None] = loop.create_future()
    if not values.watch(functools.partial(_wake, readable)):  # there is something to read already
        await asyncio.sleep(0)
        return
    try:
        await readable
    finally:
        values.unwatch()


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


def shown(value: Any, bridge: AsyncioBridge) -> Any:
    """Return what asyncio gets for a value from Trio: a view if the value has behaviour, and else the value itself."""
    if not _is_live(kind := type(value)):
        return value
    is_sized_iterator = hasattr(kind, "__anext__") and hasattr(kind, "__len__")
    return _SizedView(value, bridge) if is_sized_iterator else View(value, bridge)


def call(bridge: AsyncioBridge, function: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Call a method, and convert its result for asyncio. ``function`` is the method of the view's target."""
    if trio.lowlevel.in_trio_task() and not in_asyncio_task():  # an asyncio loop may itself run inside a Trio task
        return function(*map(_original, args), **{name: _original(value) for name, value in kwargs.items()})
    if isinstance(function, CallableFromAsyncio):  # the method of a stub, which has a fast path
        return function.from_asyncio(bridge, args, kwargs)
    if (copy_arguments := getattr(function, COPY_ARGUMENTS, None)) is not None:  # the method sends its arguments
        args, kwargs = copy_arguments(args, kwargs)
    return call_in_trio(bridge, function, args, kwargs)


def call_in_trio(
    bridge: AsyncioBridge, function: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]
) -> Any:
    """Call a function from asyncio; a coroutine or a context manager that it returns runs in Trio."""
    # A stub converts its results for asyncio while `current_bridge` is set. The function is Trio code, so clear it.
    token = current_bridge.set(None)
    try:
        if kwargs:
            kwargs = {name: passed(value) for name, value in kwargs.items()}
        result = function(*map(passed, args), **kwargs)
    finally:
        current_bridge.reset(token)
    if issubclass(type(result), AnyStub):  # checked first for speed, because a handler may make a stub for each call
        return View(result, bridge)
    if inspect.iscoroutine(result):
        return _run(bridge, result)
    if isinstance(result, AbstractAsyncContextManager):
        # `shown` converts the value that `async with ... as` gets.
        return BridgedBlock(lambda: result, bridge, shown)
    return shown(result, bridge)


def passed(value: Any) -> Any:
    """Convert an argument from asyncio for Trio."""
    if type(value) in _PLAIN_TYPES:
        return value
    # Trio can iterate the target of a view and the blocks of a file directly. Any other async iterable belongs to
    # asyncio, so `CallerIterator` fetches its items in the asyncio loop.
    if isinstance(value, AsyncIterable) and not isinstance(value, (View, FileBlocks)):
        return CallerIterator(asyncio.get_running_loop(), value)
    return _original(value)


def _original(value: Any) -> Any:
    """Return what a view or one of its methods stands for; other values are returned unchanged."""
    if isinstance(value, View):
        return value._View__target  # noqa: SLF001 - private only for users
    if isinstance(value, functools.partial) and value.func is call:  # a method of a view, perhaps with arguments
        _, method, *args = value.args  # the first argument is the bridge
        return functools.partial(method, *args, **value.keywords) if args or value.keywords else method
    return value


async def _run(bridge: AsyncioBridge, coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a Trio coroutine for an asyncio task, and return its result."""
    try:
        return await bridge.call(lambda: coroutine)
    finally:
        # If the bridge has refused the coroutine, close it, or Python would warn that it was never awaited.
        if inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
            coroutine.close()


def _is_live(kind: type) -> bool:
    """Return whether objects of a class have behaviour, rather than being only data.

    That is so for the classes of rpcnet and Trio, except errors, enums, and values without async methods.
    """
    module = kind.__module__ or ""  # It is None for a class of protobuf messages that was created at run time.
    is_ours = module.partition(".")[0] in ("rpcnet", "trio")
    if not is_ours or issubclass(kind, (BaseException, enum.Enum, View)):
        return False
    is_value = attrs.has(kind) or issubclass(kind, msgspec.Struct)
    return not is_value or any(inspect.iscoroutinefunction(member) for member in vars(kind).values())
