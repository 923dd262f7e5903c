"""Fuzz one target until it fails or the time is over: ``python tests/fuzz/one.py TARGET CORPUS [OPTION ...]``.

Options are those of libFuzzer. ``python tests/fuzz/one.py TARGET FILE`` repeats an input that was found.
"""

from __future__ import annotations

import sys

import atheris

with atheris.instrument_imports(include=["rpcnet"]):
    from targets import TARGETS


def main() -> None:
    """Hand the process over to libFuzzer."""
    name, *options = sys.argv[1:]
    run = TARGETS[name].run
    atheris.Setup([sys.argv[0], *options], run)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
