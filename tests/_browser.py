"""Finds a browser for Playwright, and opens a page in it."""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import playwright
import pytest
from playwright.sync_api import Page, ViewportSize, expect, sync_playwright

DESK, PHONE = ViewportSize(width=1280, height=900), ViewportSize(width=390, height=844)
PATIENCE = 90_000  # milliseconds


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


@contextmanager
def opened(
    chromium: str, url: str, size: ViewportSize = DESK, statuses: str = "40[01]", path: str = ""
) -> Iterator[Page]:
    """Open a page; errors on the page, requests to other hosts and errors with other ``statuses`` fail the test."""
    expect.set_options(timeout=PATIENCE)
    with sync_playwright() as driver:
        browser = driver.chromium.launch(
            executable_path=chromium, args=["--no-sandbox", "--disable-background-networking"]
        )
        page = browser.new_page(viewport=size)
        page.set_default_timeout(PATIENCE)
        complaints: list[str] = []
        page.on("console", lambda message: complaints.append(message.text))
        page.on("pageerror", lambda error: complaints.append(str(error)))
        own = (url, f"blob:{url}", "data:")
        page.on("request", lambda request: None if request.url.startswith(own) else complaints.append(request.url))
        page.goto(url + path)
        yield page
        browser.close()
    # Refusals are as they should be. Chromium's advice about reading pixels concerns a test, and not the page.
    expected = re.compile(
        f"Failed to load resource: the server responded with a status of ({statuses})|Canvas2D: Multiple"
    )
    assert [complaint for complaint in complaints if not expected.match(complaint)] == []
