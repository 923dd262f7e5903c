"""The Rust crate ``rpcnet`` as a peer: builds the program in ``rust_crate/``, and executes it."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from harness.building import NotBuilt, run_compiler

__all__ = ["NotBuilt", "build"]

SOURCE = Path(__file__).resolve().parent / "rust_crate"
TARGET = Path(sys.prefix) / "rust-peer"
PROGRAM = TARGET / "release" / "rust-peer"


def build() -> None:
    """Build the program.

    Raises:
        NotBuilt: cargo is missing, or the build failed.
    """
    command = ["cargo", "build", "--release", "--locked", "--quiet", "--target-dir", str(TARGET)]
    run_compiler(command, SOURCE, "the Rust crate", lambda line: line.startswith("error"))


if __name__ == "__main__":
    os.execv(PROGRAM, [str(PROGRAM), *sys.argv[1:]])
