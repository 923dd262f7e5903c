"""Finds the program's own files, of which each host gets a copy.

The rules of this file:

* A *root* is an entry of ``sys.path`` that does not belong to an environment. All modules below it are copied, since
  the program may import them later. So are editable installs, and modules that were imported from anywhere else.
* The search enters a directory if its name can be imported. It gives up at the second level without a module, so that a
  tree of data costs little.
* Hidden files and environments are left out, even if they were imported. So is rpcnet, which a host has or installs.
* A hidden directory above the script or the working directory hides nothing, since the whole project is in it.
  Nor does one above an editable install, since pip puts checkouts into ``.venv/src`` and no host would install it.
"""

from __future__ import annotations

import contextlib
import glob
import importlib.util
import os
import sys
import sysconfig
from collections import Counter
from collections.abc import Iterable, Iterator
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec
from pathlib import Path

import attrs

from rpcnet._services.scripts import running_script
from rpcnet.errors import ConfigError

from .distributions import distributions, holds_packages
from .keeper.copies import pack
from .packages import editable_modules
from .project import ENVIRONMENT_MARKS, Project, is_within

MAX_BYTES = 64 << 20
MAX_FILES = 20_000
_SUFFIXES = (".py", *EXTENSION_SUFFIXES)
_NOT_CODE = ("__pycache__", "node_modules", "site-packages", "dist-packages")
_RPCNET = Path(__file__).parents[1]
_LOOSE = "/_modules"
"""The root for a package whose directory has another name, as some editable installs arrange."""
_METADATA = "/_metadata"
"""The root for the metadata of the projects that are copied, in which they look up their versions and plugins."""


@attrs.frozen
class Code:
    """The program's own files at one moment."""

    archive: bytes = attrs.field(repr=False)
    first_roots: list[str]
    """Those that come before the standard library."""
    later_roots: list[str]
    renamed: dict[str, str] = attrs.field(factory=dict)
    """The packages that have another path in the archive, and their directories."""
    modules_of_home: list[str] = attrs.field(factory=list)
    """The files that were only found because the whole home directory was searched."""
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
    editable = editable_modules()
    for root in searched:
        files.add_modules(root, str(root))
    of_home = _modules_of_home(files.paths.values(), searched)
    for name, location in _modules_elsewhere(searched, editable):
        has_its_name = location.name.partition(".")[0] == name
        root = location.parent if has_its_name else Path(_LOOSE)
        if name in editable or _is_visible(location):
            files.add_modules(location, str(location if has_its_name else root / f"{name}{location.suffix}"))
        later.append(root)
        renamed |= {} if has_its_name else {str(root / name): str(location)}
    for path in filter(_is_visible, own_module_files()):  # whatever the search has missed
        files.add(path, str(path))
    modules = set(files.paths)
    for path in _included(include):
        files.add(path, str(path))
    has_data = any(not name.endswith((*_SUFFIXES, ".pyc")) for name in files.paths.keys() - modules)
    metadata = dict(_metadata_files())
    later += [Path(_METADATA)] if metadata else []
    try:
        archive = pack(files.paths | metadata)
    except OSError as error:
        raise ConfigError(f"cannot copy {error.filename} to the hosts: {error.strerror}") from None
    return Code(archive, list(map(str, first)), list(map(str, dict.fromkeys(later))), renamed, of_home, has_data)


def _metadata_files() -> Iterator[tuple[str, Path]]:
    for each in distributions().values():
        if each.name != "rpcnet" and each.is_copied:
            for name in ("METADATA", "PKG-INFO", "entry_points.txt", "top_level.txt", "requires.txt"):
                if os.access(each.path / name, os.R_OK):
                    yield f"{_METADATA[1:]}/{each.path.name}/{name}", each.path / name


def _modules_of_home(found: Iterable[Path], roots: list[Path]) -> list[str]:
    """Return the modules in those directories of the home from which the program has imported nothing."""
    home = os.path.realpath(os.path.expanduser("~"))  # noqa: PTH111 - Path would raise for an unknown user
    wide = [root for root in roots if is_within(home, [os.path.realpath(root)])]
    if not wide:
        return []
    used = {str(each) for each in (*roots, *(path.parent for path in own_module_files())) if each not in wide}
    return [str(path) for path in found if path.parent not in wide and not is_within(str(path), used)]


def own_module_files() -> list[Path]:
    """Return the script, and the files of the program's own modules that have been imported."""
    script = running_script()
    paths = [spec.origin for spec in _own_specs()] + [script and os.fsdecode(script.path)]
    return [_absolute(path) for path in paths if path]


class _Files:
    """Files by their paths in the archive, up to the limits."""

    def __init__(self, project: Project) -> None:
        self._excludes = project.excludes
        self.paths: dict[str, Path] = {}
        self._sizes = Counter[Path]()
        self._size = 0

    def add(self, path: Path, name: str) -> None:
        if name.lstrip("/") in self.paths or not path.is_file() or self._excludes(str(path)):
            return
        self.paths[name.lstrip("/")], size = path, path.stat().st_size
        self._sizes[path.parent] += size
        self._size += size
        if self._size > MAX_BYTES or len(self.paths) > MAX_FILES:
            largest = ", ".join(f"{place} ({size >> 10} KiB)" for place, size in self._sizes.most_common(3))
            raise ConfigError(
                f"the code and include= exceed {MAX_BYTES >> 20} MiB or {MAX_FILES} files, with most in {largest}: "
                "give the script a directory of its own or use exclude=, and pass data as arguments or with mirror="
            )

    def add_modules(self, path: Path, name: str, above: tuple[Path, ...] = (), barren: int = 0) -> None:
        """Add a file, or the modules below a directory, which has ``barren`` parents in a row without modules."""
        if not os.path.isdir(path):  # noqa: PTH112 - Path raises if it has no permission
            return self.add(path, name) if os.access(path, os.R_OK) else None
        if (
            (real := path.resolve()) in above
            or real == _RPCNET.resolve()
            or self._excludes(str(path), is_directory=True)
        ):
            return None
        entries = _entries(path)
        modules = [each for each in entries if each.name.endswith(_SUFFIXES)]
        barren = 0 if modules or not above else barren + 1
        packages = [each for each in entries if each.name.isidentifier() and barren < 2 and _is_plain_directory(each)]
        for each in modules + packages:
            self.add_modules(Path(each), f"{name}/{each.name}", (*above, real), barren)
        return None


def _absolute(path: str) -> Path:
    """Return a path without ``..``, but with its symbolic links, as ``__file__`` has them."""
    return Path(os.path.abspath(path))  # noqa: PTH100 - see above


def _is_visible(path: Path) -> bool:
    """Return whether no part of a path is hidden, other than those that lead to the program."""
    hidden = [each for each in (path, *path.parents) if each.name.startswith(".")]
    if not hidden:
        return True
    script = running_script()
    homes = [Path.cwd(), *([_absolute(os.fsdecode(script.path))] if script else [])]
    homes += [home.resolve() for home in homes]
    above = {each for home in homes for each in (home, *home.parents)}
    return all(each in above or Path(os.path.realpath(each)) in above for each in hidden)


def _entries(directory: Path) -> list[os.DirEntry[str]]:
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        return [each for each in entries if not each.name.startswith(".")]
    return []


def _is_plain_directory(entry: os.DirEntry[str]) -> bool:
    marks = (os.path.join(entry.path, mark) for mark in ENVIRONMENT_MARKS)  # noqa: PTH118 - as below
    with contextlib.suppress(OSError):
        return entry.is_dir() and entry.name not in _NOT_CODE and not any(map(os.path.exists, marks))
    return False


def _environment() -> tuple[str, ...]:
    """Return the directories of the standard library and of installed packages, each with a final separator."""
    places = [sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "scripts")]
    places += [str(Path(os.__file__).parent), str(_RPCNET)]
    for index, entry in enumerate(_absolute(str(each)) for each in sys.path):
        if holds_packages(entry, index):
            places.append(str(entry))
    return tuple(f"{place}{os.sep}" for place in places)


def _roots() -> tuple[list[Path], list[Path]]:
    """Return the roots before the standard library, and those after it."""
    first: list[Path] = []
    later: list[Path] = []
    roots = first
    environment = _environment()
    standard = Path(os.__file__).parent
    for index, entry in enumerate(_absolute(str(each)) for each in sys.path):
        is_checkout = index > 0 and entry == _RPCNET.parent  # of rpcnet, whose tests are no part of the program
        if entry == standard:
            roots = later
        elif not (is_checkout or f"{entry}{os.sep}".startswith(environment) or entry in first + later):
            roots += [entry] if os.access(entry, os.R_OK) else []
    return first, later


def _own_specs() -> Iterator[ModuleSpec]:
    environment = _environment()
    for module in list(sys.modules.values()):
        with contextlib.suppress(AttributeError):  # any other access would make a lazy module load
            spec = object.__getattribute__(module, "__spec__")
            if spec.has_location and not spec.origin.startswith(environment) and "site-packages" not in spec.origin:
                yield spec


def _modules_elsewhere(roots: list[Path], editable: list[str]) -> Iterator[tuple[str, Path]]:
    """Yield the names and the locations of the top-level modules and packages to which no root leads."""
    names = [spec.name.partition(".")[0] for spec in _own_specs()] + editable
    environment = _environment()
    for name in dict.fromkeys(names):
        with contextlib.suppress(ImportError, ValueError):
            spec = importlib.util.find_spec(name)
            found = [] if spec is None else spec.submodule_search_locations or [str(spec.origin)] * spec.has_location
            for location in (_absolute(str(each)) for each in found):
                if location.parent not in roots and not f"{location}{os.sep}".startswith(environment):
                    yield name, location


def _included(include: Iterable[str | os.PathLike[str]]) -> Iterator[Path]:
    for entry in include:
        given = os.path.expanduser(entry)  # noqa: PTH111 - Path would raise for an unknown user
        found = [given] if os.path.lexists(given) else glob.glob(given, recursive=True)  # noqa: PTH207 - skips hidden
        if not any(map(os.path.exists, found)):
            raise ConfigError(f"include: {given!r} matches no file" + f" in {Path.cwd()}" * (given[:1] != os.sep))
        for path in map(_absolute, found):
            yield from _files_below(path, ()) if path.is_dir() else [path]


def _files_below(directory: Path, above: tuple[Path, ...]) -> Iterator[Path]:
    if (real := directory.resolve()) not in above:
        for entry in _entries(directory):
            yield from _files_below(Path(entry), (*above, real)) if _is_plain_directory(entry) else [Path(entry)]
