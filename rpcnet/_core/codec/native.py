"""Connects the native codec, which is written in Rust for speed, to ``value_codecs.py``.

The native codec is part of the *engine*, rpcnet's extension module. ``_core`` does not load the engine: the layers
above pass it in, and this file describes it with protocols. :class:`NativeCodecs` gives the engine a *plan* for each
annotation, which describes how to convert its values (see ``planner.py``), and gets back a :class:`Codec`.

The rules of this file:

* The Python codec is the reference. The native codec either gives the same bytes and values, or *declines* by returning
  ``NotImplemented``. The Python codec then converts the same value, and reports any error.
* So the native codec declines whatever is invalid or near a limit, and whatever is unusual: subclasses, buffers, long
  arrays, integers beyond 64 bits, and fields that are unknown or in another order.
* The native codec runs no code of the application, such as validators. It encodes the objects that have such code, and
  returns a list of *checks*, which Python must run before the bytes are sent; see ``rebuilding.py``.
* The annotations of a message may show that it has unusual parts, and the two codecs then *split* the work; see
  ``split.py``. Take an ``Order`` that has a buffer, and a list of thousands of plain ``Line`` objects. The Python
  codec *packs* the order into plain data, here a dict, and *unpacks* it at the receiver. The native codec converts the
  list, which is called a *piece*.
* A *bulky* value has too many elements for the event loop. The native codec is quicker, so its limits are higher.
  In a thread, it calls ``checkpoint`` at intervals; see ``bulky.py``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import msgspec

from rpcnet._types.fields import EXTRA_KEY, UNSET_KEY
from rpcnet.services import MethodDefinition

from .bulky import (
    BULKY_BYTES,
    BULKY_PART_BYTES,
    NATIVE_BULKY_BYTES,
    NATIVE_BULKY_ELEMENTS,
    Bulky,
    checkpoint,
    has_more_values,
    is_bulky,
)
from .cbor import Encoded
from .collisions import MAX_COLLISIONS, STEPS_PER_KEY
from .conversion import HUGE, MEASURED, Conversions
from .copies import Copier
from .planner import Planner
from .plans import AnyData, Arguments, Copying, Plan
from .rebuilding import passes_round_trips
from .scalars import Conversion
from .split import PIECES_BYTES, SplitConversions, SplitPlanner
from .typed_arrays import LONG_MESSAGE, LONG_STRING, LongBody, Parts, ReceivedParts
from .zones import ZONES

_MAX_DEPTH = 64
"""The native codec's own limit on nesting, because it needs some of the thread's stack for each level."""


class Limits(msgspec.Struct, frozen=True, kw_only=True):
    """The limits and constants of the Python codec, which the native codec needs in order to behave the same."""

    max_depth: int
    """How deep containers may nest."""
    max_bytes: int
    """The size limit of a message."""
    bulky_elements: int
    """A value whose containers have more elements is bulky."""
    bulky_bytes: int = BULKY_PART_BYTES
    """A value that takes more bytes is bulky too, if it has more than ``many_elements``."""
    checked_elements: int
    """Takes the place of ``bulky_elements`` once a value has an object that Python must check, which is slow."""
    checked_bytes: int = BULKY_PART_BYTES
    """Takes the place of ``bulky_bytes`` in that case."""
    many_elements: int = MEASURED
    """The number of elements from which ``bulky_bytes`` applies."""
    long_string_bytes: int = LONG_STRING
    """If a message is one string of bytes above this size, the Python codec sends it without a copy."""
    long_message_bytes: int = LONG_MESSAGE
    """In a message above this size, the Python codec sends the arrays without a copy."""
    max_sorted: int = HUGE
    """Larger sets are not sorted."""
    max_collisions: int = MAX_COLLISIONS
    """How many keys may have the same hash."""
    steps_per_key: int = STEPS_PER_KEY
    """How often a key may find its bucket in a hash table taken, on average; see ``collisions.py``."""
    unset_key: str = UNSET_KEY
    """The key under which a pydantic model lists its fields that were never set."""
    extra_key: str = EXTRA_KEY
    """The key under which the dict of an object's fields has the fields that its class does not declare."""
    zones_end: bytes = ZONES.end
    """The last bytes of a message with time zones."""
    reads_zones: bool = False
    """Whether the method has datetimes. Otherwise the zones of a message are ignored."""
    encoded: type = Encoded
    """The class that holds the bytes of a piece inside packed data."""
    bulky: type[Exception] = Bulky
    """The exception to raise for a bulky value."""
    checkpoint: Callable[[], None] = checkpoint
    """Is called at intervals during long work, and raises if that work should end."""


class Codec(Protocol):
    """Converts the values of one plan."""

    def encode(self, value: object, may_block: bool, /) -> Any:  # noqa: FBT001 - keywords are slower
        """Return the bytes of a value, or ``NotImplemented``. Unless ``may_block``, a bulky value raises ``Bulky``.

        If there are checks, the result is a pair of the bytes and the checks.
        """

    def encode_piece(self, value: object, /) -> Any:
        """Return the bytes of a value, the number of its elements and its checks or None; or ``NotImplemented``.

        In addition to what ``encode`` declines, this declines bulky values and datetimes with time zones.
        """

    def decode(self, body: bytes, /) -> Any:
        """Return the value in a message, or ``NotImplemented``."""


class Engine(Protocol):
    """The class ``Codec`` of the native engine."""

    def __call__(self, plan: Plan, limits: Limits, /) -> Codec:
        """Return the codec for a plan."""

    def copier(self, plan: Copying, /) -> Copier:
        """Return the native copier for a plan, which copies and compares values like ``copies.py``."""


class _Declining:
    """Takes the place of the native codec where there is none."""

    def encode(self, _value: object, _may_block: bool, /) -> Any:  # noqa: FBT001 - keywords are slower
        return NotImplemented

    def encode_piece(self, _value: object, /) -> Any:
        return NotImplemented

    def decode(self, _body: bytes, /) -> Any:
        return NotImplemented


DECLINING: Codec = _Declining()


class Native(msgspec.Struct, frozen=True):
    """The native codecs for one kind of message.

    A sender tries ``writer``. If that declines, the Python codec packs the value, and the sender tries ``packed``.
    A receiver tries ``reader``, and then applies ``finishing``. The Python codec does whatever is declined.

    ``NativeCodecs._of`` chooses one of four combinations. A dash is a codec that always declines:

        the message has                          writer   reader        packed   finishing
        anything, but there is no engine         -        -             -        empty
        no unusual parts                         whole    whole         -        empty
        parts that Python may have to send       whole    whole         yes      empty
        parts that Python must also receive      whole    only pieces   yes      unpacks the rest
    """

    writer: Codec = DECLINING
    """Encodes whole values."""
    reader: Codec = DECLINING
    """Decodes a body."""
    packed: Codec = DECLINING
    """Writes plain data that the Python codec has packed, and in which the pieces are encoded already."""
    finishing: Sequence[Conversion] = ()
    """Empty if ``reader`` returns finished values.

    Otherwise ``reader`` returns plain data with decoded pieces, and these conversions unpack it. There is one for the
    whole message, or one for each parameter.
    """


class NativeCodecs:
    """Creates the native codecs for the methods of a service.

    Args:
        engine: creates a codec; None if there is no native codec.
        conversions: the conversions of the Python codec.
        max_depth: how deep values may nest.
    """

    def __init__(self, engine: Engine | None, conversions: Conversions, max_depth: int) -> None:
        self.engine = engine
        self._whole = conversions
        """The conversions that do all the work in Python, without pieces."""
        self._planner = Planner(conversions)
        sizer = conversions.sizer
        depth = min(max_depth, _MAX_DEPTH)
        self._limits = Limits(
            max_depth=depth, max_bytes=sizer.max_bytes, bulky_elements=sizer.max_count, checked_elements=sizer.max_count
        )
        if engine is not None:
            # This block prepares for messages on which the two codecs split the work. Pieces have a lower size limit,
            # because each is a copy in memory, which is wasted if the message turns out to be too large.
            limits = msgspec.structs.replace(self._limits, max_bytes=min(sizer.max_bytes, PIECES_BYTES))
            self._packed = engine(AnyData(), limits)
            """Writes what the Python codec has packed. ``AnyData`` is the plan for plain data of any shape."""
            self._split_planner = SplitPlanner(self._planner)
            """Makes the plans with which a reader finishes only the pieces of a message."""
            self._split = SplitConversions(
                conversions, self._planner, lambda plan: _piece_encoder(engine(plan, limits)), engine.copier
            )
            """The conversions that leave the pieces to the native codec."""

    def of(self, annotation: Any, *, has_zones: bool) -> tuple[Native, Conversion]:
        """Return the native codecs for the values of an annotation, and the conversion that goes with them."""
        native, (conversion,) = self._of([annotation], lambda plans: plans[0], has_zones=has_zones)
        return native, conversion

    def of_arguments(self, definition: MethodDefinition, *, has_zones: bool) -> tuple[Native, list[Conversion]]:
        """Return the native codecs for the arguments of a method, and the conversion of each parameter."""
        annotations = [parameter.annotation for parameter in definition.parameters]
        return self._of(annotations, lambda plans: Arguments(plans, definition.least_arguments), has_zones=has_zones)

    def _of(
        self, annotations: list[Any], join: Callable[[list[Plan]], Plan], *, has_zones: bool
    ) -> tuple[Native, list[Conversion]]:
        """Create the codecs for a message, and the Python codec's conversion for each of its annotations.

        ``join`` combines the plans of the annotations into the message's plan. A *conversion* has the functions
        ``pack`` and ``unpack`` for one annotation. The four ``return`` statements are the rows of the table in
        :class:`Native`, and their arguments are its columns.
        """
        conversions = list(map(self._whole.of, annotations))
        if self.engine is None:
            return Native(), conversions
        limits = msgspec.structs.replace(self._limits, reads_zones=has_zones)
        plan = join(self._planner.of_each(annotations, self.engine.copier))
        codec = self.engine(plan, _for_whole_messages(limits))

        # In the usual case, the native codec converts whole messages in both directions. Two kinds of parts rule that
        # out: parts that it never receives, and parts that it might decline to send, such as an array that may be long.
        decodes_everything = not self._planner.cannot_decode(plan)
        if decodes_everything and not self._planner.may_not_encode(plan):
            return Native(codec, codec), conversions

        # The Python codec may have to send some parts. So it gets a `pack` that hands the pieces to the native codec.
        # It keeps its ordinary `unpack`, for messages that the native reader has declined: they have no decoded pieces.
        split = self._split.of_each(annotations)
        conversions = [msgspec.structs.replace(old, pack=new.pack) for old, new in zip(conversions, split, strict=True)]
        if decodes_everything:
            return Native(codec, codec, self._packed), conversions

        # Some parts can also only be received by the Python codec. So the native codec gets a second plan, with which
        # it finishes only the pieces, and leaves the rest as plain data.
        reader = self.engine(join(list(map(self._split_planner.of, annotations))), limits)
        return Native(codec, reader, self._packed, split), conversions


def _piece_encoder(codec: Codec) -> Callable[[object], Any]:
    """Return a function that encodes and checks a piece. It returns the bytes and the number of their elements."""

    def encode_piece(value: object) -> Any:
        piece = codec.encode_piece(value)
        if piece is NotImplemented:
            return NotImplemented
        data, elements, checks = piece
        return (data, elements) if checks is None or passes_round_trips(checks) else NotImplemented

    return encode_piece


def _for_whole_messages(limits: Limits) -> Limits:
    """Return the limits with which the native codec encodes a value that needs no help from Python.

    That takes less time than the snapshot for a thread would, so far more of such values are encoded in the event loop.
    """
    elements = max(limits.bulky_elements, NATIVE_BULKY_ELEMENTS)
    return msgspec.structs.replace(limits, bulky_elements=elements, bulky_bytes=NATIVE_BULKY_BYTES)


def decode_long(codec: Codec, body: bytes | bytearray | ReceivedParts | Parts, max_values: int) -> Any:
    """Decode a message that may be long or in parts; ``NotImplemented`` if the Python codec should do it.

    The Python codec is better at a long message with few values, because it copies long strings less often. It is also
    the codec that refuses a message with more than ``max_values``, before that takes memory.
    """
    # A body that is long but not bulky has few values.
    if codec is DECLINING or (len(body) > BULKY_BYTES and not is_bulky(body)):
        return NotImplemented
    # A long body may be in several parts (see `typed_arrays.py`), but the native codec needs `bytes`.
    if isinstance(body, Parts):
        body = bytes(body)
    elif isinstance(body, ReceivedParts):
        if body.is_one_string:
            return NotImplemented
        body = body.joined()
    # If a body `is_cut`, an earlier decoding has changed its bytes, and only the Python codec can read it again.
    if (isinstance(body, LongBody) and body.is_cut) or has_more_values(body, max_values):
        return NotImplemented
    return codec.decode(bytes(body))
