"""Results are sent from their own memory exactly if nothing else can change it."""

from __future__ import annotations

import array
import mmap
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

import attrs
import pytest
from _contracts import codec

from rpcnet._core.codec import ownership
from rpcnet._core.codec.typed_arrays import LongBody, Parts

np = pytest.importorskip("numpy")
COUNT = 300_000
KEPT: list[Any] = []
"""What the handlers of these tests still refer to."""


@attrs.frozen
class Frame:
    pixels: np.ndarray
    name: str = "frame"


class Pair(NamedTuple):
    left: np.ndarray
    right: np.ndarray


def numbers() -> Any:
    return np.arange(COUNT)


def keep(value: Any) -> Any:
    KEPT.append(value)
    return value


def refer_weakly(value: Any) -> Any:
    KEPT.append(weakref.ref(value))
    return value


OWNED: dict[str, tuple[Any, Callable[[], Any]]] = {
    "an array": (np.ndarray, numbers),
    "a part of an array": (np.ndarray, lambda: numbers()[10:]),
    "an array by column": (np.ndarray, lambda: numbers().reshape(3, -1).T),
    "every second element": (np.ndarray, lambda: np.arange(2 * COUNT)[::2]),
    "an array of bytes": (np.ndarray, lambda: np.frombuffer(bytes(8 * COUNT))),
    "an array in a bytearray": (np.ndarray, lambda: np.frombuffer(bytearray(8 * COUNT))),
    "a plain array": (array.array, lambda: array.array("d", bytes(8 * COUNT))),
    "a bytearray": (bytearray, lambda: bytearray(8 * COUNT)),
    "a memoryview": (memoryview, lambda: memoryview(bytearray(8 * COUNT))[10:]),
    "an array in a class": (Frame, lambda: Frame(numbers())),
    "arrays in a list": (list[Pair], lambda: [Pair(numbers(), numbers())]),
    "an array twice": (list[np.ndarray], lambda: [numbers()] * 2),
    "plain data": (Any, lambda: {"pixels": [numbers()]}),
}
SHARED: dict[str, tuple[Any, Callable[[], Any]]] = {
    "an array": (np.ndarray, lambda: keep(numbers())),
    "a part of an array": (np.ndarray, lambda: keep(numbers())[10:]),
    "an array in a bytearray": (np.ndarray, lambda: np.frombuffer(keep(bytearray(8 * COUNT)))),
    "an array with a weak reference": (np.ndarray, lambda: refer_weakly(numbers())),
    "an array in a file": (np.ndarray, lambda: np.frombuffer(mmap.mmap(-1, 8 * COUNT))),
    "a bytearray": (bytearray, lambda: keep(bytearray(8 * COUNT))),
    "a memoryview": (memoryview, lambda: keep(memoryview(bytearray(8 * COUNT)))[10:]),
    "an array in a class": (Frame, lambda: Frame(keep(numbers()))),
    "a class with an array": (Frame, lambda: keep(Frame(numbers()))),
    "a class with a weak reference": (Frame, lambda: refer_weakly(Frame(numbers()))),
    "arrays in a list": (list[Pair], lambda: [keep(Pair(numbers(), numbers()))]),
    "plain data": (Any, lambda: {"pixels": keep([numbers()])}),
}


def memory_of(body: Any) -> list[type]:
    """Return the types of the long pieces of memory from which a message is sent."""
    assert type(body) is Parts
    return [type(part) for part in body._parts if len(part) > COUNT]


def sent_memory(kind: Any, make: Callable[[], Any]) -> list[type]:
    """Encode a result, and return from what memory it is sent."""
    KEPT.clear()
    return memory_of(codec(result=kind, max_bytes=1 << 24).encode_own_result([make()]))


@pytest.mark.parametrize("name", OWNED)
def test_a_result_to_which_nothing_else_refers_is_not_copied(name: str) -> None:
    assert set(sent_memory(*OWNED[name])) == {memoryview}


@pytest.mark.parametrize("name", SHARED)
def test_a_result_that_can_still_be_changed_is_copied(name: str) -> None:
    assert set(sent_memory(*SHARED[name])) == {bytes}


def test_only_the_shared_part_of_a_result_is_copied() -> None:
    assert sent_memory(Pair, lambda: Pair(numbers(), keep(numbers()))) == [memoryview, bytes]


def test_an_argument_that_a_handler_returns_is_not_copied_again() -> None:
    one = codec(np.ndarray, result=np.ndarray, max_bytes=1 << 24)
    body = LongBody(bytes(one.encode_arguments((numbers(),), {})))
    result = one.decode_arguments(body)
    del body
    assert memory_of(one.encode_own_result(result)) == [memoryview]


@attrs.define(weakref_slot=False)
class Lease:
    """Gives its pixels back for others to use."""

    pixels: np.ndarray

    def __del__(self) -> None:
        KEPT.append(self.pixels)


def test_a_result_is_kept_until_it_has_been_sent() -> None:
    KEPT.clear()
    body = codec(result=Lease, max_bytes=1 << 24).encode_own_result([Lease(numbers())])
    assert memory_of(body) == [memoryview]
    assert not KEPT
    del body
    assert len(KEPT) == 1


def test_a_short_result_is_copied() -> None:
    assert type(codec(result=np.ndarray).encode_own_result([np.zeros(10)])) is bytes


def test_without_exact_counts_of_references_every_result_is_copied(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ownership, "COUNTS_ARE_EXACT", False)
    assert sent_memory(np.ndarray, numbers) == [bytes]
