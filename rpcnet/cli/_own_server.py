"""Reports the settings of ``rpcnet run`` that have no effect because the application creates its own node.

Usually ``rpcnet run`` creates the node from its options. But the application may itself be a ``Node`` or a ``Server``,
which already has all its settings. No setting may be ignored silently, so each setting that the user has given is
checked:

* An option on the command line is an error, because it cannot have any effect.
* The application may have read an environment variable or the settings file itself. So such a value is compared with
  the value that the server has, and there is a warning only if they differ.
* Middleware is an error wherever it is set. It may be what authenticates callers, so a warning is not enough.

The *assembly* of a server is the private object that holds its parts and its settings.
"""

# ruff: noqa: SLF001 - the command is part of the package

from __future__ import annotations

import os
from collections.abc import Iterator
from operator import attrgetter
from pathlib import Path

import attrs
import click

import rpcnet
from rpcnet._assembly.node import NodeAssembly
from rpcnet._assembly.server import ServerAssembly
from rpcnet._net.security.identity import files_of, has_other_secret
from rpcnet._net.variables import OF_ACCESS, SECRET_VARIABLE, cluster_from_environment, read_variable
from rpcnet._services.application import ApplicationConfigError, Server

from ._node_options import NodeOptions, Profile
from ._options import split_seeds
from ._request_options import RequestOptions
from ._settings import configured, keys_in
from ._unused import is_on_command_line, source_of, warn_of_other_variables, warn_unused

_OF_THE_COMMAND = ("file", "exit_on_new_address", "metrics", "log_level", "as_json")
"""The options that work with any application."""


def check_own_server(
    context: click.Context, options: NodeOptions, requests: RequestOptions, application: str, server: Server
) -> None:
    """Report each setting of the command that the application's own server does not use.

    Raises:
        ApplicationConfigError: such a setting is on the command line, or decides who may call.
    """
    reason = f"{application} is a {type(server).__name__}, whose settings are its own: set it there"
    # The application may also be some other kind of server, whose settings are unknown.
    assembly = server._assembly if isinstance(server, (rpcnet.Node, rpcnet.Server)) else None
    in_effect: dict[str, bool] = {}  # For each option, by its name, whether the server has the same value anyway.
    if assembly is not None:
        in_effect = _in_effect(options, assembly)
        in_effect |= {name: value == getattr(assembly.config.rpc, name) for name, value in requests.rpc().items()}
        in_effect["store"] = _has_store(assembly, context.params["store"])

    # Go through the options that the user has set, and then the other keys of the settings file, and the secret.
    unused = []
    for name in (*attrs.fields_dict(NodeOptions), *attrs.fields_dict(RequestOptions), "store"):
        source = None if name in _OF_THE_COMMAND else source_of(context, name)
        if not source:
            continue
        is_unused_check = name in OF_ACCESS and not in_effect.get(name)
        if is_on_command_line(context, name) or is_unused_check:
            raise ApplicationConfigError(f"{source}: {reason}")
        if not in_effect.get(name):
            unused.append(source)
    for key in _unused_keys(options.file, assembly):
        if key in OF_ACCESS:
            raise ApplicationConfigError(f"{key} in {options.file}: {reason}")
        unused.append(f"{key} in {options.file}")
    if assembly is not None and has_other_secret(assembly._security):
        unused.insert(0, SECRET_VARIABLE)
    for source in unused:
        warn_unused(source, reason)

    # Finally, warn of the variables that belong to other commands.
    known_variables = ["RPCNET_NODE"]  # The node's health probes need this variable.
    if isinstance(assembly, NodeAssembly) and assembly._dashboard is not None:
        known_variables.append("RPCNET_DASHBOARD_TOKEN")
    warn_of_other_variables(context, reads=known_variables)


def _in_effect(options: NodeOptions, assembly: ServerAssembly) -> dict[str, bool]:
    """Return for each option, by its name, whether the server has the same value."""
    security = assembly._security
    matches = {
        # A server that was given no name takes the name from its certificate.
        "name": options.name == (assembly._given_name or (security and security.name)),
        "cluster": options.cluster == (security.cluster if security else cluster_from_environment()),
        "bind": options.bind == assembly._bind,
        "advertise": options.advertise == assembly._advertise,
        "drain_timeout": options.drain_timeout == assembly.config.drain_timeout,
    }
    for name, path in files_of(security).items():  # These are the options that name files, such as `--cert`.
        matches[name] = os.path.realpath(getattr(options, name) or "") == os.path.realpath(path)
    if isinstance(assembly, NodeAssembly):
        # The node may have further seeds and tags. It is enough that it has all those from the options.
        matches["seeds"] = set(split_seeds(options.seeds)) <= {seed.label for seed in assembly._seeds}
        matches["tags"] = set(options.tags or ()) <= {f"{key}={value}" for key, value in assembly.tags.items()}
        # A config does not remember its profile, so take the profile that is most similar to it.
        distances = {profile: _distance(profile, assembly.config) for profile in Profile}
        matches["profile"] = distances[options.profile] == min(distances.values())
    return matches


def _has_store(assembly: ServerAssembly, store: str | None) -> bool:
    """Return whether the server will use a store. A server that was given no store reads the variable."""
    if assembly._store_setting is None:
        return store == read_variable("RPCNET_STORE")
    return store == assembly._store_setting.reveal()


def _distance(profile: Profile, config: rpcnet.NodeConfig) -> int:
    """Return how many settings differ from a profile. An application may change some after choosing its profile."""
    standard = getattr(rpcnet.NodeConfig, profile.value)()
    actual_values = (*attrs.astuple(config.gossip), *attrs.astuple(config.detector))
    standard_values = (*attrs.astuple(standard.gossip), *attrs.astuple(standard.detector))
    return sum(actual != usual for actual, usual in zip(actual_values, standard_values, strict=True))


def _unused_keys(file: Path | None, assembly: ServerAssembly | None) -> Iterator[str]:
    """Yield the keys of the settings file, such as ``rpc.lanes``, for which the server has another value.

    This covers the fields of ``NodeConfig``. Fields that are also options are left out, because ``check_own_server``
    has checked them already.
    """
    fields = attrs.fields_dict(rpcnet.NodeConfig).keys() - attrs.fields_dict(NodeOptions).keys()
    keys = [key for key in keys_in(file) if key.partition(".")[0] in fields]
    if assembly is None:
        yield from keys
        return
    try:
        wanted = configured(assembly.config, file)
    except rpcnet.ConfigError:  # The file's values do not fit the server's config, so the server cannot be using them.
        yield from keys
        return
    for key in keys:
        if attrgetter(key)(wanted) != attrgetter(key)(assembly.config):
            yield key
