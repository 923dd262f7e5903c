"""A real PostgreSQL server on loopback, which a test starts and stops by itself."""

import glob
import itertools
import os
import shutil
import signal
import subprocess
import tempfile
from contextlib import contextmanager, suppress
from pathlib import Path

import psycopg
import pytest

from _ports import free_port

PASSWORD = "planted-store-password"
_NOBODY = 65534


def _programs():
    """Return the directory of the server's programs, which Debian keeps off the PATH; None if there is none."""
    on_path = shutil.which("initdb")
    found = [on_path] if on_path else sorted(glob.glob("/usr/lib/postgresql/*/bin/initdb"))  # noqa: PTH207
    return Path(found[-1]).resolve().parent if found else None


def _send(pids, number):
    for pid in pids:
        with suppress(ProcessLookupError):  # Its connection has been closed meanwhile.
            os.kill(pid, number)


class PostgreSQLServer:
    """A server with a new data directory. Entering skips the test if PostgreSQL is not installed."""

    def __init__(self, parent=None):
        self._parent = parent
        self._names = itertools.count(1)
        # PostgreSQL refuses to run as root.
        self._user = {"user": _NOBODY, "group": _NOBODY, "extra_groups": []} if os.geteuid() == 0 else {}

    def __enter__(self):
        self._bin = _programs()
        if self._bin is None:
            pytest.skip("PostgreSQL is not installed: initdb is missing")
        self.directory = Path(tempfile.mkdtemp(prefix="rpcnet-postgresql-", dir=self._parent))
        self.port = free_port()
        (self.directory / "password").write_text(PASSWORD)
        if self._user:
            os.chown(self.directory, _NOBODY, _NOBODY)
        options = ["--username=rpcnet", "--pwfile=password", "--auth=password", "--no-sync", "--locale=C", "-EUTF8"]
        self._run("initdb", "data", *options)
        self.start()
        return self

    def __exit__(self, *error):
        if self.is_running:
            os.kill(self.pid, signal.SIGCONT)
            self.stop("immediate")
        shutil.rmtree(self.directory)

    def _run(self, program, *arguments):
        # The server must not inherit a pipe, or reading it would wait for the end of the server.
        output = self.directory / "output"
        with output.open("w") as file:
            command = [self._bin / program, *arguments]
            ended = subprocess.run(command, cwd=self.directory, stdout=file, stderr=file, check=False, **self._user)
        assert ended.returncode == 0, output.read_text()

    def start(self):
        settings = f"-p {self.port} -c listen_addresses=127.0.0.1 -c unix_socket_directories= -c shared_buffers=16MB"
        self._run("pg_ctl", "start", "--pgdata=data", "--wait", "--log=log", "-o", settings)

    def stop(self, mode="fast"):
        """Stop the server. With the mode "immediate", its next start has to recover as after a crash."""
        self._run("pg_ctl", "stop", "--pgdata=data", "--wait", f"--mode={mode}")

    @contextmanager
    def paused(self):
        """Freeze all processes of the server. Its port still accepts connections, but nothing answers."""
        with psycopg.connect(self.url()) as connection:
            children = [pid for (pid,) in connection.execute("SELECT pid FROM pg_stat_activity")]
            pids = [self.pid, *(pid for pid in children if pid != connection.info.backend_pid)]
        try:
            _send(pids, signal.SIGSTOP)
            yield
        finally:
            _send(pids, signal.SIGCONT)

    @property
    def is_running(self):
        return (self.directory / "data" / "postmaster.pid").exists()

    @property
    def pid(self):
        return int((self.directory / "data" / "postmaster.pid").read_text().split()[0])

    def url(self, database="postgres"):
        return f"postgresql://rpcnet:{PASSWORD}@127.0.0.1:{self.port}/{database}"

    def dump(self):
        """Return the default database as plain SQL, without the commands that only psql understands."""
        self._run("pg_dump", "--inserts", "--no-owner", self.url())
        lines = (self.directory / "output").read_text("utf-8").splitlines(keepends=True)
        return "".join(line for line in lines if line.strip() and not line.startswith(("\\", "--")))

    def new_database(self):
        """Create an empty database, and return its URL."""
        name = f"store_{next(self._names)}"
        with psycopg.connect(self.url(), autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE {name}")
        return self.url(name)
