"""Opens, shares and drops the connections on which one UDP port makes calls.

The ``Endpoint`` of a node, server or client has one :class:`Dialler`. Callers ask it for the connection to a *key*: an
address, and the name that the peer must prove in its certificate (or None for any member of the cluster). A *session*
is the object that makes the calls on one connection. The *pump* reads the port and sends its output.

To *dial* is to open a connection. A dial begins with a QUIC handshake, and the connection is *open* when both sides
have sent their first frame, HELLO. *Early* calls are sent before that; see ``early.py``. The main route through this
file is::

    connect             repeats `_try` until `connect_timeout`, if the caller wants that
      _try              joins a connection or a dial in progress, or else calls `_dial`; waits until it is open
        _dial           resolves the address, and starts the handshake of a new `DialledSession`
    _opened, _ended     are called by that session, and record the result

A session is in one of four states:

    state       was_open  is_open  is_closed
    handshake   no        no       no         callers wait for it
    open        yes       yes      no         new calls use it immediately
    dormant     yes       no       no         its idle timeout is near, so each new call checks it first, in `_review`
    ended       either    no       yes

Only a connection between two nodes becomes dormant, and ``_review`` makes it open again if it has had traffic since.

The rules for sharing connections:

* There is one connection per key, shared by all calls to that peer. Concurrent callers dial only once.
* A connection between two nodes is *two-way*: it carries the calls of both. So before a node dials, it looks for a
  connection that the other node has dialled; see ``shared_links.py``.
* A connection that ends is forgotten immediately, and the next call dials again. A connection whose server *drains*
  (shuts down gracefully) gets no new calls, but stays open for the calls that run on it.

The rules for dials that fail:

* After a failed dial, the address has a *pause* (backoff) in which it is not dialled; see
  ``_core/balancing/redialling.py``. Calls to the address wait meanwhile, for ``connect_timeout`` seconds in all.
* After each failed dial to a host name, the next dial tries the next of its IP addresses.
* A dial that gets no answer at all starts additional, *spare* handshakes; see "spare handshakes" below. The spares that
  try the other addresses of a host name are called *rivals*; see ``address_races.py``. A client may also move to a new
  port number; see ``_is_port_stale``.
* If DNS fails, a dial finally uses the last known address. Its connection gets no new calls once DNS names another.
"""

from __future__ import annotations

import contextvars
import enum
import itertools
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from random import Random

import trio
from trio.lowlevel import enable_ki_protection

from rpcnet._core.balancing.load_estimator import LoadEstimator
from rpcnet._core.balancing.redialling import DialKey, Redialling
from rpcnet._core.calls.bodies import Hello
from rpcnet._core.calls.framing import FrameKind, encode_frame
from rpcnet._net.addresses import Address, is_literal, parse_address
from rpcnet._net.pump import PortPump
from rpcnet._net.quic.connection import IDLE_MESSAGE
from rpcnet._net.quic.endpoint import CLOSE_HANDSHAKE_TIMEOUT, CloseKind, LinkClosed, QuicEndpoint
from rpcnet._net.udp.host_names import LOOKUP_TIMEOUT, HostNames, includes_lookups, patience_for, unresolved
from rpcnet._net.udp.routes import NoRouteError
from rpcnet._util.bounded_dict import BoundedDict
from rpcnet.config import RpcConfig
from rpcnet.errors import ResourceExhausted, RpcNetError, Unauthenticated, Unavailable, VersionMismatch

from .address_races import AddressRaces
from .client_session import ClientSession
from .connection_errors import error_of_end, unanswered
from .early import EarlyClientSession
from .server_session import ServerSession
from .session import CLOSE_PEER_FAILED, Session
from .shared_links import SharedLinks
from .two_way import ReverseClientSession

STARTING = "it is starting, and takes calls when its services have started"
"""The end of the error message for a server that has answered a dial only with a notice that it is starting."""

SPARE_INTERVAL = 5.0
"""Seconds between two handshakes of one dial. A handshake sends its first packet five times in three seconds."""
_UNANSWERED_PER_PORT = 2
"""After this many unanswered handshakes, a client may move to a new port."""
_ROUTE_SECONDS = 1.0
"""A route that was found is not looked up again for this long."""
_MAX_ROUTES = 1024


def _is_unanswered(reason: LinkClosed) -> bool:
    """Return whether this side has ended a connection because its handshake timed out."""
    return reason.code == CLOSE_HANDSHAKE_TIMEOUT and reason.kind is CloseKind.HANDSHAKE_FAILED and not reason.by_peer


def _no_answer(pump: PortPump) -> str:
    return unanswered("nobody answered", pump.explain)


def _whom(key: DialKey) -> str:
    """Describe the peer of a key, for an error message."""
    address, name = key
    return f"{name} at {address}" if name else address


def _no_connection(key: DialKey, config: RpcConfig, why: object) -> str:
    return f"no connection with {_whom(key)} within {config.connect_timeout:g} s: {why}"


@contextmanager
def _stopped(timeout: trio.CancelScope) -> Iterator[None]:
    """Stop the clock of a timeout during a block: the deadline moves by the time that the block takes."""
    left = timeout.deadline - trio.current_time()
    timeout.deadline = math.inf
    try:
        yield
    finally:
        timeout.deadline = trio.current_time() + left


class Pause(enum.Enum):
    """What to do while an address is in its pause after a failed dial."""

    ONCE = "once"
    """Wait for the end of the pause, dial once and report the result: the caller may know another server."""
    AGAIN = "again"
    """Wait for the end of the pause, and dial again as long as nothing answers: there is no other server."""
    IGNORE = "ignore"
    """Dial immediately: the caller does its own backoff."""


class DialledSession(EarlyClientSession):
    """The session of a connection that this side dials, with the state of its handshake.

    A handshake that does not open ends in one of four ways:

        ended by            flags that are set         who records a failed dial   the waiting callers
        the server or QUIC  none                       `Dialler._ended`            get the error, unless `has_idled_out`
        `expire`            has_failed, _has_expired   `Dialler._expire_dial`      get a timeout error
        `abandon`           has_failed, is_abandoned   nobody                      look for a connection again
        `Dialler.forget`    has_failed                 nobody                      get the error

    Args:
        key: the address and the name to dial.
        pump: the pump of the port.
        config: limits.
        hello: this side's HELLO.
        on_known: called with the server's HELLO, to make the connection two-way, if both sides support that.
        on_open: called when the connection is open.
        on_end: called when the connection has ended, whether or not it was open.
    """

    __slots__ = (
        "_has_expired",
        "_on_open",
        "dialled_at",
        "first",
        "has_failed",
        "is_abandoned",
        "is_rival",
        "is_to_member",
        "key",
        "name_check",
        "spares",
    )

    def __init__(
        self,
        key: DialKey,
        pump: PortPump,
        config: RpcConfig,
        hello: Hello,
        *,
        on_known: Callable[[DialledSession, Hello], object],
        on_open: Callable[[DialledSession], object],
        on_end: Callable[[DialledSession], object],
    ) -> None:
        super().__init__(pump, config, hello, on_end=lambda: on_end(self))
        self._on_known = on_known
        self._on_open = on_open
        self.key = key
        """The address and name that were dialled."""
        self.dialled_at = trio.current_time()
        """When the handshake began, in Trio time."""
        self.has_failed = False
        """Whether this side has given the handshake up. A failure that the server or QUIC reports does not set this.

        ``Dialler._ended`` then records no failed dial: either it is recorded already, or the server is not to blame.
        """
        self._has_expired = False  # Whether `connect_timeout` has passed before the connection opened.
        self.is_abandoned = False
        """Whether the handshake was given up in favor of another: a spare, or a dial from the port's new address."""
        self.first: DialledSession | None = None
        """If this is a spare handshake that has not opened yet, the first handshake of its dial; otherwise None."""
        self.spares: trio.CancelScope | None = None
        """The cancel scope of the task that starts the spare handshakes of this dial."""
        self.is_rival = False
        """Whether this is a spare handshake that races the first handshake, to another address of the host name."""
        self.name_check: trio.CancelScope | None = None
        """The cancel scope of the task that waits for DNS to confirm the address, if that was the last resort."""
        self.is_to_member = False
        """Whether the address and the name come from the cluster's list of members, and not from the user."""

    @property
    def is_to_starting_server(self) -> bool:
        """Whether the server has not accepted the connection, but has said since the dial that it is starting."""
        address = self.far_end  # The IP address and port that were dialled.
        said_at = None if address is None or self.was_open else self._pump.starting_at.get(address)
        return said_at is not None and said_at >= self.dialled_at

    @property
    def is_answered(self) -> bool:
        """Whether the server has acknowledged anything, or has refused the connection."""
        if self._closed is not None:
            return self.was_open or self._closed.by_peer
        return self.was_open or self.round_trip > 0  # The first acknowledgement gives the first round-trip time.

    @property
    def has_idled_out(self) -> bool:
        """Whether the connection has ended because ``idle_timeout`` passed in silence."""
        return self._closed is not None and self._closed.message == IDLE_MESSAGE and not self._closed.by_peer

    @property
    def why_unanswered(self) -> str:
        """The reason why the dial takes so long."""
        return STARTING if self.is_to_starting_server else _no_answer(self._pump)

    def _why_closed(self, *, never_ran: bool) -> RpcNetError:
        """Return the error for a call on this connection, which has ended, with the details of the dial."""
        reason = self._closed
        if self.is_to_member and reason is not None and reason.kind is CloseKind.UNAUTHENTICATED and not reason.by_peer:
            # This side has rejected the process at a member's address, so the member itself is gone: `Unavailable`.
            # The error stays `Unauthenticated` if the user has named the server, or if the server refuses this side.
            address, name = self.key
            return Unavailable(f"what answers at {address} is not {name}: {reason.message}", never_ran=True)
        if self._has_expired:
            return Unavailable(_no_connection(self.key, self._config, self.why_unanswered), never_ran=never_ran)
        if reason is not None and _is_unanswered(reason) and self.is_to_starting_server:
            return Unavailable(f"{_whom(self.key)} does not answer yet: {STARTING}", never_ran=never_ran)
        peer = self.peer_name or _whom(self.key)
        error = error_of_end(reason, self.failure, peer, never_ran=never_ran, explain=self._pump.explain)
        name = self.key[1]
        if name and reason is not None and _is_unanswered(reason):
            # The message of a handshake timeout has only the address, so add the name.
            return Unavailable(f"{name} does not answer: {error}", never_ran=never_ran)
        return error

    def expire(self) -> None:
        """Give up a connection that has not opened in time, and tell the calls that still wait for it why."""
        self.has_failed = self._has_expired = True
        self.shut()

    def abandon(self, why: str) -> None:
        """Give up a handshake without counting it as failed; the tasks that wait for it look for a connection again."""
        self.has_failed = True
        self.is_abandoned = True
        self.close(CLOSE_PEER_FAILED, why)

    def allow_calls_back(self, hello: Hello) -> None:
        """Allow the server to call on this connection as well, if it is another node.

        This is called with the server's HELLO, and on an early connection before that, with the remembered HELLO.
        """
        if hello.two_way and self._hello.two_way and not self.is_two_way:
            self._on_known(self, hello)

    def send_two_way(self) -> None:
        """Tell the server that it may call."""
        self.is_two_way = True
        self.write(self._control, encode_frame(FrameKind.TWO_WAY, 0))

    def on_hello(self, hello: Hello) -> None:
        """Wake the callers, and report that the connection is open."""
        super().on_hello(hello)
        self.allow_calls_back(hello)
        self._on_open(self)
        self._pump.expect_writers()  # Delay the flush, so that the first call shares a packet with the pending output.

    @property
    def end(self) -> RpcNetError:
        """The reason why the connection ended before any call ran on it."""
        reason = self._closed
        if reason is not None and reason.kind is CloseKind.BUSY:  # The server has too many handshakes in progress.
            return ResourceExhausted(reason.message, never_ran=True)
        return self._why_closed(never_ran=True)


class Dialler:
    """Dials, and keeps the resulting connections.

    Args:
        pump: reads and flushes the port.
        quic: all QUIC connections of the port.
        names: resolves host names, for the port's address family.
        config: limits.
        hello: returns the HELLO of a new connection.
        rng: for the jitter of pauses.
        owner: "node", "server" or "client", for messages.
        may_rebind: whether the port may change its number, which is true for a client, because nobody dials it.
        knows_members: whether the names that are dialled, and their addresses, come from membership.
        shared: finds a node's existing connections with other nodes; None if the owner is not a node.
        on_two_way: called with each dialled connection on which the other node may call back, and that node's HELLO.
        on_dial: called when a dial has begun, or has failed before that.
    """

    def __init__(
        self,
        *,
        pump: PortPump,
        quic: QuicEndpoint,
        names: HostNames,
        config: RpcConfig,
        hello: Callable[[], Hello],
        rng: Random,
        owner: str,
        may_rebind: bool = False,
        knows_members: bool = False,
        shared: SharedLinks | None = None,
        on_two_way: Callable[[DialledSession, Hello], object] = lambda *_: None,
        on_dial: Callable[[], object] = lambda: None,
    ) -> None:
        self._shared = shared
        self._on_dial = on_dial
        self._on_two_way = on_two_way
        self._pump = pump
        self._quic = quic
        self._names = names
        self._config = config
        self._hello = hello
        self._owner = owner
        self._may_rebind = may_rebind
        self._n_handshakes = 0
        """How many handshakes have started since the port was bound, or since an answered connection ended.

        Only :meth:`_is_port_stale` reads this.
        """
        self._knows_members = knows_members
        self._current: dict[DialKey, ClientSession] = {}
        """The session that new calls to each key use. It may still be in its handshake."""
        self._sessions: dict[ClientSession, None] = {}
        """All sessions that have not ended, including spares and sessions that get no new calls."""
        self._nursery: trio.Nursery | None = None
        self._races = AddressRaces(config.connect_timeout, self._start_rival)
        self._redialled: dict[DialKey, None] = {}
        """The keys for which a :meth:`_redial` task runs."""
        self._routed_until: BoundedDict[str, float] = BoundedDict(_MAX_ROUTES)
        """Until when each IP address is assumed to have a route."""
        self.load_estimator = LoadEstimator()
        """How busy and how fast the other nodes are, as measured on connections."""
        self.redialling = Redialling(config.reconnect_min, config.reconnect_max, rng)
        """The addresses whose last dial failed."""
        self.is_closed = False
        """Whether dialling has stopped."""

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Provide the nursery for background dials and spare handshakes, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            task_status.started()
            try:
                await self._races.run()
            finally:
                self._nursery = None

    def sessions(self) -> Iterator[ClientSession]:
        return iter(list(self._sessions))

    # --- connections

    def session(self, address: str, name: str | None) -> ClientSession | None:
        """Return the open connection to an address if its server accepts calls, or None. Never dials."""
        session = self._current.get((address, name))
        if session is None or not session.is_open:
            session = self._open_session((address, name))
        return session if session is not None and not session.is_draining else None

    def is_draining(self, address: str, name: str) -> bool:
        """Return whether there is an open connection to an address, and its server drains."""
        return (session := self._open_session((address, name))) is not None and session.is_draining

    def _open_session(self, key: DialKey) -> ClientSession | None:
        """Return the session of an open connection for a key, whichever side has dialled it; None if there is none.

        This never dials, but it updates ``_current``: it removes a session that cannot carry calls any more, and enters
        the session that it finds. After a result of None, an entry that remains for the key is a dial in progress.
        """
        session = self._current.get(key)
        if session is not None and session.is_open:
            return session
        now = trio.current_time()
        # A dormant connection can still carry the call if it has some time left.
        if session is not None and session.is_dormant and self._review(session, now):
            return session
        if session is not None and (session.is_dormant or session.is_closed):
            del self._current[key]

        # This side has no usable connection of its own. The other node may have dialled one.
        shared = None if self._shared is None else self._shared.find(key, now)
        if shared is None:
            return None
        # A `ServerSession` only receives calls, so calling on its connection needs a second, *reverse* session.
        session = shared if isinstance(shared, ClientSession) else self._reverse_session(shared, now)
        self._current[key] = session
        self.redialling.succeeded(key)  # The peer is evidently reachable, so forget the failed dials to it.
        return session

    def _review(self, session: ClientSession, now: float) -> bool:
        """Return whether a call may still start on a two-way connection, which may be close to its idle timeout.

        If the connection may time out before the next :meth:`review_sessions`, this method makes it *dormant*, by
        clearing ``is_open``. A new call then misses the fast path in :meth:`session`, and is checked here first.
        """
        seconds_left = session.link.usable_for(now)
        session.is_open = seconds_left > self._config.idle_timeout / 3  # That is the time until the next review.
        return seconds_left > 0

    def review_sessions(self) -> None:
        """Find connections that may idle out soon, and duplicates. Must be called three times per idle timeout."""
        now = trio.current_time()
        for session in self._sessions:
            if session.is_two_way and (session.is_open or session.is_dormant):
                self._review(session, now)
        for key, session in list(self._current.items()):
            if session.is_closed:
                del self._current[key]
            else:
                self._prefer_shared(key, now)

    def _prefer_shared(self, key: DialKey, now: float) -> None:
        """If there are several connections with a node, switch new calls to the one that both nodes prefer."""
        current = self._current.get(key)
        # A key without an entry has nothing to switch: its next call finds the preferred connection by itself.
        preferred = None if self._shared is None or current is None else self._shared.find(key, now)
        if isinstance(preferred, ServerSession):
            # The other node has dialled the preferred connection, so this side calls through its reverse session.
            preferred = preferred.reverse
            if preferred is None and current is not None and current.was_open:
                # There is no reverse session yet. Without an entry, the next call creates one, in `_open_session`.
                del self._current[key]
        if preferred is not None:
            self._current[key] = preferred

    def register(self, session: ClientSession | ServerSession) -> None:
        """Register a connection with another node after both sides have sent HELLO."""
        key = None if self._shared is None else self._shared.add(session)
        if key is not None:
            self.redialling.succeeded(key)
            self._prefer_shared(key, trio.current_time())

    def _reverse_session(self, server: ServerSession, now: float) -> ReverseClientSession:
        """Return the session for this side's calls on a connection that the other node has dialled, creating it."""
        session = server.reverse
        if session is None:
            session = ReverseClientSession(
                server,
                self._pump,
                self._config,
                self._hello(),
                is_draining=server.is_client_draining,
                on_end=self._forget,
            )
            server.reverse = session
            session.load_estimator = self.load_estimator
            self._sessions[session] = None
            self._review(session, now)
        return session

    def forget_link(self, session: Session) -> None:
        """Stop offering the connection of a session for calls to the other node."""
        if self._shared is not None:
            self._shared.remove(session.link)

    def _forget(self, session: ClientSession) -> None:
        self._sessions.pop(session, None)
        self.forget_link(session)

    async def connect(
        self, address: str, name: str | None, pause: Pause, *, even_draining: bool, is_early: bool = False
    ) -> ClientSession:
        """Return an open connection to an address, dialling if there is none. A checkpoint only if it has to wait.

        Args:
            address: ``"host:port"``.
            name: the name that the peer must prove; None for any member of the cluster.
            pause: what to do while the address is in its pause after a failed dial.
            even_draining: whether to accept a connection whose server is draining.
            is_early: whether the call is safe to run twice, so that it may use a connection that is not open yet.

        Raises:
            Unavailable: no connection could be made; nothing ran.
            ResourceExhausted: the other side has reached a limit, which the message names; nothing ran.
            Unauthenticated: one side did not prove its identity.
            VersionMismatch: there is no common protocol version.
        """
        key = (address, name)
        session = self._find(key, even_draining=even_draining)
        if session is not None:
            return session
        if self.is_closed:
            raise Unavailable(f"the {self._owner} has stopped", never_ran=True)
        timeout = self._config.connect_timeout
        next_pause = pause  # It differs from the caller's `pause` only after a refusal by a busy server; see below.
        # The outer scope limits the total time. The inner scope, `limit`, is `connect_timeout`. `_resolve_for_dial`
        # usually stops its clock during a DNS lookup.
        with trio.move_on_after(timeout + LOOKUP_TIMEOUT), trio.move_on_after(timeout) as limit:
            while True:
                try:
                    return await self._try(key, next_pause, limit, even_draining=even_draining, is_early=is_early)
                except Unavailable:
                    # A *busy* server has too many handshakes in progress. That passes soon, so it is always dialled
                    # again. Its refusal arrives here as `Unavailable`, and only the record of the dial tells it apart.
                    # (A server at its limit of connections is not dialled again: `_try` raises `ResourceExhausted`.)
                    is_busy = isinstance(self.redialling.error(key), ResourceExhausted)
                    if not (is_busy or pause is Pause.AGAIN) or self.is_closed:
                        raise
                    next_pause = Pause.ONCE if is_busy else pause  # A busy server gets its pause even with IGNORE.

        # This caller has timed out. The dial in progress may have begun later, so `_expire_dial` checks its age.
        self._expire_dial(key)
        session = self._find(key, even_draining=even_draining)  # the other side may have dialled meanwhile
        if session is not None:
            return session
        raise self._timeout_error(key)

    def _find(self, key: DialKey, *, even_draining: bool) -> ClientSession | None:
        """Return the open connection for a key; None if there is none, or if it drains and that is not acceptable."""
        session = self._open_session(key)
        return session if session is not None and (even_draining or not session.is_draining) else None

    def _timeout_error(self, key: DialKey) -> RpcNetError:
        """Return the error of a caller that has timed out, with the result of the last dial."""
        error = self.redialling.error(key)
        if isinstance(error, VersionMismatch):
            return VersionMismatch(str(error))
        if isinstance(error, Unauthenticated):
            return Unauthenticated(error.message, never_ran=True)
        kind = ResourceExhausted if isinstance(error, ResourceExhausted) else Unavailable
        host, _ = parse_address(key[0])
        if error is None and self._names.awaits_first_answer(host):
            return Unavailable(_no_connection(key, self._config, unresolved(host)), never_ran=True)
        why = error or (STARTING if self.is_starting(key) else _no_answer(self._pump))
        return kind(_no_connection(key, self._config, why), never_ran=True)

    def is_dialling(self, key: DialKey) -> bool:
        """Return whether a handshake with an address, or the first lookup of its host, is in progress."""
        session = self._current.get(key)
        if session is None:
            # While this method returns True, `_clients/silence.py` assumes that the server owes an answer. If later
            # lookups counted too, each new dial would look like a silent server. For a member, they are brief.
            return self._names.awaits_first_answer(parse_address(key[0])[0])
        return not (session.was_open or session.is_closed)

    def is_starting(self, key: DialKey) -> bool:
        """Return whether a dial is waiting for a server that has said that it is starting."""
        session = self._current.get(key)
        return isinstance(session, DialledSession) and session.is_to_starting_server

    async def _try(
        self, key: DialKey, pause: Pause, limit: trio.CancelScope, *, even_draining: bool, is_early: bool
    ) -> ClientSession:
        """Return the connection, after one dial if there is none; ``limit`` is the caller's ``connect_timeout``."""
        self._expire_dial(key)  # Do not join a dial whose time is up. Its callers may have left without ending it.

        # Join the open connection or the dial in progress. Without either, wait for the end of the pause and dial.
        session = self._open_session(key) or self._current.get(key)
        if session is None or (session.is_draining and not even_draining):
            pause_left = self.redialling.pause(key, trio.current_time())
            if pause_left and pause is not Pause.IGNORE:
                await trio.sleep(pause_left)
            session = await self._dial(key, limit, even_draining=even_draining)

        # Wait until the connection can carry the call.
        if is_early and isinstance(session, EarlyClientSession):
            # This waits until early data can be sent, or until it is clear that this connection has none.
            await session.wait_early()
            if session.is_early:
                return session
        try:
            await session.wait_open()
        except RpcNetError:
            # In two cases the dial has not failed, and starts again: its handshake was abandoned, or QUIC has ended a
            # silent handshake after `idle_timeout` although the caller wants to wait longer.
            if isinstance(session, DialledSession) and (session.is_abandoned or session.has_idled_out):
                return await self._try(key, pause, limit, even_draining=even_draining, is_early=is_early)
            other_session = self._find(key, even_draining=even_draining)
            if other_session is None:
                raise
            return other_session  # The other node has dialled this node meanwhile.

        # A server that turns out to be draining counts as a failed dial.
        if session.is_draining and not even_draining:
            self._supersede(key, session)
            if not session.calls_in_flight:
                session.shut()
            draining = Unavailable(f"{session.peer_name} is draining", never_ran=True)
            self.redialling.failed(key, draining, trio.current_time())
            raise draining
        return session

    async def _dial(self, key: DialKey, limit: trio.CancelScope, *, even_draining: bool) -> ClientSession:
        """Resolve the address and begin a handshake. Return its session without waiting until that is open."""
        try:
            resolved = await self._resolve_for_dial(key, limit)
        finally:
            self._on_dial()  # Wake the endpoint's periodic checks, which sleep while the port is unused.
        # The lookup may have taken a while, so look again for a connection.
        existing = self._open_session(key) or self._current.get(key)
        if existing is not None:
            if even_draining or not existing.is_draining:
                return existing  # another task has dialled meanwhile
            self._supersede(key, existing)
        dialled = self._new_session(key)
        self._current[key] = dialled
        # `may_assume` allows early calls, which assume that the server's HELLO is the same as last time. A draining
        # server would reject call after call. So early calls are off if `existing` is set, which here means that it
        # drains, or if the last dial has failed, which may have had the same cause.
        dialled.may_assume = existing is None and key not in self.redialling.unreachable
        self._start_handshake(dialled, resolved)

        host, _ = parse_address(key[0])
        self._races.begin(dialled, self._names.other_addresses(host, resolved[0]))

        # Spares are useful if the dial may take long, or if a pending DNS lookup may yet bring a new address.
        is_long = self._config.connect_timeout > SPARE_INTERVAL
        may_have_moved = self._names.is_looking_up(host)
        if (is_long or may_have_moved) and self._nursery is not None:
            dialled.spares = trio.CancelScope(deadline=dialled.dialled_at + self._config.connect_timeout)
            # An empty context, so that the task does not inherit the context variables of this caller.
            contextvars.Context().run(self._nursery.start_soon, self._start_spares, dialled, dialled.spares, resolved)
        return dialled

    def _new_session(self, key: DialKey) -> DialledSession:
        dialled = DialledSession(
            key,
            self._pump,
            self._config,
            self._hello(),
            on_known=self._allow_reverse_calls,
            on_open=self._opened,
            on_end=self._ended,
        )
        dialled.load_estimator = self.load_estimator
        dialled.is_to_member = self._is_member(key)
        return dialled

    def _is_member(self, key: DialKey) -> bool:
        return self._knows_members and bool(key[1])  # A key without a name is not from membership.

    def _start_handshake(self, dialled: DialledSession, resolved: Address) -> None:
        """Send the first packet of a session's handshake, from a new port if the current port seems stale."""
        if self._may_rebind and self._is_port_stale():
            self._n_handshakes = 0
            self._pump.rebind()
        self._n_handshakes += 1
        self._sessions[dialled] = None
        self._check_name_if_in_doubt(dialled, resolved[0])
        early = dialled if dialled.may_assume else None
        expected = dialled.key[1] or None
        now = trio.current_time()
        # `quic.dial` only queues the first packet, and `cork` keeps that from waking the pump's flusher task. If the
        # pump `was_busy`, the task that made it busy will send the packet. Otherwise this method sends it, below.
        was_busy = self._pump.busy
        self._pump.cork()
        try:
            dialled.attach(self._quic.dial(resolved, dialled, expected_name=expected, now=now, early=early))
        finally:
            if not was_busy:
                self._pump.uncork()
        self._pump.note_dial(dialled.link.address)  # From now on, this address may report that it is starting.
        if not was_busy:
            if dialled.is_early:
                # Unlike `flush`, this can wait an iteration, so that HELLO and the first call go out with the first
                # packet.
                self._pump.finish()
            else:
                self._pump.flush()

    def _is_port_stale(self) -> bool:
        """Return whether a client should move to a new port number, because its handshakes get no answer.

        A NAT or a load balancer chooses a target once for each source port. It keeps that target while datagrams flow,
        even if the target is gone, so only a new port gets a new target. But moving would break every connection and
        dial on the port. So the port must have only dials that cannot succeed any more, and their spares.
        """
        if self._n_handshakes < _UNANSWERED_PER_PORT:
            return False
        # A dial needs two round trips within `connect_timeout`, so it is hopeless without an answer after half of that.
        hopeless_if_dialled_by = trio.current_time() - self._config.connect_timeout / 2
        for session in self._sessions:
            if not isinstance(session, DialledSession) or session.is_answered or session.is_to_starting_server:
                return False
            is_repetition = session.first is not None and not session.is_rival
            if not is_repetition and session.dialled_at > hopeless_if_dialled_by:
                return False  # The answer may still be on its way over a slow network.
        return True

    def _allow_reverse_calls(self, dialled: DialledSession, hello: Hello) -> None:
        """Make a dialled connection two-way, if it leads to another node."""
        if self._shared is not None and self._shared.is_with_other(dialled.link, hello):
            dialled.send_two_way()
            self._on_two_way(dialled, hello)

    def _opened(self, dialled: DialledSession) -> None:
        """End the other handshakes of a dial, because this handshake has opened its connection."""
        self._races.end(dialled)
        if dialled.spares is not None:
            dialled.spares.cancel()
        if dialled.first is not None:  # `dialled` is a spare.
            self._replace_first(dialled.first, dialled)
            dialled.first = None
        self.redialling.succeeded(dialled.key)
        self.register(dialled)

    def _ended(self, dialled: DialledSession) -> None:
        """Forget a connection that has ended. If it never opened, record a failed dial."""
        self._forget(dialled)
        if dialled.is_answered:
            self._n_handshakes = 0  # The port number works, so it is not stale.
        if dialled.spares is not None:
            dialled.spares.cancel()
        if dialled.name_check is not None:
            dialled.name_check.cancel()
        self._races.end(dialled)
        key = dialled.key
        if self._current.get(key) is dialled:
            del self._current[key]
        if dialled.was_open or dialled.has_failed:
            return
        if dialled.is_rival:
            return  # Another server's refusal says nothing about the first server, which may just be slow.
        first = dialled.first
        if first is not None:  # `dialled` is a spare.
            if first.link.closing is not None or first.is_closed or first.is_answered:
                return  # The first handshake is ending or has an answer, so it decides the result of the dial.
            # The server has refused the spare, so the callers should hear why instead of waiting for the timeout.
            self._supersede(key, first)
            first.abandon("a later handshake was refused")
        if self._open_session(key) is None:  # If there is another open connection, the peer is reachable after all.
            self.redialling.failed(key, dialled.end, trio.current_time())

    # --- spare handshakes
    #
    # QUIC repeats an unanswered first packet with exponential backoff, so a long dial would be late to notice that its
    # server has come up. Such a dial therefore starts a *spare* handshake every few seconds, which replaces the
    # previous spare. The *first* handshake continues, because the network may just be slow:
    #
    #     first      |------------------------------ abandoned
    #     spare 1             |-------- abandoned
    #     spare 2                      |--- opens, and takes over the callers
    #
    # Whichever handshake opens first is kept. A spare carries no early calls.

    @enable_ki_protection
    async def _start_spares(self, first: DialledSession, scope: trio.CancelScope, address: Address) -> None:
        """Start spare handshakes while the first handshake of a dial is unanswered, until ``scope`` is cancelled."""
        key = first.key
        host, port = parse_address(key[0])
        spare: DialledSession | None = None
        with scope:
            # `earlier_attempts` selects among the IP addresses of a host name. The first handshake has used the number
            # of failed dials for that, so counting on from there gives each spare the next address.
            for earlier_attempts in itertools.count(self.redialling.failures(key) + 1):
                # The next spare starts after the interval, or as soon as the host name gets a new address.
                with trio.move_on_after(SPARE_INTERVAL) as interval:
                    address = (await self._names.wait_moved(host, address[0]), port)
                if interval.cancelled_caught:
                    with suppress(OSError):  # Without a new address, the previous address is tried again.
                        address = await self._resolve(key, earlier_attempts)
                # The steps above may have ended without noticing that the dial is over, and no spare may start then.
                await trio.lowlevel.checkpoint_if_cancelled()
                if first.is_answered or (spare is not None and spare.is_answered):
                    continue  # Another handshake would only compete for a slow link.
                if spare is not None:
                    spare.abandon("nobody answered")
                spare = self._new_spare(first)
                self._start_handshake(spare, address)
        if spare is not None and not spare.was_open:
            spare.abandon("the dial has ended")

    def _new_spare(self, first: DialledSession) -> DialledSession:
        spare = self._new_session(first.key)
        spare.first = first
        spare.may_assume = False
        return spare

    def _start_rival(self, first: DialledSession, ip: str) -> DialledSession | None:
        """Start a spare handshake with another address of a host name; return None if there is no route to it."""
        try:
            self._names.check_route(ip)
        except NoRouteError:
            return None
        _, port = parse_address(first.key[0])
        rival = self._new_spare(first)
        rival.is_rival = True
        self._start_handshake(rival, (ip, port))
        return rival

    def _replace_first(self, first: DialledSession, spare: DialledSession) -> None:
        """Move the callers of a dial to its spare handshake, which has opened."""
        if first.link.verified is not None:
            # The first handshake has verified its peer too, and may already carry calls of the other node. So it is
            # kept, and the spare ends when it has been idle.
            return
        self._supersede(first.key, first)
        self._current.setdefault(spare.key, spare)
        # The early calls fail with an error that makes their callers send them again, now on the spare. They may have
        # run already, but only calls that are safe to run twice are sent early.
        first.drop_early_data("a later handshake has replaced the one that carried the call", never_ran=False)
        first.abandon("a later handshake has succeeded")

    # --- addresses

    async def _resolve_for_dial(self, key: DialKey, limit: trio.CancelScope) -> Address:
        """Return the IP address and port for the next dial; otherwise record a failed dial and raise Unavailable."""
        host, _ = parse_address(key[0])
        failures = self.redialling.failures(key)
        timeout = self._config.connect_timeout
        # A member has to prove its unique name, so no other server at its former address can get its calls.
        patience = 0.0 if self._is_member(key) else patience_for(timeout)
        # With a known address, the wait for DNS is limited anyway, and the handshake still needs its time afterwards.
        is_lookup_timed = includes_lookups(timeout) and not self._names.has_address(host)
        try:
            with nullcontext() if is_literal(host) or is_lookup_timed else _stopped(limit):
                return await self._resolve(key, failures, patience)
        except OSError as error:
            problem = str(error) if isinstance(error, NoRouteError) else unresolved(host, error)
            unknown = Unavailable(problem, never_ran=True)
            # Several callers may have waited for the same lookup, and only the first of them records the failure.
            # If the count has grown during the lookup, another caller was first.
            is_counted = self.redialling.failures(key) > failures
            if not is_counted:
                self.redialling.failed(key, unknown, trio.current_time())
            raise unknown from error

    async def _resolve(self, key: DialKey, earlier_attempts: int, patience: float = 0.0) -> Address:
        """Return the address for a handshake after ``earlier_attempts`` failed handshakes, or raise ``OSError``."""
        host, port = parse_address(key[0])
        if trio.current_time() < self._routed_until.get(host, 0.0):  # `host` is an IP address that was just checked.
            return host, port
        ip = await self._names.resolve(host, earlier_attempts, patience)
        self._names.check_route(ip)
        self._routed_until[ip] = trio.current_time() + _ROUTE_SECONDS
        return ip, port

    def _check_name_if_in_doubt(self, dialled: DialledSession, ip: str) -> None:
        """Keep asking DNS in the background if a handshake goes to an address that was the last resort."""
        host, _ = parse_address(dialled.key[0])
        if self._names.is_in_doubt(host) and not dialled.is_to_member and self._nursery is not None:
            scope = trio.CancelScope()
            dialled.name_check = scope
            contextvars.Context().run(self._nursery.start_soon, self._leave_if_moved, dialled, scope, ip)

    @enable_ki_protection
    async def _leave_if_moved(self, dialled: DialledSession, scope: trio.CancelScope, ip: str) -> None:
        """Stop using a connection for new calls if DNS no longer lists its address; a busy one would never end."""
        host, _ = parse_address(dialled.key[0])
        with scope, suppress(RpcNetError):
            if await self._names.has_moved(host, ip):
                await dialled.wait_open()  # Until then, a spare handshake tries the new address.
                self._supersede(dialled.key, dialled)

    # --- giving up

    def _supersede(self, key: DialKey, session: ClientSession) -> None:
        """Stop using a session for new calls to a key. The calls that run on it continue."""
        if self._current.get(key) is session:
            del self._current[key]

    def _expire_dial(self, key: DialKey) -> None:
        """Close a connection that has not opened within ``connect_timeout``."""
        session = self._current.get(key)
        if not isinstance(session, DialledSession) or session.was_open:
            return
        if trio.current_time() >= session.dialled_at + self._config.connect_timeout:
            del self._current[key]
            self.redialling.failed(key, Unavailable(session.why_unanswered, never_ran=True), trio.current_time())
            session.expire()

    def forget(self, name: str, message: str) -> None:
        """Forget the state of a node that is gone, and close a pending dial to it."""
        self.redialling.forget(name)
        for session in self.sessions():
            if isinstance(session, DialledSession) and session.key[1] == name and not session.was_open:
                session.has_failed = True  # Otherwise `_ended` would record a failure for the node that was forgotten.
                self._supersede(session.key, session)
                session.close(CLOSE_PEER_FAILED, message)

    def abandon_dials(self, until: float) -> None:
        """Restart the dials that began up to the time ``until``, because the port's address has changed.

        That happens when a client's tunnel to its relay is replaced. A handshake cannot move to another address
        (RFC 9000, section 9).
        """
        for session in self.sessions():
            if isinstance(session, DialledSession) and not session.was_open and session.dialled_at <= until:
                self._supersede(session.key, session)
                session.abandon("the tunnel has changed during the handshake")

    # --- for callers that can choose among several servers

    def avoids(self, address: str, name: str | None) -> bool:
        """Return whether a call that can go elsewhere should avoid an address, because the last dial failed.

        The address is then redialled in the background, after its pause.
        """
        key = (address, name)
        if key not in self.redialling.unreachable:
            return False
        if self._nursery is not None and key not in self._redialled:
            self._redialled[key] = None
            contextvars.Context().run(self._nursery.start_soon, self._redial, key)
        return True

    def dial_soon(self, key: DialKey, on_end: Callable[[], None]) -> bool:
        """Connect in the background, and call ``on_end`` when the dial has succeeded or failed.

        Returns False, and does nothing, if a dial is pointless: the address is avoided, or it has an open connection
        already, whose server may be draining.
        """
        if self._nursery is None or self._open_session(key) is not None or self.avoids(*key):
            return False
        contextvars.Context().run(self._nursery.start_soon, self._dial_in_background, key, on_end)
        return True

    @enable_ki_protection
    async def _dial_in_background(self, key: DialKey, on_end: Callable[[], None]) -> None:
        with suppress(RpcNetError):
            await self.connect(*key, Pause.ONCE, even_draining=True)
        on_end()

    @enable_ki_protection
    async def _redial(self, key: DialKey) -> None:
        """Dial an unreachable address once more after its pause, unless it has become reachable meanwhile."""
        try:
            await trio.sleep(self.redialling.pause(key, trio.current_time()))
            if key in self.redialling.unreachable:
                await self.connect(*key, Pause.IGNORE, even_draining=True)
        except RpcNetError:
            return
        finally:
            del self._redialled[key]
