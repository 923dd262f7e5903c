"""Finds a browser for Playwright."""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping
from pathlib import Path

import playwright
import pytest


def find_chromium(environment: Mapping[str, str]) -> str | None:
    """Return the path of a Chromium, without starting anything: CHROME_PATH, the PATH, then Playwright's own folder."""
    if path := environment.get("CHROME_PATH"):
        return path
    for name in ("chromium-headless-shell", "chromium", "google-chrome"):
        if path := shutil.which(name, path=environment.get("PATH")):
            return path
    cache = environment.get("XDG_CACHE_HOME") or Path(environment.get("HOME", "/")) / ".cache"
    browsers = Path(environment.get("PLAYWRIGHT_BROWSERS_PATH") or Path(cache) / "ms-playwright")
    if browsers == Path("0"):  # inside Playwright's own package
        browsers = Path(playwright.__file__).parent / "driver/package/.local-browsers"
    names = ("headless_shell", "chrome-headless-shell", "chrome")
    found = [path for name in names for path in browsers.glob(f"chromium*-*/chrome-*/{name}")]
    return str(max(found, key=lambda path: int(path.parts[-3].rpartition("-")[2]))) if found else None


def require_chromium() -> str:
    """Return the path of the browser, or skip the test."""
    path = find_chromium(os.environ)
    if path is None:
        pytest.skip("Chromium is not installed: apt-get install chromium-headless-shell, or set CHROME_PATH")
    return path
