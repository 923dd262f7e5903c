"""Finds the program's own files, and packs them into an archive of which each host gets a copy.

A *host* is another machine on which the program starts workers. The program's own files are its modules, as opposed to
the standard library and the installed packages, which together are called the *environment* here.

A *root* is an entry of ``sys.path`` that does not belong to the environment. For the script ``/work/app/main.py``, the
root is ``/work/app``. If the script imports ``models``, the archive gets ``/work/app/models/net.py`` and all other
modules of that package. Each file usually has its absolute path in the archive, and the host adds its copy of each root
to ``sys.path``.

The rules of this file:

* A top-level module or package is only copied if it is loaded, or if an import statement in the copied code names it.
  Any other file beside the script may contain passwords, and the user may not trust the host.
* A package is copied whole, because it may search its own directory for plugins.
* Editable installs are copied too, and so are modules that were imported from outside all roots.
* Hidden files and virtual environments are left out, even if they were imported. So is rpcnet, which a host has or
  installs.
"""

from __future__ import annotations

import contextlib
import glob
import importlib.util
import os
import re
import sys
import sysconfig
from collections import Counter
from collections.abc import Iterable, Iterator
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec, PathFinder
from pathlib import Path

import attrs

from rpcnet._services.scripts import running_script
from rpcnet.errors import ConfigError

from .distributions import distributions, holds_packages
from .keeper.copies import pack
from .packages import editable_modules, imports_in
from .project import ENVIRONMENT_MARKS, Project
from .variables import notebook_cells

MAX_BYTES = 64 << 20
MAX_FILES = 20_000
_SUFFIXES = (".py", *EXTENSION_SUFFIXES)
_NOT_CODE = ("__pycache__", "node_modules", "site-packages", "dist-packages")
_RPCNET = Path(__file__).parents[1]
_LOOSE = "/_modules"
"""The root in the archive for a package whose directory has another name, as some editable installs arrange."""
_METADATA = "/_metadata"
"""The root in the archive for the metadata of the copied projects, in which they look up their versions and plugins."""
_ENTRY_POINT = re.compile(r"=\s*(\w+)")
"""Finds the top-level module in a line of ``entry_points.txt``, such as ``csv = shop.formats:Csv``."""


@attrs.frozen
class Code:
    """The program's own files at one moment."""

    archive: bytes = attrs.field(repr=False)
    first_roots: list[str]
    """The roots that come before the standard library in ``sys.path``."""
    later_roots: list[str]
    """The other roots, which come after the standard library."""
    renamed: dict[str, str] = attrs.field(factory=dict)
    """The packages that have another path in the archive: the path on disk of each, by its path in the archive."""
    has_data: bool = False
    """Whether ``include`` has added other files than modules."""


def collect_code(include: Iterable[str | os.PathLike[str]], project: Project | None = None) -> Code:
    """Read the program's own modules, and the files, directories and patterns of ``include``, unless excluded.

    Raises:
        ConfigError: an entry of ``include`` does not exist, a file cannot be read, or there is too much.
    """
    files = _Files(project or Project("/"))
    renamed = dict[str, str]()
    first, later = _roots()
    searched = list(filter(_is_visible, first + later))
    editable = editable_modules()  # the top-level names of the packages that were installed in editable mode
    for root in searched:
        files.add(root, str(root))  # This only adds a root that is a file: a zip archive.

    # Add the loaded modules and the editable installs. A module to which no root leads gets a new root.
    for name, location in _loaded_or_installed(editable):
        if location.parent in searched or location.name.partition(".")[0] == name:
            root = location.parent
            in_archive = location
        else:
            # The package could not be imported from its own directory, which has another name. For example, the
            # package `shop` in `/work/shop/src` goes to `/_modules/shop` in the archive.
            root = Path(_LOOSE)
            in_archive = root / f"{name}{location.suffix}"
            renamed[str(root / name)] = str(location)
        # An editable install is copied even from a hidden directory, because pip puts checkouts into `.venv/src`, and a
        # host could not install such a package by itself.
        if name in editable or _is_visible(location):
            files.add_modules(location, str(in_archive))
        if root not in searched:
            later.append(root)
    for path in filter(_is_visible, own_module_files()):  # whatever the search has missed
        files.add(path, str(path))

    # Add the files of `include`, and the metadata.
    modules = set(files.paths)
    for path in _included(include):
        files.add(path, str(path))
    has_data = any(not name.endswith((*_SUFFIXES, ".pyc")) for name in files.paths.keys() - modules)
    metadata = dict(_metadata_files())
    _add_imported(files, searched, _named_by_metadata(metadata.values()))
    if metadata:
        later.append(Path(_METADATA))
    try:
        archive = pack(files.paths | metadata)
    except OSError as error:
        raise ConfigError(f"cannot copy {error.filename} to the hosts: {error.strerror}") from None
    return Code(archive, list(map(str, first)), list(map(str, dict.fromkeys(later))), renamed, has_data)


def _metadata_files() -> Iterator[tuple[str, Path]]:
    """Yield the path in the archive and the path on disk of each metadata file of the copied projects."""
    for project in distributions().values():
        if project.name != "rpcnet" and project.is_copied:
            for name in ("METADATA", "PKG-INFO", "entry_points.txt", "top_level.txt", "requires.txt"):
                if os.access(project.path / name, os.R_OK):
                    yield f"{_METADATA[1:]}/{project.path.name}/{name}", project.path / name


def _named_by_metadata(metadata: Iterable[Path]) -> set[str]:
    """Return the top-level modules that installed code may load from the copied projects, as plugins or by name."""
    names = {project.name.replace("-", "_") for project in distributions().values() if project.is_copied}
    for path in metadata:
        if path.name == "entry_points.txt":
            names.update(_ENTRY_POINT.findall(_text_of(path)))
    return names


def _add_imported(files: _Files, roots: list[Path], wanted: set[str]) -> None:
    """Add the modules of the roots that are ``wanted``, or that the program may import later, directly or not."""
    # The candidates are the top-level names of the roots that have not been added yet.
    entries = [entry for root in roots for entry in _entries(root)]
    candidates = {entry.name.partition(".")[0] for entry in entries if not files.covers(Path(entry))}
    path = [os.path.abspath(str(entry)) for entry in sys.path]  # noqa: PTH100 - as in `_absolute`
    sources = notebook_cells()
    unread = set(own_module_files())
    read = set[Path]()
    while candidates:
        unread.update(file for file in files.paths.values() if file.suffix == ".py" and file not in read)
        sources += [_text_of(file) for file in unread if not file.name.endswith(tuple(EXTENSION_SUFFIXES))]
        read |= unread
        wanted = wanted.union(*(_imports_among(candidates, source) for source in sources)) & candidates
        if not wanted:
            return
        for name in sorted(wanted):
            # Python's own search decides, because an installed package may hide a file or a directory of that name.
            for location in _locations(PathFinder.find_spec(name, path)):
                if location.parent in roots:
                    files.add_modules(location, str(location))
        candidates -= wanted
        sources = []
        unread = set()


def _imports_among(candidates: set[str], source: str) -> set[str]:
    """Return the candidates that some source code imports."""
    # Parsing is slow. So it is skipped unless a candidate appears in a line with the word "import".
    lines = source.replace("\\\n", " ").splitlines()
    words = re.findall(r"\w+", " ".join(line for line in lines if "import" in line))
    if candidates.isdisjoint(words):
        return set()
    return candidates.intersection(imports_in(source))


def _text_of(path: Path) -> str:
    with contextlib.suppress(OSError):
        return path.read_text(encoding="utf-8-sig", errors="replace")
    return ""


def own_module_files() -> list[Path]:
    """Return the script, and the files of the program's own modules that have been imported."""
    script = running_script()
    paths = [spec.origin for spec in _own_specs()]
    if script:
        paths.append(os.fsdecode(script.path))
    return [_absolute(path) for path in paths if path]


class _Files:
    """Files by their paths in the archive, up to the limits."""

    def __init__(self, project: Project) -> None:
        self._excludes = project.excludes
        self.paths: dict[str, Path] = {}
        self._sizes = Counter[Path]()
        """Bytes by directory, for the error message."""
        self._size = 0
        self._searched: set[Path] = set()
        """The modules and packages at which :meth:`add_modules` has begun a search."""

    def covers(self, path: Path) -> bool:
        """Return whether a top-level module or package has been added already."""
        return path in self._searched

    def add(self, path: Path, name: str) -> None:
        """Add a file under a path in the archive, unless it is excluded. Raise ``ConfigError`` above the limits."""
        if name.lstrip("/") in self.paths or not path.is_file() or self._excludes(str(path)):
            return
        size = path.stat().st_size
        self.paths[name.lstrip("/")] = path
        self._sizes[path.parent] += size
        self._size += size
        if self._size > MAX_BYTES or len(self.paths) > MAX_FILES:
            largest = ", ".join(f"{place} ({size >> 10} KiB)" for place, size in self._sizes.most_common(3))
            raise ConfigError(
                f"the code and include= exceed {MAX_BYTES >> 20} MiB or {MAX_FILES} files, with most in {largest}: "
                "give the script a directory of its own or use exclude=, and pass data as arguments or with mirror="
            )

    def add_modules(self, path: Path, name: str, above: tuple[Path, ...] = (), barren: int = 0) -> None:
        """Add a file, or the modules below a directory.

        Args:
            path: the file or the directory.
            name: its path in the archive.
            above: the real paths of the directories that the search has entered, which reveal a loop of links.
            barren: how many of its parents in a row have no module.
        """
        if not above:
            self._searched.add(path)
        if not os.path.isdir(path):  # noqa: PTH112 - Path raises if it has no permission
            if os.access(path, os.R_OK):
                self.add(path, name)
            return
        real = path.resolve()
        if real in above or real == _RPCNET.resolve() or self._excludes(str(path), is_directory=True):
            return
        entries = _entries(path)
        modules = [entry for entry in entries if entry.name.endswith(_SUFFIXES)]
        # Give up after two levels in a row without a module, so that a large tree of data costs little. The directory
        # where the search began (`above` is empty) does not count as such a level.
        barren = 0 if modules or not above else barren + 1
        packages = []
        if barren < 2:
            packages = [entry for entry in entries if entry.name.isidentifier() and _is_plain_directory(entry)]
        for entry in modules + packages:
            self.add_modules(Path(entry), f"{name}/{entry.name}", (*above, real), barren)


def _absolute(path: str) -> Path:
    """Return a path without ``..``, but with its symbolic links, as ``__file__`` has them."""
    return Path(os.path.abspath(path))  # noqa: PTH100 - see above


def _is_visible(path: Path) -> bool:
    """Return whether a path has no hidden part.

    A hidden directory does not count if it contains the script or the working directory, because the whole project is
    then inside it.
    """
    hidden = [part for part in (path, *path.parents) if part.name.startswith(".")]
    if not hidden:
        return True
    script = running_script()
    places = [Path.cwd()]
    if script:
        places.append(_absolute(os.fsdecode(script.path)))
    places += [place.resolve() for place in places]
    above_program = {directory for place in places for directory in (place, *place.parents)}
    return all(part in above_program or Path(os.path.realpath(part)) in above_program for part in hidden)


def _entries(directory: Path) -> list[os.DirEntry[str]]:
    """Return the entries of a directory that are not hidden; none if it cannot be read."""
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        return [entry for entry in entries if not entry.name.startswith(".")]
    return []


def _is_plain_directory(entry: os.DirEntry[str]) -> bool:
    """Return whether an entry is a directory that may contain the program's files, unlike a cache or an environment."""
    # `os.path.exists` returns False if it has no permission, whereas `Path.exists` would raise.
    marks = (os.path.join(entry.path, mark) for mark in ENVIRONMENT_MARKS)  # noqa: PTH118 - see above
    with contextlib.suppress(OSError):
        return entry.is_dir() and entry.name not in _NOT_CODE and not any(map(os.path.exists, marks))
    return False


def _environment() -> tuple[str, ...]:
    """Return the directories of the standard library and of installed packages, each with a final separator."""
    places = [sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "scripts")]
    places += [str(Path(os.__file__).parent), str(_RPCNET)]
    for index, entry in enumerate(_absolute(str(text)) for text in sys.path):
        if holds_packages(entry, index):
            places.append(str(entry))
    return tuple(f"{place}{os.sep}" for place in places)


def _roots() -> tuple[list[Path], list[Path]]:
    """Return the roots before the standard library, and those after it."""
    first: list[Path] = []
    later: list[Path] = []
    roots = first  # the list that is being filled, which becomes `later` at the entry of the standard library
    environment = _environment()
    standard = Path(os.__file__).parent
    for index, entry in enumerate(_absolute(str(text)) for text in sys.path):
        # If rpcnet is imported from its source checkout, that is not a root, because rpcnet's tests are not a part of
        # the program. The exception is the first entry, which is the script's own directory.
        is_checkout = index > 0 and entry == _RPCNET.parent
        if entry == standard:
            roots = later
            continue
        is_environment = f"{entry}{os.sep}".startswith(environment)
        if not (is_checkout or is_environment or entry in first + later) and os.access(entry, os.R_OK):
            roots.append(entry)
    return first, later


def _own_specs() -> Iterator[ModuleSpec]:
    """Yield the specs of the imported modules that do not belong to the environment."""
    environment = _environment()
    for module in list(sys.modules.values()):
        with contextlib.suppress(AttributeError):  # The module has no spec.
            spec = object.__getattribute__(module, "__spec__")  # `module.__spec__` would make a lazy module load.
            if spec.has_location and not spec.origin.startswith(environment) and "site-packages" not in spec.origin:
                yield spec


def _loaded_or_installed(editable: list[str]) -> Iterator[tuple[str, Path]]:
    """Yield the names and the locations of the program's top-level modules that are loaded, or are in ``editable``."""
    names = [spec.name.partition(".")[0] for spec in _own_specs()] + editable
    environment = _environment()
    for name in dict.fromkeys(names):
        with contextlib.suppress(ImportError, ValueError):
            for location in _locations(importlib.util.find_spec(name)):
                if not f"{location}{os.sep}".startswith(environment):
                    yield name, location


def _locations(spec: ModuleSpec | None) -> list[Path]:
    """Return the directories of a package, or the file of a module."""
    if spec is None:
        return []
    if spec.submodule_search_locations:
        return [_absolute(str(path)) for path in spec.submodule_search_locations]
    return [_absolute(str(spec.origin))] if spec.has_location else []


def _included(include: Iterable[str | os.PathLike[str]]) -> Iterator[Path]:
    """Yield the files that the entries of ``include=`` name. An entry is a file, a directory or a pattern."""
    for entry in include:
        text = os.path.expanduser(entry)  # noqa: PTH111 - Path would raise for an unknown user
        matches = [text] if os.path.lexists(text) else glob.glob(text, recursive=True)  # noqa: PTH207 - skips hidden
        if not any(map(os.path.exists, matches)):
            where = f" in {Path.cwd()}"
            raise ConfigError(f"include: {text!r} matches no file{'' if text.startswith(os.sep) else where}")
        for path in map(_absolute, matches):
            if path.is_dir():
                yield from _files_below(path, ())
            else:
                yield path


def _files_below(directory: Path, above: tuple[Path, ...]) -> Iterator[Path]:
    """Yield the visible files below a directory. ``above`` has its real parents, to stop a loop of links."""
    real = directory.resolve()
    if real in above:
        return
    for entry in _entries(directory):
        if _is_plain_directory(entry):
            yield from _files_below(Path(entry), (*above, real))
        else:
            yield Path(entry)
