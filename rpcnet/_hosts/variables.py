"""Environment variables for worker processes: those of ``env=``, and those that the program's code names.

A variable in ``env=`` has one value for all workers, or a list with a value for each worker. Values may be credentials,
so no repr and no message shows them.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TypeAlias

from rpcnet.errors import ConfigError
from rpcnet.processes import MAX_WORKERS

Env: TypeAlias = Mapping[str, str | os.PathLike[str] | Sequence[str | os.PathLike[str]]]
_READ = re.compile(r"""\b(?:environ(?:\.\w+)?|getenv)[\[(]\s*["'](\w+)["']""")
"""Finds ``environ["NAME"]``, ``environ.get("NAME")`` and ``getenv("NAME")`` in source code."""
_TESTED = re.compile(r"""["'](\w+)["'] (?:not )?in (?:os\.)?environ\b""")
"""Finds ``"NAME" in os.environ``."""
_RANDOM_HASH_SEED = str(int.from_bytes(os.urandom(4)))


class Variables:
    """The checked content of some arguments ``env=``, of which the later ones take precedence.

    Raises:
        ConfigError: one of them is wrong.
    """

    def __init__(self, *layers: object) -> None:
        self.values: dict[str, str | list[str]] = {}
        for layer in layers:
            if not (layer is None or isinstance(layer, Mapping)):
                raise ConfigError("env: must be a dict, as in env={'MODE': 'fast'}")
            self.values |= {name: _checked(name, value) for name, value in (layer or {}).items()}
        lengths = {len(values) for values in self.values.values() if isinstance(values, list)}
        if len(lengths) > 1:
            raise ConfigError("env: all lists must have the same length, with one value for each worker")
        self.workers = min(lengths, default=None)
        """The length of the lists, if there are any."""

    def check_workers(self, workers: int | None) -> None:
        """Raise ``ConfigError`` if a worker would have no value."""
        if workers and self.workers and workers > self.workers:
            raise ConfigError(
                f"env: {workers} workers need as many values in each list, not {self.workers}; "
                "repeat the values that workers should share"
            )

    def of_worker(self, index: int) -> dict[str, str]:
        return {name: value if isinstance(value, str) else value[index] for name, value in self.values.items()}


def _checked(name: object, value: object) -> str | list[str]:
    if not (isinstance(name, str) and re.fullmatch(r"[^=\0]+", name)):
        raise ConfigError("env: each name must be a str that is not empty, and has no '='")
    if isinstance(value, (list, tuple)) and 1 <= len(value) <= MAX_WORKERS:
        return [_text(name, item) for item in value]
    return _text(name, value)


def _text(name: str, value: object) -> str:
    with contextlib.suppress(UnicodeError):
        if isinstance(value, (str, os.PathLike)) and b"\0" not in os.fsencode(name) + os.fsencode(value):
            return os.fsdecode(os.fsencode(value))  # a host may be unable to load a subclass of str
    raise ConfigError(f"env[{name!r}]: must be a str or a path, or a list of 1 to {MAX_WORKERS} of those")


def hash_seed() -> str:
    """Return the ``PYTHONHASHSEED`` of all hosts, which is the script's own if it has set a number.

    With one seed, all workers hash a string alike and iterate over a set in the same order, as in a forked pool.
    """
    chosen = os.environ.get("PYTHONHASHSEED", "")
    return chosen if chosen.isdecimal() else _RANDOM_HASH_SEED


def notebook_cells() -> list[str]:
    """Return the source code of the cells that IPython has run so far."""
    cells = getattr(sys.modules.get("__main__"), "_ih", None)
    return list(map(str, cells)) if isinstance(cells, list) else []


def named_in_program(own_files: Iterable[Path]) -> list[str]:
    """Return the names of this process's environment variables that the program's source code mentions.

    This searches the given files and the cells of a notebook, so that the script can warn if a host lacks such a
    variable.
    """
    texts = notebook_cells()
    for path in own_files:
        if path.suffix != ".so":
            with contextlib.suppress(OSError):
                texts.append(path.read_text(encoding="latin-1"))
    code = "\n".join(text for text in texts if "environ" in text or "getenv" in text)
    return sorted(os.environ.keys() & {*_READ.findall(code), *_TESTED.findall(code)})
