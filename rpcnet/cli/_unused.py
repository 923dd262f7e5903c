"""Warnings about settings that a command does not use, because no setting may be ignored silently.

A setting can have three *sources*. In the order of precedence, these are an option on the command line, an environment
variable, and a key in the file of ``--config``. click calls them COMMANDLINE, ENVIRONMENT and DEFAULT_MAP.

The rules of this file:

* Each setting takes effect, or is overridden from a source with higher precedence, or is named in a warning or an
  error.
* A warning never shows the value of a setting, which may be a credential.
* A long-running command such as ``run`` or ``gateway`` warns of every ``RPCNET_*`` variable that it does not read,
  because the variables in its environment were probably meant for it. Short commands such as ``ping`` do not warn,
  because health probes and operators run them in the environment of a node, with all of that node's variables.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from typing import Any

import click

from rpcnet._net.variables import (
    ALIASES,
    MIDDLEWARE_VARIABLES,
    OF_EVERY_PROCESS,
    SECRET_VARIABLE,
    VARIABLES,
    refuse_misspelt_access,
)


def warn_unused(setting: str, reason: str) -> None:
    """Print that a setting has no effect."""
    click.echo(f"rpcnet: {setting} has no effect, because {reason}", err=True)


def source_of(context: click.Context, name: str) -> str | None:
    """Return what has set a parameter, such as "--bind", "RPCNET_BIND" or "bind in node.toml"; None for its default."""
    parameter = next((parameter for parameter in context.command.params if parameter.name == name), None)
    source = context.get_parameter_source(name)
    if parameter is None or source is None or source.name == "DEFAULT":
        return None
    if source.name == "ENVIRONMENT":
        variables = _variables_of(parameter)  # If an option has several variables, the first that is set counts.
        return next((variable for variable in variables if os.environ.get(variable)), variables[0])
    if source.name == "DEFAULT_MAP":
        return f"{name} in {context.params['file']}"
    return parameter.opts[0]


def is_on_command_line(context: click.Context, name: str) -> bool:
    """Return whether the command has this parameter, and has got its value from the command line."""
    source = context.get_parameter_source(name)
    return source is not None and source.name == "COMMANDLINE"


def warn_of_other_variables(context: click.Context, *, reads: Collection[str] = ()) -> None:
    """Warn of the variables that are set, but that a long-running command does not read.

    Args:
        context: the command.
        reads: the variables that the command uses although it has no option for them. A node passes ``RPCNET_NODE``
            here, because its health probes need that variable.

    Raises:
        ConfigError: a variable that decides who may call is misspelt.
    """
    options = {parameter.name: parameter for parameter in context.command.params}
    used = {*reads, *OF_EVERY_PROCESS}  # The library itself reads the latter variables, in any process.
    for option in options.values():
        used.update(_variables_of(option))
    refuse_misspelt_access(used)
    for variable in (*VARIABLES, *ALIASES):  # These are all `RPCNET_*` variables that exist.
        if not os.environ.get(variable) or variable in used:
            continue
        # An option may have the variable's name without reading it: `gateway --bind` does not read RPCNET_BIND. If the
        # user has passed that option, no warning is needed. Otherwise the warning suggests the option.
        name = variable.removeprefix("RPCNET_").lower()
        if not is_on_command_line(context, name):
            hint = f"; pass {options[name].opts[0]}" if name in options else ""
            warn_unused(variable, f"'rpcnet {context.command.name}' does not read it{hint}")


def warn_of_unused_secret(context: click.Context) -> None:
    """Warn if a secret is set although a certificate is used.

    There is no warning if the certificate is on the command line, because an option is meant to override variables.
    """
    source = source_of(context, "cert")
    if source and os.environ.get(SECRET_VARIABLE) and not is_on_command_line(context, "cert"):
        warn_unused(SECRET_VARIABLE, f"{source} names a certificate")


def variables_read(context: click.Context, *, for_workers: bool = False) -> list[str]:
    """Return the environment variables that the user's application must not set, because that would be too late.

    The command reads its options before it imports the application. So if the application sets ``RPCNET_BIND``, as
    ``load_dotenv()`` may do, that has no effect. The caller watches the returned variables, and reports each change.
    Variables that an option on the command line overrides anyway are left out, except those of middleware, which an
    option must not drop.

    Args:
        context: the command.
        for_workers: whether only worker processes import the application. The node then runs in another process, and
            never sees a variable that the application sets.
    """
    names = []
    for option in context.command.params:
        is_overridden = is_on_command_line(context, str(option.name))
        names += [name for name in _variables_of(option) if not is_overridden or name in MIDDLEWARE_VARIABLES]
    if "RPCNET_STORE" in names and not for_workers and source_of(context, "store") is None:
        names.remove("RPCNET_STORE")  # A node without a store reads this variable when it starts, after the import.
    uses_secret = source_of(context, "cert") is None
    if not uses_secret:
        return names

    # The secret is not an option, so `names` lacks it. It is read when the node is created, after the import.
    if for_workers:
        # The application still cannot set it, because the node never sees the variables of a worker process.
        names.append(SECRET_VARIABLE)
    elif source_of(context, "cluster") is None:
        # The command has no name for the cluster yet. The name is read with the secret, so the application may set it.
        names.remove("RPCNET_CLUSTER")
    return names


def _variables_of(parameter: Any) -> list[str]:
    """Return the names of the environment variables of an option."""
    return [parameter.envvar] if isinstance(parameter.envvar, str) else list(parameter.envvar or ())
