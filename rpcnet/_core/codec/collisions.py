"""Finds keys that a peer has chosen so that filling a dict or a set with them takes quadratic time.

The rules of this file:

* Only the hashes of strings are random. Those of numbers, and of objects that hash like them, can be chosen.
* Keys need not have the same hash to collide: small integers can be made to follow each other through a whole table.
  So the hashes are placed as CPython would place them, and the steps are counted, before the real table is filled.
* The native codec counts in the same way, in ``engine/src/codec/keys.rs``.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Iterator, Sequence

import attrs
import cbor2

from .bulky import paced

MAX_COLLISIONS = 256
"""How many keys of a container may have the same hash; each is compared with all the others."""
STEPS_PER_KEY = 32
"""How often a key may find its place taken, on average.

Beyond 65,536 slots it grows with their square root, as it does for ordinary keys that are multiples of a power of two:
100,000 of these take up to 28 steps each, and 1,400,000 up to 132.
"""

_SPARE_STEPS = MAX_COLLISIONS**2 // 2
_SET_WINDOW = 10
"""How many neighbouring slots a set tries in one step."""
_LARGE_SET = 50_000
"""A set with more elements grows less at a time."""

_BYTES, _TEXT, _ARRAY, _MAP, _TAG = range(2, 7)
_POSITIVE = 2
_NEGATIVE = 3
"""The tags of integers beyond 64 bits."""


class Colliding(ValueError):
    """The keys of a dict, or the elements of a set, collide too often."""

    def __init__(self) -> None:
        super().__init__("the hashes of its keys or elements collide too often")


def check_keys(hashes: Sequence[int]) -> None:
    """Raise :class:`Colliding` if a dict would take too many steps for keys with these hashes."""
    table = _Table(window=1)
    size = 2 * MAX_COLLISIONS
    count = 0
    while count < len(hashes):
        count = size * 2 // 3
        table.refill(size, itertools.islice(hashes, count))
        size *= 2


def check_elements(hashes: Sequence[int]) -> None:
    """Raise :class:`Colliding` if a set would take too many steps for elements with these hashes."""
    table = _Table(window=_SET_WINDOW)
    count = 0
    table.refill(8, ())
    while (full := -(-(len(table.slots) - 1) * 3 // 5)) <= len(hashes):
        table.place(hashes[count:full])
        count = full
        size = 1 << (count * (2 if count > _LARGE_SET else 4)).bit_length()
        table.refill(size, (one for one in table.slots if one is not None))
    table.place(hashes[count:])


@attrs.define(eq=False)
class _Table:
    """A hash table that is probed like those in CPython's ``dictobject.c`` and ``setobject.c``."""

    window: int
    slots: list[int | None] = attrs.Factory(list)
    steps_left: int = _SPARE_STEPS

    def refill(self, size: int, hashes: Iterable[int]) -> None:
        self.slots = [None] * size
        self.place(hashes)

    def place(self, hashes: Iterable[int]) -> None:
        slots, window, left = self.slots, self.window, self.steps_left
        mask = len(slots) - 1
        allowed = max(STEPS_PER_KEY, math.isqrt(len(slots)) // 8)
        for one in paced(hashes):
            left += allowed
            at = one & mask
            rest = one % (1 << 64)
            while slots[at] is not None:
                if window > 1 and at + window <= len(slots) and None in slots[at : at + window]:
                    at = slots.index(None, at)
                    break
                rest >>= 5
                at, left = (at * 5 + rest + 1) & mask, left - 1
                if left < 0:
                    raise Colliding
            slots[at] = one
        self.steps_left = left


# --- messages that have not been decoded yet


def check_maps(data: bytes, max_depth: int) -> None:
    """Check the keys of the long maps in one CBOR item, up to its first error, which is left to the decoder.

    Raises:
        ValueError: the keys of such a map collide too often, or one of them is a container.
    """
    left = 1  # the items to come in the innermost container
    keys: list[int] | None = None  # the hashes of its keys, if it is a long map
    outer: list[tuple[int, list[int] | None]] = []
    for start, end, tag, major, argument in paced(_heads(data)):
        if major == _TAG:
            continue
        if keys is not None and not left % 2:
            keys.append(_key_hash(data[start:end], start, tag, major, argument))
        left -= 1
        if major in (_ARRAY, _MAP):
            outer.append((left, keys))
            left = argument * 2 if major == _MAP else argument
            keys = [] if major == _MAP and argument > MAX_COLLISIONS else None
        while not left and outer:
            if keys:
                check_keys(keys)
            left, keys = outer.pop()
        if not left or len(outer) > max_depth:
            break
    for _, unfinished in (*outer, (left, keys)):  # the decoder fills these before it finds the error
        check_keys(unfinished or ())


def _heads(data: bytes) -> Iterator[tuple[int, int, int | None, int, int]]:
    """Yield the start, end, preceding tag, major type and argument of each scalar, tag and head of a container."""
    at = 0
    size = len(data)
    tag = None
    while at < size:
        start = at
        major, argument = divmod(data[at], 32)
        at += 1
        if argument > 27:
            return
        if argument >= 24:
            length = 1 << (argument - 24)
            argument, at = int.from_bytes(data[at : at + length]), at + length
        if major in (_BYTES, _TEXT):
            at += argument
        if at <= size:
            yield start, at, tag, major, argument
        tag = argument if major == _TAG else None


def _key_hash(item: bytes, start: int, tag: int | None, major: int, argument: int) -> int:
    if major < _BYTES:
        return hash(~argument if major else argument)
    if major in (_ARRAY, _MAP):
        raise ValueError("the key of a map must be a scalar")
    if major == _BYTES and tag in (_POSITIVE, _NEGATIVE):
        number = int.from_bytes(item[len(item) - argument :])
        return hash(number if tag == _POSITIVE else ~number)
    key = item if major in (_BYTES, _TEXT) else cbor2.loads(item)
    is_nan = isinstance(key, float) and math.isnan(key)
    return hash(str(start) if is_nan else key)  # the hash of a NaN is its address, so each has another one
