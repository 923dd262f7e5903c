"""The kinds of values. Each value is made from one number, so its receiver can tell whose it is, and if it is whole."""

import dataclasses
import functools
import importlib
import os
import threading
from collections.abc import Callable
from typing import Any

import numpy as np
import pydantic
from google.protobuf import json_format
from numpy.typing import NDArray

import rpcnet
from _protobuf import store
from rpcnet._types.custom_types import library_type

from . import memory

JUNK = 7
"""The number with which objects are overwritten."""
MARKERS = "".join(f"<array {index}>" for index in range(25_000))
"""Text that an encoder might take for its own placeholders."""


@dataclasses.dataclass
class Order:
    number: int
    parts: dict[str, int]


@dataclasses.dataclass
class Embedding:
    vector: NDArray[np.int64]
    label: str


@dataclasses.dataclass
class Trial:
    number: int
    data: NDArray[np.int64]
    """The same for all calls of a group, so that it is sent once."""


@dataclasses.dataclass
class Parcel:
    product: store.Product
    label: str


class Signal(pydantic.BaseModel, extra="allow"):
    """Has extra fields, and one that pydantic converts."""

    number: int
    peaks: dict[str, complex]


class Money:
    def __init__(self, cents):
        self.cents = cents


rpcnet.register_type(Money, sent_as=int, encode=lambda money: money.cents, decode=Money)


@dataclasses.dataclass(frozen=True)
class Trap:
    """An element of a set that only its sender can hash, so the set cannot be decoded."""

    pid: int

    def __hash__(self):
        if self.pid != os.getpid():
            raise ZeroDivisionError("a trap")
        return self.pid


@dataclasses.dataclass(frozen=True)
class Value:
    annotation: object
    make: Callable[[int], object]
    """Returns a new object, in which the first integer is the number."""
    is_heavy: bool = False
    """Whether it takes so long to send that cases make fewer calls."""

    def data(self, number):
        """Return the value as JSON has it."""
        return as_data(self.make(number))

    def read(self, value):
        """Return the number of a value or of its data; None if it is damaged."""
        number = data = as_data(value)
        while isinstance(number, dict | list) and number:
            number = next(iter(number.values() if isinstance(number, dict) else number))
        return number if isinstance(number, int) and data == self.data(number) else None

    def reused(self, number, slot=0):
        """Return the value in an object that this thread uses again and again."""
        key = (threading.get_ident(), self.make, slot)
        value = memory.reused[key] = _overwrite(memory.reused.get(key), self.make(number))
        return memory.watch(value)

    def spoil(self, value):
        """Overwrite an object, as its owner may."""
        _overwrite(value, self.make(JUNK))


def _small(number):
    return np.arange(number, number + 5, dtype=np.int64)


def _large(number):
    """Return more than 1 MiB, which is not copied. With this shape it is not aligned in its message, and gets moved."""
    return np.arange(number, number + 132_000, dtype=np.int64).reshape(132, 1000)


def _product(number):
    return store.Product(id=number, price=store.Money(units=number), stock={"here": 1, "there": 2})


class _Values(dict):
    """Adds "frame" on demand: pandas is optional, and importing it in every process would take too long."""

    def __missing__(self, name):
        return {"frame": _frame}[name]()


@functools.cache
def _frame():
    cls = importlib.import_module("pandas").DataFrame
    value = Value(cls, lambda number: cls({"number": _small(number), "text": str(number)}))
    library_type("pandas.DataFrame").encode(value.make(0))  # both import more, which no Ctrl-C should interrupt
    value.data(0)
    return value


def _is_frame(value):
    return type(value).__name__ == "DataFrame"


VALUES = _Values()
VALUES |= {
    "number": Value(int, lambda number: number),
    "plain": Value(Order, lambda number: Order(number, {"next": number + 1})),
    "any": Value(Any, lambda number: {"number": number, "more": [number + 0.5, str(number), None]}),
    "small_array": Value(NDArray[np.int64], _small),
    "large_array": Value(NDArray[np.int64], _large, is_heavy=True),
    "small_in_object": Value(Embedding, lambda number: Embedding(_small(number), str(number))),
    "large_in_object": Value(Embedding, lambda number: Embedding(_large(number), MARKERS), is_heavy=True),
    "shared": Value(
        Trial, lambda number: Trial(number, _large(-1 if number == JUNK else number // 1000)), is_heavy=True
    ),
    "many_objects": Value(list[int], lambda number: list(range(number, number + 100_001)), is_heavy=True),
    "open_model": Value(Signal, lambda number: Signal(number=number, peaks={"a": number * 1j}, later={"a": [number]})),
    "registered": Value(Money, Money),
    "message": Value(store.Product, _product),
    "message_in_object": Value(Parcel, lambda number: Parcel(_product(number), str(number))),
}


def as_data(value):
    if isinstance(value, dict) and "pandas" in value:  # what the middleware of a node sees for a worker process
        value = library_type("pandas.DataFrame").decode(value)
    if isinstance(value, bytes):  # as above
        value = store.Product.FromString(value)
    if isinstance(value, store.Product):
        return json_format.MessageToDict(value)
    if _is_frame(value):
        value = value.to_dict("split")
    if isinstance(value, dict) and "columns" in value:
        return {"data": value["data"]} | value
    if isinstance(value, np.ndarray):
        return value.tolist()
    if isinstance(value, Money):
        return value.cents
    if isinstance(value, Signal):
        return value.model_dump(mode="json")
    if dataclasses.is_dataclass(value):
        value = vars(value)
    if isinstance(value, dict):
        return {name: as_data(part) for name, part in value.items()}
    return value


def _overwrite(old, new):
    """Return `old` with the content of `new`, or `new` if `old` cannot be changed."""
    if isinstance(old, np.ndarray | list):
        old[:] = new
    elif _is_frame(old):
        old.iloc[:, 0], old.iloc[:, 1] = new.iloc[:, 0], new.iloc[:, 1]
    elif isinstance(old, dict):
        old.update({name: _overwrite(old[name], part) for name, part in new.items()})
    elif isinstance(old, store.Product):
        old.CopyFrom(new)
    elif isinstance(old, Signal):
        _overwrite(vars(old), vars(new))
        _overwrite(old.model_extra, new.model_extra)
    elif hasattr(old, "__dict__"):
        _overwrite(vars(old), vars(new))
    else:
        return new
    return old
