"""The version, written down here alone; packages are built with it, and asking what is installed would take longer."""

from __future__ import annotations

__version__ = "0.9.0"
