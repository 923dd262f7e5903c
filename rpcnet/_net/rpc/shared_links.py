"""The existing connections with other nodes, so that two nodes need only one.

A connection (a *link*) between two nodes carries the calls of both. Before the ``Dialler`` opens a connection, it asks
:class:`SharedLinks` whether one exists, whichever node has opened (*dialled*) it.

The rules of this file:

* A connection leads to a node only if its verified name, node id and boot id (which changes with each restart) all
  match the membership record of that node. So a connection with an earlier process of the node does not count, nor
  does a connection with another node that has the same name.
* If both nodes dial at the same moment, both must choose the same connection. They choose the latest connection that
  the node with the lower name has dialled. The other connections get no new calls, and end when they are idle.
* No call starts on a connection that is about to be closed as idle.
"""

from __future__ import annotations

from collections.abc import Callable

from rpcnet._core.balancing.redialling import DialKey
from rpcnet._core.calls.bodies import Hello
from rpcnet._net.quic.endpoint import QuicLink
from rpcnet.events import NodeInfo

from .client_session import ClientSession
from .server_session import ServerSession


class SharedLinks:
    """Finds the connection with a node, whichever side has dialled it.

    Args:
        name: this node's name.
        find_node: returns what is known about the node of a name; None if there is none.
    """

    def __init__(self, name: str, find_node: Callable[[str], NodeInfo | None]) -> None:
        self._name = name
        self._find_node = find_node
        self._links: dict[str, dict[QuicLink, ClientSession | ServerSession]] = {}
        """The connections with each node, by its name, oldest first."""

    def is_with_other(self, link: QuicLink, hello: Hello) -> bool:
        """Return whether a connection leads to another node."""
        return bool(hello.node_id) and link.peer_name != self._name

    def add(self, session: ClientSession | ServerSession) -> DialKey | None:
        """Register a connection on which this node may call another node, once both have sent their HELLO frames.

        Returns:
            The node's address and name; None if the node is unknown, or is this node.
        """
        link = session.link
        hello = session.peer_hello
        if hello is None or not self.is_with_other(link, hello):
            return None
        name = link.peer_name or ""
        self._links.setdefault(name, {})[link] = session
        node = self._find_node(name)
        return None if node is None else (node.address, name)

    def remove(self, link: QuicLink) -> None:
        """Forget a connection that has ended."""
        name = link.peer_name or ""
        links = self._links.get(name, {})
        if links.pop(link, None) is not None and not links:
            del self._links[name]

    def _name_at(self, address: str) -> str | None:
        """Return the name of the node at an address, if there is a connection with it."""
        for name in self._links:
            node = self._find_node(name)
            if node is not None and node.address == address:
                return name
        return None

    def find(self, key: DialKey, now: float) -> ClientSession | ServerSession | None:
        """Return a session of the preferred connection with a node, or None if there is no usable connection.

        The key is the node's address and, if known, its name. If the other node has dialled the connection, the result
        is the ``ServerSession`` that receives its calls.
        """
        address = key[0]
        name = key[1] or self._name_at(address) or ""
        links = self._links.get(name)
        node = None if links is None else self._find_node(name)
        if links is None or node is None or node.address != address:
            return None
        fitting = [
            session
            for link, session in reversed(links.items())
            if link.usable_for(now) and _is_with(session.peer_hello, node)
        ]
        # Of equally preferred connections, `max` returns the first, which is the latest.
        return max(fitting, key=self._is_preferred) if fitting else None

    def _is_preferred(self, session: ClientSession | ServerSession) -> bool:
        """Return whether the node with the lower name has dialled a connection."""
        has_lower_name = self._name < (session.peer_name or "")
        return session.link.is_client == has_lower_name


def _is_with(hello: Hello | None, node: NodeInfo) -> bool:
    """Return whether the HELLO of a connection comes from the current process of a node."""
    return hello is not None and (hello.node_id, hello.boot_id) == (node.id, node.boot_id)
