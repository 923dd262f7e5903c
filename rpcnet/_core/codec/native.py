"""The native codec, as ``value_codecs.py`` uses it. It is part of the engine, which the layers above load and pass in.

The rules of this file:

* The Python codec is the reference. The native codec gives the same bytes and values, or declines by returning
  ``NotImplemented``; the Python codec then converts the same value, and reports any error.
* So the native codec declines whatever is invalid or near a limit, and whatever is unusual: subclasses, classes with
  code of their own, buffers, long arrays, integers beyond 64 bits, and fields that are unknown or in another order.
* If the type of a message shows that it may have such values, the two codecs split the work; see ``split.py``.
* It treats bulky values as the Python codec does, and calls ``checkpoint`` at intervals; see ``bulky.py``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import attrs

from rpcnet._types.fields import UNSET_KEY
from rpcnet.service import MethodDefinition

from .bulky import BULKY_BYTES, BULKY_PART_BYTES, Bulky, checkpoint, has_more_values, is_bulky
from .cbor import Encoded
from .collisions import MAX_COLLISIONS, STEPS_PER_KEY
from .conversion import HUGE, MEASURED, Conversions
from .copies import Copier
from .planner import Planner
from .plans import AnyData, Arguments, Copying, Plan
from .scalars import Conversion
from .split import PIECES_BYTES, SplitConversions, SplitPlanner
from .typed_arrays import LONG_MESSAGE, LONG_STRING, LongBody, Parts, ReceivedParts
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
    long_message_bytes: int = LONG_MESSAGE
    """Nor does it copy the arrays of a longer message."""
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
    encoded: type = Encoded
    bulky: type[Exception] = Bulky
    checkpoint: Callable[[], None] = checkpoint


class Codec(Protocol):
    """Converts the values of one plan."""

    def encode(self, value: object, may_block: bool, /) -> Any:  # noqa: FBT001 - keywords are slower
        """Return the bytes of a value, or ``NotImplemented``; raises ``Bulky`` only if it may not block."""

    def encode_piece(self, value: object, /) -> Any:
        """Return the bytes of a value and the number of its elements; ``NotImplemented`` also for bulk and zones."""

    def decode(self, body: bytes, /) -> Any:
        """Return the value in a message, or ``NotImplemented``."""


class Engine(Protocol):
    """The class ``Codec`` of the native engine."""

    def __call__(self, plan: Plan, limits: Limits, /) -> Codec:
        """Return the codec for a plan."""

    def copier(self, plan: Copying, /) -> Copier:
        """Return the copier for a plan."""


class _Declining:
    """Takes the place of the native codec where there is none."""

    def encode(self, _value: object, _may_block: bool, /) -> Any:  # noqa: FBT001 - as above
        return NotImplemented

    def encode_piece(self, _value: object, /) -> Any:
        return NotImplemented

    def decode(self, _body: bytes, /) -> Any:
        return NotImplemented


DECLINING: Codec = _Declining()


@attrs.frozen
class Native:
    """The native codecs for one kind of message."""

    writer: Codec = DECLINING
    reader: Codec = DECLINING
    packed: Codec = DECLINING
    """Writes packed data with pieces; see ``split.py``."""
    finishing: Sequence[Conversion] = ()
    """If the reader returns packed data with pieces: the conversion for it, or one for each parameter."""


class NativeCodecs:
    """Creates the native codecs for the methods of a service.

    Args:
        engine: creates a codec; None if there is no native codec.
        conversions: those of the Python codec.
        max_depth: how deep values may nest.
    """

    def __init__(self, engine: Engine | None, conversions: Conversions, max_depth: int) -> None:
        self.engine = engine
        self._whole, self._planner = conversions, Planner(conversions)
        sizer = conversions.sizer
        depth = min(max_depth, _MAX_DEPTH)
        self._limits = Limits(max_depth=depth, max_bytes=sizer.max_bytes, bulky_elements=sizer.max_count)
        if engine is not None:
            limits = attrs.evolve(self._limits, max_bytes=min(sizer.max_bytes, PIECES_BYTES))
            self._packed = engine(AnyData(), limits)
            self._split_planner = SplitPlanner(self._planner)
            self._split = SplitConversions(
                conversions, self._planner, lambda plan: engine(plan, limits).encode_piece, engine.copier
            )

    def of(self, annotation: Any, *, has_zones: bool) -> tuple[Native, Conversion]:
        """Return the native codecs for the values of an annotation, and the conversion that goes with them."""
        native, (conversion,) = self._of([annotation], lambda plans: plans[0], has_zones=has_zones)
        return native, conversion

    def of_arguments(self, definition: MethodDefinition, *, has_zones: bool) -> tuple[Native, list[Conversion]]:
        """Do the same for the arguments of a method, with a conversion for each parameter."""
        annotations = [parameter.annotation for parameter in definition.parameters]
        return self._of(annotations, lambda plans: Arguments(plans, definition.least_arguments), has_zones=has_zones)

    def _of(
        self, annotations: list[Any], join: Callable[[list[Plan]], Plan], *, has_zones: bool
    ) -> tuple[Native, list[Conversion]]:
        conversions = list(map(self._whole.of, annotations))
        if self.engine is None:
            return Native(), conversions
        limits = attrs.evolve(self._limits, reads_zones=has_zones)
        plan = join(list(map(self._planner.of, annotations)))
        codec = self.engine(plan, limits)
        is_complete = not self._planner.cannot_decode(plan)
        if is_complete and not self._planner.may_not_encode(plan):
            return Native(codec, codec), conversions
        split = self._split.of_each(annotations)
        conversions = [attrs.evolve(whole, pack=one.pack) for whole, one in zip(conversions, split, strict=True)]
        if is_complete:
            return Native(codec, codec, self._packed), conversions
        reader = self.engine(join(list(map(self._split_planner.of, annotations))), limits)
        return Native(codec, reader, self._packed, split), conversions


def decode_long(codec: Codec, body: bytes | bytearray | ReceivedParts | Parts, max_values: int) -> Any:
    """Decode a message that may be long or in parts; ``NotImplemented`` if the Python codec should do it.

    That copies long strings less often, and refuses a message with more than ``max_values`` before it takes memory.
    """
    if codec is DECLINING or (len(body) > BULKY_BYTES and not is_bulky(body)):
        return NotImplemented
    if isinstance(body, Parts):
        body = bytes(body)
    elif isinstance(body, ReceivedParts):
        if body.is_one_string:
            return NotImplemented
        body = body.joined()
    if (isinstance(body, LongBody) and body.is_cut) or has_more_values(body, max_values):
        return NotImplemented
    return codec.decode(bytes(body))
