"""What a script sends to its hosts. It is fixed at the start, so that a host that returns gets the same."""

from __future__ import annotations

import pickle
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import attrs

from rpcnet._assembly.local_pool import LocalPool
from rpcnet._util.hidden import Hidden
from rpcnet.config import RpcConfig

if TYPE_CHECKING:
    from .code import Code
    from .host import Host
    from .keeper.environments import Installation


@attrs.frozen(kw_only=True)
class NodeSettings:
    """The settings of one host's node. The paths are those of the script's machine."""

    name: str
    tags: Mapping[str, str]
    workers: int | None
    pool: LocalPool
    security: Hidden[Mapping[str, Any]]
    config: RpcConfig
    log_levels: Mapping[str, int]
    first_roots: list[str]
    later_roots: list[str]


@attrs.frozen(kw_only=True)
class Plan:
    """The hosts of a client, and what they run."""

    hosts: Mapping[str, Host]
    """By the names of their nodes."""
    workers: int | None
    pool: LocalPool
    security: Hidden[Mapping[str, Any]]
    config: RpcConfig
    silence_timeout: float
    log_levels: Mapping[str, int]
    code: Code
    directory: str
    """The working directory of the script."""
    installation: Installation | None
    imported: frozenset[str]
    """The top-level modules that the script has imported."""
    needs_same_python: bool

    def node_settings(self, name: str) -> Hidden[bytes]:
        """Return the pickled settings of a node, which contain the secret."""
        host, code = self.hosts[name], self.code
        settings = NodeSettings(
            name=name,
            tags=dict(host.tags),
            workers=host.workers or self.workers,
            pool=self.pool,
            security=self.security,
            # A tunnel loses nothing, so CUBIC would queue megabytes of results in ssh, before the node's offers.
            config=attrs.evolve(self.config, congestion_control="bbr"),
            log_levels=self.log_levels,
            first_roots=code.first_roots,
            later_roots=code.later_roots,
        )
        return Hidden(pickle.dumps(settings))
