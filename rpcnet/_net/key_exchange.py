"""Exchanges the key ring over connections, so that all nodes have the same ring.

The *key ring* holds the keys that encrypt membership datagrams. When one node rotates a key, the change has to reach
all others. Nodes exchange their membership state regularly, and each such exchange is *tagged* with the version of the
sender's ring. If the versions differ, the node that began the exchange *compares* the rings by sending *notes*::

    A -> B    state, tagged with the version of A
    B -> A    state, tagged with the version of B
    A -> B    a note without keys
    B -> A    an answer, with B's keys if its ring is newer
    A -> B    a note with A's keys, only if its ring is newer

``_core/keys/key_ring_sync.py`` makes and checks these messages. This file carries them over sessions (the connections
between nodes), and logs.

The rules of this file:

* Keys leave this process only over a mutually authenticated, encrypted connection with a node. A peer is a node if the
  node id that it claims matches the name that it has proved. State is also exchanged only with nodes.
* A state exchange does not fail because key rings cannot be compared. Rings that still differ after a comparison are
  reported, at most once in ten seconds.
* The user may supply the keys in a file. That file is checked for changes before each exchange and periodically, but at
  most once a second.
* A note may contain keys, and so may the local variables of the functions that handle it. A log handler may record the
  variables of the stack, so these functions log from a new task instead.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context

import trio

from rpcnet._core.keys.key_ring_sync import KeyRingSync, RingVersion, carries_keys, is_note
from rpcnet._core.membership.members import node_id_of
from rpcnet._core.membership.messages import MessageError
from rpcnet._net.membership_port import Accepts
from rpcnet._net.rpc.client_session import ClientSession
from rpcnet._net.rpc.server_session import StateRequest
from rpcnet._net.rpc.session import Session
from rpcnet._net.security.identity import Security
from rpcnet._net.security.sealing import Sealer
from rpcnet._util.tracebacks import clear_variables
from rpcnet.errors import RpcNetError, SecurityError, Unavailable

log = logging.getLogger("rpcnet.security")
_LOG_INTERVAL = 10.0
_COMPARE_TIMEOUT = 5.0
_MAX_ROUNDS = 2
"""A comparison has one note without keys, and at most one note with keys."""


class KeyExchange:
    """One node's part in keeping the key rings of all nodes the same.

    Args:
        sealer: encrypts (*seals*) membership datagrams, and holds the ring.
        security: the node's security settings.
        name: the node's name.
        wall_clock: returns seconds since 1970.
    """

    def __init__(self, sealer: Sealer, security: Security, name: str, wall_clock: Callable[[], float]) -> None:
        self.ring_sync: KeyRingSync = KeyRingSync(sealer, security.cluster, name)
        """Changes the ring."""
        self._security = security
        self._wall_clock = wall_clock
        self._log_at = float("-inf")

    def look(self) -> None:
        """Load the key file if there is one and it has changed; problems are logged."""
        self._security.refresh(trio.current_time(), self._wall_clock())
        try:
            # If the configured keys differ from those of the last call, they replace the ring.
            has_changed = self.ring_sync.follow(self._security.gossip_keys)
        except SecurityError as error:
            self._warn(f"the file of gossip keys is not followed: {error}")
            return
        if has_changed:
            listed = ", ".join(f"{key.key_id} ({key.fingerprint})" for key in self.ring_sync.ring.list())
            log.info("the file of gossip keys has changed; the node has these now, the first one seals: %s", listed)

    def hash(self) -> int:
        """Return a hash of the ring, 32 bits."""
        return int.from_bytes(self.ring_sync.version.hash[:4])

    async def exchange_state(self, session: ClientSession, request: bytes, accepts: Accepts | None) -> bytes:
        """Exchange state with a node, and compare key rings if they differ. A checkpoint.

        Args:
            session: the connection with the node.
            request: this node's encoded state.
            accepts: returns whether the answer comes from this cluster; None to accept any answer.

        Raises:
            RpcNetError: the connection was lost, or ``accepts`` has rejected the answer.
        """
        self.look()
        version, reply = self.ring_sync.untag(await session.exchange_state(self.ring_sync.tag(request)))
        if accepts is not None and not accepts(reply):
            raise Unavailable(f"{session.peer_name} belongs to another cluster of the same name")
        # The version is None if the answer has no tag.
        if version is not None and self.ring_sync.should_compare(version) and self._is_node(session):
            try:
                with trio.move_on_after(_COMPARE_TIMEOUT):
                    await self.compare(session)
            except SecurityError as error:
                self._warn(str(error))
            except RpcNetError as error:
                log.debug("key rings could not be compared with %s: %s", session.peer_name, error)
        return reply

    async def compare(self, session: ClientSession) -> None:
        """Compare key rings with a node, so that the newer ring replaces the older ring. A checkpoint.

        Raises:
            Unavailable: the peer is not a node, or its answer cannot be decoded.
            SecurityError: the rings differ, and the nodes have never had a key in common.
            RpcNetError: the connection was lost.
        """
        peer = session.peer_name or ""
        if not self._is_node(session):
            raise Unavailable(f"{peer} is not a node of a cluster", never_ran=True)
        # `clear_variables` also clears the errors in the `__context__` chain. If the caller is handling an error right
        # now, that error is in the chain, but it has no keys and must keep its variables.
        handled = sys.exception()
        try:
            await self._exchange_notes(session, peer)
        except BaseException as error:
            clear_variables(error, until=handled)  # The frames of the traceback may hold keys.
            raise

    async def _exchange_notes(self, session: ClientSession, peer: str) -> None:
        """Send the notes of one comparison, and handle their answers, as the top of this file shows."""
        note = self.ring_sync.ask()
        for _ in range(_MAX_ROUNDS):
            answer = await session.exchange_state(note)
            before = self.ring_sync.version
            try:
                # This adopts the peer's ring if that is newer. It returns a note with keys if the own ring is newer.
                next_note = self.ring_sync.handle_answer(answer, peer)
            except MessageError as error:
                raise Unavailable(f"{peer} answered what cannot be read: {error}") from None
            self._tell(before, peer)
            if next_note is None:
                break
            note = next_note

    def answer(self, request: StateRequest, session: Session) -> StateRequest | None:
        """Handle a peer's request on a state stream, and return the request that is left for membership, if any.

        A note about keys is answered here, and a request from a peer that is not a node is dropped; the result is None
        in both cases. Any other request is returned without its tag, and its reply will be tagged.
        """
        if is_note(request.payload):
            request.reply(self._answer(request.payload, session))
            return None
        if not self._is_node(session):
            return None
        version, payload = self.ring_sync.untag(request.payload)
        if version is None:  # A request without a tag gets a reply without a tag.
            return request
        return StateRequest(payload, lambda reply: request.reply(self.ring_sync.tag(reply)))

    def _answer(self, note: bytes, session: Session) -> bytes:
        """Return the answer to a peer's note; empty if the peer is not a node, or the note is invalid."""
        if not self._is_node(session):
            return b""
        if not carries_keys(note):  # A note with keys directly follows a note without, for which the file was checked.
            self.look()
        peer = session.peer_name or ""
        before = self.ring_sync.version
        try:
            answer = self.ring_sync.answer(note, peer)
        except MessageError as error:
            self._warn(f"{peer} sent a note about keys that cannot be read: {error}", _log_soon)
            return b""
        self._tell(before, peer)
        return answer

    def _is_node(self, session: Session) -> bool:
        """Return whether the peer is a node: the id in its greeting must follow from the name that it has proved."""
        hello = session.peer_hello
        name = session.peer_name
        return hello is not None and name is not None and hello.node_id == node_id_of(self._security.cluster, name)

    def _tell(self, before: RingVersion, peer: str) -> None:
        """Log that this node has adopted a peer's ring, if its version is no longer ``before``."""
        if self.ring_sync.version != before:
            key = self.ring_sync.ring.in_use
            text = "took over the key ring of %s; the key in use is %d (%s)"
            _log_soon(logging.INFO, text, peer, key.key_id, key.fingerprint)

    def _warn(self, message: str, write: Callable[[int, str, object], None] = log.log) -> None:
        """Log a warning with ``write``, unless there was a warning within the last ``_LOG_INTERVAL`` seconds."""
        now = trio.current_time()
        if now >= self._log_at:
            self._log_at = now + _LOG_INTERVAL
            write(logging.WARNING, "%s", message)


def _log_soon(level: int, text: str, *arguments: object) -> None:
    """Log from a new task, whose stack has no variables with keys."""

    async def write() -> None:
        with suppress(Exception):  # In a system task, an error of a log filter or handler would end the program.
            log.log(level, text, *arguments)

    trio.lowlevel.spawn_system_task(write, context=copy_context())
