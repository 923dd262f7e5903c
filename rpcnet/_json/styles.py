"""The two styles of JSON. Every node imports this, so it imports nothing else of this package."""

from __future__ import annotations

import enum


class Style(enum.Enum):
    """How a gateway writes names, unions and floats."""

    RPCNET = "rpcnet"
    """Names of fields; ``[name, value]`` for members of unions that look alike; ``"NaN"`` and ``"Infinity"``."""
    FASTAPI = "fastapi"
    """Aliases; bare members of unions; ``null`` for floats that are not finite."""
