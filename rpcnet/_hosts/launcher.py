"""Builds the command that starts the keeper on a host, and explains why a start has failed.

The *keeper* (``keeper/``) is a small program that prepares a host, which may have nothing but Python. The start has
three steps, and all input goes through the command's stdin::

    command_of      runs ssh or the user's command, which starts a shell on the host
    shell_input     makes that shell find Python, which prints the greeting
    keeper_source   is the program that this Python then reads and runs

``command_of`` returns the arguments of the command. The other two functions return the input.

The rules of this file:

* The only argument that is appended to a command is a shell, which reads the rest from its input. So nothing needs
  quoting, whether the command passes its arguments to a login shell, as ssh does, or not, as ``srun`` does.
* The command has a POSIX session of its own. So it has no terminal on which it could prompt, and neither Ctrl-C nor
  Ctrl-Z reaches it.
* ssh gets no option that concerns host keys or authentication, except that it must not prompt.
* ssh uses an existing master connection (``ControlMaster``), but never becomes a master, because the end of the user's
  script would cut off the other ssh sessions.
"""

from __future__ import annotations

import functools
import math
import os
import re
import shlex
import shutil
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from .host import Host, is_local

GREETING = re.compile(rb"\nrpcnet-keeper (\d+)\.(\d+)\n")
"""Python's first output, with its version. Whatever precedes it is from a login script."""
# The program of `python -c`. It removes the working directory from `sys.path`, prints the greeting, and then runs a
# longer program from its input, which begins with its length. Any Python can greet, so an old one is reported as such.
_GREET_AND_LOAD = (
    'import os,sys;sys.path[:]=filter(None,sys.path);os.write(1,("\\nrpcnet-keeper %d.%d\\n"%sys.version_info[:2])'
    ".encode());os.set_blocking(0,True);os.set_blocking(1,True);"
    "exec(sys.stdin.buffer.read(int(sys.stdin.buffer.readline())))"
)
# The program that is sent after the greeting. It builds the keeper's package in memory, and runs its last module.
_LOADER = """
import sys, types
sys.modules["rpcnet_keeper"] = types.ModuleType("rpcnet_keeper")
for name, source in {sources!r}:
    module = sys.modules["rpcnet_keeper." + name] = types.ModuleType("rpcnet_keeper." + name)
    module.__package__ = "rpcnet_keeper"
    exec(compile(source, "<rpcnet keeper>/" + name, "exec"), vars(module))
module.Keeper().run()
"""
_KEEPER_MODULES = ("frames", "copies", "environments", "node_socket", "sharing", "main")
"""The modules of the keeper. Each comes after the modules that it imports."""
_NO_PYTHON = "found no Python"
_REMEDIES = {
    # What to do if the output of a failed command contains one of these texts.
    "Could not resolve hostname": "check the name, or add it to ~/.ssh/config",
    "HOST IDENTIFICATION HAS CHANGED": "find out why its host key has changed, and then correct ~/.ssh/known_hosts",
    "Host key verification failed": "run `ssh {name}` once, and check and accept its host key",
    "Permission denied (": "make `ssh {name}` work without a prompt, with ssh-copy-id and ssh-add",
    _NO_PYTHON: "install Python 3.14 or newer, or give its path as Host(python=...)",
}


def uses_ssh(host: Host) -> bool:
    """Return whether rpcnet chooses the command of a host, and that is ssh."""
    return host.command is None and not is_local(host)


def is_activated() -> bool:
    """Return whether ``python3`` in this process's ``PATH`` belongs to its own environment.

    If so, the keeper puts the programs of its Python first in the host's ``PATH`` too.
    """
    python = shutil.which("python3")
    return python is not None and Path(python).parent.resolve() == Path(sys.executable).parent.resolve()


def command_of(host: Host) -> list[str]:
    """Return the command that starts a shell on a host."""
    if not uses_ssh(host):
        return [*_unbuffered(host.command or ()), "/bin/sh"]  # there may be no PATH, as with `srun --export=NONE`
    options = {
        "BatchMode": "yes",
        "RemoteCommand": "none",
        "ControlMaster": "no",
        "ExitOnForwardFailure": "no",  # another session of the user may have the port
        # With these, ssh ends by itself if the script is killed while the host does not answer.
        "ConnectTimeout": math.ceil(min(host.start_timeout, 3600)),
        "ServerAliveInterval": 30,
    }
    return ["ssh", "-T", *(f"-o{name}={value}" for name, value in options.items()), "--", host.name, "sh"]


def _unbuffered(command: Sequence[str]) -> Iterator[str]:
    """Add the option without which ``srun`` passes on only whole lines."""
    for word in command:
        yield word
        if re.fullmatch(r"(/\S*/)?srun", word) and "--unbuffered" not in command:
            yield "--unbuffered"


def environment_of(host: Host) -> dict[str, str]:
    """Return the environment of a host's command."""
    environment = dict(os.environ)
    root = Path(__file__).parents[2]
    if uses_ssh(host):
        environment["SSH_ASKPASS_REQUIRE"] = "never"  # BatchMode does not apply to a jump host
    elif is_local(host) and root.name not in ("site-packages", "dist-packages"):
        # rpcnet is not installed in the usual place, so the local worker processes must be told where it is.
        environment["PYTHONPATH"] = os.pathsep.join(filter(None, (str(root), environment.get("PYTHONPATH"))))
    return environment


def shell_input(host: Host, *, prefers_same_version: bool) -> bytes:
    """Return the line that makes a shell start Python, which greets and then reads :func:`keeper_source`.

    With ``prefers_same_version``, a name with this process's version, such as ``python3.14``, comes before ``python3``.
    """
    same = ["python{}.{}".format(*sys.version_info)] if prefers_same_version else []
    names = [sys.executable, *same, "python3", "python"] if host.python is None else [host.python]
    words = " ".join(map(_shell_word, names))
    # Without a PATH, Python only knows its own executable if it is started by its full path.
    start = f'python=$(command -v "$python") && exec "$python" -c {shlex.quote(_GREET_AND_LOAD)}'
    return os.fsencode(f"for python in {words}; do {start}; done; echo {_NO_PYTHON} as {words} >&2; exit 127\n")


def _shell_word(path: str) -> str:
    """Quote a path for the host's shell, and let a leading ``~/`` mean the home directory there."""
    if path.startswith("~/"):
        return '"$HOME"' + shlex.quote(path[1:])
    return shlex.quote(path)


@functools.cache
def keeper_source() -> bytes:
    """Return the program of the keeper, preceded by a line with its length."""
    directory = Path(__file__).with_name("keeper")
    program = _LOADER.format(sources=[(name, (directory / f"{name}.py").read_bytes()) for name in _KEEPER_MODULES])
    return f"{len(program)}\n{program}".encode("ascii")


def with_remedy(host: Host, problem: str, output: str) -> str:
    """Return why Python has not started on a host, with the last output of the command, and what to do."""
    # Each remedy is a template, whose `{name}` and `{command}` are filled in below.
    general_remedy = f"check that `{'ssh {name}' if uses_ssh(host) else '{command}'} python3 -V` works without a prompt"
    remedy = next((remedy for sign, remedy in _REMEDIES.items() if sign in output), general_remedy)
    # The arguments are not shown, because they may have a credential. Without a command, the advice is `env python3`.
    program, *arguments = host.command or ["env"]
    command = shlex.quote(program) + (" ..." if arguments else "")
    remedy = remedy.format(name=host.name, command=command)
    return f"{problem}; {remedy}" + (f":\n{output}" if output else "")
