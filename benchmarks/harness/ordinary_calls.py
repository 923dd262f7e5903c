"""The ordinary calls, written once for all candidates, and the program that serves or makes them.

The rules of this file:

* Both sides build their messages from Python values for each call, and read every field that they receive. So a format
  that decodes lazily, like protobuf, does the same work as the others. The caller compares every answer.
* Every call has a deadline, except those of the limit.
* A candidate is a program with two roles: ``PROGRAM serve|call VARIANT DIRECTORY [ADDRESS]``. It prints one line of
  JSON when it is ready, and one for each line that it reads. It ends when its input is closed.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, get_type_hints

import attrs
import pydantic

from harness.measure import process_cpu_seconds
from harness.messages import Item, Order, Row
from harness.peering import Loop

HOST = "127.0.0.1"
TIMEOUT = 30.0
"""Seconds until the deadline of each call."""
KEY = "user:42"

ItemValues = tuple[str, int, float]
OrderValues = tuple[int, str, list[ItemValues], dict[str, str]]
RowValues = tuple[int, str, str, float, bool, int]

_ITEMS = [(f"sku-{line}", line, line * 1.25) for line in range(20)]
_LABELS = {"channel": "web", "region": "eu"}
ROWS = [(n, f"user {n}", f"user{n}@example.org", n / 8, n % 2 == 0, n * 3) for n in range(1000)]


@attrs.frozen
class Classes:
    """The classes of the messages in one library, and how they are built."""

    item: Any
    order: Any
    row: Any
    needs_keywords: bool = False
    """Whether the classes take no positional arguments, which are faster."""

    @classmethod
    def defined_by(cls, define: Callable[[str, dict[str, Any]], type], *, needs_keywords: bool = False) -> Classes:
        """Return classes like those of ``messages.py``, given a function of a name and the types of the fields."""

        def like(model: Any, **replaced: Any) -> Any:
            fields = get_type_hints(model)
            return define(model.__name__, fields | replaced)

        item = like(Item)
        return cls(item, like(Order, items=list[item]), like(Row), needs_keywords)

    def build_order(self, values: OrderValues) -> Any:
        """Return an order."""
        number, customer, lines, labels = values
        item = self.item
        if not self.needs_keywords:
            return self.order(number, customer, [item(*line) for line in lines], labels)
        items = [item(sku=sku, quantity=quantity, price=price) for sku, quantity, price in lines]
        return self.order(number=number, customer=customer, items=items, labels=labels)

    def build_rows(self, count: int) -> Any:
        """Return so many rows."""
        row = self.row
        if not self.needs_keywords:
            return [row(*values) for values in ROWS[:count]]
        return [
            row(number=number, name=name, email=email, score=score, is_active=is_active, visits=visits)
            for number, name, email, score, is_active, visits in ROWS[:count]
        ]


DATACLASSES = Classes(Item, Order, Row)
MODELS = Classes.defined_by(lambda name, fields: pydantic.create_model(name, **fields), needs_keywords=True)


def value_of(key: str, version: int) -> str:
    """Return the answer to ``get``."""
    return f"{key}@{version}"


def read_order(order: Any) -> OrderValues:
    """Return every field of an order."""
    items = [(item.sku, item.quantity, item.price) for item in order.items]
    return order.number, order.customer, items, dict(order.labels)


def _read_rows(rows: Iterable[Any]) -> list[RowValues]:
    return [(row.number, row.name, row.email, row.score, row.is_active, row.visits) for row in rows]


@attrs.frozen
class Workload:
    """One method of the service."""

    request: Callable[[Classes, int], tuple[Any, ...]]
    """Returns the arguments of the call with a number."""
    is_right: Callable[[Any, int], bool]
    """Takes its answer and its number."""


def _order(number: int) -> OrderValues:
    return number, "Ada Lovelace", _ITEMS, _LABELS


WORKLOADS = {
    "get": Workload(lambda _, number: (KEY, number), lambda answer, number: answer == value_of(KEY, number)),
    "order": Workload(
        lambda classes, number: (classes.build_order(_order(number)),),
        lambda answer, number: read_order(answer) == _order(number),
    ),
    "rows": Workload(lambda _, __: (len(ROWS),), lambda answer, _: _read_rows(answer) == ROWS),
}


@attrs.frozen
class Arguments:
    """The command line of a candidate's program."""

    role: str
    variant: str
    directory: Path = attrs.field(converter=Path)
    """Where the certificates are."""
    address: str = ""
    """That of the server, for the role ``call``."""


def announce(port: int | str, helper_pids: Sequence[int] = ()) -> None:
    """Print the server's address. A thread then answers each line of input with its CPU time, with its helpers."""

    def answer() -> None:
        for _ in sys.stdin:
            _say(cpu_seconds=time.process_time() + sum(map(process_cpu_seconds, helper_pids)))
        os._exit(0)

    _say(address=f"{HOST}:{port}")
    threading.Thread(target=answer, daemon=True).start()


def _say(**values: object) -> None:
    print(json.dumps(values), flush=True)


class _Turn:
    """Counts the calls that one line of input asks for."""

    def __init__(self, line: str, workloads: Mapping[str, Workload]) -> None:
        asked = json.loads(line)
        self.method: str = asked["workload"]
        self.workload = workloads[self.method]
        self.in_flight: int = asked["in_flight"]
        self._counts: list[int] = []
        self._began, self._cpu_seconds = time.perf_counter(), time.process_time()
        self._end = self._began + asked["seconds"]

    def numbers(self) -> Iterable[int]:
        """Yield the numbers of one caller's calls, at least one, until the time is up."""
        count = 0
        while not count or time.perf_counter() < self._end:
            yield count
            count += 1
        self._counts.append(count)

    def verify(self, answer: Any, number: int) -> None:
        if not self.workload.is_right(answer, number):
            raise AssertionError(f"the answer to {self.method} is wrong")

    def report(self) -> None:
        seconds, cpu_seconds = time.perf_counter() - self._began, time.process_time() - self._cpu_seconds
        _say(count=sum(self._counts), seconds=seconds, cpu_seconds=cpu_seconds)


Call = Callable[[str, Sequence[Any]], Any]
"""Calls the method with a name, with a deadline."""


async def call_in_tasks(
    loop: Loop, classes: Classes, call: Call, workloads: Mapping[str, Workload] = WORKLOADS
) -> None:
    """Make the calls that each line of input asks for, with a task for each call in flight."""

    async def caller() -> None:
        for number in turn.numbers():
            turn.verify(await call(turn.method, turn.workload.request(classes, number)), number)

    _say()
    while line := await loop.in_thread(sys.stdin.readline):
        turn = _Turn(line, workloads)
        await loop.together([caller] * turn.in_flight)
        turn.report()


def call_in_threads(classes: Classes, call: Call, workloads: Mapping[str, Workload] = WORKLOADS) -> None:
    """Do the same with threads."""

    def caller(_: int) -> None:
        for number in turn.numbers():
            turn.verify(call(turn.method, turn.workload.request(classes, number)), number)

    _say()
    with ThreadPoolExecutor(64) as threads:
        for line in sys.stdin:
            turn = _Turn(line, workloads)
            list(threads.map(caller, range(turn.in_flight)))
            turn.report()
