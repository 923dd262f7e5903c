"""Copies arguments and results that are serialized later than they were handed over.

A call must send the value as it was when the caller passed it, or when the handler returned it. Usually the value is
serialized right away. But if middleware or another task runs first, the application could change the value in the
meantime. So it gets a private copy. ``quick_copies.py`` makes the same copies faster, for ordinary values.

The rules of this file:

* A copy has the same classes as its original, and shares no mutable part that is sent. The exception is a ``Mapping``
  that is neither a dict nor a frozendict, whose copy is a dict. Objects are copied slot by slot, through the *layout*
  of their class (see ``copies.py``), so that no code of the class runs.
* Long arrays in arguments are copied with ``shared_copy``. That copy is read-only, so all calls that pass an equal
  array can use the same copy. A later change of the original does not affect it. ``own_copy`` makes an ordinary,
  writable copy instead.
* A value that is not known to be data stays as it is: middleware may convert it, or else the codec reports it. An
  object with a ``__del__`` stays too, because its finalizer would run twice.
* A *bulky* value has so many elements that copying them one by one would block the event loop for too long. It is
  copied by ``snapshots.py``, which is quicker for many parts.

Start reading at the two entry points at the end. Each begins with a :class:`_DeepCopy`, which an exception may stop::

    entry point          stopped by     what happens then
    copy_of_arguments    Bulky          `copy_now` makes the copy instead
    copy_of_result       Bulky          the caller gets the exception; it is never raised with `may_block`
    copy_of_result       _LongBuffer    a second `_DeepCopy` skips the buffers to which only the result refers
"""

from __future__ import annotations

import copy
import enum
import math
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

from rpcnet._types.custom_types import CustomType, custom_type_of
from rpcnet._types.frozen_dicts import FROZEN_CONTAINERS, FrozenDict, elements_of, with_elements
from rpcnet._types.models import is_model

from .buffer_copies import LONG_BUFFER, own_copy, shared_copy
from .bulky import BULKY_ELEMENTS, Bulky, paced
from .copies import IMMUTABLE, are_immutable, difference, layout_of
from .ownership import ownership
from .snapshots import CONTAINERS, copy_now, is_buffer

_MOST_TEXT_BYTES = 128 << 20
"""Above this much text, a data frame gets a ``deepcopy``. It is probably too large to send, so encoding is wasted."""


def _copy_or_keep(copy_of: Callable[[Any], Any], value: Any) -> Any:
    """Return ``copy_of(value)``, or the value itself if it cannot be copied."""
    try:
        return copy_of(value)
    except Bulky, _LongBuffer:  # These are not failures: they tell the outermost caller to copy in another way.
        raise
    except Exception:  # noqa: BLE001 - the value nests too deep, or its class refuses
        return value


class _DeepCopy:
    """Copies one value at every depth.

    Args:
        copy_buffer: copies an array or a buffer.
        may_block: whether to copy a bulky value. Otherwise ``of`` raises ``Bulky``.
    """

    def __init__(self, copy_buffer: Callable[[Any], Any], *, may_block: bool) -> None:
        self._copy_buffer = copy_buffer
        self._elements_left = math.inf if may_block else BULKY_ELEMENTS
        """How many more elements of containers may be copied. It stays infinite if ``may_block`` is true."""
        self._objects_left = self._elements_left
        """The same for objects. A large tree of objects may have no container, so counting elements would miss it."""
        self._copies: dict[int, Any] = {}
        """The copies by the ids of their originals, so that an object that occurs twice is copied once."""
        self._originals: list[object] = []
        """Keeps the originals alive, so that no other object gets one of their ids."""

    def of(self, value: Any) -> Any:
        """Return the copy of a value."""
        kind = type(value)
        if kind in IMMUTABLE:
            return value
        if (clone := self._copies.get(id(value))) is not None:
            return clone
        if hasattr(kind, "__del__") or isinstance(value, enum.Enum):
            return value
        if kind not in CONTAINERS:
            self._objects_left -= 1
        if self._objects_left < 0:
            raise Bulky
        self._originals.append(value)
        if (layout := layout_of(kind)) is not None:  # type: ignore[arg-type]
            # The copy is recorded before it is filled, because a field may refer back to its object.
            clone = self._copies[id(value)] = layout.new(value)
            return layout.copy(value, self.of, clone)
        clone = self._copies[id(value)] = self._without_fields(value)
        return clone

    def _without_fields(self, value: Any) -> Any:
        """Copy a value whose class has no layout: a registered type, a container or a buffer. Keep any other value."""
        # This test comes first, because a registered class may be a subclass of a container.
        if type(value) not in CONTAINERS and (custom := custom_type_of(value)) is not None:
            return self._registered(value, custom)
        if isinstance(value, (list, dict, tuple, set, deque, Mapping)):
            return self._container(value)
        return _copy_or_keep(self._copy_buffer, value) if is_buffer(value) else value

    def _registered(self, value: Any, custom: CustomType) -> Any:
        """Copy an object of a class from ``register_type`` or the like, by encoding and decoding it if possible.

        ``deepcopy`` is only the fallback, because for a small view of a tensor it would copy the whole storage.
        """
        if custom.message is not None:  # a protobuf message
            return _copy_or_keep(custom.message.copy, value)
        if custom.count_objects(value) > self._elements_left:
            raise Bulky
        if custom.least_bytes(value) > _MOST_TEXT_BYTES:
            return _copy_or_keep(copy.deepcopy, value)
        usual_copy_buffer = self._copy_buffer
        # `decode` may write to the buffers that it gets. So until the `finally`, they get writable copies of their own.
        self._copy_buffer = own_copy
        try:
            sent = custom.encode(value)
            clone = custom.decode(self.of(sent))  # `sent` is copied, because it may share parts with the original.
            # rpcnet's own conversions, which have a `library_name`, are known to be faithful. A conversion of the
            # application is checked: the clone must encode to the same data as the original.
            if type(clone) is type(value) and (custom.library_name or difference(custom.encode(clone), sent) is None):
                return clone
        except Bulky:
            raise
        except Exception:  # noqa: BLE001, S110 - a program that only sends the class needs no working `decode`
            pass
        finally:
            self._copy_buffer = usual_copy_buffer
        return _copy_or_keep(copy.deepcopy, value)

    def _container(self, value: Any) -> Any:
        """Copy a container and its elements. The keys of a dict and the elements of a set count as immutable."""
        self._elements_left -= len(value)
        if self._elements_left < 0:
            raise Bulky
        if isinstance(value, FROZEN_CONTAINERS):
            kind = type(value)
            # A named tuple, or a container without a constructor or attributes of its own, can be rebuilt from its
            # elements. Any other subclass may have data that such a copy would lose, so it stays as it is.
            has_builtin_new = kind.__new__ in (tuple.__new__, FrozenDict.__new__)
            can_rebuild = is_model(kind) or (has_builtin_new and not getattr(value, "__dict__", None))
            if not can_rebuild or are_immutable(elements_of(value)):
                return value
            return with_elements(value, self._each(elements_of(value)))
        clone = copy.copy(value) if isinstance(value, (list, dict, set, deque)) else dict(value)
        if isinstance(clone, dict):
            if not are_immutable(clone.values()):
                # The clone's own `update` may do something else: that of a `Counter` adds to the old values.
                dict.update(clone, zip(list(clone), self._each(clone.values()), strict=True))
        elif not isinstance(clone, set) and not are_immutable(clone):
            elements = self._each(clone)
            clone.clear()
            clone.extend(elements)
        return clone

    def _each(self, values: Any) -> list[Any]:
        """Copy the elements of a container."""
        # `_elements_left` is infinite with `may_block`. The loop may then be long, so `paced` lets other threads run.
        return [self.of(inner) for inner in (values if self._elements_left < math.inf else paced(values))]


def copy_of_arguments(value: Any) -> Any:
    """Return a copy of what a caller has passed."""
    try:
        return _copy_or_keep(_DeepCopy(shared_copy, may_block=False).of, value)
    except Bulky:
        return copy_now(value)


class _LongBuffer(Exception):
    """A result has a buffer that is so long that it is worth finding out whether it needs a copy."""


def _short_copy(buffer: Any) -> Any:
    """Copy a short buffer, and raise ``_LongBuffer`` for a long one."""
    if (len(buffer) if isinstance(buffer, bytearray) else getattr(buffer, "nbytes", 0)) > LONG_BUFFER:
        raise _LongBuffer
    return own_copy(buffer)


def copy_of_result(held: list[Any], *, may_block: bool) -> Any:
    """Return a copy of what a handler has returned. Long arrays to which nothing else refers are not copied.

    Args:
        held: a list whose only element is the result. The caller must keep no other reference to the result, because
            that would look like a reference from the application, and the arrays would be copied.
        may_block: whether to copy a bulky value, which takes long.

    Raises:
        Bulky: the value is bulky, and ``may_block`` is False.
    """
    # Finding out who owns a buffer is slow, so the first attempt assumes that all buffers are short.
    try:
        return _copy_or_keep(_DeepCopy(_short_copy, may_block=may_block).of, held[0])
    except _LongBuffer:
        pass  # Leave this block first: the traceback refers to the value, which would distort the reference counts.
    # A buffer that can only be reached through the result cannot be changed by the application, so it needs no copy.
    is_owned = ownership(held)
    copier = _DeepCopy(lambda buffer: buffer if is_owned(buffer) else own_copy(buffer), may_block=may_block)
    return _copy_or_keep(copier.of, held[0])
