"""The two styles of JSON. Every node imports this, so it imports nothing else of this package."""

from __future__ import annotations

import enum


class Style(enum.Enum):
    """How JSON shows the names of fields, the members of unions, and floats. A gateway uses one style."""

    RPCNET = "rpcnet"
    """Fields have their names. Members of unions that look alike are ``[name, value]``. NaN is the string ``"NaN"``."""
    FASTAPI = "fastapi"
    """As in FastAPI: fields have their aliases, members of unions have no names, and NaN and infinity are ``null``."""
