"""Lets annotations name the scalars of numpy and pandas, such as ``np.float32`` or ``pd.Timestamp``.

Each is sent as the equal builtin, such as ``float`` or ``datetime``, and the sender may also pass that builtin.
``_types/custom_types.py`` uses ``TYPES``, at the end of this file.

Some unions with these scalars are ambiguous:

* A union accepts a builtin in place of a scalar only if exactly one of its scalars is sent as that builtin. So
  ``np.int64 | None`` accepts ``5``, and ``np.int32 | np.int64`` does not.
* If a field names both the scalar and its builtin, as in ``float | np.float64``, the value arrives as the builtin.
"""

from __future__ import annotations

import datetime as dt
import math
import sys
from functools import partial
from typing import Any

import numpy as np

from rpcnet._types.custom_types import NUMPY_SCALARS, CustomType


def _number(cls: Any, value: Any) -> Any:
    """Return a number as a scalar of numpy. A number that is too large is rejected: numpy would change it."""
    if issubclass(cls, np.integer):
        limits = np.iinfo(cls)
        if not limits.min <= value <= limits.max:
            raise ValueError(f"it must be between {limits.min} and {limits.max}")
        return cls(value)
    with np.errstate(over="ignore"):
        number = cls(value)
    if math.isinf(number) and not math.isinf(value):
        raise ValueError("it is too large")
    return number


def _builtin_number(cls: Any, value: Any) -> Any:
    """Return the builtin number to send for a value that is annotated with the numpy type ``cls``."""
    if isinstance(value, np.timedelta64):  # numpy counts it among the integers.
        raise TypeError("it is a timedelta64, whose unit would be lost")
    plain = value.item() if isinstance(value, np.generic) else value
    if type(plain) is bool and cls is not np.bool_:
        raise TypeError("it is a bool")
    _number(cls, plain)  # This raises if the receiver would reject the number.
    return plain


def _number_type(cls: Any) -> CustomType:
    """Return how a type of numpy is sent. ``accepted`` has the types that a sender may pass, by the builtin."""
    accepted = {bool: (bool,), int: (int, np.integer), float: (float, int, np.floating, np.integer)}
    builtin = type(cls(0).item())
    return CustomType(builtin, partial(_builtin_number, cls), partial(_number, cls), stands_for=accepted[builtin])


def _builtin_time(value: Any) -> Any:
    """Return the ``datetime`` or ``timedelta`` to send for a ``Timestamp`` or ``Timedelta``, if nothing is lost."""
    if value is sys.modules["pandas"].NaT:
        raise ValueError("it is NaT; send None, and allow that in the annotation")
    if getattr(value, "nanosecond", 0) or getattr(value, "nanoseconds", 0):
        raise ValueError("its nanoseconds would be lost; use round('us'), or send a Series")
    convert = getattr(value, "to_pydatetime", None) or getattr(value, "to_pytimedelta", None)
    try:
        return value if convert is None else convert()
    except ValueError, OverflowError:  # Their messages are not passed on, because they quote the value.
        raise ValueError("it is outside the range of Python's datetime module; send a Series") from None


def _time_type(name: str, builtin: type) -> CustomType:
    def decode(value: Any) -> Any:
        return getattr(sys.modules["pandas"], name)(value)  # an annotation has named it, so pandas is imported

    return CustomType(builtin, _builtin_time, decode, stands_for=(builtin,))


TYPES = {
    **{name: _number_type(getattr(np, name)) for name in NUMPY_SCALARS if not name.startswith("bool")},
    np.bool_.__name__: _number_type(np.bool_),
    "Timestamp": _time_type("Timestamp", dt.datetime),
    "Timedelta": _time_type("Timedelta", dt.timedelta),
}
