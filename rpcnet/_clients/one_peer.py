"""Makes calls to a single peer at one address, as for ``rpcnet.connect``.

The base class ``Caller`` sends and retries calls, and asks a subclass which peer to use; see ``peer_choice.py``. Here
the answer is always the same.

There is no other peer to turn to. So a call can wait for the connection to come back, or for a draining server to be
replaced. That waiting happens in ``Endpoint.connect``, and not through retries: a call whose wait has timed out is not
retried.
"""

from __future__ import annotations

from collections.abc import Iterable
from random import Random
from typing import Any

import msgspec

from rpcnet._core.balancing.resilience import RetryPolicy, RetryState
from rpcnet._middleware.middleware import Middleware
from rpcnet._net.endpoint import Endpoint, Pause
from rpcnet.errors import StatusError

from .caller import Caller
from .targets import Target


class OnePeer(msgspec.Struct, frozen=True):
    """The peer at an address."""

    address: str
    """``"host:port"``."""
    name: str = ""
    """The name that it must prove; empty to accept any peer of the cluster."""

    @property
    def id(self) -> str:
        """Identifies the peer."""
        return self.address


class OnePeerCaller(Caller[OnePeer]):
    """Calls methods of one peer.

    Args:
        endpoint: owns the connection.
        peer: the peer.
        retry: when a failed attempt is retried.
        rng: for the pauses between attempts.
        middleware: runs around every call, the outermost first.
        waits: whether calls wait for a connection, for up to ``connect_timeout``.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        peer: OnePeer,
        retry: RetryPolicy,
        rng: Random,
        middleware: Iterable[Middleware[Any]] = (),
        *,
        waits: bool = False,
    ) -> None:
        super().__init__(endpoint, retry, rng, middleware)
        self.peer = peer
        self._waits = waits
        self._key = (peer.address, peer.name)
        """Identifies the connection in the endpoint."""
        self.active: int = 0
        """Attempts in flight."""

    def _select(self, target: Target, body: bytes, state: RetryState | None = None) -> OnePeer | None:
        is_retry = state is not None
        if is_retry and self._key in self._endpoint.redialling.unreachable:
            return None  # the last dial has failed, so the call ends with its error
        return self.peer

    async def _wait_for_peer(self, target: Target, body: bytes) -> OnePeer:
        return self.peer

    def _begin(self, peer: OnePeer) -> None:
        self.active += 1

    def _end(self, peer: OnePeer, error: StatusError | None) -> None:
        self.active -= 1

    async def _wait_for_connection(self, target: Target, *, is_early: bool) -> None:
        """Wait for a usable connection; built-in services may also use that of a draining server."""
        if self._waits:
            await self._endpoint.connect(
                *self._key, pause=Pause.AGAIN, even_draining=target.is_builtin, is_early=is_early
            )
