"""The options of the commands that run a node, ``rpcnet run`` and ``rpcnet agent``, and the node that they describe.

Each field of ``NodeOptions`` is one option; ``sharing`` in ``_options.py`` adds them to a command. An option overrides
its environment variable, which overrides the file of ``--config`` (``_settings.py``), which overrides the *profile*:
the set of default settings that ``--profile`` chooses.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Annotated, Any

import attrs
import click

import rpcnet
from rpcnet._util.by_fields import ByFields

from ._lines import Output
from ._options import (
    LOCAL,
    SEED_VARIABLES,
    TAG_VARIABLES,
    AuthorityOption,
    CertificateOption,
    ClusterOption,
    KeyOption,
    is_taken,
    pairs,
    read_tags,
    security_of,
    sharing,
    split_seeds,
)
from ._parameters import option, path_type
from ._serving import LogLevel
from ._settings import configured, read_file


class Profile(enum.Enum):
    """The set of default settings that a node starts from."""

    LOCAL = "local"
    LAN = "lan"
    WAN = "wan"


@attrs.frozen(eq=False, repr=False, kw_only=True)
class NodeOptions(ByFields):
    """The values of a node's options."""

    file: Annotated[
        Path | None,
        option(
            "--config",
            envvar="RPCNET_CONFIG",
            metavar="FILE",
            is_eager=True,
            callback=read_file,
            help="Settings as TOML; options and the environment take precedence.",
            type=path_type(),
        ),
    ] = None
    name: Annotated[
        str | None,
        option(
            "--name",
            envvar="RPCNET_NAME",
            show_default="host name and 6 random letters",
            help="The node's name, unique in the cluster.",
        ),
    ] = None
    bind: Annotated[
        str | None,
        option(
            "--bind",
            envvar="RPCNET_BIND",
            metavar="HOST:PORT",
            show_default=f"{LOCAL}, or any port if that is taken or a seed",
            help="The UDP address; port 0 picks a free one.",
        ),
    ] = None
    advertise: Annotated[
        str | None,
        option(
            "--advertise",
            envvar="RPCNET_ADVERTISE",
            metavar="HOST:PORT",
            help="The address for other nodes, if it differs from --bind.",
        ),
    ] = None
    exit_on_new_address: Annotated[
        bool,
        option(
            "--exit-on-new-address/--no-exit-on-new-address",
            envvar="RPCNET_EXIT_ON_NEW_ADDRESS",
            show_default=False,
            help="Drain and exit with 1 if the address that the node has chosen is useless, and a restart would help.",
            is_flag=True,
        ),
    ] = False
    seeds: Annotated[
        list[str] | None,
        option(
            "--seed",
            envvar=SEED_VARIABLES,
            metavar="HOST:PORT",
            help="A node to join through; repeatable, or separated by commas. Without one, a new cluster begins.",
            multiple=True,
        ),
    ] = None
    tags: Annotated[
        list[str] | None,
        option(
            "--tag",
            envvar=TAG_VARIABLES,
            metavar="KEY=VALUE",
            callback=read_tags,
            help="A tag by which others select nodes; repeatable, or separated by commas.",
            multiple=True,
        ),
    ] = None
    profile: Annotated[
        Profile,
        option(
            "--profile",
            envvar="RPCNET_PROFILE",
            help="Settings for one machine, one data centre, or a wide-area network.",
            type=click.Choice(Profile, case_sensitive=False),
        ),
    ] = Profile.LAN
    drain_timeout: Annotated[
        float | None,
        option(
            "--drain-timeout",
            envvar="RPCNET_DRAIN_TIMEOUT",
            metavar="SECONDS",
            show_default="10",
            help="How long a graceful shutdown waits for running calls.",
            type=float,
        ),
    ] = None
    cluster: ClusterOption = None
    ca: AuthorityOption = None
    cert: CertificateOption = None
    key: KeyOption = None
    gossip_keys: Annotated[
        Path | None,
        option(
            "--gossip-keys",
            envvar="RPCNET_GOSSIP_KEYS",
            metavar="FILE",
            help="The keys that encrypt gossip, one per line.",
            type=path_type(),
        ),
    ] = None
    metrics: Annotated[
        str | None,
        option(
            "--metrics",
            envvar="RPCNET_METRICS",
            metavar="HOST:PORT",
            help="Serve metrics for Prometheus at this address, under /metrics; needs the extra [prometheus].",
        ),
    ] = None
    log_level: Annotated[
        LogLevel | None,
        option(
            "--log-level",
            envvar="RPCNET_LOG_LEVEL",
            show_default="warning",
            help="The log level, for rpcnet and the application.",
            type=click.Choice(LogLevel, case_sensitive=False),
        ),
    ] = None
    as_json: Annotated[bool, option("--json", help="Print a JSON object per line.", is_flag=True)] = False

    @property
    def output(self) -> Output:
        """A new queue for the messages that the command prints."""
        return Output(as_json=self.as_json)

    def config(self) -> rpcnet.NodeConfig:
        """Return the profile's settings, overridden by the file and the options.

        Raises:
            ConfigError: a setting is invalid; the message names it.
        """
        # Each profile is named after the class method that returns its settings, such as `NodeConfig.lan`.
        config = configured(getattr(rpcnet.NodeConfig, self.profile.value)(), self.file)
        return config if self.drain_timeout is None else attrs.evolve(config, drain_timeout=self.drain_timeout)

    def node(
        self,
        services: Iterable[object] = (),
        middleware: Iterable[rpcnet.Middleware[rpcnet.ServerCall]] = (),
        client_middleware: Iterable[rpcnet.Middleware[rpcnet.ClientCall]] = (),
        *,
        store: str | None = None,
        **rpc: Any,
    ) -> rpcnet.Node:
        """Create the node, with these services, middleware, store and fields of ``RpcConfig``.

        Raises:
            ConfigError: a setting is invalid; the message names it.
            SecurityError: the secret or a file is unusable.
        """
        seeds = split_seeds(self.seeds)
        config = self.config()
        return rpcnet.Node(
            self.name,
            bind=_usual_bind(seeds) if self.bind is None else self.bind,
            advertise=self.advertise,
            seeds=seeds,
            tags=pairs("--tag", self.tags),
            services=services,
            middleware=middleware,
            client_middleware=client_middleware,
            security=security_of(self.cluster, self.ca, self.cert, self.key, self.gossip_keys),
            config=attrs.evolve(config, rpc=attrs.evolve(config.rpc, **rpc)),
            store=store,
        )


def _usual_bind(seeds: Collection[str]) -> str:
    """Return the address for a node without ``--bind``: the address at which other commands look for a node.

    If that address is taken, any free port of the loopback interface is used. The same applies if the address is one of
    the seeds, because that seed may be starting at the same time, and needs the address.
    """
    if LOCAL in seeds or is_taken(LOCAL):
        host = LOCAL.partition(":")[0]
        return f"{host}:0"
    return LOCAL


running_node = sharing(NodeOptions)
"""A decorator that adds the options of a node to a command, whose first parameter is a :class:`NodeOptions`."""
