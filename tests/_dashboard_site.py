"""Real nodes, their callers and ``rpcnet dashboard`` as processes, for the tests that look at them in a browser."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from playwright.sync_api import Page

from _browser import DESK, PHONE

SECRET = bytes(range(32)).hex()


class Site(ExitStack):
    """Starts processes, and kills them at the end of its block. ``prefix`` runs a command on another host."""

    def start(
        self, *words: str, prefix: Sequence[str] = (), code: Path | None = None, stderr: int | None = None
    ) -> subprocess.Popen[str]:
        """Start Python. ``code`` is the folder of another version of rpcnet."""
        environment = {**os.environ, "RPCNET_SECRET": SECRET}
        if code is not None:
            environment["PYTHONPATH"] = str(code)
        command = [*prefix, sys.executable, *words]
        folder = Path(__file__).parent
        process = self.enter_context(
            subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE, stderr=stderr, text=True)
        )
        self.callback(process.kill)
        return process

    def node(self, name, address, seeds=(), *options, **where):
        words = [f"--name={name}", f"--bind={address}", *(f"--seed={seed}" for seed in seeds), *options]
        process = self.start("-m", "rpcnet", "run", "_shop_app:Shop", *words, **where)
        while "starting" in (line := process.stdout.readline()):
            pass  # only on a slow machine
        assert line.startswith("ready:"), line
        return process

    def caller(self, seed, methods, *, interval=0.1, timeout=600.0, **where):
        return self.start("_shop_app.py", seed, methods, str(interval), str(timeout), **where)

    def dashboard(self, *options, **where):
        """Start the dashboard, and return its URL."""
        return self.dashboard_process(*options, **where).stdout.readline().split()[0]

    def dashboard_process(self, *options, **where):
        return self.start("-m", "rpcnet", "dashboard", "--bind=127.0.0.1:0", *options, **where)


def check_layout(page: Page, state: str) -> None:
    """Check that the page fits a phone and two desks. If DASHBOARD_PICTURES names a folder, save pictures there."""
    for size in (PHONE, {"width": 1000, "height": 900}, DESK):
        page.set_viewport_size(size)
        page.wait_for_function(
            "() => [document.documentElement, ...document.querySelectorAll('.services > .wide')]"
            ".every((box) => box.scrollWidth <= box.clientWidth)"
        )
        if folder := os.environ.get("DASHBOARD_PICTURES"):
            page.wait_for_timeout(1300)  # The map moves for about a second.
            page.screenshot(path=Path(folder, f"{state}-{size['width']}.png"), full_page=True)
