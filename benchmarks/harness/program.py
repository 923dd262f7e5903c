"""The command line of a peer's program: ``python x_peer.py serve|load <settings as JSON>``."""

from __future__ import annotations

import argparse
import functools
import json
import resource
from collections.abc import Callable
from pathlib import Path

import attrs

from harness.loads import LOADS
from harness.measure import Load
from harness.peering import Loop, Peer, Settings

__all__ = ["announce", "arguments", "main", "report"]


def arguments(description: str | None) -> tuple[str, Settings]:
    """Return the role and the settings from the command line, and raise the limit of open files to the maximum."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("role", choices=["serve", "load"])
    parser.add_argument("settings", help="as JSON")
    options = parser.parse_args()
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    settings = json.loads(options.settings)
    return options.role, Settings(**{**settings, "directory": Path(settings["directory"])})


def announce(address: str) -> None:
    """Print the server's address."""
    print(json.dumps({"address": address}), flush=True)


def report(measured: Load) -> None:
    """Print the result of the load."""
    print(json.dumps(attrs.asdict(measured)), flush=True)


def main(make: Callable[[Settings, Loop], Peer], loop: Loop, description: str | None) -> None:
    """Serve or load, as the arguments say."""
    role, settings = arguments(description)
    peer = make(settings, loop)
    if role == "serve":
        loop.run(peer.serve)
    else:
        report(loop.run(functools.partial(LOADS[settings.workload], peer, loop, settings)))
