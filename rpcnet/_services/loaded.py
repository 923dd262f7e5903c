"""``@loaded``: a method that opens an expensive value, such as a model, which the node keeps for later calls.

For example::

    @rpcnet.loaded(max_items=2)
    def model(self, name: str) -> Model:
        return load_from_disk(name)


    @rpcnet.rpc
    def predict(self, name: str, text: str) -> str:
        with self.model(name) as model:  # Only the first use of each name loads the model.
            return model.predict(text)

This file has the decorator, and the context manager that handlers use. The cache itself belongs to the node that serves
the object; see ``_handlers/loaded/loaded_values.py``, or ``_handlers/loaded/exclusive_values.py`` for
``exclusive=True``.

The rules of this file:

* The decorated method returns a context manager, which works with both ``with`` and ``async with``. The value counts as
  in use from the beginning of that block to its end.
* If no node serves the object, nothing could close a cached value later. So each block then opens a value of its own,
  and closes that value at its end.
"""

import functools
import inspect
import logging
import math
import sys
import threading
import types
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Hashable, Iterator, Mapping
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from numbers import Number
from typing import Any, Concatenate, Protocol, overload

import attrs
import msgspec
import trio

from rpcnet._util.by_fields import ByFields
from rpcnet._util.checks import check_whole, is_between
from rpcnet._util.concurrency.threads import in_asyncio_task, in_event_loop
from rpcnet._util.context import own_node, served_call
from rpcnet._util.introspection import signature_of
from rpcnet.errors import ConfigError

log = logging.getLogger("rpcnet.rpc")

LOADER = "__rpcnet_loaded__"
"""The attribute of a decorated method that holds its :class:`Loader`."""
HAS_STORED = "__rpcnet_stored__"
"""The attribute of a class that has a method with ``@stored``, whose keys have the same lines as exclusive values."""
_RPC_MARK = "__rpcnet_rpc__"
"""The attribute that ``@rpc`` sets on a method."""
_EXCLUSIVE_ITEMS = 10_000
"""The default of ``max_items`` for exclusive values, which are many and small, unlike models."""


@attrs.frozen(eq=False, repr=False)
class LoadedStatistics(ByFields):
    """Counters of a method with ``@loaded``. A method with ``@stored`` has those that concern its keys."""

    hits: int = 0
    """Uses that found their value open."""
    loads: int = 0
    """Values that were opened."""
    failures: int = 0
    """Loads that failed."""
    evictions: int = 0
    """Values that were closed to make room, or after ``idle_timeout``."""
    load_seconds: float = 0.0
    """The total time that loads have taken, including those that failed."""
    items: int = 0
    """Values that count towards ``max_items``: values that are open, being opened or being closed."""
    waiting: int = 0
    """Uses that wait for a load or for room, and for an exclusive value also for other blocks or processes."""
    handovers: int = 0
    """Exclusive values that were closed because another process asked for their keys."""
    waits: int = 0
    """Uses of exclusive values that could not begin immediately."""
    failed_saves: int = 0
    """Blocks of exclusive values whose save has failed."""


class Loader(msgspec.Struct, frozen=True, eq=False):
    """What ``@loaded`` has recorded about a method."""

    function: Callable[..., Any]
    """The method as its author wrote it."""
    is_async: bool
    is_generator: bool
    """Whether the method yields its value, instead of returning it."""
    max_items: int
    idle_timeout: float
    """Seconds after which an unused value is closed; may be infinite."""
    interleave: bool
    """Whether a handler that waits for a value always lets other handlers run; see :func:`loaded`."""
    is_exclusive: bool = False
    save: Callable[..., Any] | None = None
    """The function that saves an exclusive value, as its author wrote it."""

    def error_of_value(self, value: object) -> ConfigError | None:
        """Return an error if a value is to be saved although no block can change it, as ``count += 1`` cannot."""
        if self.save is None or not _is_immutable(value):
            return None
        return ConfigError(
            f"the @loaded method with save={self.save.__name__} has returned an immutable {type(value).__name__}, so "
            "its changes would be lost: return an object that the block changes in place, such as a dataclass or a list"
        )

    def saver_of(self, service: object) -> Callable[[Any, Any], Any] | None:
        """Return the function that takes a key and its value, and saves the value; None if there is none."""
        if self.save is None:
            return None
        name = getattr(self.save, "__name__", "")
        is_method = any(vars(base).get(name) is self.save for base in type(service).__mro__)
        if not is_method:
            return functools.partial(self.save, service)
        method: Callable[[Any, Any], Any] = getattr(service, name)  # A subclass may have overridden it.
        return method

    def manager(self, start: Callable[[], Any]) -> Any:
        """Return a context manager that opens the value and closes it again. It is async if the method is async.

        Args:
            start: calls the original method with its arguments.
        """
        if not self.is_generator:
            return _awaiting(start) if self.is_async else nullcontext(start())
        # Call the method now, which runs none of its code yet. Only the result shows whether it has @contextmanager.
        started = start()
        if isinstance(started, (AbstractContextManager, AbstractAsyncContextManager)):
            return started  # The method is already decorated with @contextmanager.
        as_manager = asynccontextmanager if self.is_async else contextmanager
        return as_manager(lambda: started)()  # `as_manager` wants a function that returns the generator.


def _is_immutable(value: object) -> bool:
    if isinstance(value, tuple):
        return all(map(_is_immutable, value))
    return isinstance(value, Number | str | bytes | frozenset)


@asynccontextmanager
async def _awaiting(start: Callable[[], Any]) -> AsyncIterator[Any]:
    """Turn an async method that returns its value into a context manager, which has nothing to close."""
    yield await start()


class Cache(Protocol):
    """The open values of one method of one service object."""

    def use(self, key: Hashable, start: Callable[[], Any]) -> AbstractContextManager[Any]:
        """Return a context manager with which a thread uses the value for ``key``. ``start`` loads a missing value."""

    def use_async(self, key: Hashable, start: Callable[[], Any]) -> AbstractAsyncContextManager[Any]:
        """Return a context manager like :meth:`use` does, but for a task of Trio or asyncio."""


served_caches: dict[int, dict[object, Mapping[Loader, Cache]]] = {}
"""The caches of the service objects that are being served: ``served_caches[id(service)][node][loader]``.

This file only reads the table. A node adds its caches for as long as it serves an object."""


class LoadedValue[T]:
    """The result of a method with :func:`loaded`: a context manager, inside which the value is open.

    Enter it with ``with`` in a plain method, and with ``async with`` in an async one. Entering waits for the load, and
    raises the error of a failed load. Cancelling only ends the wait, and the load continues.

    An exception in the block is not raised inside the loaded method. A plain generator runs in a thread of its own,
    which does not count towards ``max_threads``, and an async generator in a task of its own. A load has no
    ``current_call()``. The arguments must be hashable. ``__enter__`` can use values, to load them before the first
    call. When the service stops, loads are cancelled, and the unused values are closed before the service's
    ``__exit__``. Values that are in use are closed when their blocks end, within the time for the services' exit. If a
    value is still in use after that, or by a handler 5 s after the services have exited, an async loaded method is
    cancelled, and a plain generator is left to the garbage collector.

    If all values are in use, a call for another key waits until its deadline or ``queue_timeout``. The node then
    *pauses* one value: new calls for that value queue behind the waiting call, and the value is closed when its blocks
    have ended.

    * A busy value is not paused immediately. It first stays for at least as long as its load took, so that loading
      takes at most half of the time.
    * A value is not paused while one of its blocks lasts unusually long, as in an endless stream, because the pause
      would never end.
    * A call that is already inside a block of a paused value can enter another block of the same value without waiting.
    * A value may be built on another value. For example, the loaded method of an adapter may yield inside ``with
      self.base(name)``. When the base model has to make room, its adapters are closed first.
    * Plain handlers that wait for room or for a load occupy at most half of ``max_threads``, rounded up, so that calls
      whose values are already loaded still get a thread.
    * Up to 1,000 further handlers wait without counting towards ``max_threads``. Beyond that, calls get
      ``ResourceExhausted``.
    * When the value of such a further handler is ready, the handler continues as soon as a thread is free.
    * If no thread becomes free for a long time, one handler continues above the limit, in case it holds a lock that the
      others need.

    A closed value is freed before the next value is loaded, unless your code still refers to it. That includes the
    ``as`` variable of a handler that goes on running after its block. A value with reference cycles, such as a Keras
    model, is only freed by a full garbage collection, which stops all threads of the process. The node runs that
    collection after a slow load, and otherwise within a budget of CPU time.

    For a value with ``exclusive=True``:

    * The method has one parameter, and returns its value. The argument is a key as for a call, so ``7`` and ``"7"`` are
      the same key. An open value needs no thread and no task.
    * ``save`` is async if the loaded method is async, and a subclass may override it. With ``save``, each block loads
      the value, and saves it at its end, also after an exception. A block that is cancelled saves nothing. The block
      raises the error of the save, or ``Unavailable`` if its node may no longer save the key.
    * A block inside a block of the same key raises ``RuntimeError``. So does a block with ``save`` inside another such
      block, or inside the block of a stored value.
    * A block raises ``ResourceExhausted`` if it would miss its deadline, if 500 blocks of its key already wait, or
      after it has waited for ``queue_timeout``, by default 30 s. The node does not adapt the concurrency of the
      service's methods to their speed, because that would refuse other keys too.
    * ``__enter__`` and ``__exit__`` cannot use the values, because the node is then no member of its cluster.
    * A reload cannot add, rename or remove an exclusive method. That needs a restart of the node.
    """

    def __init__(self, loader: Loader, service: object, key: tuple[Hashable, ...], start: Callable[[], Any]) -> None:
        self._loader = loader
        self._service = service
        self._key = key
        self._start = start
        self._name = loader.function.__qualname__
        self._block: Any = None
        """The context manager that was entered. It is None before that, and ``()`` after it has been left."""

    def _cache(self) -> Cache | None:
        """Return the cache to use; None if no node serves the object. Raise if this block was entered before."""
        if self._block is not None:
            raise RuntimeError(f"{self._name}: a block can be entered once; call the method again")
        by_node = served_caches.get(id(self._service), {}).copy()
        # Several nodes may serve the same object. Prefer the node for which the current code runs.
        caches = by_node.get(own_node.get()) or next(iter(by_node.values()), None)
        # Outside of a handler, as in a unit test, it is normal that no node serves the object.
        if caches is None and served_call.get() is not None:
            log.warning("%s is loaded for each use, because no node serves this object", self._name)
        return None if caches is None else caches[self._loader]

    def __enter__(self) -> T:
        """Wait for the value, in a thread."""
        if in_event_loop():
            raise RuntimeError(f"{self._name}: `with` would block the event loop; write `async with`")
        cache = self._cache()
        if cache is None and self._loader.is_async:
            raise RuntimeError(f"{self._name} is async, and no node serves this object: write `async with`")
        self._block = self._uncached_in_thread() if cache is None else cache.use(self._key, self._start)
        value: T = self._block.__enter__()
        return value

    def __exit__(self, *error: object) -> None:
        """End the use of the value. An error of the block is not passed to the decorated method."""
        block = self._block
        self._block = ()
        block.__exit__(*self._passed_on(error))

    async def __aenter__(self) -> T:
        """Wait for the value, in Trio or asyncio. A checkpoint only if it waits."""
        cache = self._cache()
        self._block = self._uncached() if cache is None else cache.use_async(self._key, self._start)
        value: T = await self._block.__aenter__()
        return value

    async def __aexit__(self, *error: object) -> None:
        """End the use of the value. An error of the block is not passed to the decorated method."""
        block = self._block
        self._block = ()
        await block.__aexit__(*self._passed_on(error))

    def _passed_on(self, error: tuple[object, ...]) -> tuple[object, ...]:
        """Return what the block learns about the end of its body. Only a save depends on that."""
        return (None, None, None) if self._loader.save is None else error

    @asynccontextmanager
    async def _uncached(self) -> AsyncIterator[Any]:
        """Open a value for this block alone."""
        if not self._loader.is_async:
            with self._uncached_in_thread() as value:
                yield value
            return
        self._check_not_nested()
        async with self._loader.manager(self._start) as value:
            with self._body(value):
                yield value
        if (save := self._loader.saver_of(self._service)) is not None:
            await _save_to_its_end(functools.partial(save, self._key[0], value))

    @contextmanager
    def _uncached_in_thread(self) -> Iterator[Any]:
        """Open the value of a plain method for this block alone."""
        self._check_not_nested()
        with self._loader.manager(self._start) as value, self._body(value):
            yield value
        if (save := self._loader.saver_of(self._service)) is not None:
            save(self._key[0], value)

    @contextmanager
    def _body(self, value: object) -> Iterator[None]:
        """Surround the body of a block that no node serves, and hide its exception from the code that saves."""
        if (error := self._loader.error_of_value(value)) is not None:
            raise error
        if self._loader.save is None:
            yield
            return
        runner = _current_runner()
        _uncached_blocks[runner] = self._label()
        try:
            yield
        except Exception:  # noqa: BLE001, S110 - `__exit__` still lets the error of the body through
            pass
        finally:
            del _uncached_blocks[runner]

    def _check_not_nested(self) -> None:
        """Raise the error that a node would raise, so that a unit test finds it."""
        if self._loader.save is not None and (outer := _uncached_blocks.get(_current_runner())) is not None:
            raise error_of_nesting(self._label(), outer)

    def _label(self) -> str:
        return f"{self._name}({self._key[0]!r:.200})"


_uncached_blocks: dict[object, str] = {}
"""The names of the values with ``save=`` that no node serves, by the task or the thread that is inside their block."""


def error_of_nesting(inner: str, outer: str) -> RuntimeError:
    """Return the error for a block that writes its value inside another such block, given the names of the values."""
    return RuntimeError(
        f"the block of {inner} is inside the block of {outer}, so one change could be kept without the other. End the "
        "first block before the second begins, or change values of @rpcnet.stored in one block with "
        "rpcnet.together(first, second)"
    )


def _current_runner() -> object:
    """Return the task of Trio or asyncio in which the current code runs, or else the id of its thread."""
    if in_asyncio_task():
        return sys.modules["asyncio"].current_task()
    return trio.lowlevel.current_task() if trio.lowlevel.in_trio_task() else threading.get_ident()


async def _save_to_its_end(save: Callable[[], Awaitable[object]]) -> None:
    """Run the save of a value that no node serves. Once the save has begun, a cancellation does not reach it."""
    if in_asyncio_task():
        asyncio = sys.modules["asyncio"]
        task = asyncio.ensure_future(save())
        try:
            await asyncio.shield(task)
        except asyncio.CancelledError:
            await asyncio.shield(task)  # Nothing else would keep the next block from loading before the save has ended.
            raise
    else:
        await trio.lowlevel.checkpoint_if_cancelled()
        with trio.CancelScope(shield=True):
            await save()


class _Decorator(Protocol):
    """How ``@loaded(...)`` changes the type of a method."""

    @overload
    def __call__[S, **P, T](
        self, method: Callable[Concatenate[S, P], Iterator[T] | AsyncIterator[T] | Coroutine[Any, Any, T]], /
    ) -> Callable[Concatenate[S, P], LoadedValue[T]]: ...
    @overload
    def __call__[S, **P, T](
        self, method: Callable[Concatenate[S, P], T], /
    ) -> Callable[Concatenate[S, P], LoadedValue[T]]: ...


def loaded(
    method: None = None,
    /,
    *,
    max_items: int | None = None,
    idle_timeout: float | None = None,
    interleave: bool = False,
    exclusive: bool = False,
    save: Callable[[Any, Any, Any], object] | None = None,
) -> _Decorator:
    """Keep the values that a method of a service opens, one for each combination of its arguments.

    The method yields its value once, and closes it after the ``yield``; or it returns the value. It may be plain or
    async. Handlers write ``with self.model(name) as model:`` or ``async with``. A value is opened once, however many
    calls wait for it, and is not closed while a block uses it.

    Args:
        method: must not be given; the decorator is written with parentheses.
        max_items: the most values in one process; by default 1, or 10,000 with ``exclusive``. The least recently used
            one is closed before another is opened. If all values are in use, the call waits.
        idle_timeout: seconds after which an unused value is closed; None for never.
        interleave: whether a handler that waits for a value always lets other handlers run meanwhile, even in a batched
            method or with ``max_threads=1``. The handler must then not hold a lock or a shared buffer when it enters
            the block.
        exclusive: whether the value of a key is open in only one process of the cluster, and used by one block at a
            time. The method must then have one parameter, the key, and return its value.
        save: a method that takes the key and the value, and stores an exclusive value. It runs at the end of each
            block, which raises its error.

    Raises:
        ConfigError: a setting is invalid, or the decorated object is not a method; the message names it.
    """
    if method is not None:
        raise ConfigError(f"{getattr(method, '__qualname__', 'loaded')}: write @loaded(max_items=2), with parentheses")

    def decorate(method: Any, /) -> Any:
        if not isinstance(method, types.FunctionType):
            raise ConfigError(f"loaded: {method!r} is not a method written with def")
        name = method.__qualname__
        inner = inspect.unwrap(method)  # A decorator such as @contextmanager hides whether the method is a generator.
        default_items = _EXCLUSIVE_ITEMS if exclusive else 1
        n_items = default_items if max_items is None else max_items
        check_whole(f"{name}: max_items", n_items, 1)
        if idle_timeout is not None and not is_between(idle_timeout, 0, math.inf):
            raise ConfigError(f"{name}: idle_timeout = {idle_timeout!r}: must be None or a number of seconds from 0")
        if interleave not in (True, False):
            raise ConfigError(f"{name}: interleave = {interleave!r}: must be True or False")
        if hasattr(method, _RPC_MARK) or hasattr(method, LOADER):
            raise ConfigError(f"{name}: @loaded must be its only decorator of rpcnet")
        is_async = inspect.iscoroutinefunction(inner) or inspect.isasyncgenfunction(inner)
        is_generator = inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner)
        timeout = math.inf if idle_timeout is None else idle_timeout
        loader = Loader(method, is_async, is_generator, n_items, timeout, interleave, exclusive, save)
        _check_exclusive(loader)
        return _returning_blocks(loader)

    return decorate


def _check_exclusive(loader: Loader) -> None:
    """Raise ``ConfigError`` if the options ``exclusive`` and ``save`` do not suit a method."""
    name = loader.function.__qualname__
    if loader.is_exclusive not in (True, False):
        raise ConfigError(f"{name}: exclusive = {loader.is_exclusive!r}: must be True or False")
    if not loader.is_exclusive:
        if loader.save is not None:
            raise ConfigError(f"{name}: save= needs exclusive=True, or several processes would overwrite each other")
        return
    if loader.is_generator:
        # The save of a stale value must be skipped, which is impossible for code in a `finally`.
        raise ConfigError(f"{name}: with exclusive=True, return the value instead of yielding it, and pass save=")
    parameters = list(signature_of(loader.function).parameters.values())[1:]
    if len(parameters) != 1 or parameters[0].kind is inspect.Parameter.VAR_POSITIONAL:
        raise ConfigError(f"{name}: with exclusive=True, the method must have one parameter besides self, the key")
    if loader.save is not None:
        _check_save(loader.save, name, is_async=loader.is_async)


def _check_save(save: Callable[..., Any], name: str, *, is_async: bool) -> None:
    expected = f"{'async def' if is_async else 'def'} save(self, key, value)"
    problem = ConfigError(f"{name}: save = {getattr(save, '__qualname__', save)!r}: must be like `{expected}`")
    if not isinstance(save, types.FunctionType):
        raise problem
    inner = inspect.unwrap(save)
    is_generator = inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner)
    if is_generator or inspect.iscoroutinefunction(inner) != is_async:
        raise problem
    try:
        signature_of(save).bind("self", "key", "value")
    except TypeError:
        raise problem from None


def _returning_blocks(loader: Loader) -> Callable[..., LoadedValue[Any]]:
    """Return the function that replaces a method with ``@loaded``. Calling it returns a :class:`LoadedValue`."""
    name = loader.function.__qualname__
    signature = signature_of(loader.function)
    kinds = [parameter.kind for parameter in signature.parameters.values()]
    if not kinds or kinds[0] not in (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD):
        raise ConfigError(f"{name}: the first parameter must be self")
    if inspect.Parameter.VAR_KEYWORD in kinds:
        raise ConfigError(f"{name}: **kwargs is not supported, because the arguments are the key of the value")

    @functools.wraps(loader.function)
    def use(service: object, /, *args: Any, **kwargs: Any) -> LoadedValue[Any]:
        if not hasattr(service, "__rpcnet_service__"):
            raise ConfigError(f"{name}: @loaded is for methods of a class with @rpcnet.service")
        bound = signature.bind(service, *args, **kwargs)
        bound.apply_defaults()
        key = tuple(bound.arguments.values())[1:]  # All arguments except `self`.
        try:
            hash(key)
        except TypeError as error:
            raise TypeError(f"{name}: its arguments are the key of the value, and must be hashable: {error}") from None
        return LoadedValue(loader, service, key, functools.partial(loader.function, service, *args, **kwargs))

    setattr(use, LOADER, loader)
    return use


def loaders_of(cls: type) -> dict[Loader, str]:
    """Return the name of each method with ``@loaded`` in a class and its base classes, by its loader.

    Overridden methods are included, because ``super()`` can still call them. They come before their overrides.
    """
    loaders: dict[Loader, str] = {}
    for base in reversed(cls.__mro__[:-1]):  # All but `object`.
        for name, member in vars(base).copy().items():
            loader = inspect.getattr_static(member, LOADER, None)
            if isinstance(loader, Loader):
                loaders[loader] = name
    return loaders


def exclusive_methods_of(cls: type, service_name: str) -> dict[Loader, str]:
    """Return the names by which all nodes know the methods with ``exclusive=True`` of a class, by their loaders."""
    loaders = loaders_of(cls)
    overriding = {name: loader for loader, name in loaders.items()}
    # An overridden method has keys of its own, because its override may call it while it has the same key.
    return {
        loader: f"{service_name}.{name if overriding[name] is loader else loader.function.__qualname__}"
        for loader, name in loaders.items()
        if loader.is_exclusive
    }
