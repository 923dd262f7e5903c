"""Exchange of the key ring over connections, so that all nodes have the same one.

The rules of this file:

* Keys leave this process only over a mutually authenticated, encrypted connection with a node: its proved name must
  match the node id that it claims. ``_core/keys/key_ring_sync.py`` has the further requirements. State is exchanged
  with nodes only.
* A state exchange does not fail because key rings cannot be compared. Rings that still differ after a comparison are
  reported, once per interval.
* The key file is checked when there is something to do, at most once a second.
* A note may contain keys, and so may the frames that have received it. So nothing is logged on their stack.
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


class KeyExchange:
    """One node's part in keeping the key rings of all nodes the same.

    Args:
        sealer: holds the ring.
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

        Raises:
            RpcNetError: the connection was lost, or ``accepts`` has rejected the answer.
        """
        self.look()
        version, reply = self.ring_sync.untag(await session.exchange_state(self.ring_sync.tag(request)))
        if accepts is not None and not accepts(reply):
            raise Unavailable(f"{session.peer_name} belongs to another cluster of the same name")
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
        """Compare key rings with a node: adopt its ring if it is newer, or send the own one if that is. A checkpoint.

        Raises:
            Unavailable: the peer is not a node, or its answer cannot be decoded.
            SecurityError: the rings differ, and the nodes have never had a key in common.
            RpcNetError: the connection was lost.
        """
        peer = session.peer_name or ""
        if not self._is_node(session):
            raise Unavailable(f"{peer} is not a node of a cluster", never_ran=True)
        handled = sys.exception()
        try:
            await self._exchange_notes(session, peer)
        except BaseException as error:
            clear_variables(error, until=handled)
            raise

    async def _exchange_notes(self, session: ClientSession, peer: str) -> None:
        note = self.ring_sync.ask()
        for _ in range(_MAX_ROUNDS):
            answer = await session.exchange_state(note)
            before = self.ring_sync.version
            try:
                more = self.ring_sync.handle_answer(answer, peer)
            except MessageError as error:
                raise Unavailable(f"{peer} answered what cannot be read: {error}") from None
            self._tell(before, peer)
            if more is None:
                break
            note = more

    def answer(self, request: StateRequest, session: Session) -> StateRequest | None:
        """Answer a comparison of key rings and return None, or return the request that membership has to answer.

        Requests from peers that are not nodes are dropped.
        """
        if is_note(request.payload):
            request.reply(self._answer(request.payload, session))
            return None
        if not self._is_node(session):
            return None
        version, payload = self.ring_sync.untag(request.payload)
        if version is None:
            return request
        return StateRequest(payload, lambda reply: request.reply(self.ring_sync.tag(reply)))

    def _answer(self, note: bytes, session: Session) -> bytes:
        if not self._is_node(session):
            return b""
        if not carries_keys(note):  # one with keys directly follows one without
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
        hello = session.peer_hello
        name = session.peer_name
        return hello is not None and name is not None and hello.node_id == node_id_of(self._security.cluster, name)

    def _tell(self, before: RingVersion, peer: str) -> None:
        if self.ring_sync.version != before:
            key = self.ring_sync.ring.in_use
            text = "took over the key ring of %s; the key in use is %d (%s)"
            _log_soon(logging.INFO, text, peer, key.key_id, key.fingerprint)

    def _warn(self, message: str, write: Callable[[int, str, object], None] = log.log) -> None:
        now = trio.current_time()
        if now >= self._log_at:
            self._log_at = now + _LOG_INTERVAL
            write(logging.WARNING, "%s", message)


def _log_soon(level: int, text: str, *arguments: object) -> None:
    """Log on the stack of a new task."""

    async def write() -> None:
        with suppress(Exception):  # of a filter or a handler; in a system task, it would end the program
            log.log(level, text, *arguments)

    trio.lowlevel.spawn_system_task(write, context=copy_context())
