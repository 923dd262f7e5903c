"""The virtual environments that ``install=True`` creates on a host, and keeps for later runs.

A *host* is a machine on which the user's *script* starts workers. The script describes its own packages in an
:class:`Installation`, and the host's *keeper*, the program that prepares the host, installs the same with pip.

The rules of this file:

* The name of an environment is ``DIGEST.RANDOM``, where the digest covers all that goes into it. The environment is
  complete once it has the file ``complete``, and never changes after that.
* Machines may share a home directory but no locks, as with NFS and ``nolock``. So each installation has a directory of
  its own, thanks to the random part, and an incomplete directory is only removed after a day.
* Where locks work, ``DIGEST.lock`` avoids duplicate work. A keeper holds an exclusive lock while it creates or removes
  an environment, and a shared lock while it uses one. pip inherits the exclusive lock, since pip may outlive a keeper
  that was killed.
* The cache must belong to the user, because ``XDG_CACHE_HOME`` may be a place where anyone can plant a program.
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
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import IO, NamedTuple

from .copies import StartFailure, try_lock, unpack

_UNUSED_SECONDS = 30 * 86400
"""A complete environment is removed when it has not been used for this long."""
_INTERRUPTED_SECONDS = 86400
"""An incomplete environment is removed after this time."""
_SHOWN_LINES = 15
"""How many of the last lines of a failed command's output an error shows."""
_NOT_INSTALLED = (
    "cannot install packages; make them available to its pip, choose other versions with install=[...], "
    "or install them and omit install=:"
)
_METADATA = re.compile(r"([^-]+)-([^-]+)(-.*)?\.(dist|egg)-info")
"""Matches a directory such as ``trio-0.30.0.dist-info``. The first two groups are the name and the version."""
Run = Callable[[Sequence[str], IO[bytes]], tuple[int, str]]
"""Runs a command that inherits a file, and returns its exit code and its output."""


class Installation(NamedTuple):
    """What an environment is to contain. A *pin* is a requirement for one exact version or URL.

    pip installs in two stages:

    1. It installs the pins in ``requirements``, without looking at their dependencies.
    2. It *resolves* further requirements, which means that it also chooses and installs their dependencies:

       * ``added``, always;
       * ``foreign``, if the host's system or version of Python differs from the script's;
       * ``compiled``, if the host's system differs.

       During this stage, ``private`` keeps pip from looking up the script's private packages in an index.
    """

    requirements: list[str]
    """Exact and complete pins, so pip does not follow their dependencies."""
    added: list[str]
    """The requirements that pip resolves, as from ``install=[...]``."""
    foreign: list[str]
    """The requirements that the script lacks because of their markers, such as ``sys_platform == "linux"`` on a Mac."""
    private: list[tuple[str, str, str]]
    """The name, the version and perhaps the URL of each distribution that must not come from an index."""
    rpcnet_digest: str
    """A digest of the script's rpcnet. Its only purpose is that a changed rpcnet gets a new environment."""
    platform: tuple[str, str]
    """The script's :func:`this_platform`. The native engine in the script's rpcnet only runs on that system."""
    compiled: Sequence[str] = ()
    """The pins of compiled packages. On another system, pip resolves their dependencies, because the wheel for that
    system may need packages that the script's wheel does not."""
    builds: Sequence[str] = ()
    """Digests of the script's packages that are not from an index. A new build gets a new environment."""


def this_platform() -> tuple[str, str]:
    """Return the system with its architecture, and the version of Python."""
    return sysconfig.get_platform(), sys.version


def canonical(name: str) -> str:
    """Return the name of a distribution in the form of PEP 503."""
    return re.sub(r"[-_.]+", "-", name).lower()


def installed_versions(directories: Sequence[str] = ()) -> dict[str, str]:
    """Return the versions of all distributions, from the names of their directories; reading them takes far longer."""
    versions: dict[str, str] = {}
    for entry in directories or sys.path:
        with contextlib.suppress(OSError):
            for match in filter(None, (_METADATA.fullmatch(path.name) for path in Path(entry).iterdir())):
                versions.setdefault(canonical(match[1]), match[2])
    return versions


def cache_directory() -> Path:
    """Return where rpcnet keeps files for later runs."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "rpcnet").absolute()


def make_private(directory: Path) -> bool:
    """Create a directory unless it exists, and return False if it belongs to another user."""
    if sys.platform == "win32":
        raise NotImplementedError
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    # If the directory is a link, both the link and its target must belong to this user or to root.
    return {directory.lstat().st_uid, directory.stat().st_uid} <= {os.geteuid(), 0}


def _may_proceed(lock: IO[bytes], *, is_shared: bool = False) -> bool:
    """Take a lock without waiting. Return True if it was taken, or if the file system has no locks."""
    with contextlib.suppress(OSError):  # the file system has no locks
        return try_lock(lock, is_shared=is_shared)
    return True


class Environment:
    """One environment in the cache of this host."""

    def __init__(self, installation: Installation) -> None:
        # Collect the requirements of pip's second stage on this particular host.
        to_resolve = list(installation.added)
        if installation.platform != this_platform():  # The system or the version of Python differs.
            to_resolve += installation.foreign
        script_system, _ = installation.platform
        if script_system != sysconfig.get_platform():
            to_resolve += installation.compiled
        private = installation.private if to_resolve else []  # These only matter when pip resolves dependencies.
        self._installation = installation._replace(added=to_resolve, foreign=[], private=private)
        """The installation for this host, in which ``added`` has everything that pip must resolve."""
        wanted = repr((tuple(self._installation), sys.base_prefix, this_platform()))
        digest = hashlib.sha256(wanted.encode()).hexdigest()[:16]
        self.directory = cache_directory() / "environments" / f"{digest}.{os.urandom(6).hex()}"
        """A new directory for the environment. :meth:`acquire` replaces it if a complete environment exists."""

    @property
    def python(self) -> str:
        return str(self.directory / "bin" / "python")

    def acquire(self, run: Run, fetch_packages: Callable[[], bytes]) -> IO[bytes]:
        """Create the environment unless it exists, and return the open file that keeps it from being removed.

        Each iteration of the loop opens ``DIGEST.lock``, and does one of three things:

        * *Use:* a complete environment exists, and this keeper gets the shared lock. It returns with that lock.
        * *Create:* no complete environment exists, and this keeper gets the exclusive lock. It creates the environment
          and releases the lock, so that the next iteration can use the environment.
        * *Wait:* another keeper has the lock, or has just created or removed the environment.

        Both *use* and *create* look for the environment again once they have the lock, because another keeper may have
        removed or created it just before.

        Raises:
            StartFailure: a step has failed, or the cache belongs to another user.
            OSError: the cache cannot be written.
        """
        for directory in (self.directory.parents[1], self.directory.parent):  # rpcnet's cache and its `environments`
            if not make_private(directory):
                raise StartFailure(
                    f"cannot install into {directory}, which belongs to another user; set XDG_CACHE_HOME"
                )
        while True:
            with contextlib.ExitStack() as stack:  # Leaving closes the file, which releases the lock.
                lock = stack.enter_context(self.directory.with_suffix(".lock").open("ab+"))
                if (complete := self._find_complete()) is not None:
                    # Use it.
                    if _may_proceed(lock, is_shared=True) and complete.exists():
                        complete.touch()  # Its modification time tells `_remove_unused` when it was last used.
                        self.directory = complete.parent
                        stack.pop_all()  # Keep the lock file open for the caller.
                        return lock
                elif _may_proceed(lock) and self._find_complete() is None:
                    # Create it.
                    self._remove_unused()
                    self._create(run, lock, fetch_packages)
                    if self._find_complete() is None:
                        (self.directory / "complete").touch()
                    else:  # A machine that does not share the locks was quicker, so use its environment.
                        shutil.rmtree(self.directory, ignore_errors=True)
                    continue
            time.sleep(0.2)  # Wait.

    def _find_complete(self) -> Path | None:
        """Return the file ``complete`` of an environment with the same digest; None if there is none."""
        marks = [path / "complete" for path in self.directory.parent.iterdir() if path.stem == self.directory.stem]
        # The stem of a name is its digest. If there are several such environments, all keepers choose the same one.
        return min(filter(os.path.exists, marks), default=None)

    def _remove_unused(self) -> None:
        """Remove the environments that are old, or whose installation was interrupted."""
        for directory in filter(Path.is_dir, self.directory.parent.iterdir()):
            complete = directory / "complete"
            with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
                if directory.stem != self.directory.stem:  # The caller already has the lock of its own digest.
                    lock = stack.enter_context(directory.with_suffix(".lock").open("ab+"))
                    if not _may_proceed(lock):
                        continue
                if complete.exists():
                    expires_at = complete.stat().st_mtime + _UNUSED_SECONDS
                else:
                    expires_at = directory.stat().st_mtime + _INTERRUPTED_SECONDS
                if expires_at < time.time():
                    complete.unlink(missing_ok=True)  # First, so that a half-removed environment is never used.
                    shutil.rmtree(directory)

    def _create(self, run: Run, lock: IO[bytes], fetch_packages: Callable[[], bytes]) -> None:
        """Create the virtual environment, install the packages, and add the script's own rpcnet."""

        def step(problem: str, *command: str) -> None:
            code, output = run(command, lock)
            if code:
                raise StartFailure("\n".join([problem, *output.strip().splitlines()[-_SHOWN_LINES:]]))

        sent = self.directory / "sent"  # gets the archive of the script, with its rpcnet and its pip
        no_venv = "cannot create a virtual environment; install Python's module venv:"
        try:
            unpack(fetch_packages(), sent)
            # The script has sent its pip as a package or as a wheel, if it has one.
            pip = next((path for path in (sent / "pip" / "pip", sent / "pip.whl") if path.exists()), None)
            venv_options = [] if pip is None else ["--without-pip"]
            step(no_venv, sys.executable, "-P", "-m", "venv", *venv_options, str(self.directory))
            if pip is None:
                program = ["-m", "pip"]
            elif pip.is_file():
                program = [str(pip / "pip")]  # Python can run the package inside a wheel.
            else:
                program = [str(pip)]
            options = ["--quiet", "--no-input", "--disable-pip-version-check", "--no-user"]
            for arguments in _pip_arguments(self._installation, sent):
                step(_NOT_INSTALLED, self.python, "-I", *program, "install", *options, *arguments)
            # Move rpcnet into place, without its native engine if that is for another system.
            if self._installation.platform[0] != sysconfig.get_platform():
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


def _pip_arguments(installation: Installation, scratch: Path) -> Iterator[list[str]]:
    """Yield the arguments of each ``pip install``."""
    # pip caches downloads and built wheels by their URL, so its cache may have an earlier build.
    uncached = ["--no-cache-dir"] if installation.builds else []
    from_urls = [line for line in installation.requirements if " @ " in line]
    from_index = [line for line in installation.requirements if line not in from_urls]
    if from_index:
        yield ["--no-deps", "--", *from_index]
    if from_urls:
        yield [*uncached, "--no-deps", "--", *from_urls]
    if installation.added:
        # An added package may require a private one, which pip must not look up in an index. pip asks no index for a
        # name that a constraint ties to a URL. So tie each private name to its own URL, or to an empty placeholder.
        lines = [
            f"{name} @ {url or _empty_wheel(name, version, scratch)}" for name, version, url in installation.private
        ]
        constraints = scratch / "constraints.txt"
        constraints.write_text("\n".join(lines), encoding="utf-8")
        yield [*uncached, "--constraint", str(constraints), "--", *installation.added]


def _empty_wheel(name: str, version: str, directory: Path) -> str:
    """Write a wheel without modules, and return its URL. It is the placeholder for a private distribution."""
    import zipfile  # noqa: PLC0415 - it would slow down every start

    stem = f"{name.replace('-', '_')}-{version}"
    with zipfile.ZipFile(path := directory / f"{stem}-py3-none-any.whl", "w") as wheel:
        wheel.writestr(f"{stem}.dist-info/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
        wheel.writestr(f"{stem}.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{stem}.dist-info/RECORD", "")
    return path.as_uri()
