"""The packages that a script uses: what a host has to install, and where its versions differ.

The rules of this file:

* A script uses the distributions that it has imported, those that an ``import`` statement of its imported modules
  names, and all that these require.
* A distribution that came from a file or a URL is never requested by its name, under which an index may have another.
* The metadata of all distributions is slow to read, so that is only done for an installation or for a warning.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import hashlib
import importlib.util
import json
import logging
import re
import sys
import sysconfig
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rpcnet._util.log_text import on_one_line

from .keeper.copies import pack
from .keeper.environments import Installation, canonical, installed_versions

if TYPE_CHECKING:
    from importlib.metadata import Distribution

log = logging.getLogger("rpcnet.client")
_RPCNET = Path(__file__).parents[1]
_REQUIREMENT = re.compile(r"\s*([\w.-]+)[^;]*(?:;(.*))?")
_NOT_INSTALLED = ("rpcnet", "pip")


def imported_names() -> set[str]:
    """Return the top-level modules that have been imported."""
    return {name.partition(".")[0] for name in list(sys.modules)}


def editable_modules() -> list[str]:
    """Return the top-level modules of editable installs, as far as their metadata lists them."""
    names: list[str] = []
    for entry in sys.path:
        for origin in Path(entry).glob("*.dist-info/direct_url.json"):
            with contextlib.suppress(OSError, ValueError):
                if _is_editable(json.loads(origin.read_bytes())):
                    names += origin.with_name("top_level.txt").read_text(encoding="utf-8").split()
    return [name for name in names if name.isidentifier()]


def differences(theirs: Mapping[str, object], imported: Collection[str]) -> list[str]:
    """Describe the imported distributions of which a host has another version."""
    others = {name: ours for name, ours in installed_versions().items() if theirs.get(name, ours) != ours}
    distributions = _distributions() if others else {}
    return [
        f"{name} {on_one_line(str(theirs[name])[:40])} instead of {ours}"
        for name, ours in sorted(others.items())
        if name in distributions
        and not _modules_of(distributions[name]).isdisjoint(imported)
        and not _is_editable(_origin(distributions[name]))
        and name not in (*_NOT_INSTALLED, "setuptools")  # a .pth file imports a part of setuptools
    ]


def installation(own_files: Iterable[Path]) -> Installation:
    """Return what a host has to install for this program, given the files of its imported modules."""
    distributions = _distributions()
    modules = imported_names().union(*map(_named_in, own_files))
    wanted = {name: "" for name, each in distributions.items() if not _modules_of(each).isdisjoint(modules)}
    # The metadata of an editable install may list no module, and only its requirements are installed.
    wanted |= {name: "" for name, each in distributions.items() if _is_editable(_origin(each))}
    if "rpcnet" not in distributions:  # a directory on sys.path
        wanted |= {name: "" for name in ("trio", "aioquic", "cbor2") if name in distributions}
    unread = list(wanted)
    while unread:
        for found in filter(None, map(_REQUIREMENT.fullmatch, distributions[unread.pop()].requires or ())):
            name, marker = canonical(found[1]), (found[2] or "").strip()
            if name in distributions and name not in wanted and not re.search(r"\bextra\b", marker):
                wanted[name] = marker
                unread.append(name)
    lines = [
        f"{line} ; {marker}" if marker else line
        for name, marker in sorted(wanted.items())
        if name not in _NOT_INSTALLED and (line := _requirement(name, distributions[name]))
    ]
    digest = hashlib.sha256()
    for name, path in _rpcnet_files().items():
        digest.update(name.encode() + hashlib.sha256(path.read_bytes()).digest())
    return Installation(lines, digest.hexdigest(), sysconfig.get_platform())


@functools.cache
def rpcnet_and_pip() -> bytes:
    """Return an archive with this rpcnet in ``rpcnet/``, and with pip in ``pip/`` or ``pip.whl`` if there is one."""
    files = {f"rpcnet/{name}": path for name, path in _rpcnet_files().items()}
    pip, ensurepip = map(importlib.util.find_spec, ("pip", "ensurepip"))
    if pip is not None and pip.origin is not None:
        files |= {f"pip/{name}": path for name, path in _package_files(Path(pip.origin).parent).items()}
    elif ensurepip is not None and ensurepip.origin is not None:
        for wheel in Path(ensurepip.origin).parent.glob("_bundled/pip-*.whl"):
            files["pip.whl"] = wheel
    return pack(files)


def _rpcnet_files() -> dict[str, Path]:
    return _package_files(_RPCNET)


def _package_files(package: Path) -> dict[str, Path]:
    paths = (path for path in sorted(package.rglob("*")) if path.parent.name != "__pycache__" and path.is_file())
    return {path.relative_to(package.parent).as_posix(): path for path in paths}


def _distributions() -> dict[str, Distribution]:
    from importlib.metadata import distributions  # noqa: PLC0415 - most runs do without it

    found: dict[str, Distribution] = {}
    for each in distributions():
        if name := re.search(
            r"^Name: (\S+)", each.read_text("METADATA") or each.read_text("PKG-INFO") or "", re.MULTILINE
        ):
            found.setdefault(canonical(name[1]), each)
    return found


def _modules_of(distribution: Distribution) -> set[str]:
    listed = distribution.read_text("RECORD") or ""
    names = re.findall(r"^(\w+)(?:/[^,\n]*|\.[^,/\n]*)?\.(?:py|so),", listed, re.MULTILINE)
    return set(names or (distribution.read_text("top_level.txt") or "").split())


def _origin(distribution: Distribution) -> dict[str, Any]:
    """Return where a distribution came from (PEP 610); nothing for an index, and for conda, which names its build."""
    if (distribution.read_text("INSTALLER") or "").strip() != "conda":
        with contextlib.suppress(ValueError):
            return dict(json.loads(distribution.read_text("direct_url.json") or "{}"))
    return {}


def _is_editable(origin: Mapping[str, Any]) -> bool:
    return bool(origin.get("dir_info", {}).get("editable"))


def _requirement(name: str, distribution: Distribution) -> str:
    """Return the line of a requirements file for a distribution; an empty one if pip is not to."""
    origin = _origin(distribution)
    if not origin:
        return f"{name}=={distribution.version}"
    url = origin.get("url", "")
    if url.startswith("file:"):
        if not _is_editable(origin):
            advice = "install it in editable mode (pip's option -e), so that it is copied"
            log.warning("the hosts do not get %s, which was installed from %s; %s", name, url, advice)
        return ""
    if "vcs_info" in origin:
        url = f"{origin['vcs_info']['vcs']}+{url}@{origin['vcs_info']['commit_id']}"
    return f"{name} @ {url}" + (f"#subdirectory={origin['subdirectory']}" if "subdirectory" in origin else "")


def _named_in(path: Path) -> Iterator[str]:
    """Yield the top-level modules that the ``import`` statements of a file name."""
    with contextlib.suppress(OSError, SyntaxError, ValueError):
        for node in ast.walk(ast.parse(path.read_bytes())):
            if isinstance(node, ast.Import):
                yield from (alias.name.partition(".")[0] for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
                yield node.module.partition(".")[0]
