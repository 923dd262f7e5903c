"""Finds out to which call a request belongs when its handler starts, without sending anything for that purpose.

Arguments do not identify a call: a broadcast sends equal arguments to all nodes, and a heartbeat repeats them. But on
the wire, every request has a *request id*, which is unique on its connection. So the caller's side notes the call
behind each id, and the server's side looks the id up::

    caller                                              server
    `will_send`     a task is about to send a call
    `note_request`  that task takes a request id
                                                        `find`   a handler starts for a request with that id

The two ends of a connection share no name that both QUIC engines reveal. So the server's end is *paired* with the
caller's end at its first request that only one connection has carried: from the same process, between the same
addresses, and with the same id, method and arguments. Until then, the newest connection that fits is assumed.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import NamedTuple
from weakref import WeakKeyDictionary

import attrs
import trio

from rpcnet._core.addresses import format_address
from rpcnet._net.rpc.client_session import ClientSession
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._net.rpc.server_session import ServerSession
from rpcnet._util.bounded_dict import BoundedDict

_MAX_REQUESTS = 16_384
"""How many requests of one connection are remembered until their handlers start."""
_MAX_UNPAIRED = 256
"""How many connections of one caller are remembered until they are paired."""
_COMPARED_BYTES = 512
"""Pairing only compares this much of the arguments."""


class Port(NamedTuple):
    """A node, server or client."""

    name: str
    address: str


@attrs.define(eq=False)
class _Connection[Call]:
    """The caller's end of a connection. It outlives its session, because a request may arrive after a crash."""

    source: str
    """The address of the caller."""
    destination: Port
    """The server. Its name is empty if the caller only knows its address."""
    requests: BoundedDict[int, tuple[Call, Hashable]] = attrs.field(factory=lambda: BoundedDict(_MAX_REQUESTS))
    """The call and the content of each request whose handler has not started, by request id."""


class Requests[Call]:
    """The requests that are on their way in one run."""

    def __init__(self) -> None:
        self._of_callers: WeakKeyDictionary[ClientSession, _Connection[Call]] = WeakKeyDictionary()
        self._of_servers: WeakKeyDictionary[ServerSession, _Connection[Call]] = WeakKeyDictionary()
        self._unpaired: dict[Hashable, BoundedDict[_Connection[Call], None]] = {}
        """The connections without a known server's end, oldest first, by the name and the boot id of their caller."""
        self._sending: WeakKeyDictionary[object, tuple[int, _Connection[Call], Call, Hashable]] = WeakKeyDictionary()
        """What each task has last announced with :meth:`will_send`, after the ``id`` of its session's table."""

    def will_send(self, caller: Port, server_name: str, session: ClientSession, call: Call, content: Hashable) -> None:
        """Note that the current task is about to send a call. It may first have to wait for room on the connection."""
        connection = self._of_callers.get(session)
        if connection is None:
            server = Port(server_name, format_address(session.link.address))
            connection = self._of_callers[session] = _Connection(caller.address, server)
            process = (caller.name, session._hello.boot_id)  # noqa: SLF001 - not public
            self._unpaired.setdefault(process, BoundedDict(_MAX_UNPAIRED))[connection] = None
        self._sending[self._sender()] = (id(session._calls), connection, call, content)  # noqa: SLF001 - as above

    def note_request(self, table: object, request_id: int) -> None:
        """Note that the current task has taken a request id from ``table``, the ``OutgoingCalls`` of a session.

        The request may instead belong to a built-in service. That does no harm, because its id is never looked up.
        """
        if (sending := self._sending.get(self._sender())) is not None:
            table_id, connection, call, content = sending
            if table_id == id(table):
                connection.requests[request_id] = (call, content)

    def find(self, server: Port, request: IncomingCall, method: str) -> Call | None:
        """Return the call of a request whose handler starts; None if the request has no known caller."""
        session = request.session
        if not isinstance(session, ServerSession):
            return None  # The node runs a periodic method.
        connection = self._of_servers.get(session) or self._pair(server, session, request, method)
        if connection is None or request.call_id not in connection.requests:
            return None
        call, _ = connection.requests.pop(request.call_id)
        return call

    def _pair(
        self, server: Port, session: ServerSession, request: IncomingCall, method: str
    ) -> _Connection[Call] | None:
        """Return the caller's end of a server's connection, and remember that end if it is certain."""
        if session.peer_hello is None:
            return None
        process = (session.peer_name, session.peer_hello.boot_id)
        unpaired = self._unpaired.get(process)
        if not unpaired:
            return None
        content = content_of(method, request.body)
        fitting = []
        for connection in unpaired:
            sent = connection.requests.get(request.call_id)
            if sent is not None and sent[1] == content and connection.destination.name in ("", server.name):
                fitting.append(connection)
        # Behind a relay, the two ends see different addresses. So addresses only count if some connection has them.
        fitting = [end for end in fitting if end.destination.address == server.address] or fitting
        fitting = [end for end in fitting if end.source == session.peer_address] or fitting
        if len(fitting) == 1:
            self._of_servers[session] = fitting[0]
            del unpaired[fitting[0]]
            if not unpaired:
                del self._unpaired[process]
        return fitting[-1] if fitting else None

    def _sender(self) -> object:
        """Return the current task. Code outside a task cannot wait, so all such code counts as one sender."""
        return trio.lowlevel.current_task() if trio.lowlevel.in_trio_task() else type(self)


def content_of(method: str, body: bytes) -> Hashable:
    """Return what both the caller and the server know about a request, besides its id."""
    return method, len(body), bytes(body[:_COMPARED_BYTES])
