"""The native codec, as ``values.py`` uses it. It is part of the engine, which the layers above load and pass in.

The rules of this file:

* The Python codec is the reference. The native codec gives the same bytes and values, or declines by returning
  ``NotImplemented``; the Python codec then converts the whole message, and reports any error.
* So the native codec declines whatever is invalid or near a limit, and whatever is unusual: subclasses, classes with
  code of their own, arrays and buffers, integers beyond 64 bits, and fields that are unknown or in another order.
* It treats bulky values as the Python codec does, and calls ``checkpoint`` at intervals; see ``bulky.py``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

import attrs

from rpcnet._core.bulky import BULKY_BYTES, BULKY_PART_BYTES, Bulky, checkpoint, has_more_values, is_bulky
from rpcnet._core.collisions import MAX_COLLISIONS, STEPS_PER_KEY
from rpcnet._core.typed_arrays import LONG_STRING, LongBody, Parts, ReceivedParts
from rpcnet._services.fields import UNSET_KEY
from rpcnet.service import MethodDefinition

from .conversion import HUGE, MEASURED, Conversions
from .planner import Planner
from .plans import Arguments, Plan, Unsupported
from .zones import ZONES

_MAX_DEPTH = 64
"""The native codec needs some of the thread's stack for each level."""


@attrs.frozen(kw_only=True)
class Limits:
    """What the native codec knows about the Python codec."""

    max_depth: int
    """How deep containers may nest."""
    max_bytes: int
    """The size limit of a message."""
    bulky_elements: int
    """A value whose containers have more elements is bulky."""
    bulky_bytes: int = BULKY_PART_BYTES
    """So is a value that takes more bytes, if it has more than ``many_elements``."""
    many_elements: int = MEASURED
    long_string_bytes: int = LONG_STRING
    """The Python codec does not copy a longer string of bytes that is the whole message."""
    max_sorted: int = HUGE
    """Larger sets are not sorted."""
    max_collisions: int = MAX_COLLISIONS
    """How many keys may have the same hash."""
    steps_per_key: int = STEPS_PER_KEY
    """How often a key may find its place taken, on average."""
    unset_key: str = UNSET_KEY
    zones_end: bytes = ZONES.end
    """The last bytes of a message with time zones."""
    reads_zones: bool = False
    """Whether the method has datetimes. Otherwise the zones of a message are ignored."""
    bulky: type[Exception] = Bulky
    checkpoint: Callable[[], None] = checkpoint


class Codec(Protocol):
    """Converts the values of one plan."""

    def encode(self, value: object, may_block: bool, /) -> Any:  # noqa: FBT001 - keywords are slower
        """Return the bytes of a value, or ``NotImplemented``; raises ``Bulky`` only if it may not block."""

    def decode(self, body: bytes, /) -> Any:
        """Return the value in a message, or ``NotImplemented``."""


Engine = Callable[[Plan, Limits], Codec]
"""The class ``Codec`` of the native engine."""


class _Declining:
    """Takes the place of the native codec where there is none."""

    def encode(self, _value: object, _may_block: bool, /) -> Any:  # noqa: FBT001 - as above
        return NotImplemented

    def decode(self, _body: bytes, /) -> Any:
        return NotImplemented


DECLINING: Codec = _Declining()


class NativeCodecs:
    """Creates the native codecs for the methods of a service.

    Args:
        engine: creates a codec; None if there is no native codec.
        conversions: those of the Python codec.
        max_depth: how deep values may nest.
    """

    def __init__(self, engine: Engine | None, conversions: Conversions, max_depth: int) -> None:
        self.engine = engine
        self._planner = Planner(conversions)
        sizer = conversions.sizer
        depth = min(max_depth, _MAX_DEPTH)
        self._limits = Limits(max_depth=depth, max_bytes=sizer.max_bytes, bulky_elements=sizer.max_count)

    def of(self, definition: MethodDefinition, *, has_zones: bool) -> tuple[Codec, Codec, Codec]:
        """Return the codecs for the arguments, the items of the request stream, and the results."""
        if self.engine is None:
            return DECLINING, DECLINING, DECLINING
        plan, limits = self._planner.of, attrs.evolve(self._limits, reads_zones=has_zones)
        arguments = Arguments([plan(one.annotation) for one in definition.parameters], definition.least_arguments)
        requests = Unsupported() if definition.requests is None else plan(definition.requests)
        return (
            self.engine(arguments, limits),
            self.engine(requests, limits),
            self.engine(plan(definition.result), limits),
        )


def decode_long(codec: Codec, body: bytes | bytearray | ReceivedParts | Parts, max_values: int) -> Any:
    """Decode a message that may be long or in parts; ``NotImplemented`` if the Python codec should do it.

    That copies long strings less often, and refuses a message with more than ``max_values`` before it takes memory.
    """
    if codec is DECLINING or isinstance(body, Parts) or (len(body) > BULKY_BYTES and not is_bulky(body)):
        return NotImplemented
    if isinstance(body, ReceivedParts):
        if body.is_one_string:
            return NotImplemented
        body = body.joined()
    if (isinstance(body, LongBody) and body.is_cut) or has_more_values(body, max_values):
        return NotImplemented
    return codec.decode(bytes(body))
