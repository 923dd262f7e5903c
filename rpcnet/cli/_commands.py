"""The commands of ``rpcnet``: their names, summaries and modules.

A command is imported when it runs. ``rpcnet --help`` imports none, so that health checks, shell completion and help do
not load Trio, QUIC and the simulator.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator, MutableMapping, Sequence
from typing import Any, NoReturn

import click

from rpcnet._util.collector import importing

from ._parameters import command

GROUPS = {
    "Serve and call": {
        "run": "Serve the services of a Python module.",
        "call": "Call a method of a service.",
        "schema": "Show services, methods and their types.",
        "bench": "Measure the throughput and latency of a method.",
    },
    "Reach a cluster from outside": {
        "gateway": "Expose services over HTTP, with JSON and OpenAPI.",
        "relay": "Let clients reach the cluster through one TCP address.",
    },
    "Watch a cluster": {
        "members": "List the members of the cluster.",
        "top": "Watch members, load and events on one screen.",
        "calls": "List the running and waiting calls, and where they wait.",
        "dashboard": "Show the cluster in a browser.",
        "monitor": "Print the events of the cluster as they happen.",
        "info": "Show a node's state and statistics.",
        "ping": "Check whether a node is healthy.",
        "rtt": "Measure the round-trip time between two nodes.",
    },
    "Manage a cluster": {
        "agent": "Run a member of a cluster that serves nothing itself.",
        "join": "Make a node join other nodes.",
        "leave": "Shut a node down gracefully.",
        "reload": "Make the worker processes of a node run new code.",
        "tags": "Change the tags of a running node.",
        "event": "Broadcast a small event to all nodes.",
        "query": "Query all nodes and print their responses.",
        "cert": "Create a certificate authority and mTLS certificates.",
        "keys": "Rotate the keys that encrypt gossip.",
    },
    "Try rpcnet": {
        "demo": "Run a cluster on this machine and kill one of its workers.",
        "sim": "Simulate large clusters in virtual time.",
    },
}
"""The summary of each command, grouped under the headings of the help, and in its order.

The command ``NAME`` is the attribute ``NAME`` of the module ``NAME.py``: a function, or a ``click.Group``.
"""
SUMMARIES = {name: summary for group in GROUPS.values() for name, summary in group.items()}


class Commands(MutableMapping[str, Any]):
    """The commands of ``rpcnet`` by name, as a mapping for click that imports each command on first use."""

    def __init__(self) -> None:
        self._commands: dict[str, Any] = dict.fromkeys(SUMMARIES)
        """The value is None until the command is imported."""

    def __getitem__(self, name: str) -> Any:
        if self._commands[name] is None:
            self._commands[name] = _import(name)
        return self._commands[name]

    def __setitem__(self, name: str, command: Any) -> None:
        self._commands[name] = command

    def __delitem__(self, name: str) -> None:
        del self._commands[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._commands)

    def __len__(self) -> int:
        return len(self._commands)


def _import(name: str) -> Any:
    """Import the module of a command, and return the command."""
    with importing():  # This pauses most garbage collection, which would slow the import down.
        module = importlib.import_module(f".{name}", __package__)
    definition = getattr(module, name)
    return definition if isinstance(definition, click.Group) else command(definition, name)


class AllCommands(click.Group):
    """The group of all commands. Errors that a command does not report itself become one line on standard error."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self.commands: MutableMapping[str, click.Command] = Commands()

    def format_commands(self, _: Any, formatter: Any) -> None:
        """List the commands in the help, without importing them."""
        width = max(map(len, SUMMARIES))
        for heading, group in GROUPS.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), summary) for name, summary in group.items()])

    def shell_complete(self, ctx: Any, incomplete: str) -> Any:
        """Complete the name of a command, without importing the commands."""
        summaries = {name: click.Command(name, help=summary) for name, summary in SUMMARIES.items()}
        group = click.Group(commands=summaries, params=self.params)
        # click takes the commands from the group of the context.
        return group.shell_complete(click.Context(group, help_option_names=ctx.help_option_names), incomplete)

    def main(self, args: Sequence[str] | None = None, *more: Any, **settings: Any) -> NoReturn:
        """Run a command and end the process."""
        words = _hiding_store(_normalize_arguments(sys.argv[1:] if args is None else args))
        settings["standalone_mode"] = False  # Otherwise click would print errors and exit by itself.
        try:
            code: object = super().main(words, *more, **settings)
        except click.Abort:
            code = 130  # 128 + SIGINT
        except Exception as error:  # noqa: BLE001 - this is the last place that can report it
            code = _report(error)
        sys.exit(code if isinstance(code, int) else 0)  # click returns an exit code, or else the command's result.


def _normalize_arguments(words: Sequence[str]) -> list[str]:
    """Accept ``rpcnet help COMMAND`` and ``rpcnet version``, as other tools do."""
    match list(words):
        case ["help", *others]:
            return [*others, "--help"]
        case ["version"]:
            return ["--version"]
        case others:
            return others


def _hiding_store(words: list[str]) -> list[str]:
    """Keep the value of ``--store``, which may have a password, out of the variables of click's frames."""
    if not any(word.startswith("--store") for word in words):
        return words
    from rpcnet._util.hidden import HiddenText  # noqa: PLC0415 - help does not need it

    with_previous = zip(words, ["", *words], strict=False)
    return [
        HiddenText(word) if previous == "--store" or word.startswith("--store=") else word
        for word, previous in with_previous
    ]


def _report(error: Exception) -> int:
    """Print an error that no command has handled, and return the exit code."""
    from rpcnet import ConfigError, SecurityError  # noqa: PLC0415 - only errors need these

    from ._outcomes import exit_code, show_traceback  # noqa: PLC0415

    show_traceback(error)
    if isinstance(error, (ConfigError, SecurityError)):
        click.echo(f"rpcnet: {error}", err=True)
        return exit_code(error)
    if not isinstance(error, click.UsageError):
        click.echo(f"rpcnet: {type(error).__name__}: {error}; this is a bug, --debug shows where", err=True)
        return 1
    if isinstance(error, click.exceptions.NoArgsIsHelpError):
        click.echo(error.format_message(), err=True)  # The message of this error is the whole help.
    else:
        path = "rpcnet" if error.ctx is None else error.ctx.command_path
        message = " ".join(error.format_message().split()).rstrip(".")
        click.echo(f"rpcnet: {message}; see '{path} --help'", err=True)
    return 2  # The usual exit code for wrong arguments.
