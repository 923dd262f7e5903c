"""Notices that the address which a node has chosen is useless, and that a restart would choose another.

A node that is bound to all addresses chooses one of them once (``advertised`` in ``common.py``). That choice is wrong
if the network or DNS came late, and becomes wrong with a new DHCP lease. With ``--exit-on-new-address``, the node then
exits, so that its process manager starts it again.

The rules of this file:

* A restart loses the node's state, so a node that other machines reach is left alone, even if a restart would choose
  another address, as after a VPN has taken the default route. Such a node asks no DNS server.
* If a restart would not choose another address, it is pointless. So a node whose only link is down keeps running.
* An address that the machine has never had may lead to it through NAT. Only an answer for the host name can replace it,
  because a restart during an outage of DNS would choose a private address.
* Several checks in a row must agree, so that a short interruption restarts nothing.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec
import trio

from rpcnet._net.addresses import is_loopback
from rpcnet._net.udp.host_names import look_up
from rpcnet._net.udp.routes import is_own_address
from rpcnet._net.udp.udp import RealEnvironment

from .common import reachable_addresses

_CHECK_INTERVAL = 5.0
_USELESS_SECONDS = 10.0
"""For how long each check must find a better address."""


class SignsOfReach(msgspec.Struct, frozen=True, kw_only=True):
    """What a node knows about whether other nodes reach its address."""

    n_pings: int
    """How many pings of other nodes have arrived."""
    has_peers: bool
    """Whether any other node is alive, and so should be sending pings."""
    is_refused: bool
    """Whether other nodes have recently failed to reach the address. Their pings then arrive by another address."""


class GuessedAddress:
    """The IP address that a node has just chosen for itself."""

    def __init__(self, ip: str, environment: RealEnvironment) -> None:
        self.environment = environment
        self._ip = ip
        self._was_own = is_own_address(ip)
        """Whether the machine has ever had the address."""

    async def wait_for_better(self, read_signs: Callable[[], SignsOfReach]) -> str:
        """Wait until the address is useless, and return the IP address that a restart would advertise instead."""
        useless_since: float | None = None
        signs = read_signs()
        while True:
            await trio.sleep(_CHECK_INTERVAL)
            earlier_signs = signs
            signs = read_signs()
            better = await self._next_choice() if self._is_in_doubt(earlier_signs, signs) else None
            now = trio.current_time()
            if better is None:
                useless_since = None
            elif useless_since is None:
                useless_since = now
            elif now >= useless_since + _USELESS_SECONDS:
                return better

    def _is_in_doubt(self, earlier_signs: SignsOfReach, signs: SignsOfReach) -> bool:
        """Return whether other machines may be unable to reach the address."""
        if is_loopback(self._ip) or signs.is_refused:
            return True
        if is_own_address(self._ip):
            self._was_own = True
            # An address that has worked is kept while the cluster is merely silent, as during a partition.
            return signs.has_peers and signs.n_pings == 0
        if self._was_own:
            return True
        # Only missing pings show that such an address does not lead here through NAT.
        return signs.has_peers and signs.n_pings == earlier_signs.n_pings

    async def _next_choice(self) -> str | None:
        """Return the address that a restart would choose; None if there is none, or if this address is as good."""
        is_ipv6 = ":" in self._ip
        try:
            resolved = await look_up(self.environment.hostname(), self.environment)
        except OSError:
            resolved = []
        choices = reachable_addresses(resolved, is_ipv6=is_ipv6)
        if not choices and self._was_own:
            choices = reachable_addresses([self.environment.outward_address(is_ipv6=is_ipv6)], is_ipv6=is_ipv6)
        if not choices or self._ip in choices:
            return None
        return choices[0]
