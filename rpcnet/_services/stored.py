"""``@stored``: a method that names values, one for each key, which are kept in the node's store.

For example::

    @rpcnet.stored("carts")
    def cart(self, user: str) -> Cart:
        return Cart()  # The first value of a key.


    @rpcnet.rpc(key="user")
    async def add(self, user: str, item: str) -> None:
        async with self.cart(user) as cart:
            cart.items.append(item)

This file has the decorator, and the objects that handlers use. They pass all work on to a *table*, which belongs to the
node that serves the object; see ``_handlers/stored``.
"""

import inspect
import re
import types
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol, Self, overload

import msgspec

from rpcnet._types.annotations import check_annotation
from rpcnet._types.levels import show
from rpcnet._util.context import own_node
from rpcnet._util.introspection import signature_of
from rpcnet.errors import ConfigError

from .loaded import HAS_STORED
from .signatures import annotations_of
from .stored_types import can_change_in_place, key_reader

MAX_KEYS_TOGETHER = 100
_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}")


class Declaration(msgspec.Struct, frozen=True, eq=False):
    """What ``@stored`` has recorded about a method."""

    name: str
    """The name of the values in the store."""
    first_value: Callable[[Any, Any], Any]
    """The method as its author wrote it."""
    key_type: Any
    value_type: Any
    read_key: Callable[[str], Any]
    """Returns the key of the annotated type for its text, or raises ``ValueError``."""
    migrate: Sequence[Callable[[Any], Any]]


class Transaction(Protocol):
    """One block, for one or more keys. Entering it returns a list with the value of each key."""

    def __enter__(self) -> list[Any]: ...
    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None: ...
    async def __aenter__(self) -> list[Any]: ...
    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None: ...


class Table(Protocol):
    """The values of one stored name in one process. A method that waits returns an awaitable in an event loop."""

    def transaction(self, keys: Sequence[tuple[Any, object]]) -> Transaction:
        """Return a block for pairs of a table and a key."""

    def get(self, key: object) -> Any:
        """Read the value of a key."""

    def delete(self, key: object) -> Any:
        """Remove the row of a key."""

    def watch(self, key: object) -> Any:
        """Return an iterable of the committed values of a key, for ``for`` and ``async for``."""

    def keys(self) -> Any:
        """Return an iterable of the keys, for ``for`` and ``async for``."""


served_tables: dict[int, dict[object, Mapping[str, Table]]] = {}
"""The tables of the service objects that are being served: ``served_tables[id(service)][node][name]``.

This file only reads the dict. A node adds its tables for as long as it serves an object."""


class _AnyIterable[T](Protocol):
    """What ``for`` can iterate over in a plain method, and ``async for`` in an async method."""

    def __iter__(self) -> Iterator[T]: ...
    def __aiter__(self) -> AsyncIterator[T]: ...


class _Block:
    """A context manager for one transaction, which can be entered once."""

    __slots__ = ("_keys", "_transaction")

    def __init__(self, keys: Sequence[tuple[Table, object]]) -> None:
        self._keys = keys
        self._transaction: Any = None

    def _begin(self) -> Transaction:
        if self._transaction is not None:
            raise RuntimeError("the block of a stored value can be entered once; call the method again")
        transaction = self._transaction = self._keys[0][0].transaction(self._keys)
        return transaction

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        """Commit the changes, or drop them if the body has raised an exception."""
        self._transaction.__exit__(kind, error, traceback)

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        """Commit the changes, or drop them if the body has raised an exception. A checkpoint if it waits."""
        await self._transaction.__aexit__(kind, error, traceback)


class StoredValue[T](_Block):
    """The result of a method with :func:`stored`: the value of one key, and a context manager for changing it.

    Enter it with ``with`` in a plain method, and with ``async with`` in an async one. The block gets a copy of the
    value, and changes that copy in place. The block is a transaction: it only ends normally when the store has its
    changes. If its body raises or is cancelled, it has changed nothing. The blocks of a key appear to run one at a
    time, each on the latest value.

    A block that fails or is cancelled during its commit may have been committed. Until a block has ended, what it reads
    is provisional, and the calls that it makes are not undone. No block can begin while its service is entered or left.

    Raises:
        Unavailable: another process has changed the value meanwhile, or the store has failed.
        InvalidArgument: the key has more than 1,024 bytes, or does not fit its annotation.
        ResourceExhausted: the value has more than 4 MiB, or too many calls wait for the key.
        DataLoss: the row cannot be read as the annotated type.
        TypeError: the changed value does not fit its annotation, or would not be read back as it is.
        RuntimeError: the block is inside another block; see :func:`together`.
    """

    __slots__ = ()

    def __enter__(self) -> T:
        """Wait for the earlier blocks of the key, in a thread, and return a copy of the value."""
        value: T = self._begin().__enter__()[0]
        return value

    async def __aenter__(self) -> T:
        """Wait for the earlier blocks of the key, and return a copy of the value. A checkpoint only if it waits."""
        value: T = (await self._begin().__aenter__())[0]
        return value

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> object:
            raise AttributeError(
                f"a stored value has no attribute {name!r}. Use the value in a block, as in `async with "
                "self.account(name) as account:`, or call get(), delete() or watch()"
            )

    def get(self) -> Any:
        """Return a copy of the latest committed value, or None if the key has no row. In an async method, await it.

        It creates no row, and waits for no block. Inside the block of another key, it is not a part of that block's
        transaction.
        """
        table, key = self._keys[0]
        return table.get(key)

    def delete(self) -> Any:
        """Remove the key's row, if it has one. In an async method, await it.

        Inside the key's own block, the row is removed when that block commits.
        """
        table, key = self._keys[0]
        return table.delete(key)

    def watch(self) -> _AnyIterable[T]:
        """Return an iterable of the key's committed values, for ``for`` or ``async for``.

        It gives the current value, and then always reaches the latest one. It may skip values, and delays no block. It
        waits for the row to exist, and ends when it finds the row deleted. A commit in the same process reaches it
        immediately, and any other commit within about a second.
        """
        table, key = self._keys[0]
        values: _AnyIterable[T] = table.watch(key)
        return values


class _Together[T](_Block):
    __slots__ = ()

    def __enter__(self) -> T:
        values: Any = tuple(self._begin().__enter__())
        return values  # type: ignore[no-any-return]

    async def __aenter__(self) -> T:
        values: Any = tuple(await self._begin().__aenter__())
        return values  # type: ignore[no-any-return]


@overload
def together[A, B](first: StoredValue[A], second: StoredValue[B], /) -> _Together[tuple[A, B]]: ...
@overload
def together[A, B, C](
    first: StoredValue[A], second: StoredValue[B], third: StoredValue[C], /
) -> _Together[tuple[A, B, C]]: ...
@overload
def together[T](*values: StoredValue[T]) -> _Together[tuple[T, ...]]: ...


def together(*values: StoredValue[Any]) -> _Together[Any]:
    """Return one block for several stored values, which changes all of them or none, and cannot deadlock.

    Write ``async with rpcnet.together(self.account(a), self.account(b)) as (source, target):``, or ``with`` in a plain
    method. A key that is named twice gives one object. The block raises the same errors as a :class:`StoredValue`.

    Args:
        values: from 1 to 100 results of methods with :func:`stored`.

    Raises:
        TypeError: an argument is not the result of such a method.
        ValueError: there are no values, or too many.
    """
    if not 0 < len(values) <= MAX_KEYS_TOGETHER:
        raise ValueError(f"together takes from 1 to {MAX_KEYS_TOGETHER} stored values, and has got {len(values)}")
    for value in values:
        if not isinstance(value, StoredValue):
            raise TypeError(f"together takes the results of methods with @rpcnet.stored, not {type(value).__name__}")
    return _Together([value._keys[0] for value in values])  # noqa: SLF001 - of this file


class _BoundMethod[K, T]:
    """A method with ``@stored`` of one service object."""

    __slots__ = ("_declaration", "_service")

    def __init__(self, declaration: Declaration, service: object) -> None:
        self._declaration = declaration
        self._service = service

    def _table(self) -> Table:
        by_node = served_tables.get(id(self._service), {}).copy()
        # Several nodes may serve the same object. Prefer the node for which the current code runs.
        tables = by_node.get(own_node.get()) or next(iter(by_node.values()), None)
        if tables is None:
            raise RuntimeError(
                f"{self._declaration.first_value.__qualname__} has no store, because no node serves this object. "
                "In a test, serve it with rpcnet.testing.local_cluster, which brings a store"
            )
        return tables[self._declaration.name]

    def __call__(self, key: K | None = None, /, **named: K) -> StoredValue[T]:
        """Return the value of a key."""
        if named:
            signature = signature_of(self._declaration.first_value)
            _, key = signature.bind(self._service, *(() if key is None else (key,)), **named).arguments.values()
        return StoredValue(((self._table(), key),))

    def keys(self) -> _AnyIterable[K]:
        """Return an iterable of the keys that have a row, for ``for`` or ``async for``. It reads a page at a time."""
        keys: _AnyIterable[K] = self._table().keys()
        return keys


class StoredMethod[K, T]:
    """What replaces a method with ``@stored`` in its class."""

    declaration: Declaration
    """Is set when the class is created, because annotations may use the names in the class."""

    def __init__(self, name: str, function: Callable[[Any, K], T], migrate: Sequence[Callable[[Any], Any]]) -> None:
        self.name = name
        self.function = function
        self._migrate = migrate
        self.__doc__ = function.__doc__

    def __set_name__(self, cls: type, attribute: str) -> None:
        where = f"{cls.__name__}.{attribute}"
        _, parameter = signature_of(self.function).parameters
        annotations = annotations_of(cls, self.function, where)
        if parameter not in annotations or "return" not in annotations:
            raise ConfigError(f"{where}: annotate the key and the result, as in `def cart(self, user: str) -> Cart`")
        key_type = annotations[parameter]
        value_type = annotations["return"]
        check_annotation(key_type, f"{where}: parameter {parameter!r}")
        check_annotation(value_type, f"{where}: result")
        read_key = key_reader(key_type)
        if read_key is None:
            raise ConfigError(
                f"{where}: its key is {show(key_type)}, but must be a str, an int, bytes, a UUID or an enum. "
                "Join several parts into one string"
            )
        if not can_change_in_place(value_type):
            raise ConfigError(
                f"{where}: a block cannot change {show(value_type)} in place, so its changes would be lost. Return a "
                "list, a dict, or a dataclass or model that is not frozen. For a key without a row, get() gives None"
            )
        self.declaration = Declaration(self.name, self.function, key_type, value_type, read_key, self._migrate)
        setattr(cls, HAS_STORED, True)

    @overload
    def __get__(self, service: None, cls: type | None = None) -> Self: ...
    @overload
    def __get__(self, service: object, cls: type | None = None) -> _BoundMethod[K, T]: ...

    def __get__(self, service: object, cls: type | None = None) -> Self | _BoundMethod[K, T]:
        return self if service is None else _BoundMethod(self.declaration, service)


class _Decorator(Protocol):
    def __call__[K, T](self, method: Callable[[Any, K], T], /) -> StoredMethod[K, T]: ...


def stored(name: str, /, *, migrate: Callable[[Any], Any] | Sequence[Callable[[Any], Any]] = ()) -> _Decorator:
    """Keep one value for each key in the node's store, so that no crash loses a change that was acknowledged.

    The method is a plain ``def`` with one parameter, the key, and returns the first value of a key that has no row.
    Handlers write ``async with self.cart(user) as cart:`` or ``with``, and change the value in place; see
    :class:`StoredValue`. ``self.cart.keys()`` iterates over the keys that have a row.

    Args:
        name: identifies the values in the store, so that the class and the method can be renamed. It has up to 64
            letters, digits and characters of ``_.-``.
        migrate: takes the plain data of a row that another version of the value's class has written, and returns the
            plain data for this version, with all fields. It also gets rows that this version cannot read. For
            a further change, pass a list with the oldest function first. The store identifies a function by its name,
            and a row only goes through the functions that it has not been through.

    Raises:
        ConfigError: a setting is invalid, or the method's key or value cannot be stored; the message names it.
    """
    if not isinstance(name, str):
        raise ConfigError(f'{getattr(name, "__qualname__", "stored")}: name the values, as in @stored("carts")')
    if not _NAME.fullmatch(name):
        raise ConfigError(f"stored: name = {name!r}: must have from 1 to 64 letters, digits and characters of _.-")
    migrations = tuple(migrate) if isinstance(migrate, Sequence) else (migrate,)
    names = {function.__name__ for function in migrations if _is_migration(function)}
    if len(names) < len(migrations):
        raise ConfigError(
            f"stored({name!r}): migrate must be a named function like `def add_currency(data)`, or a list of such "
            "functions with different names"
        )

    def decorate[K, T](method: Callable[[Any, K], T], /) -> StoredMethod[K, T]:
        where = getattr(method, "__qualname__", f"stored({name!r})")
        if not _is_plain(method):
            raise ConfigError(f"{where}: a method with @stored is a plain def, which returns the first value of a key")
        if any(mark.startswith("__rpcnet_") for mark in vars(method)):
            raise ConfigError(f"{where}: @stored must be its only decorator of rpcnet")
        if len(signature_of(method).parameters) != 2 or not _takes(method, 2):
            raise ConfigError(f"{where}: a method with @stored has one parameter besides self, the key")
        return StoredMethod(name, method, migrations)

    return decorate


def _is_plain(function: object) -> bool:
    """Return whether something is a function that returns its result directly."""
    if not isinstance(function, types.FunctionType):
        return False
    kinds = (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)
    return not any(is_kind(inspect.unwrap(function)) for is_kind in kinds)


def _is_migration(function: Any) -> bool:
    return _is_plain(function) and function.__name__.isidentifier() and _takes(function, 1)


def _takes(function: Callable[..., Any], n_arguments: int) -> bool:
    try:
        signature_of(function).bind(*range(n_arguments))
    except TypeError:
        return False
    return True


def declarations_of(cls: type) -> dict[str, Declaration]:
    """Return the declarations of a class and its base classes, by method name. Overridden ones are left out."""
    members = {name: member for base in reversed(cls.__mro__) for name, member in vars(base).copy().items()}
    return {name: member.declaration for name, member in members.items() if type(member) is StoredMethod}
