"""Which code of the application a process runs: a digest of each of its own modules.

The rules of this file:

* The application's own modules are those that are not installed, and not part of the standard library or rpcnet. An
  installed package also counts if it has the class of a service.
* A file is installed if it is in ``site-packages``, also through a link, or if a ``RECORD`` on the path lists it.
* Machines must agree about equal code. So a file is named by its module and not by its path, and line endings do not
  count. Neither does the block below ``if __name__ == "__main__":``, which a caller edits and workers do not run.
* A file is read once for each import, because a later edit does not change what the process runs.
* Digests are for noticing mistakes. They are short, and prove nothing.
* Every client may read them, and a file may contain a password. So each string, comment and long number is reduced to
  one byte first. No number of digests, even of many versions of a file, can then confirm a guess.
"""

from __future__ import annotations

import hashlib
import os
import re
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from rpcnet.service import definition_of

from .layout import source_of

MAX_FILES = 2000
_began_at = time.time_ns()
"""A worker process imports this module before its application."""
_MAIN = ("__main__", "__mp_main__")
_FOREIGN = frozenset({"rpcnet", "sitecustomize", "usercustomize"})
_INSTALLED = re.compile(r"[/\\](site|dist)-packages([/\\]|$)")
_RECORDED_MODULE = re.compile(r"^([^,\n]+\.py),", re.MULTILINE)
_STANDARD_LIBRARY = f"{Path(re.__file__).parents[1]}{os.sep}"
_MAIN_BLOCK = re.compile(rb"""^if __name__ == ["']__main__["']:.*\n(?:[ \t#].*\n|\n)*""", re.MULTILINE)
_MAY_BE_SECRET = re.compile(
    rb"""
    \#[^\n]*
    | (["'])\1\1 (?:\\.|[^\\])*? (?:\1\1\1|\Z)
    | \b(?i:r?[ft]|[ft]r) (["'])(?!\2\2) (?>\{\{|\{[^{}]*\}|\\[^{]|[^\n])*? (?:\2|$)  # a field may have the same quotes
    | (["']) (?:\\.|[^\\\n])*? (?:\3|$)
    | \b\d\w{3,}
    """,
    re.VERBOSE | re.DOTALL | re.MULTILINE,
)
"""A string without an end matches too, or the search would begin again at each quote in it."""
_SECRET_VALUES = 251
_BASE = 11
"""A literal counts as a number in this base, modulo this prime, which changes with any one character of ASCII.

The remainder is linear, so edits around a password in the same string tell nothing new about its characters. The powers
of the base take all values, and it is above 9, so that no change of two neighbouring digits cancels out.
"""

Stamps = Mapping[bytes, Sequence[int]]
"""What ``stat`` has said about some paths."""


class Code(NamedTuple):
    """The code of one process."""

    services: Mapping[str, str]
    """Where the class of each service is defined, as in ``"shop/prices.py:Prices"``."""
    files: Mapping[str, str]
    """The digest of each file."""

    @property
    def digest(self) -> int:
        """A number of 32 bits that stands for all of it; never 0."""
        listed = ascii([sorted(self.services.items()), sorted(self.files.items())])
        return int(_digest(listed.encode()), 16) or 1


class _Source(NamedTuple):
    spec: object
    """Tells one import of a module from the next."""
    path: str
    digest: str
    stamp: Sequence[int]


_sources: dict[str, _Source] = {}


def note_start() -> None:
    """Record that this process begins now, because it is a fork of one that has imported this module earlier."""
    global _began_at  # noqa: PLW0603 - it describes the process
    _began_at = time.time_ns()


def code_of(services: Iterable[object], *, is_worker: bool = False) -> Code | None:
    """Return the code of this process; None if none of these service objects belongs to the application."""
    own = [each for each in services if type(each).__module__.partition(".")[0] != "rpcnet"]
    if not own:
        return None
    packages = {type(each).__module__.partition(".")[0] for each in own}
    files = {}
    for name in _own_modules(packages):
        if (source := _source_of(name)) is not None:
            if is_worker and _began_at < source.stamp[-1] <= time.time_ns():  # it may have imported either version
                source = _sources[name] = source._replace(digest=_digest(source.digest.encode()), stamp=())
            files[_file_of(name)] = source.digest
    places = {definition_of(each).name: f"{_file_of(type(each).__module__)}:{type(each).__qualname__}" for each in own}
    return Code(places, files)


def imported_digest(file: str) -> str | None:
    """Return the digest of this program's copy of another process's file; None if it has not imported one."""
    source = _source_of(_module_of(file))
    return None if source is None else source.digest


def imported_class(place: str) -> type | None:
    """Return this program's copy of a class in ``Code.services``; None if it has not imported one."""
    file, _, name = place.rpartition(":")
    first, *inner = name.split(".")
    found = _variables(_module_of(file)).get(first)
    for part in inner:
        found = vars(found).get(part) if isinstance(found, type) else None
    return found if isinstance(found, type) else None


def stamps() -> Stamps:
    """Return what :func:`has_changed` needs, for the files that :func:`code_of` has read and the places around them."""
    places = [each for each in map(str, sys.path) if _INSTALLED.search(each)]  # pip changes their times
    found = {os.fsencode(path): _stamp(path) for path in (*places, *map(str, _records()))}
    if link := os.environ.get("PWD"):  # it may lead to the next release; its time only shows that jobs write files
        found[os.fsencode(link)] = _stamp(link)[:1]
    return found | {os.fsencode(source_of(each.path)): each.stamp or (-1,) for each in _sources.values()}


def has_changed(earlier: Stamps) -> bool:
    """Return whether a new process might import other code than the one from which the stamps come."""
    return any(_stamp(path)[: len(stamp)] != tuple(stamp) for path, stamp in earlier.items())


def _stamp(path: str | bytes) -> tuple[int, ...]:
    try:
        status = os.stat(path)  # noqa: PTH116 - it may be bytes
    except OSError:
        return (0, 0, 0)
    return status.st_ino, status.st_size, status.st_mtime_ns


def _own_modules(packages: set[str]) -> list[str]:
    """Return the names of the application's modules. Those in the packages of its services come first."""
    recorded = _recorded_files()

    def is_library(package: str, path: str) -> bool:
        if package in _FOREIGN or path.startswith(_STANDARD_LIBRARY) or _INSTALLED.search(path):
            return True
        return os.path.normpath(path) in recorded or _INSTALLED.search(os.path.realpath(path)) is not None

    def names() -> Iterator[tuple[bool, str]]:
        for name in list(sys.modules):
            if isinstance(path := _variables(name).get("__file__"), str):
                package = _imported_as(name).partition(".")[0]
                if (is_served := name.partition(".")[0] in packages) or not is_library(package, path):
                    yield not is_served, name

    return [name for _, name in sorted(names())[:MAX_FILES]]


def _records() -> list[Path]:
    """Return the lists of the files that were installed outside of ``site-packages``, as by ``pip --target``."""
    found: list[Path] = []
    for entry in map(str, sys.path):
        if not _INSTALLED.search(entry):
            with suppress(OSError, ValueError):
                found += Path(entry).absolute().glob("*.dist-info/RECORD")
    return found


def _recorded_files() -> set[str]:
    found: set[str] = set()
    for record in _records():
        with suppress(OSError):
            root = record.parents[1]
            files = _RECORDED_MODULE.findall(record.read_text("utf-8", "replace"))
            found.update(os.path.normpath(f"{root}/{file}") for file in files)
    return found


def _variables(module: str) -> Mapping[str, Any]:
    """Return those of an imported module; a lazy one would be loaded by ``vars()``."""
    found = sys.modules.get(module)
    return object.__getattribute__(found, "__dict__") if issubclass(type(found), ModuleType) else {}


def _imported_as(module: str) -> str:
    """Return the name by which another process would import a module, which differs for the script."""
    if module not in _MAIN:
        return module
    variables = _variables(module)
    return getattr(variables.get("__spec__"), "name", None) or Path(variables.get("__file__") or module).stem


def _file_of(module: str) -> str:
    path = _imported_as(module).replace(".", "/") + ("/__init__.py" if "__path__" in _variables(module) else ".py")
    return path.encode(errors="backslashreplace").decode()


def _module_of(file: str) -> str:
    name = file.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
    return _MAIN[0] if name not in sys.modules and _file_of(_MAIN[0]) == file else name


def _source_of(module: str) -> _Source | None:
    variables = _variables(module)
    path = variables.get("__file__")
    spec = variables.get("__spec__")
    known = _sources.get(module)
    if known is not None and known.spec is spec and known.path == path:
        return known
    if not (isinstance(path, str) and path.endswith(".py")):
        return None
    try:
        text = Path(source_of(path)).read_bytes().replace(b"\r\n", b"\n")
    except OSError:  # it is in an archive, or was deleted
        return None
    source = _sources[module] = _Source(spec, path, _digest_of_source(text), _stamp(source_of(path)))
    return source


def _digest_of_source(text: bytes) -> str:
    blurred = _MAY_BE_SECRET.sub(_blur_unless_main, text + b"\n")
    return _digest(_MAIN_BLOCK.sub(b"", blurred).rstrip())


def _blur_unless_main(found: re.Match[bytes]) -> bytes:
    if found[0][1:-1] == b"__main__":
        return found[0]
    value = 0
    for byte in found[0]:
        value = (value * _BASE + byte) % _SECRET_VALUES
    return (b"#%d" if found[0].startswith(b"#") else b'"%d"') % value  # only a comment continues the main block


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:8]
