"""Machines with OpenSSH's real server, on the hosts of ``_lab.py``.

The rules of this file:

* Each machine has its own name, processes, home and temporary directory. The home has the same path everywhere.
* ``/etc/passwd``, ``/etc/hosts`` and ``/etc/ssh`` are replaced inside, so that ssh never sees the configuration or the
  keys of the person who runs the tests. No machine has a route out or a name server.
* A machine ends with its standard input, and so with this process.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import _lab

SSHD = shutil.which("sshd", path=f"{os.defpath}:/usr/sbin:/sbin")
USUAL_BUFFER_BYTES = 212_992
"""The default of ``net.core.rmem_max`` on most Linux machines."""
_LIMITED_BUFFERS = """
import socket

def setsockopt(self, level, option, *values, original=socket.socket.setsockopt):
    if level == socket.SOL_SOCKET and option in (32, 33):  # SO_SNDBUFFORCE and SO_RCVBUFFORCE
        raise PermissionError
    if level == socket.SOL_SOCKET and option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
        values = [min(values[0], {size})]
    original(self, level, option, *values)

socket.socket.setsockopt = setsockopt
"""


def why_not() -> str | None:
    """Return why this machine cannot create the machines; None if it can."""
    if not (SSHD and shutil.which("ssh")):
        return "needs ssh and sshd"
    return _lab.why_not()


class Machine:
    """One machine. ``files`` is its home as this process sees it, and ``home`` as its own programs do."""

    def __init__(self, name: str, host: _lab.Host, lab: Path) -> None:
        self.name, self.host, self._lab = name, host, lab
        self.home, self.files = lab / "home", lab / name
        self._init: subprocess.Popen[str] | None = None
        self.environment = {
            "HOME": str(self.home),
            "TMPDIR": str(self.home / "tmp"),
            "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin",
            "PYTHONPYCACHEPREFIX": os.environ.get("PYTHONPYCACHEPREFIX", str(lab / "bytecode")),
            **{key: os.environ[key] for key in ("RPCNET_ENGINE",) if key in os.environ},
        }
        for directory in (".ssh", "tmp"):
            (self.files / directory).mkdir(parents=True)

    def command(self, *command: str | Path, unshared: Sequence[str] = ()) -> list[str]:
        """Return the command that runs a program in the home of this machine, without the caller's variables."""
        places = {self._lab / "etc" / name: f"/etc/{name}" for name in ("passwd", "hosts", "resolv.conf", "ssh")}
        mounts = [shlex.join(["mount", "--bind", str(a), str(b)]) for a, b in {**places, self.files: self.home}.items()]
        steps = [*mounts, f"echo {self.name} >/proc/sys/kernel/hostname", f"cd {shlex.quote(str(self.home))}"]
        shell = ["sh", "-c", " && ".join([*steps, 'exec "$@"']), "sh"]
        variables = [f"{key}={value}" for key, value in self.environment.items()]
        unshare = ["unshare", "--mount", "--uts", *unshared]
        return [*self.host.prefix, *unshare, *shell, "env", "-i", *variables, *map(str, command)]

    def boot(self, *options: str) -> None:
        """Start sshd, and wait until it listens."""
        variables = " ".join(f"{key}={value}" for key, value in self.environment.items())
        settings = ("PidFile=none", "StrictModes=no", "PasswordAuthentication=no", f"SetEnv={variables}", *options)
        sshd = [str(SSHD), "-f", "/dev/null", "-h", str(self._lab / "hostkey"), *(f"-o{each}" for each in settings)]
        listening = 'until [ -n "$(ss -Hltn)" ]; do sleep 0.02; done'
        script = f"mount -t tmpfs none /run && mkdir -m 755 /run/sshd && {shlex.join(sshd)} && {listening} && echo up"
        command = self.command("sh", "-c", f"{script} && read end", unshared=["--pid", "--fork", "--mount-proc"])
        self._init = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        if self._init.stdout.readline() != "up\n":
            raise _lab.LabError(f"sshd has not started on {self.name}")

    def limit_buffers(self, size: int) -> None:
        """Imitate ``net.core.rmem_max`` and ``wmem_max`` for the Python of a login; a namespace cannot change them."""
        (self.files / "limits").mkdir()
        (self.files / "limits" / "sitecustomize.py").write_text(_LIMITED_BUFFERS.format(size=size))
        with (self.files / ".bashrc").open("a") as login:
            login.write('\nexport PYTHONPATH="$HOME/limits"\n')

    def kill(self) -> None:
        """Kill all processes of the machine at once, by ending the first."""
        if self._init is not None:
            self._init.communicate(timeout=60)
            self._init = None

    def leftovers(self) -> list[str]:
        """Return the running programs other than the server itself, and the temporary files."""
        found = [path.name for path in (self.files / "tmp").iterdir()]
        for pid in _lab.run("ip", "netns", "pids", self.host.name).split():
            with contextlib.suppress(OSError):
                command = Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ")
                found += [command] if command and "sshd" not in command else []
        return found


@contextlib.contextmanager
def machines(hosts: Sequence[_lab.Host]) -> Iterator[list[Machine]]:
    """Make the first host a laptop, and the others ``m1``, ``m2`` and so on, which it can log in to."""
    with tempfile.TemporaryDirectory(prefix="ssh-lab-") as directory, contextlib.ExitStack() as stack:
        lab = Path(directory)
        made = [Machine(f"m{number}" if number else "laptop", host, lab) for number, host in enumerate(hosts)]
        laptop, *servers = made
        for path in (lab / "home", lab / "etc" / "ssh"):
            path.mkdir(parents=True)
        users = f"dev:*:0:0::{laptop.home}:/bin/bash\nsshd:*:101:65534::/run/sshd:/usr/sbin/nologin\n"
        names = "".join(f"{each.host.ip} {each.name}\n" for each in made)
        for name, text in {"passwd": users, "hosts": f"127.0.0.1 localhost\n{names}", "resolv.conf": ""}.items():
            (lab / "etc" / name).write_text(text)
        for key in (lab / "hostkey", laptop.files / ".ssh" / "id_ed25519"):
            _lab.run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "lab", "-f", str(key))
        known = "".join(f"{each.name},{each.host.ip} {(lab / 'hostkey.pub').read_text()}" for each in servers)
        (laptop.files / ".ssh" / "known_hosts").write_text(known)
        for server in servers:
            shutil.copy(laptop.files / ".ssh" / "id_ed25519.pub", server.files / ".ssh" / "authorized_keys")
            stack.callback(server.kill)
            server.boot()
        yield made
