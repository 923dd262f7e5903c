"""The stored values of one process: a *table* for each stored name, and the connections that all tables share."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Self

import trio

from rpcnet._handlers.loaded.lines import KeyLines, Owner, current_task
from rpcnet._handlers.loaded.nesting import enclosing_block
from rpcnet._handlers.loaded.pending import shielded
from rpcnet._net.environment import current_environment
from rpcnet._services.alarms import time_function_of
from rpcnet._services.decorators import awaitable
from rpcnet._services.definitions import Kind, MethodDefinition, ServiceDefinition
from rpcnet._services.keys import key_text
from rpcnet._services.stored import Declaration, declarations_of, served_tables
from rpcnet._store.connections import Store, unusable
from rpcnet._store.rows import NO_VERSION, POLL_INTERVAL, UNEXAMINED, Row, StoreError
from rpcnet._store.statistics import StoreStatistics
from rpcnet._types.levels import show
from rpcnet._util.concurrency.threads import check_thread, in_event_loop, run_from_thread
from rpcnet._util.context import own_node
from rpcnet._util.hidden import Hidden
from rpcnet.errors import ConfigError, DataLoss, InvalidArgument

from .alarms import Alarm
from .commits import Commits
from .counters import StoreCounters
from .encoding import RowCodec
from .reads import Reads
from .transactions import StoredKey, Transaction
from .watchers import Watcher, Watchers

MAX_KEY_BYTES = 1024
"""The size limit of a key as UTF-8. An index of PostgreSQL cannot take much more than twice that."""
_MAX_OPEN_KEYS = 10_000
"""How many keys of one name a process has at a time, with their rows."""
_KEYS_PER_PAGE = 1000


class StoredTable:
    """The values of one stored name in one process.

    Args:
        declaration: the method with ``@stored``.
        service: the object that has the method.
        lines: the lines of its keys.
    """

    # `StoredValues.running` sets these.
    commits: Commits
    reads: Reads
    watchers: Watchers
    alarm: Alarm | None = None

    def __init__(self, declaration: Declaration, service: object, lines: KeyLines) -> None:
        self.name = declaration.name
        self.lines = lines
        self.codec = RowCodec(declaration)
        self.first_value: Callable[[Any], Any] = partial(declaration.first_value, service)
        self._declaration = declaration

    def checked(self, key: object) -> StoredKey:
        """Return a key of the application in all its forms.

        Raises:
            InvalidArgument: it does not fit its annotation, or is too long.
        """
        text = key if type(key) is str else key_text(key)
        typed = None if text is None else self._typed(text)
        if text is None or typed is None:
            expected = show(self._declaration.key_type)
            raise InvalidArgument(f"{self.lines.name}: its key must be {expected}, and is this {type(key).__name__}")
        encoded = text.encode("utf-8", "surrogatepass")
        if len(encoded) > MAX_KEY_BYTES:
            label = self.lines.label(f"{text[:40]}...")
            raise InvalidArgument(f"{label}: the key has {len(encoded)} bytes, at most {MAX_KEY_BYTES} are allowed")
        return StoredKey(self, typed, text, encoded)

    def _typed(self, text: str) -> object:
        """Return the key of the annotated type that has a text; None if there is none."""
        try:
            typed = self._declaration.read_key(text)
        except ValueError:
            return None
        return typed if key_text(typed) == text else None

    async def read(self, key: StoredKey) -> Row:
        """Read a row from the store, and also its schema if a newer node has added that."""
        row = await self.reads.row(self.name, key.encoded, key)
        schemas = self.codec.schemas
        if row.version != NO_VERSION and row.schema not in schemas.readings:
            schemas.learn(await self.reads.query(lambda database: database.schemas(self.name), key))
        return row

    def alarm_time(self, value: object, key: StoredKey) -> int | None:
        """Return the time of a value's alarm for its row. Without an alarm here, that is left to a node with one."""
        return UNEXAMINED if self.alarm is None else self.alarm.time_of(value, key)

    def wait_in_thread[T](self, function: Callable[[], Awaitable[T]]) -> T:
        """Run a request to the store for a plain handler. Cancellation does not interrupt it."""
        return run_from_thread(partial(shielded, function), self.lines.owner.token)

    # --- for `_services/stored.py`

    def transaction(self, keys: Sequence[tuple[Any, object]]) -> Transaction:
        """Return a block for pairs of a table and a key."""
        return Transaction([table.checked(key) for table, key in keys])

    def _own_part(self, key: StoredKey) -> Any:
        """Return what the enclosing block does with a key; None if the current code is in no block of that key."""
        runner = current_task() if in_event_loop() else threading.get_ident()
        block = enclosing_block(self.lines.owner, runner)
        return block.part_for(key) if isinstance(block, Transaction) else None

    def _check_readable(self, key: StoredKey) -> None:
        """Raise an error if the current code may not read the committed value of a key."""
        self.lines.check_not_refused(key)
        if self._own_part(key) is not None:
            raise RuntimeError(f"{key}: get() and watch() would not show the changes of this block; use its own value")

    def watch(self, key: object) -> Watcher:
        """Return an iterator over the committed values of a key."""
        checked = self.checked(key)
        return Watcher(checked, self.watchers, partial(self._check_readable, checked))

    def get(self, key: object) -> Any:
        """Return the value of a key or None; in an event loop, an awaitable for it."""
        checked = self.checked(key)
        self._check_readable(checked)
        if in_event_loop():
            return self._get_in_task(checked)
        return self._value_in(self.wait_in_thread(partial(self.read, checked)), checked)

    async def _get_in_task(self, key: StoredKey) -> Any:
        check_thread(self.lines.owner.thread)
        return self._value_in(await self.read(key), key)

    def _value_in(self, row: Row, key: StoredKey) -> Any:
        return None if row.version == NO_VERSION else self.codec.decode(row, key).value

    def delete(self, key: object) -> Any:
        """Remove the row of a key; in an event loop, return an awaitable for that."""
        checked = self.checked(key)
        if (part := self._own_part(checked)) is not None:
            part.is_deleted = True
            return _Done() if in_event_loop() else None
        if in_event_loop():
            return self._delete_in_task(checked)
        with Transaction([checked], only_deletes=True):
            return None

    async def _delete_in_task(self, key: StoredKey) -> None:
        async with Transaction([key], only_deletes=True):
            pass

    def keys(self) -> _Keys:
        """Return an iterator over the keys."""
        return _Keys(self)

    async def page_of_keys(self, after: bytes | None) -> list[bytes]:
        """Read the keys that follow one key, or the first keys."""
        check_thread(self.lines.owner.thread)
        self.lines.check_not_refused(self.lines.name)
        return await self.reads.query(lambda database: database.keys(self.name, after, _KEYS_PER_PAGE), self.lines.name)

    def key_from(self, encoded: bytes) -> StoredKey:
        """Return a key that the store has in all its forms.

        Raises:
            DataLoss: the annotation has changed since the key was stored.
        """
        text = encoded.decode("utf-8", "surrogatepass")
        typed = self._typed(text)
        if typed is None:
            raise DataLoss(f"{self.lines.label(text)} is stored, but its key is not {show(self._declaration.key_type)}")
        return StoredKey(self, typed, text, encoded)


class _Done:
    """An awaitable for work that has been done already."""

    def __await__(self) -> Any:
        return iter(())


class _Keys:
    """An iterator over the keys of a table, for threads and for tasks. It holds one page, and no transaction."""

    def __init__(self, table: StoredTable) -> None:
        self._table = table
        self._page: deque[bytes] = deque()
        self._last: bytes | None = None
        self._has_more = True

    async def _read_page(self) -> None:
        page = await self._table.page_of_keys(self._last)
        self._has_more = len(page) == _KEYS_PER_PAGE
        self._page.extend(page)

    def _take(self, end: type[Exception]) -> object:
        if not self._page:
            raise end
        self._last = self._page.popleft()
        return self._table.key_from(self._last).typed

    def __iter__(self) -> Self:
        if in_event_loop():
            raise RuntimeError(f"{self._table.lines.name}.keys(): `for` would block the event loop; write `async for`")
        return self

    def __next__(self) -> object:
        if self._has_more and not self._page:
            self._table.wait_in_thread(self._read_page)
        return self._take(StopIteration)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> object:
        if self._has_more and not self._page:
            await self._read_page()
        return self._take(StopAsyncIteration)


class StoredValues:
    """The tables of all service objects of a node or a worker process."""

    _store: Store

    def __init__(self, owner: Owner) -> None:
        self._owner = owner
        self.tables: dict[str, StoredTable] = {}
        """By stored name."""
        self._by_object: dict[int, dict[str, StoredTable]] = {}
        """The tables of each service object, by the ``id()`` of that object."""
        self._counters = StoreCounters()

    def add(self, service: object, definition: ServiceDefinition) -> list[StoredTable]:
        """Create the tables of a service object, and return them.

        Raises:
            ConfigError: two methods have the same stored name, or an alarm does not have a name of its own.
        """
        tables = {}
        for method, declaration in declarations_of(type(service)).items():
            lines = KeyLines(f"{definition.name}.{method}", self._owner, max_items=_MAX_OPEN_KEYS)
            if (other := self.tables.get(declaration.name)) is not None:
                raise ConfigError(
                    f"{other.lines.name} and {lines.name} both have the stored name {declaration.name!r}, so they "
                    "would overwrite each other's values; give each its own name"
                )
            tables[declaration.name] = self.tables[declaration.name] = StoredTable(declaration, service, lines)
        self._by_object[id(service)] = tables
        for own_method in definition.periodic.values():
            if own_method.schedule is not None and own_method.schedule.alarm is not None:
                self._add_alarm(service, own_method, tables.get(own_method.schedule.alarm))
        return list(tables.values())

    def _add_alarm(self, service: object, method: MethodDefinition, table: StoredTable | None) -> None:
        name = method.full_name
        if table is None:
            raise ConfigError(f"{name}: its alarm is for a method with @stored that this service does not have")
        if table.alarm is not None:
            raise ConfigError(
                f"{table.alarm.name} and {name} are both alarms of {table.lines.name}, which can have one. Let `at` "
                "return the earlier of their times, and let one method do whatever is due"
            )
        bound = awaitable(getattr(service, method.name), asyncio=method.kind is Kind.ASYNCIO)
        table.alarm = Alarm(name, time_function_of(type(service), method.name), bound, table.key_from, self._counters)

    def handler_of_alarm(self, name: str, kind: Kind) -> Callable[[bytes], Any]:
        """Return the function that the node calls with a key, for the alarm of a stored name."""
        alarm: Any = self.tables[name].alarm
        handler: Callable[[bytes], Any] = alarm.run_in_thread if kind is Kind.THREAD else alarm.run_in_task
        return handler

    def _on_written(self, name: str, key: bytes, row: Row) -> None:
        """Wake the watchers of a committed row. Tell the node of an alarm that is due before it looks again."""
        table = self.tables[name]
        table.watchers.note_commit(name, key)
        if table.alarm is not None and row.alarm_at is not None:
            seconds = row.alarm_at / 1e6 - table.alarm.wall_clock()
            if seconds < POLL_INTERVAL:
                table.lines.keeper.note_alarm()

    def names_of(self, service: object) -> list[str]:
        """Return the stored names of a service object."""
        return list(self._by_object.get(id(service), ()))

    def use_store(self, setting: Hidden[str] | None, directory: str) -> None:
        """Choose the store, before :meth:`running`. The arguments and errors are those of ``Store``."""
        self._store = Store(setting, directory, next(iter(self.tables.values())).lines.name)

    def statistics(self) -> StoreStatistics:
        """Return the counters."""
        return self._counters.statistics()

    @asynccontextmanager
    async def running(self) -> AsyncGenerator[None]:
        """Keep the store open for the duration of a block.

        Raises:
            ConfigError: the store cannot be used, or has values that this version of a class cannot read.
        """
        environment = current_environment()
        for table in self.tables.values():
            if table.alarm is not None:
                table.alarm.use_clock(environment.wall_clock)
        await self._store.prepare()
        for_reads = self._store.connect()
        try:
            for table in self.tables.values():
                await table.codec.schemas.register(for_reads, table.lines.name)
        except BaseException as error:
            for_reads.close()
            if isinstance(error, StoreError):
                raise unusable(for_reads, error) from None
            raise
        reads = Reads(for_reads, self._counters)
        commits = Commits(self._store.connect(), self._counters, environment.rng(), self._on_written)
        watchers = Watchers(reads)
        for table in self.tables.values():
            table.reads = reads
            table.commits = commits
            table.watchers = watchers
        scope = trio.CancelScope()
        self._owner.start_task(partial(_run_all, scope, [reads.run, commits.run, watchers.run]), "rpcnet store")
        node = own_node.get()
        for identity, tables in self._by_object.items():
            served_tables.setdefault(identity, {})[node] = tables
        try:
            yield
        finally:
            scope.cancel()
            for identity in self._by_object:
                del served_tables[identity][node]
                if not served_tables[identity]:
                    del served_tables[identity]


async def _run_all(scope: trio.CancelScope, functions: Sequence[Callable[[], Awaitable[None]]]) -> None:
    with scope:
        async with trio.open_nursery() as nursery:
            for function in functions:
                nursery.start_soon(function)
