"""The version of rpcnet. The build reads it from here, and so does the code, because package metadata is slower."""

from __future__ import annotations

__version__ = "0.13.0"
