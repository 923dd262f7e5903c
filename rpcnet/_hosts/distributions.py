"""The installed distributions of the script, and where each came from. That decides how a host gets the same package.

The *script* is the user's program, and a *host* is another machine on which it starts workers. A *distribution* is an
installed package, and an *index* is a server such as PyPI.

Anyone can publish a package under the name of a private project (dependency confusion). So a host must only ask an
index for a distribution that has certainly come from an index.

The rules of this file:

* A distribution counts as published only if an installer has recorded it without a URL (PEP 610), or if it belongs to
  the operating system or to conda. An ``.egg-info`` alone proves nothing, because any ``setup.py`` writes one.
* A project is *copied* if hosts get its files as part of the program's code. A project can have several sets of
  metadata, and counts as copied if any of them says so.
* Only the names of directories are read at first, because reading the metadata of all distributions is slow.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import hashlib
import json
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from .keeper.environments import canonical

_SYSTEM = ("/usr/lib/", "/usr/lib64/")


class Source(enum.Enum):
    """Where a distribution came from."""

    INDEX = enum.auto()
    URL = enum.auto()
    """An archive or a repository that a host can fetch too."""
    COPIED = enum.auto()
    """An editable install, or other code of the program's own."""
    LOCAL = enum.auto()
    """A file of this machine, or an unknown place."""


class Distribution:
    """The metadata of one distribution: a ``.dist-info`` or an ``.egg-info``.

    Args:
        path: the path of that metadata.
        is_in_environment: whether it is among installed packages, and not in a directory with the program's own code.
    """

    def __init__(self, path: Path, *, is_in_environment: bool) -> None:
        self.path = path
        self._is_in_environment = is_in_environment
        # An egg keeps its metadata in `name-1.0.egg/EGG-INFO`, so its name is in the parent directory.
        directory = path.parent if path.name == "EGG-INFO" else path
        self.name = canonical(re.split(r"-(?:py)?\d", directory.stem)[0])  # the part before the version

    def _read(self, name: str) -> str:
        """Return a file of the metadata; empty if it cannot be read."""
        with contextlib.suppress(OSError):
            return (self.path / name).read_text(encoding="utf-8", errors="replace")
        return ""

    def _field(self, name: str) -> str:
        """Return a field of the metadata; empty if it is missing. An old ``.egg-info`` is itself the metadata file."""
        text = self._read("METADATA") or self._read("PKG-INFO") or self._read("")
        match = re.search(rf"^{name}: (\S+)", text, re.MULTILINE)
        return match[1] if match else ""

    @functools.cached_property
    def version(self) -> str:
        return self._field("Version")

    @property
    def is_of_system(self) -> bool:
        """Whether a package of the operating system has installed it."""
        return str(self.path).startswith(_SYSTEM)

    @property
    def hides_requirements(self) -> bool:
        """Whether it is from Debian or conda, whose builds omit the requirements that their own packages meet."""
        is_repackaged = self.path.suffix == ".egg-info" or self._read("INSTALLER").strip() == "conda"
        return is_repackaged and self.source is Source.INDEX

    @property
    def is_compiled(self) -> bool:
        """Whether an index has another wheel for each platform, perhaps with other requirements."""
        # A pure wheel has a tag that ends with the platform "any", as in `py3-none-any`. Look for any other tag.
        return self.source is Source.INDEX and bool(re.search(r"^Tag: (?!.*-any$)", self._read("WHEEL"), re.MULTILINE))

    @functools.cached_property
    def requirements(self) -> list[str]:
        """Its requirements, as written in its metadata; empty if the metadata is missing or has no version."""
        from importlib.metadata import PathDistribution  # noqa: PLC0415 - most runs do without it

        return (PathDistribution(self.path).requires or []) if self.version else []

    @property
    def modules(self) -> set[str]:
        """Its top-level modules."""
        # Take `name` from the lines `name/...py,...` and `name.py,...` of the list of installed files; also for `.so`.
        names = re.findall(r"^(\w+)(?:/[^,\n]*|\.[^,/\n]*)?\.(?:py|so),", self._read("RECORD"), re.MULTILINE)
        return set(names or self._read("top_level.txt").split())

    @functools.cached_property
    def _origin(self) -> dict[str, Any]:
        """The content of ``direct_url.json`` (PEP 610); empty if there is none."""
        with contextlib.suppress(ValueError, TypeError):
            return dict(json.loads(self._read("direct_url.json")))
        return {}

    @property
    def url(self) -> str:
        """Where pip can fetch it again; empty if that is unknown."""
        origin = self._origin
        url = str(origin.get("url", ""))
        if "vcs_info" in origin:
            url = f"{origin['vcs_info']['vcs']}+{url}@{origin['vcs_info']['commit_id']}"
        return url + (f"#subdirectory={origin['subdirectory']}" if "subdirectory" in origin else "")

    @property
    def build(self) -> str:
        """A digest that tells two builds of one version apart."""
        # The origin has the commit or the hash of the archive. uv may omit the latter, but RECORD hashes each file.
        recorded = self._read("direct_url.json") + self._read("RECORD")
        return hashlib.sha256(recorded.encode()).hexdigest()

    @property
    def is_copied(self) -> bool:
        """Whether it is an editable install, or is outside the installed packages."""
        if not self._is_in_environment or self._origin.get("dir_info", {}).get("editable"):
            return True
        # Older versions of Poetry and Flit record no origin for an editable install. They only write `name.pth` beside
        # the metadata, with the absolute path of the project, and install no modules.
        return self._read(f"../{self.path.name.partition('-')[0]}.pth").startswith("/") and not self.modules

    @functools.cached_property
    def source(self) -> Source:
        """Where it came from. In case of doubt the answer is ``LOCAL``, so that no host asks an index for it."""
        if self.is_copied:
            return Source.COPIED
        installer = self._read("INSTALLER").strip()
        # In a package of conda, `direct_url.json` only names the place where it was built.
        if installer != "conda" and (self.path / "direct_url.json").exists():
            return Source.LOCAL if self._origin.get("url", "file:").startswith("file:") else Source.URL
        # There is no URL. Look for evidence that an installer has put it here, and check that the metadata agrees with
        # the name of its directory.
        is_recorded = self.path.suffix == ".dist-info" and (installer or (self.path / "RECORD").exists())
        is_published = is_recorded or self.is_of_system or self._belongs_to_conda()
        is_intact = self.version and canonical(self._field("Name")) == self.name
        return Source.INDEX if is_published and is_intact else Source.LOCAL

    def _belongs_to_conda(self) -> bool:
        """Return whether conda's own records list this metadata among the files of a package."""
        records = Path(sys.base_prefix, "conda-meta").glob(f"*-{self.version}-*.json")
        # A record is called `name-version-build.json`. Search those of all packages that have this version.
        with contextlib.suppress(OSError):
            return any(os.fsencode(f"/{self.path.name}") in record.read_bytes() for record in records)
        return False


def distributions() -> dict[str, Distribution]:
    """Return all distributions by their canonical names."""
    by_name: dict[str, Distribution] = {}
    for distribution in _on_path():
        # The first on `sys.path` wins, unless a later one shows that the project is copied, or the first has no
        # version.
        first = by_name.setdefault(distribution.name, distribution)
        if first is not distribution and not first.is_copied and (distribution.is_copied or not first.version):
            by_name[distribution.name] = distribution
    return by_name


def _on_path() -> Iterator[Distribution]:
    for index, entry in enumerate(Path(str(text)).absolute() for text in sys.path):
        with contextlib.suppress(OSError):
            paths = [path for path in entry.iterdir() if path.name.endswith((".dist-info", ".egg-info", "EGG-INFO"))]
            is_in_environment = holds_packages(entry, index)
            yield from (Distribution(path, is_in_environment=is_in_environment) for path in sorted(paths))


def holds_packages(entry: Path, index: int) -> bool:
    """Return whether an entry of ``sys.path`` has installed packages, rather than code that is copied."""
    if {"site-packages", "dist-packages"} & set(entry.parts):
        return True
    return index > 0 and any(entry.glob("*.dist-info"))  # The first entry is the script's own directory.
