"""The time zones of the datetimes in a message, which follow it as a second CBOR item.

The rules of this file:

* A datetime is always sent as ISO 8601 with its offset. Readers that know no zones ignore the bytes after the first
  item, so a message is the same for every peer, and can be encoded before the peer is known.
* The second item is ``[zones, steps, "$rpcnet.zones"]``. A zone is ``[key, fold]``. ``steps`` has two numbers for each
  datetime with a zone: how many text strings lie between the previous one and it, and the index of its zone.
* All text strings count, map keys too, except those inside a tag. So the reader needs no annotation to count them, and
  finds the right ones even if its contract has other fields.
* A second item of another form is ignored, like any other bytes there.
* In packed data, such a datetime is a :class:`ZonedText`. Whatever reads it as text gets a plain ``str``.
"""

from __future__ import annotations

import datetime as dt
import itertools
from collections.abc import Collection, Iterable, Iterator
from contextvars import ContextVar
from typing import Any

import cbor2

from rpcnet._core.bulky import paced
from rpcnet._core.cbor import Trailer
from rpcnet._services.time_zones import Zone, key_of

_NAME = "$rpcnet.zones"
_LONG = 5000
"""Loops over more values than this are paced."""
_NO_TEXT = frozenset({type(None), bool, int, float, bytes})
_NO_STEP = (-1, ("", 0))
_flatten = itertools.chain.from_iterable


class ZonedText(str):
    """The text of a datetime, with its zone."""

    __slots__ = ("zone",)
    zone: Zone

    def __getstate__(self) -> None:
        """Report no attributes, so that ``Any`` accepts it as a ``str``."""


_latest: ContextVar[ZonedText | None] = ContextVar("rpcnet latest datetime with a zone", default=None)
latest_zoned = _latest.get
"""Returns another object after this thread has packed a datetime with a zone. Only then is a message searched."""


def datetime_text(value: dt.datetime) -> str:
    """Pack a datetime."""
    if (zone := value.tzinfo) is None or zone is dt.UTC or (key := key_of(zone)) is None:
        return value.isoformat()
    text = ZonedText(value.isoformat())
    text.zone = (key, value.fold)
    _latest.set(text)
    return text


def _each(values: Collection[Any]) -> Iterable[Any]:
    return values if len(values) <= _LONG else paced(values)


def with_zones(body: bytes, packed: Any) -> bytes:
    """Append the zones in packed data to its encoding."""
    zones: dict[Zone, int] = {}
    steps: list[int] = []
    _find((packed,), 0, zones, steps)
    return body + cbor2.dumps([list(zones), steps, _NAME]) if steps else body


def _find(values: Iterable[Any], skipped: int, zones: dict[Zone, int], steps: list[int]) -> int:
    """Add the zones in packed values, and return how many other text strings have followed the last one."""
    for value in values:
        kind = type(value)
        if kind is str:
            skipped += 1
        elif kind is ZonedText:
            steps += skipped, zones.setdefault(value.zone, len(zones))
            skipped = 0
        elif kind in _NO_TEXT:
            continue
        elif isinstance(value, dict):
            skipped = _find(_flatten(_each(value.items())), skipped, zones, steps)
        elif isinstance(value, (list, tuple)):
            skipped = _find(_each(value), skipped, zones, steps)
        elif isinstance(value, str):
            skipped += 1
    return skipped


class _Marker:
    """Replaces the text strings that the steps lead to, in place."""

    def __init__(self, steps: Iterator[tuple[int, Zone]]) -> None:
        self._steps = steps
        self._left, self._zone = next(steps, _NO_STEP)

    def mark_list(self, values: list[Any]) -> bool:
        """Return whether an element was replaced."""
        has_changed = False
        for index, value in enumerate(_each(values)):
            kind = type(value)
            if kind is str:
                if self._left:
                    self._left -= 1
                    continue
                text = values[index] = ZonedText(value)
                text.zone, has_changed = self._zone, True
                self._left, self._zone = next(self._steps, _NO_STEP)
            elif kind is list:
                self.mark_list(value)
            elif kind is dict:
                items = list(_flatten(_each(value.items())))
                if self.mark_list(items):
                    value.clear()  # an existing key would not be replaced
                    value.update(zip(_each(items[::2]), items[1::2], strict=True))
        return has_changed


def _is_zone(zone: Any) -> bool:
    return type(zone) is list and list(map(type, zone)) == [str, int] and zone[1] in (0, 1)


def _marked(value: Any, trailer: Any) -> Any:
    """Return the first item of a message with the zones from the second."""
    match trailer:
        case [list() as listed, list() as steps, name] if name == _NAME and len(steps) % 2 == 0:
            are_counts = all(type(number) is int and number >= 0 for number in _each(steps))
            if are_counts and all(map(_is_zone, _each(listed))) and max(_each(steps[1::2]), default=0) < len(listed):
                zones = [(key, fold) for key, fold in _each(listed)]
                whole = [value]
                _Marker(zip(steps[::2], map(zones.__getitem__, steps[1::2]), strict=True)).mark_list(whole)
                return whole[0]
    return value


ZONES = Trailer(cbor2.dumps(_NAME), _marked)
