"""Builds the native QUIC engine into the package: a hook of hatchling, and a script for ``make``.

The rules of this file:

* ``RPCNET_BUILD_ENGINE`` is ``auto`` (the default), ``required`` or ``off``. With ``auto``, a package whose engine
  cannot be built works on aioquic. Installers hide the output of a build that succeeds, so that package contains the
  reason, which ``rpcnet --version`` shows.
* A wheel contains the engine that this build made, never one that is in the source tree. Without it, the wheel is pure.
* A wheel with the engine also contains the licence notices of its crates. If they cannot be collected, the build says
  so and goes on.
* An editable install and the script put the engine into the source tree. If they cannot build it, they remove the one
  that is there, because it may be outdated. With ``off`` they change nothing.
* An engine counts as built only if this Python can load it. So there are no cross builds.
* The script needs only the standard library, so that it can run while the dependencies are installed.
"""

from __future__ import annotations

import json
import os
import platform
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import tomllib
from pathlib import Path
from typing import Any

VARIABLE = "RPCNET_BUILD_ENGINE"
ROOT = Path(__file__).resolve().parent
CRATE = ROOT / "engine"
FOLDER = "rpcnet/_net/quic"
MODULE = "_native.pyd" if sys.platform == "win32" else "_native.abi3.so"
REASON = "_native_missing.txt"
"""Says why there is no engine; ``rpcnet/_net/quic/engines.py`` reads it."""
NOTICES = "_native_licenses.txt"
ABI = "cp314-abi3"
"""The same as the feature of pyo3 in ``engine/Cargo.toml``."""

_LOAD = "import importlib.util as u, sys; u.module_from_spec(u.spec_from_file_location('_native', sys.argv[1]))"
_MAX_REASON_CHARACTERS = 300
_NOTICE = re.compile(r"(un)?licen[cs]e|copying|copyright|notice", re.IGNORECASE)


class NotBuilt(Exception):
    """The engine was not built; the message says why, in one line."""


def read_mode() -> str:
    """Return the value of ``RPCNET_BUILD_ENGINE``, or exit if it is invalid."""
    mode = os.environ.get(VARIABLE) or "auto"
    if mode not in {"auto", "required", "off"}:
        raise SystemExit(f"{VARIABLE}={mode!r}: use 'auto', 'required' or 'off'")
    return mode


def build_into(folder: Path, mode: str) -> Path:
    """Put the engine into a folder, or else the reason why there is none, and return that file."""
    module, reason = folder / MODULE, folder / REASON
    module.unlink(missing_ok=True)  # writing over it would crash the processes that have loaded it
    reason.unlink(missing_ok=True)
    try:
        if mode == "off":
            raise NotBuilt(f"{VARIABLE} was 'off'")  # noqa: TRY301 - one more reason
        _build(module)
    except NotBuilt as error:
        if mode == "required":
            raise SystemExit(f"{VARIABLE}=required, but the native QUIC engine was not built: {error}") from None
        _say(f"The native QUIC engine was not built: {error}. rpcnet will use aioquic, which is slower.")
        reason.write_text(f"{error}\n", encoding="utf-8")
        return reason
    return module


def build_in_place() -> None:
    """Build the engine into the source tree, unless the build is turned off."""
    if (mode := read_mode()) != "off":
        build_into(ROOT / FOLDER, mode)


def write_notices(file: Path) -> bool:
    """Write the licence notices of the crates that the engine is built from; return whether that worked."""
    try:
        command = ["cargo", "metadata", "--format-version=1", "--locked", "--filter-platform", _check_rust("cargo")]
        found = json.loads(_run("cargo failed", command))
        crates = [crate for crate in found["packages"] if crate["id"] not in found["workspace_members"]]
        file.write_text(_notices(crates), encoding="utf-8")
    except (NotBuilt, OSError, ValueError, KeyError) as error:
        _say(f"The wheel lacks the licence notices of the engine's crates, so do not publish it: {error}")
        return False
    return True


def _notices(crates: list[dict[str, Any]]) -> str:
    """Return a list of the crates, and then each different text once, below the names of the files that have it."""
    lines = ["The native engine is built from Rust's standard library (MIT OR Apache-2.0) and these crates:", ""]
    sources: dict[str, list[str]] = {}
    for crate in crates:
        name, folder = f"{crate['name']} {crate['version']}", Path(crate["manifest_path"]).parent
        lines.append(f"{name}: {crate['license'] or 'see below'}")
        for path in sorted(folder.rglob("*")):
            is_named = path == folder / (crate["license_file"] or "")
            if (is_named or _NOTICE.match(path.name)) and path.is_file():
                text = path.read_text(encoding="utf-8", errors="replace")
                sources.setdefault(text, []).append(f"{name}, {path.relative_to(folder).as_posix()}")
    for text, names in sources.items():
        lines += ["", "=" * 80, *names, "=" * 80, "", text]
    return "\n".join(lines)


def _build(module: Path) -> None:
    if platform.python_implementation() != "CPython" or sysconfig.get_config_var("Py_GIL_DISABLED"):
        raise NotBuilt("it needs CPython with the GIL")
    cargo = shutil.which("cargo")
    if cargo is None:
        raise NotBuilt("cargo was not on the PATH")
    host = _check_rust(cargo)
    _say(f"Building the native QUIC engine, about two minutes the first time. {VARIABLE}=off skips this.")
    with tempfile.TemporaryDirectory(prefix="rpcnet-engine-") as spare:
        library = _compile(cargo, host, spare)
        # Python chooses a loader by the suffix, and knows neither the .dylib of macOS nor the .dll of Windows.
        # The renamed copy stays beside the library, because the system's temporary directory may be mounted noexec.
        with tempfile.TemporaryDirectory(dir=Path(library).parent) as beside:
            candidate = shutil.copy(library, Path(beside, module.name))
            _run("Python could not load it", [sys.executable, "-I", "-S", "-c", _LOAD, str(candidate)])
        shutil.copy(library, module)


def _check_rust(cargo: str) -> str:
    """Check that Rust is new enough, and return the name of the system that it compiles for."""
    fields = dict(re.findall(r"^(\w+): (\S+)", _run("cargo did not start", [cargo, "-vV"]), re.MULTILINE))
    needed = tomllib.loads((CRATE / "Cargo.toml").read_text(encoding="utf-8"))["package"]["rust-version"]
    found = fields.get("release", needed)
    if _numbers(found) < _numbers(needed):
        raise NotBuilt(f"it needs Rust {needed} or newer, and cargo had version {found}")
    return str(fields.get("host", ""))


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]


def _compile(cargo: str, host: str, spare: str) -> str:
    """Run cargo, and return the path of the library. If the sources are read-only, it works in the folder ``spare``."""
    # The stable ABI needs no interpreter. Without one, cargo reuses its work in each temporary build environment.
    environment = {**os.environ, "PYO3_NO_PYTHON": "1", "PYO3_BUILD_EXTENSION_MODULE": "1"}
    if not os.access(CRATE, os.W_OK):
        environment.setdefault("CARGO_TARGET_DIR", spare)
    if "musl" in host:  # where Rust links statically by default, and then makes no shared library
        environment["RUSTFLAGS"] = f"{environment.get('RUSTFLAGS', '')} -C target-feature=-crt-static"
    command = [cargo, "rustc", "--lib", "--release", "--locked", "--color=never"]
    command += ["--message-format=json-render-diagnostics"]
    if "darwin" in host:  # Python's symbols come from the process that loads the module
        command += ["--", "-C", "link-arg=-undefined", "-C", "link-arg=dynamic_lookup"]
    for line in _run("cargo failed", command, environment).splitlines():
        message = json.loads(line) if line.startswith("{") else {}
        if message.get("reason") == "compiler-artifact" and message["target"]["name"] == "_native":
            for name in message["filenames"]:
                if name.endswith((".so", ".dylib", ".dll")):
                    return str(name)
    raise NotBuilt("cargo made no shared library")


def _run(failure: str, command: list[str], environment: dict[str, str] | None = None) -> str:
    """Return the output of a command. If it fails, print its errors, and raise :class:`NotBuilt` with the first."""
    try:
        done = subprocess.run(  # noqa: S603 - cargo, or this Python
            command, cwd=CRATE, env=environment, capture_output=True, encoding="utf-8", errors="replace", check=False
        )
    except OSError as error:
        raise NotBuilt(f"{failure}: {error}") from None
    if done.returncode != 0:
        _say(done.stderr.rstrip())
        first = re.search(r"^(?:error(?:\[\w+\])?|\w+Error): (.+)", done.stderr, re.MULTILINE)
        detail = first[1].strip()[:_MAX_REASON_CHARACTERS] if first else f"exit code {done.returncode}"
        raise NotBuilt(f"{failure}: {detail}")
    return done.stdout


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def get_build_hook() -> type:
    """Return the hook; hatchling calls this."""
    from hatchling.builders.hooks.plugin.interface import BuildHookInterface  # noqa: PLC0415 - not for the script

    class EngineHook(BuildHookInterface):  # type: ignore[type-arg]
        def initialize(self, version: str, build_data: dict[str, Any]) -> None:
            self._folder = tempfile.TemporaryDirectory(prefix="rpcnet-wheel-")
            if version == "editable":
                build_in_place()
                return
            file = build_into(Path(self._folder.name), read_mode())
            build_data["force_include"][str(file)] = f"{FOLDER}/{file.name}"
            if file.name == MODULE:
                system = self.build_config.builder.get_best_matching_tag().rpartition("-")[2]
                build_data.update(pure_python=False, tag=f"{ABI}-{system}")
                if write_notices(notices := file.with_name(NOTICES)):
                    build_data["force_include"][str(notices)] = f"{FOLDER}/{NOTICES}"

        def finalize(self, *_: object) -> None:
            self._folder.cleanup()

    return EngineHook


if __name__ == "__main__":
    build_in_place()
