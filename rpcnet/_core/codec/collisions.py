"""Protects against hash flooding: keys that a peer has chosen so that filling a dict or a set takes quadratic time.

Python randomizes only the hashes of strings. A peer can choose the hashes of numbers, and of objects that hash like
them. Counting equal hashes is not enough either, because keys with different hashes can collide too: small integers can
be chosen so that each probes the buckets of all earlier ones.

So before the real container is filled, this file simulates it. It places the hashes in a table as CPython would, and
counts the *steps*: how often a key finds its bucket taken. The simulation stops as soon as there are too many.

The rules of this file:

* :func:`check_keys` and :func:`check_elements` follow the growth of CPython's dicts and sets, because keys may collide
  at one size of the table only.
* cbor2 fills the dicts of a message itself, so :func:`check_maps` must find their keys in the raw bytes.
* The native codec counts in the same way, in ``engine/src/codec/keys.rs``.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Iterator, Sequence

import cbor2
import msgspec

from .bulky import paced

MAX_COLLISIONS = 256
"""How many keys of a container may have the same hash; each is compared with all the others."""
STEPS_PER_KEY = 32
"""How many steps a key may take, on average.

In a table with more than 65,536 buckets, the allowance grows with the square root of the size. That is needed for
harmless keys that are multiples of a power of two: 100,000 of these take up to 28 steps each, and 1,400,000 up to 132.
"""

_SPARE_STEPS = MAX_COLLISIONS**2 // 2
"""Steps that a container may take in addition. They are enough for ``MAX_COLLISIONS`` keys with the same hash."""
_SET_WINDOW = 10
"""How many neighbouring buckets a set tries in one step."""
_LARGE_SET = 50_000
"""A set with more elements grows less at a time."""

_BYTES, _TEXT, _ARRAY, _MAP, _TAG = range(2, 7)
"""Major types of CBOR (RFC 8949, 3.1). The types 0 and 1 are positive and negative integers."""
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
    size = 2 * MAX_COLLISIONS  # In smaller tables, even the worst keys take little time.
    count = 0
    # A dict doubles its table when two thirds are used, and then inserts its keys again in their order. So for each
    # size, fill a new table with as many of the first keys as it holds. All sizes share one budget of steps.
    while count < len(hashes):
        count = size * 2 // 3
        table.refill(size, itertools.islice(hashes, count))
        size *= 2


def check_elements(hashes: Sequence[int]) -> None:
    """Raise :class:`Colliding` if a set would take too many steps for elements with these hashes."""
    table = _Table(window=_SET_WINDOW)
    count = 0  # how many elements have been placed
    table.refill(8, ())  # An empty set has eight buckets.
    # A set grows when three fifths of its buckets are used, rounded up. It then inserts its elements in the order of
    # their old buckets, into a table for four times as many elements, or twice as many if it is large.
    while (full := math.ceil((len(table.buckets) - 1) * 3 / 5)) <= len(hashes):
        table.place(hashes[count:full])
        count = full
        size = 1 << (count * (2 if count > _LARGE_SET else 4)).bit_length()
        # Python evaluates `table.buckets` when it creates the generator, before `refill` replaces that list. So the
        # generator reads the old buckets.
        table.refill(size, (bucket for bucket in table.buckets if bucket is not None))
    table.place(hashes[count:])


class _Table(msgspec.Struct, eq=False):
    """A hash table that is probed like those in CPython's ``dictobject.c`` and ``setobject.c``."""

    window: int
    """How many neighbouring buckets are tried before the next step. It is 1 for a dict."""
    buckets: list[int | None] = msgspec.field(default_factory=list)
    steps_left: int = _SPARE_STEPS

    def refill(self, size: int, hashes: Iterable[int]) -> None:
        """Replace the buckets by a table of this size, and insert the hashes."""
        self.buckets = [None] * size
        self.place(hashes)

    def place(self, hashes: Iterable[int]) -> None:
        """Insert hashes, or raise :class:`Colliding` if they use up the allowed steps."""
        buckets = self.buckets
        window = self.window
        left = self.steps_left
        mask = len(buckets) - 1
        allowed = max(STEPS_PER_KEY, math.isqrt(len(buckets)) // 8)
        # Each key adds its allowance to a common budget, and each collision takes one step from the budget. `paced`
        # only lets other threads run during a long loop.
        for key_hash in paced(hashes):
            left += allowed
            at = key_hash & mask
            perturb = key_hash % (1 << 64)  # the hash as an unsigned number; the name is CPython's
            while buckets[at] is not None:
                # A set first looks for a free bucket among the neighbours, which does not count as a step.
                if window > 1 and at + window <= len(buckets) and None in buckets[at : at + window]:
                    at = buckets.index(None, at)
                    break
                # This is CPython's formula for the next bucket.
                perturb >>= 5
                at = (at * 5 + perturb + 1) & mask
                left -= 1
                if left < 0:
                    raise Colliding
            buckets[at] = key_hash
        self.steps_left = left


# --- messages that have not been decoded yet


def check_maps(data: bytes, max_depth: int) -> None:
    """Check the keys of the long maps in one CBOR item. Invalid data ends the check, and is left to the decoder.

    The keys of a map are hashed while its bytes go by, and :func:`check_keys` gets the hashes when the map ends.

    Raises:
        ValueError: the keys of such a map collide too often, or one of them is a container.
    """
    left = 1  # how many items the innermost container still has; a map counts keys and values
    keys: list[int] | None = None  # the hashes of its keys, if it is a long map
    outer: list[tuple[int, list[int] | None]] = []  # `left` and `keys` for each enclosing container
    for start, end, tag, major, argument in paced(_heads(data)):
        if major == _TAG:
            continue  # A tag is not an item of its own. `_heads` yields it again as the `tag` of the next item.
        is_key = left % 2 == 0  # In a map, keys and values alternate, and `left` starts at an even number.
        if keys is not None and is_key:
            keys.append(_key_hash(data[start:end], start, tag, major, argument))
        left -= 1
        if major in (_ARRAY, _MAP):
            outer.append((left, keys))
            left = argument * 2 if major == _MAP else argument
            keys = [] if major == _MAP and argument > MAX_COLLISIONS else None
        while not left and outer:  # A container is complete.
            if keys:
                check_keys(keys)
            left, keys = outer.pop()
        if not left or len(outer) > max_depth:
            break  # The item has ended, or is nested too deeply, which the decoder refuses.
    # If the data ends early, the decoder still fills the unfinished maps before it finds the error.
    for _, unfinished in (*outer, (left, keys)):
        check_keys(unfinished or ())


def _heads(data: bytes) -> Iterator[tuple[int, int, int | None, int, int]]:
    """Yield ``(start, end, preceding tag, major type, argument)`` for each scalar, tag and head of a container.

    In CBOR, each item begins with a *head*. It has the item's *major type* and one number, the *argument*, which is the
    value of an integer, the length of a string, or the number of entries of a container.
    """
    at = 0
    size = len(data)
    tag = None
    while at < size:
        start = at
        major, argument = divmod(data[at], 32)
        at += 1
        if argument > 27:  # an indefinite length, or a reserved value
            return
        if argument >= 24:  # The real argument follows, in 1, 2, 4 or 8 bytes.
            length = 1 << (argument - 24)
            argument = int.from_bytes(data[at : at + length])
            at += length
        if major in (_BYTES, _TEXT):
            at += argument
        if at <= size:  # Otherwise the data ends inside this item.
            yield start, at, tag, major, argument
        tag = argument if major == _TAG else None


def _key_hash(item: bytes, start: int, tag: int | None, major: int, argument: int) -> int:
    """Return the hash that a key will have, given its bytes and what :func:`_heads` yields for it."""
    if major < _BYTES:  # an integer; major type 1 stands for `-1 - argument`
        return hash(~argument if major else argument)
    if major in (_ARRAY, _MAP):
        raise ValueError("the key of a map must be a scalar")
    if major == _BYTES and tag in (_POSITIVE, _NEGATIVE):
        number = int.from_bytes(item[len(item) - argument :])  # the bytes after the head
        return hash(number if tag == _POSITIVE else ~number)
    # The hash of a string is random anyway, so the hash of its undecoded bytes serves as well.
    key = item if major in (_BYTES, _TEXT) else cbor2.loads(item)
    is_nan = isinstance(key, float) and math.isnan(key)
    # Python hashes a NaN by its address, so NaNs do not collide. The key's position stands in for that address.
    return hash(str(start) if is_nan else key)
