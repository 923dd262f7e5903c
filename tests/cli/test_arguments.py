"""The errors of ``rpcnet`` for unknown arguments, and its shell completion."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from _ports import free_address
from rpcnet._net.quic.engines import engine_name
from rpcnet._version import __version__
from rpcnet.cli import _asking
from rpcnet.cli._commands import SUMMARIES, Commands
from rpcnet.cli.app import app


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        ("xyzzy", "rpcnet: No such command 'xyzzy'; see 'rpcnet --help'\n"),
        ("members --xylophone", "--xylophone; see 'rpcnet members --help'\n"),
        ("top --interval nan", "'nan' is not a valid number; see 'rpcnet top --help'\n"),
        ("--show-completion csh", "name bash, zsh, fish, powershell or pwsh; see 'rpcnet --help'\n"),
        ("keys use new", "see 'rpcnet keys use --help'\n"),
        ("call", "rpcnet: Missing argument 'SERVICE.METHOD'; see 'rpcnet call --help'\n"),
    ],
)
def test_an_invalid_argument_is_one_line_that_refers_to_the_help(arguments: str, complaint: str) -> None:
    result = CliRunner().invoke(app, arguments.split(), prog_name="rpcnet")
    assert (result.exit_code, result.stdout, result.stderr.count("\n")) == (2, "", 1)
    assert result.stderr.replace("'--xylophone'", "--xylophone").endswith(complaint)  # some versions of click quote it


def test_without_arguments_the_commands_are_listed() -> None:
    result = CliRunner().invoke(app, [], prog_name="rpcnet")
    assert (result.exit_code, "members" in result.output) == (2, True)


def test_a_shell_completes_commands_and_options() -> None:
    def completed(words: str) -> list[str]:
        environment = {"_RPCNET_COMPLETE": "bash_complete", "COMP_WORDS": words, "COMP_CWORD": str(words.count(" "))}
        lines = CliRunner().invoke(app, [], prog_name="rpcnet", env=environment).stdout.split()
        return [line.removeprefix("plain,") for line in lines]

    assert completed("rpcnet mem") == ["members"]
    assert completed("rpcnet keys ") == ["list", "install", "use", "remove"]
    assert completed("rpcnet members --wa") == ["--watch"]


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux" or not shutil.which("bash"), reason="needs a recent bash")
def test_installed_completion_works_in_bash_and_keeps_the_startup_file(tmp_path: Path) -> None:
    home = tmp_path / "Ana's home"
    home.mkdir()
    (home / ".bashrc").write_bytes(original := b"# caf\xe9, without a last newline")
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    environment = {**os.environ, "HOME": str(home), "SHELL": "/bin/bash", "PATH": path}
    for _ in range(2):
        subprocess.run([sys.executable, "-m", "rpcnet", "--install-completion"], env=environment, check=True)
    startup = (home / ".bashrc").read_bytes()
    assert startup.startswith(original + b"\n")
    assert startup.count(b"rpcnet.sh") == 1
    typing = 'source ~/.bashrc; COMP_WORDS=(rpcnet mem); COMP_CWORD=1; _rpcnet_completion rpcnet; echo "$COMPREPLY"'
    assert subprocess.check_output([shutil.which("bash"), "-c", typing], env=environment) == b"members\n"


@pytest.mark.parametrize("shell", ["zsh", "fish", "powershell", "pwsh"])
def test_the_completion_script_of_a_named_shell_is_shown(shell: str) -> None:
    assert "_RPCNET_COMPLETE" in CliRunner().invoke(app, ["--show-completion", shell]).stdout


def test_the_help_shows_variables_and_defaults_as_they_are_written() -> None:
    text = " ".join(CliRunner().invoke(app, ["agent", "--help"]).stdout.split())
    assert "[env var: RPCNET_PROFILE; default: lan]" in text
    assert 'default: ""' not in CliRunner().invoke(app, ["members", "--help"]).stdout


@pytest.mark.slow
def test_an_unreachable_node_exits_with_78_and_a_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RPCNET_SECRET", "kh2OhM8AnJ0b7vIfVxyDzqEEJ3n5pJ5C")
    asked = CliRunner().invoke(app, ["ping", "--node", free_address()])
    assert (asked.exit_code, asked.stderr.count("\n")) == (78, 1)
    assert asked.stderr.startswith("UNAVAILABLE: ")
    assert asked.stderr.endswith("; use --node HOST:PORT, or start a node with 'rpcnet agent'\n")


@pytest.mark.slow
def test_errors_are_not_logged_again() -> None:
    environment = {**os.environ, "RPCNET_SECRET": "kh2OhM8AnJ0b7vIfVxyDzqEEJ3n5pJ5C", "RPCNET_SEEDS": "file:///none"}

    def complaints(*words: str) -> list[str]:
        command = [sys.executable, "-m", "rpcnet", *words]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 1
        return [line for line in done.stderr.splitlines() if "/none" in line]

    [line] = complaints("members")
    assert line.startswith("rpcnet: no node of the cluster could be reached: ")
    assert complaints("--debug", "members")[0].startswith("the seed file /none cannot be read")


def test_an_internal_error_is_one_line_with_a_traceback_only_for_debug(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(self: object, *_: object, **__: object) -> None:
        raise KeyError("unforeseen")

    monkeypatch.setattr(_asking.Question, "ask", fail)
    result = CliRunner().invoke(app, ["members"])
    line = "rpcnet: KeyError: 'unforeseen'; this is a bug, --debug shows where\n"
    assert (result.exit_code, result.stderr) == (1, line)
    traced = CliRunner().invoke(app, ["--debug", "members"])
    assert (traced.stderr.startswith("Traceback"), traced.stderr.endswith(line)) == (True, True)


@pytest.mark.slow
def test_a_command_does_not_import_other_commands() -> None:
    program = (
        "import sys\n"
        "from rpcnet.__main__ import main\n"
        "try: main()\n"
        "finally: print(*sorted({'rich', 'rpcnet._simulator', 'rpcnet.cli.ping', 'rpcnet.cli.sim'} & {*sys.modules}))"
    )
    done = subprocess.run(
        [sys.executable, "-c", program, "ping", "--timeout", "0"], capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stdout) == (2, "rpcnet.cli.ping\n"), done.stderr


def test_the_help_keeps_text_in_brackets() -> None:
    assert "[reload]" in CliRunner().invoke(app, ["run", "--help"]).output


@pytest.mark.parametrize("words", ["--version", "-V", "version"])
def test_the_version_is_shown(words: str) -> None:
    result = CliRunner().invoke(app, [words])
    assert (result.exit_code, result.stdout) == (0, f"rpcnet {__version__} (QUIC engine: {engine_name()})\n")


@pytest.mark.parametrize("words", ["help", "-h", "help cert issue", "cert issue -h"])
def test_help_is_found_in_the_usual_ways(words: str) -> None:
    result = CliRunner().invoke(app, words.split(), prog_name="rpcnet")
    assert result.exit_code == 0
    assert result.stdout.startswith(f"Usage: rpcnet {'cert issue ' if 'cert' in words else ''}[OPTIONS]")


@pytest.mark.medium
def test_the_help_lists_every_command_and_begins_with_run_and_call() -> None:
    lines = CliRunner().invoke(app, ["--help"]).output.splitlines()
    listed = [line.split()[0] for line in lines[lines.index("Serve and call:") :] if line.startswith("  ")]
    assert listed == list(SUMMARIES)
    assert listed[:2] == ["run", "call"]
    assert all(command.name == name for name, command in Commands().items())
