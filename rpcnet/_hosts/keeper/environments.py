"""The virtual environments that ``install=True`` creates on a host, and keeps for later runs.

The rules of this file:

* The name of an environment is a digest of all that goes into it, so a complete one never changes.
* It is complete once it has the file ``complete``. Any other is removed and created again.
* A keeper that creates or removes it holds an exclusive lock. pip inherits that, since it may outlive a keeper that was
  killed. A keeper that uses it holds a shared lock.
* The cache must belong to the user, because ``XDG_CACHE_HOME`` may be a place where anyone can prepare a program.
* The script sends its own pip, because Debian's Python has neither pip nor ``ensurepip``.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import shutil
import sys
import sysconfig
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import IO, NamedTuple

from .copies import StartFailure, try_lock, unpack

_UNUSED_SECONDS = 30 * 86400
_SHOWN_LINES = 15
_METADATA = re.compile(r"([^-]+)-([^-]+)(-.*)?\.(dist|egg)-info")
Run = Callable[[Sequence[str], IO[bytes]], tuple[int, str]]
"""Runs a command that inherits a file, and returns its exit code and its output."""


class Installation(NamedTuple):
    """What an environment is to contain."""

    requirements: list[str]
    rpcnet_digest: str
    platform: str
    """That of the script, and so of its native engine."""


def canonical(name: str) -> str:
    """Return the name of a distribution in the form of PEP 503."""
    return re.sub(r"[-_.]+", "-", name).lower()


def installed_versions() -> dict[str, str]:
    """Return the versions of all distributions, from the names of their directories; reading them takes far longer."""
    versions: dict[str, str] = {}
    for entry in sys.path:
        with contextlib.suppress(OSError):
            for found in filter(None, (_METADATA.fullmatch(path.name) for path in Path(entry).iterdir())):
                versions.setdefault(canonical(found[1]), found[2])
    return versions


def cache_directory() -> Path:
    """Return where rpcnet keeps files for later runs."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "rpcnet").absolute()


def make_private(directory: Path) -> bool:
    """Create a directory unless it exists, and return False if it belongs to another user."""
    if sys.platform == "win32":
        raise NotImplementedError
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    return {directory.lstat().st_uid, directory.stat().st_uid} <= {os.geteuid(), 0}


class Environment:
    """One environment in the cache of this host."""

    def __init__(self, installation: Installation) -> None:
        self._installation = installation
        wanted = repr((tuple(installation), sys.version, sys.base_prefix, sysconfig.get_platform()))
        self.directory = cache_directory() / "environments" / hashlib.sha256(wanted.encode()).hexdigest()[:16]
        self.python = str(self.directory / "bin" / "python")

    def acquire(self, run: Run, fetch_packages: Callable[[], bytes]) -> IO[bytes]:
        """Create the environment unless it exists, and return the open file that keeps it from being removed.

        Raises:
            StartFailure: a step has failed, or the cache belongs to another user.
            OSError: the cache cannot be written.
        """
        for directory in (self.directory.parents[1], self.directory.parent):
            if not make_private(directory):
                raise StartFailure(
                    f"cannot install into {directory}, which belongs to another user; set XDG_CACHE_HOME"
                )
        complete = self.directory / "complete"
        while True:
            with contextlib.ExitStack() as stack:
                lock = stack.enter_context(self.directory.with_suffix(".lock").open("ab+"))
                if complete.exists():
                    if try_lock(lock, is_shared=True) and complete.exists():
                        complete.touch()
                        stack.pop_all()
                        return lock
                elif try_lock(lock) and not complete.exists():
                    self._remove_unused()
                    self._create(run, lock, fetch_packages)
                    complete.touch()
                    continue
            time.sleep(0.2)

    def _remove_unused(self) -> None:
        """Remove the other environments that are old, or whose installation was interrupted."""
        oldest = time.time() - _UNUSED_SECONDS
        for directory in filter(Path.is_dir, self.directory.parent.iterdir()):
            complete = directory / "complete"
            with contextlib.suppress(OSError), directory.with_suffix(".lock").open("ab+") as lock:
                if directory == self.directory or not try_lock(lock):
                    continue
                if not complete.exists() or complete.stat().st_mtime < oldest:
                    complete.unlink(missing_ok=True)
                    shutil.rmtree(directory)

    def _create(self, run: Run, lock: IO[bytes], fetch_packages: Callable[[], bytes]) -> None:
        def step(problem: str, *command: str) -> None:
            code, output = run(command, lock)
            if code:
                raise StartFailure("\n".join([problem, *output.strip().splitlines()[-_SHOWN_LINES:]]))

        shutil.rmtree(self.directory, ignore_errors=True)
        sent, no_venv = self.directory / "sent", "cannot create a virtual environment; install Python's module venv:"
        try:
            unpack(fetch_packages(), sent)
            pip = next((path for path in (sent / "pip" / "pip", sent / "pip.whl") if path.exists()), None)
            step(no_venv, sys.executable, "-P", "-m", "venv", *["--without-pip"] * bool(pip), str(self.directory))
            program = ["-m", "pip"] if pip is None else [str(pip / "pip" if pip.is_file() else pip)]
            options = ["--quiet", "--no-input", "--disable-pip-version-check", "--no-user"]
            problem = "cannot install packages; make them available to its pip, or install them and omit install=:"
            step(problem, self.python, "-I", *program, "install", *options, "--", *self._installation.requirements)
            if self._installation.platform != sysconfig.get_platform():
                for engine in list((sent / "rpcnet").rglob("_native*.so")):
                    engine.unlink()
            [packages] = self.directory.glob("lib/*/site-packages")
            for path in list((sent / "rpcnet").iterdir()):
                shutil.rmtree(packages / path.name, ignore_errors=True)
                path.rename(packages / path.name)
            shutil.rmtree(sent)
        except BaseException:
            shutil.rmtree(self.directory, ignore_errors=True)
            raise
