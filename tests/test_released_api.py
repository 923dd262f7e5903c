"""The public names and signatures of the last release still exist, so that programs written for it keep working."""

from __future__ import annotations

import inspect
import io
import re
import shutil
import subprocess
import sys
import tarfile
import tomllib
from contextlib import suppress
from importlib import metadata
from pathlib import Path

import griffe
import pytest
from packaging.requirements import Requirement

pytestmark = pytest.mark.slow  # `make check` runs it

ROOT = Path(__file__).resolve().parent.parent
RELEASES = (
    "cafcf959",
)  # fmt: skip
"""The commit of the last release, which the tests of mixed clusters run too."""

DELIBERATE: dict[str, set[str]] = {
    # A module with the name of the decorator made `lazy from rpcnet import service` fail.
    "cafcf959": {"- `service`: *Public object points to a different kind of object*: `module` -> `function`"},
}
"""Accepted incompatible changes since a release, each with the reason."""
LAST_RELEASE = [pytest.param(RELEASES[-1], marks=pytest.mark.slow)]
"""The parameters of a test that runs the last release."""
OLDER_PACKAGES = ROOT / ".venv" / "older-packages"
"""Where the Makefile installs the packages that older releases need in other versions than this checkout.

Those releases write the mirrored trees that ``tests/hosts/test_project_files.py`` opens.
"""


def unpack_release(release: str, folder: Path, *, will_run: bool = True) -> None:
    """Write the package of a release to a folder.

    If the release is to run and does not support an installed package, the folder also gets links to the packages in
    ``OLDER_PACKAGES``. So every process that finds the release on its path finds these packages too.

    Skips the test if this copy has no history of the release, or if the release supports neither version of a package.
    """
    command = ["git", "-C", ROOT, "archive", release, "rpcnet", "pyproject.toml"]
    try:
        found = subprocess.run(command, capture_output=True, check=False)
    except FileNotFoundError:
        pytest.skip("cannot compare with a release: git is not installed")
    if found.returncode:
        pytest.skip(f"cannot compare with a release: this copy does not contain commit {release}")
    with tarfile.open(fileobj=io.BytesIO(found.stdout)) as archive:
        project = tomllib.load(archive.extractfile("pyproject.toml"))["project"]
        archive.extractall(folder, [each for each in archive if each.name != "pyproject.toml"], filter="data")
    for needed in map(Requirement, project["dependencies"] if will_run else ()):
        with suppress(metadata.PackageNotFoundError):  # the test then fails if it needs the package
            if not needed.specifier.contains(installed := metadata.version(needed.name), prereleases=True):
                if not has_older_package(needed):
                    pytest.skip(f"release {release} needs {needed}, but {installed} is installed")
                link_older_packages(folder)


def has_older_package(needed: Requirement) -> bool:
    assert OLDER_PACKAGES.is_dir(), f"{OLDER_PACKAGES} is missing: run `make prepare`"
    found = metadata.distributions(name=needed.name, path=[str(OLDER_PACKAGES)])
    return any(needed.specifier.contains(distribution.version) for distribution in found)


def link_older_packages(folder: Path) -> None:
    for package in OLDER_PACKAGES.glob("[!.]*"):
        with suppress(FileExistsError):
            (folder / package.name).symlink_to(package, target_is_directory=True)


def remove_release(folder: Path) -> None:
    """Remove the package from a folder, with the links that ``unpack_release`` has made."""
    shutil.rmtree(folder / "rpcnet", ignore_errors=True)
    for package in OLDER_PACKAGES.glob("[!.]*"):
        (folder / package.name).unlink(missing_ok=True)


def test_a_release_only_runs_within_the_bounds_of_its_dependencies(tmp_path, monkeypatch):
    unpack_release(RELEASES[-1], tmp_path)
    version = metadata.version
    monkeypatch.setattr(metadata, "version", lambda name: "1.99.0" if name == "trio" else version(name))
    with pytest.raises(pytest.skip.Exception, match=r"needs trio.*1\.99\.0 is installed"):
        unpack_release(RELEASES[-1], tmp_path)


def test_an_older_release_runs_with_an_aioquic_that_it_supports(tmp_path):
    unpack_release("c9d0afcd", tmp_path)  # 0.12.0
    program = "import aioquic, rpcnet._net.quic.python_engine.engine; print(aioquic.__version__)"
    assert subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, text=True) == "1.9.3\n"


def is_field(member: griffe.Object | griffe.Alias) -> bool:
    if not member.is_attribute or member.annotation is None or "property" in member.labels:
        return False
    return "ClassVar" not in str(member.annotation) and "init=False" not in str(member.value)


def has_default(value: str) -> bool:
    return value != "None" and (not value.startswith("attrs.field(") or bool(re.search(r"\b(default|factory)=", value)))


def add_constructor(cls: griffe.Class) -> None:
    """Add the ``__init__`` that attrs generates."""
    is_keyword_only = any("kw_only=True" in str(decorator.value) for decorator in cls.decorators)
    kind = griffe.ParameterKind.keyword_only if is_keyword_only else griffe.ParameterKind.positional_or_keyword
    parameters = [griffe.Parameter("self", kind=griffe.ParameterKind.positional_or_keyword)]
    for name, member in cls.all_members.items():
        if is_field(member):
            default = "..." if has_default(str(member.value)) else None
            parameters.append(griffe.Parameter(name.lstrip("_"), kind=kind, default=default))
    cls.set_member("__init__", griffe.Function("__init__", parameters=griffe.Parameters(*parameters)))


def read_package(folder: Path) -> griffe.Module:
    """Read the source of the package in a folder, without importing it."""
    package = griffe.load("rpcnet", search_paths=[folder], try_relative_path=False, allow_inspection=False)
    if "cli" in package.members:
        package.del_member("cli")  # its commands are public, its functions are not
    if not package.exports:  # __all__ is computed, so take the names that the package imports from its own modules
        package.exports = [name for name, path in package.imports.items() if path.startswith("rpcnet.")]
    for name in map(str, package.exports):
        found = package[name].final_target if package[name].is_alias else package[name]
        if found.is_class and any(str(decorator.value).startswith("attrs.") for decorator in found.decorators):
            add_constructor(found)
    return package


def incompatible_changes(old: griffe.Module, new: griffe.Module) -> set[str]:
    """Return a line for each public name or parameter that is missing, or that callers must use differently."""
    missing = set(map(str, old.exports or ())) - set(map(str, new.exports or ()))
    breakages = griffe.find_breaking_changes(old, new)
    return {
        *(f"- `{name}`: *Name is no longer exported*" for name in missing),
        *(
            breakage.explain(griffe.ExplanationStyle.MARKDOWN)
            for breakage in breakages
            if not is_generic_still(breakage)
        ),
    }


def is_generic_still(breakage: griffe.Breakage) -> bool:
    """Return whether a class has only traded its base ``Generic[T]`` for type parameters, which imply that base."""
    if breakage.kind is not griffe.BreakageKind.CLASS_REMOVED_BASE or not breakage.obj.type_parameters:
        return False
    removed = set(map(str, breakage.old_value)) - set(map(str, breakage.new_value))
    return all(base.startswith("Generic[") for base in removed)


@pytest.fixture(scope="module")
def checkout():
    return read_package(ROOT)


@pytest.mark.parametrize("release", RELEASES)
def test_all_released_names_and_parameters_still_exist(release, checkout, tmp_path):
    unpack_release(release, tmp_path, will_run=False)
    assert incompatible_changes(read_package(tmp_path), checkout) == DELIBERATE.get(release, set())


def test_removed_names_and_parameters_are_detected(tmp_path):
    source = """
        import attrs

        __all__ = ["Config", "call", "gone"]

        @attrs.frozen(kw_only=True)
        class Config:
            size: int = 1
            name: str = attrs.field(default="")

        def call(value, *, timeout=1): ...
        def gone(): ...
    """
    changed = source.replace(', "gone"', "").replace("def gone(): ...", "").replace(", *, timeout=1", "")
    changed = changed.replace("size: int = 1", "size: int").replace("name: str", "title: str")
    packages = []
    for folder, text in (("old", source), ("new", changed)):
        (tmp_path / folder / "rpcnet").mkdir(parents=True)
        (tmp_path / folder / "rpcnet/__init__.py").write_text(inspect.cleandoc(text))
        packages.append(read_package(tmp_path / folder))
    assert incompatible_changes(*packages) == {
        "- `gone`: *Name is no longer exported*",
        "- `gone`: *Public object was removed*",
        "- `call(timeout)`: *Parameter was removed*",
        "- `Config.name`: *Public object was removed*",
        "- `Config.__init__(name)`: *Parameter was removed*",
        "- `Config.__init__(size)`: *Parameter is now required*",
    }
