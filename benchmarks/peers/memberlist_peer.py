"""hashicorp/memberlist as a peer: builds the Go program in ``memberlist/``."""

from __future__ import annotations

import sys
from pathlib import Path

from harness.building import NotBuilt, run_compiler

__all__ = ["PROGRAM", "VERSION", "NotBuilt", "build"]

SOURCE = Path(__file__).resolve().parent / "memberlist"
PROGRAM = Path(sys.prefix) / "memberlist-peer"
VERSION = "0.7"
"""As required by ``go.mod``."""


def build() -> None:
    """Build the program.

    Raises:
        NotBuilt: Go is missing, or the build failed.
    """
    command = ["go", "build", "-trimpath", "-buildvcs=false", "-mod=readonly", "-o", str(PROGRAM), "."]
    run_compiler(command, SOURCE, "the memberlist peer", lambda line: not line.startswith("go: downloading"))
