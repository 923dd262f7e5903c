"""Counts the open files of this process, on Linux and macOS."""

from __future__ import annotations

from pathlib import Path


def open_files() -> int:
    return len(list(Path("/dev/fd").iterdir()))
