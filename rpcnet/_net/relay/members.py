"""The addresses to which a relay forwards its clients' datagrams.

A *relay* forwards the datagrams of clients that cannot use UDP. It must not let them send to arbitrary hosts, but only
to the members of its cluster. The relay calls :meth:`VerifiedMembers.review` regularly with the current members.
Clients identify a member by its *text*: the ``host:port`` that it advertises, as bytes.

The rules of this file:

* Gossip is not enough, because anyone with the cluster's credentials can announce a member at any address. The relay
  connects to each member itself, and forwards only to the IP address at which the member has proved its name.
* An address stays for a moment after its member has gone, so that the member's last answers and its goodbye arrive.
* An address also expires if its member cannot be verified again. So a relay that has lost its cluster forwards nothing.
"""

from __future__ import annotations

import contextlib
from random import Random

import trio

from rpcnet._net.addresses import Address, format_address, parse_address
from rpcnet._net.endpoint import Endpoint
from rpcnet._net.rpc.client_session import ClientSession
from rpcnet.errors import RpcNetError
from rpcnet.events import NodeInfo, NodeState

from .frames import MAX_LISTED

_GONE_SECONDS = 5.0
"""For how long after its last verification an address stays, if its member has left the cluster."""
_UNVERIFIED_SECONDS = 30.0
"""The same for an address whose member is still in the cluster."""


class VerifiedMembers:
    """The members that have answered the relay."""

    def __init__(self) -> None:
        self.addresses: dict[bytes, Address] = {}
        """The verified IP address and port of each member, by its text."""
        self.local_ip = ""
        """The IP address to which a new UDP port must be bound in order to reach the members."""
        self._verified_at: dict[bytes, float] = {}
        self._by_name: dict[bytes, bytes] = {}
        """The text of each usable member, by its name."""
        self._healthy: list[bytes] = []
        """The texts of the verified members that are alive and not draining."""
        self._dialled: set[tuple[str, str]] = set()
        """The ``(address, name)`` of the members for which :meth:`_verify` runs."""
        self._rng = Random()

    def find(self, name: bytes) -> list[bytes]:
        """Answer a client's question for members with a list of texts.

        With a name, the list has only that member, if it is verified. With an empty name, the list has a few random
        members, which are healthy if any member is.
        """
        if name:
            return [self._by_name[name]] if self._by_name.get(name) in self.addresses else []
        choice = self._healthy or list(self.addresses)
        return self._rng.sample(choice, min(MAX_LISTED, len(choice)))

    def review(self, nodes: tuple[NodeInfo, ...], endpoint: Endpoint, nursery: trio.Nursery) -> None:
        """Confirm the members with a connection, start to verify the others, and forget the expired addresses."""
        self.local_ip = parse_address(endpoint.address)[0]
        self._by_name = {}
        self._healthy = []
        for node in nodes:
            if node.is_usable:  # The node is alive, or only suspected of having failed.
                self._by_name[node.name.encode()] = _text_of(node)
                if (session := endpoint.session(node.address, node.name)) is not None:
                    self._confirm(node, session)
                elif (node.address, node.name) not in self._dialled:
                    self._dialled.add((node.address, node.name))
                    nursery.start_soon(self._verify, node, endpoint)

        current = set(self._by_name.values())
        now = trio.current_time()
        for text, verified_at in list(self._verified_at.items()):
            lifetime = _UNVERIFIED_SECONDS if text in current else _GONE_SECONDS
            if now > verified_at + lifetime:
                del self._verified_at[text]
                del self.addresses[text]

    async def _verify(self, node: NodeInfo, endpoint: Endpoint) -> None:
        """Connect to a member, and confirm it if that succeeds. Otherwise the next review tries again."""
        with contextlib.suppress(RpcNetError):
            self._confirm(node, await endpoint.connect(node.address, node.name))
        self._dialled.remove((node.address, node.name))

    def _confirm(self, node: NodeInfo, session: ClientSession) -> None:
        """Record the IP address of a session on which a member has proved its name."""
        if session.far_end is not None:  # The IP address and port of the peer.
            text = _text_of(node)
            self.addresses[text] = session.far_end
            self._verified_at[text] = trio.current_time()
            if node.state is NodeState.ALIVE and not session.is_draining:
                self._healthy.append(text)


def _text_of(node: NodeInfo) -> bytes:
    return format_address(parse_address(node.address)).encode()
