"""trio-asyncio for the tests that need it. Version 0.16 cannot be imported on Python 3.14."""

from __future__ import annotations

import sys

import pytest

try:
    import trio_asyncio
except (ImportError, AttributeError):
    if sys.version_info < (3, 14):
        raise
    trio_asyncio = None

needs_trio_asyncio = pytest.mark.skipif(trio_asyncio is None, reason="trio-asyncio does not run on this Python")
