"""The click application ``rpcnet``, with its global options. ``_commands.py`` adds the commands.

Exit codes, the same for every command:

====== ================================================================================================================
0      success; for a command that serves: it received SIGTERM, and every running call finished
1      failure: no seed answered, the node does not exist, the address is in use or does not exist yet, the node
       crashed, application code raised an exception, or calls exceeded the drain timeout and were cancelled
2      an option, an argument, a setting, key material or the application is invalid, or a file is missing
64+n   a call ended with status number n: 67 INVALID_ARGUMENT, 68 DEADLINE_EXCEEDED, 69 NOT_FOUND,
       71 PERMISSION_DENIED, 76 UNIMPLEMENTED, 78 UNAVAILABLE, 80 UNAUTHENTICATED; see ``rpcnet.Status``
128+n  ended by signal n: 130 for a graceful end after SIGINT, and 129 after SIGHUP; 128+n for an immediate end after a
       second signal; 141 if the reader of the output has gone
====== ================================================================================================================

So a process manager that stops a service with SIGTERM sees success, or failure if work was lost. Let it restart after
code 2 too, because a file may be on a late mount, and a certificate may be about to be renewed. Let it wait for the
drain timeout plus 20 seconds before it kills the process (``TimeoutStopSec=``, ``terminationGracePeriodSeconds``).
"""

from __future__ import annotations

import functools

import click

from rpcnet._version import __version__

from ._commands import AllCommands

__all__ = ["app"]


def _print_version(context: click.Context, _: click.Parameter, wanted: bool) -> None:  # noqa: FBT001 - click passes it by position
    """Print the version and exit, if ``--version`` was given."""
    if not wanted or context.resilient_parsing:
        return
    from rpcnet._net.quic.engines import engine_advice, engine_name  # noqa: PLC0415 - help does not need them
    from rpcnet.errors import ConfigError  # noqa: PLC0415

    try:
        click.echo(f"rpcnet {__version__} (QUIC engine: {engine_name()})")
    except ConfigError as error:
        click.echo(f"rpcnet {__version__}")
        click.echo(f"rpcnet: {error}", err=True)
        raise click.exceptions.Exit(2) from None
    if advice := engine_advice():
        click.echo(advice, err=True)
    raise click.exceptions.Exit


def _set_up_completion(context: click.Context, parameter: click.Parameter, shell: str | None) -> None:
    """Show or install the completion script and exit, if one of the two options was given."""
    if shell is None or context.resilient_parsing:
        return
    from ._completion import install, login_shell, script_for  # noqa: PLC0415 - help does not need them

    shell = shell or login_shell()
    if parameter.name == "show_completion":
        click.echo(script_for(shell, context.command))
    else:
        click.echo(f"Installed {install(shell, context.command)}; it takes effect in a new {shell} shell.")
    raise click.exceptions.Exit


_completion_option = functools.partial(
    click.option, is_flag=False, flag_value="", metavar="[SHELL]", expose_value=False, callback=_set_up_completion
)


@click.group(cls=AllCommands, no_args_is_help=True, context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--debug", is_flag=True, help="Show tracebacks of errors.")
@click.option(
    "--version",
    "-V",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_version,
    help="Print the version and the QUIC engine.",
)
@_completion_option("--install-completion", help="Install completion for a shell; by default, for your own.")
@_completion_option("--show-completion", help="Print that completion script.")
def app(*, debug: bool) -> None:
    """Serve Python classes on a cluster, and call their methods.

    \b
    Serve the class Greeter from greeter.py, and call it in another terminal:
      rpcnet run greeter:Greeter --workers 2
      rpcnet call Greeter.hello name=world

    'rpcnet COMMAND --help' describes a command.
    """  # noqa: D301 - the backspace keeps the help from wrapping that paragraph
    from ._options import tidy_environment  # noqa: PLC0415 - help needs neither
    from ._outcomes import debugging  # noqa: PLC0415

    debugging.set(debug)
    tidy_environment()
