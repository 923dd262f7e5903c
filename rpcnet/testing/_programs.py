"""The environment of a *program*: an async function of the user that ``SimulatedCluster.spawn`` runs on its own host.

A program is written for a real machine, so it binds addresses such as ``0.0.0.0:0`` or ``127.0.0.1:7946``. An ordinary
``SimulatedEnvironment`` would create a new host for the first of these. Here, all ports are on the program's one host.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from rpcnet._net.addresses import Address, is_loopback, is_wildcard, parse_address
from rpcnet._simulator.net.memory import MemoryPort, SimulatedEnvironment
from rpcnet.errors import ConfigError

_EPHEMERAL_PORTS = range(32768, 61000)


class ProgramEnvironment(SimulatedEnvironment):
    """The environment of a program.

    Args:
        base: the environment of the run.
        name: the name of the host.
        address: the IP address of the host, and the port that a node gets if it binds port 0.
        on_bind: called with the address of each new port.
    """

    def __init__(
        self, base: SimulatedEnvironment, name: str, address: Address, on_bind: Callable[[Address], None]
    ) -> None:
        vars(self).update(vars(base.host()))  # Start as a copy of the environment of a new host.
        self._name = name
        self._address = address
        self._on_bind = on_bind
        self._n_ephemeral = 0
        """How many ephemeral ports were handed out."""

    async def bind(self, address: str) -> MemoryPort:
        """Open a port on this host.

        Raises:
            ConfigError: the address is invalid, is in use, or belongs to another host.
        """
        host, port = parse_address(address)
        ip, node_port = self._address
        await trio.lowlevel.checkpoint()
        if not (host in (ip, self._name) or is_loopback(host) or is_wildcard(host)):
            raise ConfigError(
                f"bind address {address!r}: is not one of the simulated host {self._name}, which has {ip}"
            )
        # For port 0, a node or server gets `node_port` if that is free, so that other programs can reach it at
        # `name:7946`. A client gets an ephemeral port. This method is not told who calls it, so it has to infer that.
        # Clients bind a wildcard address, but a node may do so too. A node binds while it is joining. So the caller
        # counts as a client if it binds a wildcard address, and no node of this program is joining.
        is_node_joining = not all(self.process.nodes.values())  # The values say whether each node has joined.
        is_client = is_wildcard(host) and not is_node_joining
        if not port and not is_client and not self.network.is_bound(self._address):
            port = node_port
        if not port:
            port = _EPHEMERAL_PORTS[self._n_ephemeral % len(_EPHEMERAL_PORTS)]
            self._n_ephemeral += 1
        self._on_bind((ip, port))
        # `SimulatedCluster.converged` waits until each program has opened a port, to see whether it has a node.
        self.process.may_open_node = False
        return self.network.bind((ip, port))

    async def resolve(self, host: str) -> list[str]:
        """Return the addresses of a host. A loopback address means the program's own host. A checkpoint."""
        return await super().resolve(self._address[0] if is_loopback(host) else host)

    def hostname(self) -> str:
        """Return the name of the host."""
        return self._name
