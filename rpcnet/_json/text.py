"""Write plain data as JSON, which has neither bytes, nor arrays, nor floats that are not finite."""

from __future__ import annotations

import json
from typing import Any

from .styles import Style
from .values import plain


def json_data(data: Any, style: Style) -> Any:
    """Convert plain data to JSON data."""
    return plain(data, keeps_floats=style is Style.RPCNET)


def json_text(data: Any, style: Style) -> bytes:
    """Return plain data as JSON on one line. It is ASCII, so that no character can end a line of an event."""
    try:
        return _ENCODER.encode(data).encode()
    except (TypeError, ValueError):  # it has bytes, arrays, or floats that are not finite
        return _ENCODER.encode(json_data(data, style)).encode()


_ENCODER = json.JSONEncoder(separators=(",", ":"), allow_nan=False, check_circular=False)
