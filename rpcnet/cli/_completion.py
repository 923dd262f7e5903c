"""``--show-completion`` and ``--install-completion``, which set up a shell to complete commands and options.

click writes the script, and answers the requests that the script makes. This file only knows where each shell looks.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path

import click
from click.shell_completion import get_completion_class

_VARIABLE = "_RPCNET_COMPLETE"


def script_for(shell: str, app: click.Command) -> str:
    """Return the completion script of a shell."""
    completion = get_completion_class("powershell" if shell == "pwsh" else shell)
    if completion is None:
        raise click.UsageError(f"there is no completion for {shell!r}; name bash, zsh, fish, powershell or pwsh")
    return completion(app, {}, "rpcnet", _VARIABLE).source()


def login_shell() -> str:
    """Return the name of the user's shell."""
    return Path(os.environ.get("SHELL", "powershell" if sys.platform == "win32" else "bash")).stem


def install(shell: str, app: click.Command) -> Path:
    """Write the completion script of a shell, make new shells load it, and return its path."""
    script = script_for(shell, app)
    home = Path.home()
    if shell == "bash":
        path = home / ".bash_completions" / "rpcnet.sh"
        _add_line(home / ".bashrc", f"source {shlex.quote(str(path))}")
    elif shell == "zsh":
        path = home / ".zfunc" / "_rpcnet"
        _add_line(home / ".zshrc", "fpath+=~/.zfunc; autoload -Uz compinit; compinit")
    elif shell == "fish":
        path = home / ".config" / "fish" / "completions" / "rpcnet.fish"  # fish loads this directory by itself.
    else:
        profile = Path(subprocess.check_output([shell, "-NoProfile", "-Command", "$PROFILE"], text=True).strip())  # noqa: S603
        path = profile.with_name("rpcnet-completion.ps1")
        _add_line(profile, '. "$PSScriptRoot/rpcnet-completion.ps1"')
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(script, "utf-8", newline="\n")
    return path


def _add_line(startup_file: Path, line: str) -> None:
    """Append a line to a shell's startup file, unless the file has it. The rest of the file stays as it is."""
    startup_file.parent.mkdir(parents=True, exist_ok=True)
    with startup_file.open("a+b") as file:
        file.seek(0)
        if os.fsencode(line) not in file.read():
            file.write(os.fsencode(f"\n{line}\n"))
