"""``register_type``, with which an application lets its services use a class that rpcnet does not know.

The rules of this file:

* Only an annotation selects a conversion, never the data. The name of the class is not sent, except as the tag of a
  union's member, and a value that is annotated with ``Any`` never uses a conversion.
* A class that rpcnet can send by itself, with all its fields, cannot be registered. The messages of betterproto are
  an exception, because their fields are not their whole state. A class must be registered before a service uses it.
* A registration may replace rpcnet's own conversion of a data frame or a protobuf message. It may only replace another
  registration if both have the same ``sent_as``, and functions from the same modules, as when a notebook cell reruns.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import attrs

from rpcnet.errors import ConfigError

from .annotation_cache import forget_annotations
from .annotations import check_annotation, is_basic
from .betterproto_messages import is_betterproto_message
from .constraints import with_constraints
from .custom_types import CUSTOM_TYPES, CustomType, is_library_type
from .levels import is_stream, show

_origins: dict[type, tuple[str, str | None, str | None]] = {}
"""For each registered class: its ``sent_as`` as text, and the modules of its ``encode`` and ``decode``.

This tells a repeated registration from two libraries that disagree about a class.
"""


def register_type[T](cls: type[T], *, sent_as: Any, encode: Callable[[T], Any], decode: Callable[[Any], T]) -> None:
    """Allow a class in the annotations of services, by converting its objects to a supported type and back.

    ``register_type(complex, sent_as=tuple[float, float], encode=lambda z: (z.real, z.imag), decode=lambda p:
    complex(*p))``. Call it before the services that use the class are declared. Contracts and schemas only show
    ``sent_as``. It may be repeated with the same ``sent_as`` and functions of the same module, as in a notebook.

    If one of the functions raises, the value is rejected like one of a wrong type, with the message of the exception.
    They may run in any thread, and several times for one value.

    The annotation chooses the conversion, so a peer cannot choose one, and ``Any`` does not accept registered classes.
    A registration replaces rpcnet's own conversion of frames, scalars and protobuf messages. A message is compatible
    with ``bytes``, so programs can drop such a registration one at a time. ``check_service`` generates objects by
    decoding random values of ``sent_as``; if few of those are valid, pass it ``strategies``.

    Args:
        cls: the class. ``encode`` also gets the objects of its subclasses.
        sent_as: any annotation that a service can use, except a stream.
        encode: returns the value to send for an object.
        decode: returns the object for a value that matches ``sent_as``. The value comes from a peer, so check it.

    Raises:
        ConfigError: an argument is wrong, the class has another registration, or it needs no conversion.
    """
    unchecked: object = cls  # mypy would consider the check below unnecessary
    if not isinstance(unchecked, type) or is_stream(cls):
        raise ConfigError(f"register_type: {cls!r:.100} is not a class of values")
    where = f"register_type({cls.__name__})"
    if not all(map(callable, (encode, decode))):
        raise ConfigError(f"{where}: encode and decode must be functions")
    origin = show(sent_as), getattr(encode, "__module__", None), getattr(decode, "__module__", None)
    if _origins.get(cls, origin) != origin:
        raise ConfigError(
            f"{where}: the class is registered already, with another sent_as or the functions of another module; "
            "in a notebook, restart the kernel"
        )
    may_replace_conversion = cls in _origins or is_library_type(cls) or is_betterproto_message(cls)
    if not may_replace_conversion and is_basic(cls):  # rpcnet can send it by itself.
        raise ConfigError(f"{where}: the class can be sent without a conversion")
    check_annotation(sent_as, f"{where}: sent_as")
    checked = with_constraints(sent_as, where, converts=False, default=attrs.NOTHING)
    CUSTOM_TYPES[cls] = CustomType(sent_as if checked is None else checked, encode, decode)
    _origins[cls] = origin
    forget_annotations()
