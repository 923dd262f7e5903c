"""Identifies the version of the application's code that a process runs, by a digest of each of its modules.

It is easy to edit a file and to forget to restart some workers. Their results then come from different code, without
any error. This file has two tools against that:

* *Digests* compare code between machines. Each serving process hashes its modules (:func:`code_of`). When ``scatter``
  spreads jobs over many workers, it warns if their digests differ from each other, or from the caller's own.
* *Stamps* notice edits on one machine, without reading any file. A stamp is the inode, the size and the modification
  time of a path. With :func:`stamps` and :func:`has_changed`, a pool of worker processes finds out whether a new
  process would import other code than an existing one.

For example, a process that serves the class ``Prices`` may have this :class:`Code`::

    services    {"Prices": "shop/prices.py:Prices"}
    files       {"shop/prices.py": "3fa1c09e", "shop/tax.py": "77b2e4d0"}

The rules of this file:

* Only the application's own modules count, and not the libraries that it uses; see :func:`_own_modules`.
* Equal code must have equal digests on different machines. So a file is named after its module and not by its path, and
  line endings do not count.
* A file is read once for each import, because a later edit does not change what the process runs.
* Digests are for noticing mistakes. They are short, and offer no security. But every client may read them, so they must
  not reveal a password in a file; see :func:`_digest_of_source`.

What a user notices:

* Line endings and the block below ``if __name__ == "__main__":`` are ignored, so you can edit the part of a script that
  calls the cluster. Any other edit counts, even in a comment. A file that was saved while a worker process started
  counts as a version of its own, because the process may have imported either the old or the new content.
* Two processes differ if both have imported a file, and its content differs. So nodes that serve different sets of
  classes have different digests in ``rpcnet members``, but cause no warning.
* The caller's own files are compared too, if the caller has imported the class that the nodes serve. They are not
  compared if, in the caller's class, the body of the called method is only ``...`` or ``raise NotImplementedError``.
  The caller reads each file when it first needs that file.
* There is no warning for calls outside of a ``scatter``, or in simulations.
* The warning goes to the logger ``rpcnet.client``, a second after the first difference or at the end of the ``scatter``
  block. A program does not repeat the same warning within a minute. When a client meets a new digest, it asks that node
  for the list of files, and the end of the block waits up to a second for the response.
"""

from __future__ import annotations

import hashlib
import os
import re
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from rpcnet.services import definition_of

from .layout import source_of

MAX_FILES = 2000
"""The most modules whose digests are computed."""
_began_at = time.time_ns()
"""When this process started. A worker process imports this module before its application."""
_MAIN = ("__main__", "__mp_main__")
"""The names of the script's module: in the program itself, and in its worker processes."""
_FOREIGN = frozenset({"rpcnet", "sitecustomize", "usercustomize"})
"""Packages that never belong to the application, even if they are not installed."""
_INSTALLED = re.compile(r"[/\\](site|dist)-packages([/\\]|$)")
_RECORDED_MODULE = re.compile(r"^([^,\n]+\.py),", re.MULTILINE)
"""The path of a Python file in a line of a ``RECORD``."""
_STANDARD_LIBRARY = f"{Path(re.__file__).parents[1]}{os.sep}"
_MAIN_BLOCK = re.compile(rb"""^if __name__ == ["']__main__["']:.*\n(?:[ \t#].*\n|\n)*""", re.MULTILINE)
"""The line ``if __name__ == "__main__":``, with the indented lines, comments and empty lines that follow it."""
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
"""The parts of a source file that may contain a password, and that :func:`_digest_of_source` replaces with checksums.

The five alternatives are: a comment, a string in triple quotes, an f-string or t-string, any other string, and a number
with at least four characters. A string without a closing quote matches too. Otherwise the search would begin again at
each quote inside that string.
"""
_SECRET_VALUES = 251
"""The number of different checksums: the largest prime that fits into a byte."""
_BASE = 11
"""The checksum of a literal reads its bytes as the digits of a number in this base, modulo ``_SECRET_VALUES``.

The checksum should notice ordinary edits, but reveal little:

* Changing any single ASCII character changes the checksum, because the modulus is a prime above 127.
* Changing two neighbouring digits of a number changes it too. They cannot cancel out, because the base is above 9.
* The powers of 11 only repeat after 250 steps, so nearby characters all have different weights.
* The checksum is a weighted sum, to which a password contributes one value out of 251. Editing the text around the
  password reveals nothing beyond that value. With a real hash, each edit would allow a new test of a guess.
"""

Stamps = Mapping[bytes, Sequence[int]]
"""The stamp of each path: ``(inode, size, modification time)``, or only ``(inode,)`` if the rest does not matter."""


class Code(NamedTuple):
    """The code of one process."""

    services: Mapping[str, str]
    """Where the class of each service is defined, as in ``"shop/prices.py:Prices"``."""
    files: Mapping[str, str]
    """The digest of each file, by a path that is derived from the module's name, as in ``"shop/prices.py"``."""

    @property
    def digest(self) -> int:
        """A number of 32 bits that summarizes both fields; never 0."""
        listed = ascii([sorted(self.services.items()), sorted(self.files.items())])
        return int(_digest(listed.encode()), 16) or 1


class _Source(NamedTuple):
    """What was read from the file of one imported module."""

    spec: object
    """The module's ``__spec__``. It is a different object after the module has been imported again."""
    path: str
    digest: str
    stamp: Sequence[int]
    """The stamp of the file when it was read; empty if it is unknown which version of the file was imported."""


_sources: dict[str, _Source] = {}
"""The files that have been read, by the name of their module."""


def note_start() -> None:
    """Record that this process starts now. A forked process calls this, because it has inherited an earlier time."""
    global _began_at  # noqa: PLW0603 - it describes the process
    _began_at = time.time_ns()


def code_of(services: Iterable[object], *, is_worker: bool = False) -> Code | None:
    """Return the code of this process; None if none of the service objects belongs to the application.

    Args:
        services: the service objects that the process serves.
        is_worker: whether this is a worker process, which has only just imported the application.
    """
    app_services = [service for service in services if type(service).__module__.partition(".")[0] != "rpcnet"]
    if not app_services:
        return None
    packages = {type(service).__module__.partition(".")[0] for service in app_services}
    files = {}
    for name in _own_modules(packages):
        source = _source_of(name)
        if source is None:
            continue
        # The last value of a stamp is the modification time. A time in the future is not taken for a recent edit.
        if is_worker and _began_at < source.stamp[-1] <= time.time_ns():
            # The file was modified after the process had started, so the process may have imported either version.
            # Give the file a digest that matches neither version.
            source = source._replace(digest=_digest(source.digest.encode()), stamp=())
            _sources[name] = source
        files[_file_of(name)] = source.digest
    places = {
        definition_of(service).name: f"{_file_of(type(service).__module__)}:{type(service).__qualname__}"
        for service in app_services
    }
    return Code(places, files)


def imported_digest(file: str) -> str | None:
    """Return this process's digest of a file such as ``"shop/prices.py"``; None if its module is not imported here."""
    source = _source_of(_module_of(file))
    return None if source is None else source.digest


def imported_class(place: str) -> type | None:
    """Return the class at a place such as ``"shop/prices.py:Prices"``; None if this process has not imported it."""
    file, _, qualified_name = place.rpartition(":")
    outermost, *nested = qualified_name.split(".")
    value = _variables(_module_of(file)).get(outermost)
    for part in nested:
        value = vars(value).get(part) if isinstance(value, type) else None
    return value if isinstance(value, type) else None


def stamps() -> Stamps:
    """Return the stamps of everything that decides which code this process has imported, for :func:`has_changed`."""
    # Installing or removing a package changes the modification time of site-packages, or a RECORD.
    package_directories = [entry for entry in map(str, sys.path) if _INSTALLED.search(entry)]
    stamp_by_path: dict[bytes, Sequence[int]] = {
        os.fsencode(path): _stamp(path) for path in (*package_directories, *map(str, _records()))
    }
    if working_directory := os.environ.get("PWD"):
        # The working directory may be a symbolic link such as `current`, which a deployment points to each new release.
        # Its inode shows that. Its modification time is ignored, because that also changes when jobs write files there.
        stamp_by_path[os.fsencode(working_directory)] = _stamp(working_directory)[:1]
    for source in _sources.values():
        # On a remote host, the file that was really read is a temporary copy, whose path `layout.source_of` returns.
        # An empty stamp means that it is unknown which version was imported. No file has the inode -1, so such a file
        # always counts as changed.
        stamp_by_path[os.fsencode(source_of(source.path))] = source.stamp or (-1,)
    return stamp_by_path


def has_changed(earlier: Stamps) -> bool:
    """Return whether a new process might import other code than the process that has returned these stamps."""
    # A stamp may consist of only the inode, so only as many values are compared as the earlier stamp has.
    return any(_stamp(path)[: len(stamp)] != tuple(stamp) for path, stamp in earlier.items())


def _stamp(path: str | bytes) -> tuple[int, ...]:
    """Return the inode, the size and the modification time of a path; zeros if it does not exist."""
    try:
        status = os.stat(path)  # noqa: PTH116 - it may be bytes
    except OSError:
        return (0, 0, 0)
    return status.st_ino, status.st_size, status.st_mtime_ns


def _own_modules(packages: set[str]) -> list[str]:
    """Return the names of the application's imported modules, at most ``MAX_FILES``.

    A module belongs to the application if it is not installed, and is not part of the standard library or of rpcnet. A
    file is installed if it is in ``site-packages``, possibly through a link. It is also installed if a ``RECORD`` on
    ``sys.path`` lists it, which is the list of files that pip writes for each package.

    The modules in ``packages``, which contain the service classes, count even if they are installed, and come first.
    """
    recorded = _recorded_files()

    def is_library(package: str, path: str) -> bool:
        if package in _FOREIGN or path.startswith(_STANDARD_LIBRARY) or _INSTALLED.search(path):
            return True
        return os.path.normpath(path) in recorded or _INSTALLED.search(os.path.realpath(path)) is not None

    in_packages: list[str] = []
    elsewhere: list[str] = []
    for name in list(sys.modules):
        if name.startswith("rpcnet.") and "rpcnet" not in packages:
            continue  # This is the quick way to skip hundreds of modules.
        path = _variables(name).get("__file__")
        if not isinstance(path, str):
            continue
        if name.partition(".")[0] in packages:
            in_packages.append(name)
        elif not is_library(_imported_as(name).partition(".")[0], path):
            elsewhere.append(name)
    return (sorted(in_packages) + sorted(elsewhere))[:MAX_FILES]


def _records() -> list[Path]:
    """Return the ``RECORD`` of each package that is installed outside of ``site-packages``, as by ``pip --target``."""
    records: list[Path] = []
    for entry in map(str, sys.path):
        if not _INSTALLED.search(entry):
            with suppress(OSError, ValueError):
                records += Path(entry).absolute().glob("*.dist-info/RECORD")
    return records


def _recorded_files() -> set[str]:
    """Return the paths of the Python files that are installed outside of ``site-packages``."""
    paths: set[str] = set()
    for record in _records():
        with suppress(OSError):
            root = record.parents[1]
            files = _RECORDED_MODULE.findall(record.read_text("utf-8", "replace"))
            paths.update(os.path.normpath(f"{root}/{file}") for file in files)
    return paths


def _variables(module: str) -> Mapping[str, Any]:
    """Return the globals of a module; empty if it is not imported. Unlike ``vars()``, this loads no lazy module."""
    imported = sys.modules.get(module)
    return object.__getattribute__(imported, "__dict__") if issubclass(type(imported), ModuleType) else {}


def _imported_as(module: str) -> str:
    """Return the name by which another process would import a module: for the script ``train.py``, ``"train"``."""
    if module not in _MAIN:
        return module
    variables = _variables(module)
    # With `python -m shop.train`, the spec has the module's real name. A plain script has no spec.
    return getattr(variables.get("__spec__"), "name", None) or Path(variables.get("__file__") or module).stem


def _file_of(module: str) -> str:
    """Return the key of a module in ``Code.files``, such as ``"shop/prices.py"``."""
    path = _imported_as(module).replace(".", "/") + ("/__init__.py" if "__path__" in _variables(module) else ".py")
    return path.encode(errors="backslashreplace").decode()


def _module_of(file: str) -> str:
    """Undo :func:`_file_of`: return the name of a file's module in ``sys.modules``; ``"__main__"`` for the script."""
    name = file.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
    return _MAIN[0] if name not in sys.modules and _file_of(_MAIN[0]) == file else name


def _source_of(module: str) -> _Source | None:
    """Return the digest and the stamp of a module's file, which is read if necessary; None if it cannot be read."""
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
    except OSError:  # The file is in an archive, or was deleted.
        return None
    source = _sources[module] = _Source(spec, path, _digest_of_source(text), _stamp(source_of(path)))
    return source


def _digest_of_source(text: bytes) -> str:
    """Return the digest of a source file, after blurring its literals and removing its main block.

    The file may contain a password. With a plain hash, a client that knows the rest of the file could test guesses of
    that password. So before hashing, each string, comment and long number is *blurred*: reduced to a checksum of one
    byte. Many passwords have the same checksum, so no number of digests can confirm a guess, even if they come from
    many versions of the file.

    The main block is the code below ``if __name__ == "__main__":``. A caller may edit it, and workers do not run it.
    """
    blurred = _MAY_BE_SECRET.sub(_blur_unless_main, text + b"\n")
    return _digest(_MAIN_BLOCK.sub(b"", blurred).rstrip())


def _blur_unless_main(match: re.Match[bytes]) -> bytes:
    """Return the checksum that replaces a comment, a string or a number."""
    literal = match[0]
    if literal[1:-1] == b"__main__":
        return literal  # _MAIN_BLOCK has to find this string afterwards.
    checksum = 0
    for byte in literal:
        checksum = (checksum * _BASE + byte) % _SECRET_VALUES
    # The replacement of a comment must look like a comment, and any other replacement must not. _MAIN_BLOCK relies on
    # that: an unindented comment belongs to the main block, but an unindented string ends it.
    return (b"#%d" if literal.startswith(b"#") else b'"%d"') % checksum


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:8]
