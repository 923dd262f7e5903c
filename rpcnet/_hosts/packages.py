"""Finds the packages that a script uses: what a host has to install, and where the host's versions differ.

The *script* is the user's program, and a *host* is another machine on which it starts workers. A *distribution* is an
installed package, such as ``scikit-learn``, which has top-level *modules*, such as ``sklearn``.

The rules of this file:

* A script *uses* the distributions that it has imported, the distributions that any ``import`` statement in its own
  imported modules names, and all that these require.
* It also uses every project whose code is copied to the hosts, because the metadata of an editable install may list no
  module.
* The metadata of all distributions is slow to read, so that is only done for an installation or for a warning.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import hashlib
import importlib.util
import json
import re
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path

from rpcnet._util.log_text import on_one_line

from .distributions import distributions
from .keeper.copies import pack
from .keeper.environments import Installation, canonical, installed_versions, this_platform

_RPCNET = Path(__file__).parents[1]


def imported_names() -> set[str]:
    """Return the top-level modules that have been imported."""
    return {name.partition(".")[0] for name in list(sys.modules)}


def editable_modules() -> list[str]:
    """Return the top-level modules of editable installs, as far as their metadata lists them."""
    names: list[str] = []
    for entry in sys.path:
        for origin in Path(entry).glob("*.dist-info/direct_url.json"):
            with contextlib.suppress(OSError, ValueError):
                if json.loads(origin.read_bytes()).get("dir_info", {}).get("editable"):
                    names += origin.with_name("top_level.txt").read_text(encoding="utf-8").split()
    return [name for name in names if name.isidentifier()]


def differences(theirs: Mapping[str, object], imported: Collection[str]) -> list[str]:
    """Describe each imported distribution whose version differs on a host, given the host's versions by name."""
    # The script's version of each distribution that the host has in another version. A missing one does not count.
    differing = {name: ours for name, ours in installed_versions().items() if theirs.get(name, ours) != ours}
    installed = distributions() if differing else {}
    return [
        f"{name} {on_one_line(str(theirs[name])[:40])} instead of {ours}"
        for name, ours in sorted(differing.items())
        if name in installed
        and not installed[name].modules.isdisjoint(imported)
        and not installed[name].is_copied
        and name not in ("rpcnet", "pip", "setuptools")  # a .pth file imports a part of setuptools
    ]


def installation(own_files: Iterable[Path], added: Iterable[str] = ()) -> Installation:
    """Return what a host has to install, given the files of the imported modules, and the list of ``install=``.

    Raises:
        ConfigError: an entry of that list is wrong.
    """
    from .requirements import Closure  # noqa: PLC0415 - most runs do without `packaging`

    installed = distributions()
    modules = imported_names().union(*map(_named_in, own_files))
    used = [name for name, package in installed.items() if package.is_copied or not package.modules.isdisjoint(modules)]
    # `Closure` adds all that these distributions require, and explains the fields of the result below.
    # rpcnet imports some dependencies only later. They are named here, because rpcnet has no metadata that lists them
    # if it is only a directory on `sys.path`.
    closure = Closure(installed, [*used, "trio", "aioquic", "cbor2", "msgspec", "pathspec"], added)

    # The host gets a copy of the script's rpcnet. If any of these files changes, the host needs a new environment.
    digest = hashlib.sha256()
    for name, path in _rpcnet_files().items():
        digest.update(name.encode() + hashlib.sha256(path.read_bytes()).digest())
    return Installation(
        requirements=list(closure.pins()),
        added=closure.added,
        foreign=sorted(closure.foreign),
        private=closure.private(),
        rpcnet_digest=digest.hexdigest(),
        platform=this_platform(),
        compiled=closure.compiled,
        builds=list(closure.builds()),
    )


def names_in(requirements: Iterable[str]) -> frozenset[str]:
    """Return the canonical names of valid requirements."""
    return frozenset(canonical(re.split(r"[^\w.-]", requirement)[0]) for requirement in requirements)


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


def _named_in(path: Path) -> Iterator[str]:
    """Yield the top-level modules that a file imports."""
    with contextlib.suppress(OSError):
        yield from imports_in(path.read_bytes())


def imports_in(source: str | bytes) -> Iterator[str]:
    """Yield the top-level modules that source code names in an ``import`` statement, or in ``import_module``."""
    with contextlib.suppress(SyntaxError, ValueError):
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Import):
                yield from (alias.name.partition(".")[0] for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
                yield node.module.partition(".")[0]
            elif isinstance(node, ast.Call):
                yield from _imported_by(node)


def _imported_by(call: ast.Call) -> Iterator[str]:
    """Yield the top-level module of a call such as ``importlib.import_module("shop.prices")``."""
    match call:
        case ast.Call(
            func=ast.Name(id="import_module" | "__import__") | ast.Attribute(attr="import_module"),
            args=[name, *others],
        ):
            # A relative name begins with a dot. Its package is the second argument.
            packages = [*others[:1], *(keyword.value for keyword in call.keywords if keyword.arg == "package")]
            yield from filter(None, map(_top_level_of, [name, *packages]))


def _top_level_of(name: ast.expr) -> str:
    """Return the first part of a module's name, such as ``plugins`` for ``f"plugins.{kind}"``; empty if unknown."""
    match name:
        case ast.Constant(value=str(text)):
            return text.partition(".")[0]
        case ast.JoinedStr(values=[ast.Constant(value=str(text)), *_]) | ast.BinOp(left=ast.Constant(value=str(text))):
            return text.partition(".")[0] if "." in text else ""
    return ""
