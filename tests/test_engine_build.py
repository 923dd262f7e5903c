"""What ``hatch_build.py`` puts into packages and into the source tree.

A crate of a few lines takes the place of the engine, which takes minutes to build; ``tests/packages`` builds that.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
ENGINE = "rpcnet/_net/quic/_native.abi3.so"
REASON = "rpcnet/_net/quic/_native_missing.txt"
NOTICES = "rpcnet/_net/quic/_native_licenses.txt"
COPIED = (
    *("pyproject.toml", "hatch_build.py", "README.md", "LICENSE-MIT", "LICENSE-APACHE", "_rpcnet_pytest.py"),
    *("rpcnet/_version.py", "rpcnet/_net/quic/__init__.py", "rpcnet/_dashboard/assets/uplot/LICENSE"),
)
MANIFEST = """
package = { name = "tiny", version = "0.1.0", edition = "2021", rust-version = "1.85" }
lib = { name = "_native", crate-type = ["cdylib"] }
"""
LOCK = 'version = 3\n[[package]]\nname = "tiny"\nversion = "0.1.0"\n'
EMPTY_MODULE = """
extern "C" { fn PyModuleDef_Init(definition: *mut usize) -> usize; }

#[no_mangle]
pub unsafe extern "C" fn PyInit__native() -> usize {
    let definition = Box::leak(Box::new([0; 13]));
    definition[5] = c"_native".as_ptr() as usize;
    PyModuleDef_Init(definition.as_mut_ptr())
}
"""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.untraced,
    pytest.mark.skipif(sys.platform == "win32", reason="uses the names of POSIX"),
]
needs_cargo = pytest.mark.skipif(shutil.which("cargo") is None, reason="needs cargo")


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """Return a source tree with what earlier builds have left in it."""
    files = {name: (ROOT / name).read_text(encoding="utf-8") for name in COPIED}
    files |= {"engine/Cargo.toml": MANIFEST, "engine/Cargo.lock": LOCK, "engine/src/lib.rs": EMPTY_MODULE}
    files |= {ENGINE: "outdated", REASON: "outdated", "engine/target/left": "outdated"}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text, encoding="utf-8")
    return tmp_path


def python(project: Path, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    inherited = {name: value for name, value in os.environ.items() if name != "RPCNET_BUILD_ENGINE"}
    environment = {**inherited, "CARGO_TARGET_DIR": str(project / "engine" / "target"), **variables}
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True, check=False)


def build_wheel(project: Path, **variables: str) -> tuple[str, dict[str, bytes]]:
    """Return the tag of a new wheel, and its files."""
    done = python(project, "-m", "hatchling", "build", "--target", "wheel", **variables)
    assert done.returncode == 0, done.stderr
    [wheel] = (project / "dist").iterdir()
    with zipfile.ZipFile(wheel) as archive:
        assert len(archive.namelist()) == len(set(archive.namelist()))
        return wheel.stem.split("-", 2)[2], {name: archive.read(name) for name in archive.namelist()}


def reason_in_wheel(project: Path, **variables: str) -> str:
    tag, files = build_wheel(project, **variables)
    assert tag == "py3-none-any"
    assert not {ENGINE, NOTICES} & files.keys()
    return files[REASON].decode().rstrip()


@needs_cargo
def test_a_wheel_contains_the_new_engine_and_serves_all_later_pythons(project: Path) -> None:
    tag, files = build_wheel(project)
    assert tag.startswith(f"cp314-abi3-{sysconfig.get_platform().partition('-')[0]}")
    assert b"PyInit__native" in files[ENGINE]
    assert REASON not in files
    assert any(b"Root-Is-Purelib: false" in content for name, content in files.items() if name.endswith("/WHEEL"))
    assert (project / ENGINE).read_text(encoding="utf-8") == "outdated"


@needs_cargo
def test_a_wheel_contains_the_licence_notices_of_the_crates(project: Path) -> None:
    files = {
        "Cargo.toml": MANIFEST + 'dependencies = { part = { path = "part" } }',
        "Cargo.lock": LOCK + 'dependencies = ["part"]\n[[package]]\nname = "part"\nversion = "1.2.3"\n',
        "part/Cargo.toml": 'package = { name = "part", version = "1.2.3", license = "ISC", license-file = "terms" }',
        "part/src/lib.rs": "",
        "part/terms": "Keep this notice",
        "part/LICENSE-ISC": "Copyright Zoë",
        "part/third_party/COPYING": "Copyright Zoë",
    }
    for name, text in files.items():
        (project / "engine" / name).parent.mkdir(parents=True, exist_ok=True)
        (project / "engine" / name).write_text(text, encoding="utf-8")
    notices = build_wheel(project)[1][NOTICES].decode()
    for part in ("part 1.2.3: ISC", "part 1.2.3, third_party/COPYING", "Copyright Zoë", "Keep this notice"):
        assert notices.count(part) == 1
    assert "tiny" not in notices


@needs_cargo
def test_a_wheel_is_built_even_if_the_notices_cannot_be_collected(project: Path) -> None:
    cargo = project / "bin" / "cargo"
    cargo.parent.mkdir()
    cargo.write_text(f'#!/bin/sh\n[ "$1" != metadata ] && exec "{shutil.which("cargo")}" "$@"', encoding="utf-8")
    cargo.chmod(0o755)
    _, files = build_wheel(project, PATH=f"{cargo.parent}:{os.environ['PATH']}")
    assert {ENGINE, NOTICES} & files.keys() == {ENGINE}


RENAMING_CARGO = """#!/bin/sh
# Runs cargo, and reports its library under the name that it has on another system.
[ "$1" = rustc ] || exec "{cargo}" "$@"
"{cargo}" "$@" >"$0.messages" || exit
cd "$CARGO_TARGET_DIR/release" && mv "{own_name}" "{name}" && sed 's/{own_name}/{name}/g' "$0.messages"
"""


@needs_cargo
@pytest.mark.parametrize(
    "name", ["lib_native.so", "lib_native.dylib", "_native.dll"], ids=["Linux", "macOS", "Windows"]
)
def test_the_engine_is_installed_whatever_the_system_calls_its_library(project: Path, name: str) -> None:
    own_name = "lib_native.dylib" if sys.platform == "darwin" else "lib_native.so"
    path = os.environ["PATH"]
    if name != own_name:
        cargo = project / "bin" / "cargo"
        cargo.parent.mkdir()
        script = RENAMING_CARGO.format(cargo=shutil.which("cargo"), own_name=own_name, name=name)
        cargo.write_text(script, encoding="utf-8")
        cargo.chmod(0o755)
        path = f"{cargo.parent}:{path}"
    _, files = build_wheel(project, PATH=path, RPCNET_BUILD_ENGINE="required")
    assert files[ENGINE] == (project / "engine" / "target" / "release" / name).read_bytes()


@needs_cargo
@pytest.mark.skipif(shutil.which("unshare") is None, reason="needs unshare")
def test_the_engine_is_kept_if_the_temporary_directory_is_mounted_noexec(project: Path) -> None:
    temporary = project / "temporary"
    temporary.mkdir()
    mounting = 'mount -t tmpfs -o noexec tmpfs "$TMPDIR" && exec "$@"'
    with_mount = ["unshare", "--map-root-user", "--mount", "sh", "-c", mounting, "sh"]
    variables = {
        "TMPDIR": str(temporary),
        "CARGO_TARGET_DIR": str(project / "engine" / "target"),
        "RPCNET_BUILD_ENGINE": "required",
    }
    environment = os.environ | variables
    if subprocess.run([*with_mount, "true"], env=environment, capture_output=True, check=False).returncode != 0:
        pytest.skip("needs a mount namespace")
    command = [*with_mount, sys.executable, "hatch_build.py"]
    done = subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert b"PyInit__native" in (project / ENGINE).read_bytes()


def test_without_cargo_the_wheel_is_pure_and_says_why(project: Path) -> None:
    assert reason_in_wheel(project, PATH="") == "cargo was not on the PATH"


def test_the_build_can_be_turned_off(project: Path) -> None:
    assert reason_in_wheel(project, RPCNET_BUILD_ENGINE="off") == "RPCNET_BUILD_ENGINE was 'off'"
    assert [file.name for file in (project / "engine" / "target").iterdir()] == ["left"]


@needs_cargo
@pytest.mark.parametrize(
    ("file", "text", "reason"),
    [
        ("src/lib.rs", 'compile_error!("not today");', "cargo failed: not today"),
        ("src/lib.rs", "", "Python could not load it: dynamic module does not define module export function"),
        ("Cargo.toml", MANIFEST.replace("1.85", "1.1000"), "it needs Rust 1.1000 or newer, and cargo had version 1."),
        ("Cargo.toml", MANIFEST.replace("cdylib", "rlib"), "cargo made no shared library"),
    ],
    ids=["error", "not loadable", "old Rust", "static"],
)
def test_after_a_failed_build_the_wheel_is_pure_and_says_why(project: Path, file: str, text: str, reason: str) -> None:
    (project / "engine" / file).write_text(text, encoding="utf-8")
    assert reason_in_wheel(project).startswith(reason)


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("required", "RPCNET_BUILD_ENGINE=required, but the native QUIC engine was not built: cargo was not on the"),
        ("yes", "RPCNET_BUILD_ENGINE='yes': use 'auto', 'required' or 'off'"),
    ],
)
def test_no_wheel_is_built_against_the_variable(project: Path, value: str, message: str) -> None:
    done = python(project, "-m", "hatchling", "build", "--target", "wheel", PATH="", RPCNET_BUILD_ENGINE=value)
    assert done.returncode != 0
    assert message in done.stderr
    assert not list(project.glob("dist/*.whl"))


def test_the_source_distribution_has_the_sources_of_the_engine_and_nothing_built(project: Path) -> None:
    assert python(project, "-m", "hatchling", "build", "--target", "sdist").returncode == 0
    with tarfile.open(next(project.glob("dist/*.tar.gz"))) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}
    assert names == {*COPIED, "PKG-INFO", "engine/Cargo.toml", "engine/Cargo.lock", "engine/src/lib.rs"}


@needs_cargo
def test_the_script_replaces_the_engine_in_the_source_tree_and_says_what_it_waits_for(project: Path) -> None:
    with (project / ENGINE).open(encoding="utf-8") as in_use:
        done = python(project, "-S", "hatch_build.py")
        assert in_use.read() == "outdated"
    assert done.stderr.startswith("Building the native QUIC engine, about two minutes")
    assert b"PyInit__native" in (project / ENGINE).read_bytes()
    assert not (project / REASON).exists()


def test_the_script_removes_an_engine_that_it_cannot_rebuild(project: Path) -> None:
    done = python(project, "-S", "hatch_build.py", PATH="")
    assert done.returncode == 0
    assert "was not built: cargo was not on the PATH. rpcnet will use aioquic" in done.stderr
    assert not (project / ENGINE).exists()
    assert (project / REASON).read_text(encoding="utf-8") == "cargo was not on the PATH\n"


def test_the_script_changes_nothing_if_the_build_is_turned_off(project: Path) -> None:
    assert python(project, "-S", "hatch_build.py", RPCNET_BUILD_ENGINE="off").returncode == 0
    assert (project / ENGINE).read_text(encoding="utf-8") == "outdated"


@pytest.mark.parametrize(
    "change",
    [
        "import sysconfig; sysconfig.get_config_vars()['Py_GIL_DISABLED'] = 1",
        "import platform; platform.python_implementation = lambda: 'PyPy'",
    ],
    ids=["free-threaded", "PyPy"],
)
def test_a_python_without_the_stable_abi_gets_no_engine(project: Path, change: str) -> None:
    assert python(project, "-c", f"{change}; import hatch_build; hatch_build.build_in_place()").returncode == 0
    assert (project / REASON).read_text(encoding="utf-8") == "it needs CPython with the GIL\n"


@pytest.mark.skipif(shutil.which("make") is None, reason="needs make")
@pytest.mark.parametrize("version", ["3.14", "3.15"])
def test_make_builds_with_any_supported_python_beside_an_old_python3(project: Path, version: str) -> None:
    shutil.copy(ROOT / "Makefile", project)
    programs = project / "bin"
    programs.mkdir()
    (programs / "python3").symlink_to(shutil.which("false"))  # It fails the check of its version.
    (programs / f"python{version}").symlink_to(sys.executable)
    (project / ENGINE).unlink()
    command = [shutil.which("make"), ENGINE]
    done = subprocess.run(command, cwd=project, env={"PATH": str(programs)}, capture_output=True, check=False)
    assert done.returncode == 0, done.stdout
    assert (project / REASON).read_text(encoding="utf-8") == "cargo was not on the PATH\n"
