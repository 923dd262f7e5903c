"""Sends the time zones of datetimes, such as ``Europe/Paris``, in a *trailer*: a second CBOR item after the message.

A datetime is always sent as ISO 8601 text, which has an offset but no zone. Readers that know nothing about zones
ignore the bytes after the first item. So a message is the same for every peer, and can be encoded before the peer is
known. The trailer says which text strings of the message are datetimes with a zone::

    message    {"title": "lunch", "at": "2030-01-02T12:00:00+01:00"}
    trailer    [[["Europe/Paris", 0]], [3, 0], "$rpcnet.zones"]        skip 3 strings; the next one has zone 0

The rules of this file:

* The trailer is ``[zones, steps, "$rpcnet.zones"]``. A zone is ``[key, fold]``: its name, and the datetime's ``fold``,
  which tells the two occurrences of an hour apart when clocks go back.
* ``steps`` has two numbers for each datetime with a zone: how many text strings lie between the previous such datetime
  and this one, and the index of its zone.
* All text strings count, including the keys of maps, except those inside a CBOR tag. So the reader needs no annotation
  to count them, and finds the right strings even if its contract has other fields.
* A second item of another form is ignored, like any other bytes there.
* Between a value and its CBOR, the codec uses *packed data*: plain lists, dicts and scalars. There, such a datetime is
  a :class:`ZonedText`. A receiver whose annotation is ``str`` gets a plain ``str``.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Collection, Iterable, Iterator
from contextvars import ContextVar
from typing import Any

import cbor2

from rpcnet._types.time_zones import Zone, key_of

from .bulky import paced
from .cbor import Encoded, Trailer

_NAME = "$rpcnet.zones"
_LONG = 5000
"""Loops over more values than this let other threads run; see ``paced`` in ``bulky.py``."""
_NO_TEXT = frozenset({type(None), bool, int, float, bytes})
_NO_STEP = (-1, ("", 0))
"""Takes the place of a step after the last one, so that no further string gets a zone; see :class:`_Marker`."""


class ZonedText(str):
    """The text of a datetime, with its zone."""

    __slots__ = ("zone",)
    zone: Zone

    def __getstate__(self) -> None:
        """Report no attributes, so that ``Any`` accepts it as a ``str``."""


_latest: ContextVar[ZonedText | None] = ContextVar("rpcnet latest datetime with a zone", default=None)
latest_zoned = _latest.get
"""Returns the ``ZonedText`` that this thread has packed last.

If the result has changed after a message was packed, the message has zones. Other messages need not be searched.
"""


def datetime_text(value: dt.datetime) -> str:
    """Return the text of a datetime, as a :class:`ZonedText` if the receiver can find its zone by a key."""
    zone = value.tzinfo
    key = None if zone is None or zone is dt.UTC else key_of(zone)
    if key is None:
        return value.isoformat()
    text = ZonedText(value.isoformat())
    text.zone = (key, value.fold)
    _latest.set(text)
    return text


def _each(values: Collection[Any]) -> Iterable[Any]:
    """Return some values for a loop, which lets other threads run if they are many."""
    return values if len(values) <= _LONG else paced(values)


def with_zones(body: bytes, packed: Any) -> bytes:
    """Return an encoded message with the trailer for the zones in its packed data, if there are any."""
    zones: dict[Zone, int] = {}
    steps: list[int] = []

    def add(text: ZonedText, skipped: int) -> int:
        """Add the step for a datetime. Return 0, because the count of skipped strings starts again after a step."""
        steps.extend((skipped, zones.setdefault(text.zone, len(zones))))
        return 0

    def search(container: Any, skipped: int) -> int:
        """Add the steps for a container. Takes and returns the number of strings since the last one with a zone."""
        pairs = container.items() if isinstance(container, dict) else enumerate(container)
        for key, value in pairs if len(container) <= _LONG else paced(pairs):
            if isinstance(key, str):
                skipped = add(key, skipped) if type(key) is ZonedText else skipped + 1
            if type(value) in _NO_TEXT:
                continue
            if isinstance(value, str):
                skipped = add(value, skipped) if type(value) is ZonedText else skipped + 1
            elif isinstance(value, (list, dict, tuple)):
                skipped = search(value, skipped)
            elif type(value) is Encoded:  # This part is CBOR already. It has no zones, but its strings count.
                skipped = search([cbor2.loads(value.data)], skipped)
        return skipped

    search([packed], 0)
    return body + cbor2.dumps([list(zones), steps, _NAME]) if steps else body


class _Marker:
    """Applies the steps of a trailer: replaces the text of each datetime with a zone by a :class:`ZonedText`, in place.

    Each string lowers ``_left`` by one. The string that lowers it to exactly -1 gets the zone of the current step::

        step          `_left` at first    after each string
        skip 2        2                   1, 0, -1: the third string gets the zone, and the next step begins
        `_NO_STEP`    -1                  -2, -3, ...: no string gets a zone
    """

    def __init__(self, steps: Iterator[tuple[int, Zone]]) -> None:
        self._steps = steps
        self._left, self._zone = next(steps, _NO_STEP)
        """How many strings are still to be skipped, and the zone of the string after them."""

    def _zoned(self, value: str) -> ZonedText:
        """Give a string the zone of the current step, and move on to the next step."""
        text = ZonedText(value)
        text.zone = self._zone
        self._left, self._zone = next(self._steps, _NO_STEP)
        return text

    def mark(self, container: Any) -> None:
        """Count down through the strings of a container at every depth, and give zones to the strings of the steps."""
        new_keys = {}
        pairs = container.items() if type(container) is dict else enumerate(container)
        for key, value in pairs if len(container) <= _LONG else paced(pairs):
            if type(key) is str:
                self._left -= 1
                if self._left == -1:
                    new_keys[key] = self._zoned(key)
            kind = type(value)
            if kind is str:
                self._left -= 1
                if self._left == -1:
                    container[key] = self._zoned(value)
            elif kind is list or kind is dict:
                self.mark(value)
        if new_keys:
            items = [(new_keys.get(key, key), value) for key, value in _each(container.items())]
            container.clear()  # An assignment would keep the old key, which is equal.
            container.update(_each(items))


def _is_zone(zone: Any) -> bool:
    return type(zone) is list and list(map(type, zone)) == [str, int] and zone[1] in (0, 1)


def _marked(value: Any, trailer: Any) -> Any:
    """Return the first item of a message with the zones from its trailer; unchanged if the trailer is invalid."""
    match trailer:
        case [list() as listed, list() as steps, name] if name == _NAME and len(steps) % 2 == 0:
            skips = steps[::2]
            indexes = steps[1::2]
            are_counts = {int}.issuperset(map(type, _each(steps))) and min(_each(steps), default=0) >= 0
            if are_counts and all(map(_is_zone, _each(listed))) and max(_each(indexes), default=0) < len(listed):
                zones = [(key, fold) for key, fold in _each(listed)]
                whole = [value]  # The value itself may be the string to replace.
                _Marker(zip(skips, map(zones.__getitem__, indexes), strict=True)).mark(whole)
                return whole[0]
    return value


ZONES = Trailer(cbor2.dumps(_NAME), _marked)
"""Tells the reader in ``cbor.py`` how to recognize the trailer, and how to apply it."""
