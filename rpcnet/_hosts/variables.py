"""Environment variables for worker processes: those of ``env=``, and those that the program's code names.

A variable in ``env=`` has one value for all workers, or a list with a value for each worker. None says that workers
do without the script's value. Values may be credentials, so no repr and no message shows them.
"""

from __future__ import annotations

import ast
import contextlib
import os
import re
import sys
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TypeAlias

from rpcnet.errors import ConfigError
from rpcnet.processes import MAX_WORKERS

Env: TypeAlias = Mapping[str, str | os.PathLike[str] | Sequence[str | os.PathLike[str]] | None]
_READ = re.compile(r"""\b(?:environ(?:\.\w+)?|getenv)[\[(]\s*["'](\w+)["']""")
"""Finds ``environ["NAME"]``, ``environ.get("NAME")`` and ``getenv("NAME")`` in source code."""
_TESTED = re.compile(r"""["'](\w+)["'] (?:not )?in (?:os\.)?environ\b""")
"""Finds ``"NAME" in os.environ``."""
_ASSIGNED = re.compile(r"""\benviron(?:\[["'](\w+)["']\]\s*\+?=(?!=)|\.setdefault\(\s*["'](\w+)["'])""")
"""Finds ``environ["NAME"] = value`` and ``environ.setdefault("NAME", value)``."""
_ASSIGNS_ANY = re.compile(r"""\bload_dotenv\(|\benviron(?:\.update\(|\s*\|=|\[[^"'\]]+\]\s*=(?!=)|\.setdefault\(\w)""")
"""Finds the statements that set variables whose names the source need not show."""
_LOADS_DOTENV = re.compile(r"^\s*(?:dotenv\.)?load_dotenv\(", re.MULTILINE)
_RANDOM_HASH_SEED = str(int.from_bytes(os.urandom(4)))


class Variables:
    """The checked content of some arguments ``env=``, of which the later ones take precedence.

    Raises:
        ConfigError: one of them is wrong.
    """

    def __init__(self, *layers: object) -> None:
        self.values: dict[str, str | list[str] | None] = {}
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
        given = {name: value for name, value in self.values.items() if value is not None}
        return {name: value if isinstance(value, str) else value[index] for name, value in given.items()}


def _checked(name: object, value: object) -> str | list[str] | None:
    if not (isinstance(name, str) and re.fullmatch(r"[^=\0]+", name)):
        raise ConfigError("env: each name must be a str that is not empty, and has no '='")
    if isinstance(value, (list, tuple)) and 1 <= len(value) <= MAX_WORKERS:
        return [_text(name, item) for item in value]
    return None if value is None else _text(name, value)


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
    code = "\n".join([*notebook_cells(), *_sources(own_files)])
    return sorted(os.environ.keys() & {*_READ.findall(code), *_TESTED.findall(code)})


def set_by_program(own_files: Sequence[Path], before: Mapping[str, str]) -> list[str]:
    """Return the variables that differ from an earlier environment, and that the program has set on purpose.

    Libraries set variables too when they are imported, and so do the program's modules. A worker repeats those imports.
    So a variable only counts if the script or a function of a module has a statement that may have set it.
    """
    changed = {name for name, value in os.environ.items() if before.get(name) != value}
    changed.discard("PYTHONHASHSEED")  # Hosts get it from `hash_seed`.
    if not changed:
        return []
    script = getattr(sys.modules.get("__main__"), "__file__", None)
    script_files = [path for path in own_files if script and os.path.realpath(path) == os.path.realpath(script)]
    in_script = "\n".join([*notebook_cells(), *_sources(script_files)])
    relevant = [text for text in _sources(own_files) if any(word in text for word in (*changed, "load_dotenv"))]
    in_functions = "\n".join(map(_functions_in, relevant))
    names = {assigned or default for assigned, default in _ASSIGNED.findall(f"{in_script}\n{in_functions}")}
    # Many projects have a helper that can set any variable. Its mere existence says nothing about this run.
    if _ASSIGNS_ANY.search(in_script) or _LOADS_DOTENV.search(in_functions):
        names.update(named_in_program(own_files))
    return sorted(changed & names)


def initial_environment() -> dict[str, str]:
    """Return the environment with which this process has started; empty if the system does not tell."""
    with contextlib.suppress(OSError):
        entries = os.fsdecode(Path("/proc/self/environ").read_bytes()).split("\0")
        return {name: value for name, _, value in (entry.partition("=") for entry in entries)}
    return {}


def remedy_for(names: Sequence[str]) -> str:
    """Return the arguments that send some variables to hosts, or decline to."""
    sent = ", ".join(f"{name!r}: os.environ[{name!r}]" for name in names)
    declined = ", ".join(f"{name!r}: None" for name in names)
    return f"pass env={{{sent}}} to give the workers the script's value, or env={{{declined}}} if they do without it"


def _sources(files: Iterable[Path]) -> Iterator[str]:
    """Yield the content of each file that may use environment variables."""
    for path in files:
        if path.suffix != ".so":
            with contextlib.suppress(OSError):
                text = path.read_text(encoding="latin-1")
                if "environ" in text or "getenv" in text or "load_dotenv" in text:
                    yield text


def _functions_in(source: str) -> str:
    """Return the lines of a module that do not run during its import, unless it calls them itself."""
    with contextlib.suppress(SyntaxError, ValueError, RecursionError), warnings.catch_warnings(action="ignore"):
        nodes = ast.walk(ast.parse(source.encode("latin-1")))
        return "\n".join(
            ast.unparse(node) for node in nodes if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef))
        )
    return ""
