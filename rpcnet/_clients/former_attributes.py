"""Keeps old programs working that use internal attributes of :class:`ClusterClient`, with a deprecation warning.

In earlier releases, the client inherited these attributes from ``Caller``. Its ``__getattr__`` now looks them up here.
For example, ``client.deadline`` warns, and then returns that method of the client's ``Caller``.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Coroutine
from typing import Any

import attrs

from rpcnet.errors import ConfigError, StatusError

from .attempt import Attempt
from .caller import Caller
from .targets import Peer, Target

# ruff: noqa: SLF001 - these were methods of the caller

_OF_THE_CALLER = frozenset(
    {"close", "deadline", "explain", "middleware", "open", "send_all", "send_requests", "thread", "unary"}
)
"""The attributes that ``Caller`` still has. ``_FormerMethods`` imitates the others."""
_ADVICE = {
    "close": "a client ends with the block that opened it",
    "call": 'write await client.stub(Service).method(...), or await client.call_worker("Service.method", ...)',
}


def former_attribute(client: Any, name: str) -> object:
    """Return a former attribute of a client, and warn.

    Raises:
        AttributeError: clients never had it.
    """
    is_former_method = not name.startswith("_") and name in vars(_FormerMethods)
    if name not in _OF_THE_CALLER and not is_former_method:
        raise AttributeError(f"{type(client).__name__!r} object has no attribute {name!r}", name=name, obj=client)
    advice = _ADVICE.get(name, "call the methods of client.stub(...)")
    warnings.warn(f"ClusterClient.{name} is internal and will be removed: {advice}", DeprecationWarning, stacklevel=3)
    return getattr(client._caller if name in _OF_THE_CALLER else _FormerMethods(client._caller), name)


@attrs.frozen
class _FormerMethods:
    """The steps of a unary call as they were before ``start_attempt`` and ``finish`` replaced them."""

    _caller: Caller[Any]

    def call(self, target: object, /, *args: object, **kwargs: object) -> Coroutine[Any, Any, object]:
        """Call a unary method, given its ``Target``."""
        if not isinstance(target, Target):
            raise ConfigError(f"only the blocking client of a cluster has call(); in async code, {_ADVICE['call']}")
        return self._caller.call(target, *args, **kwargs)

    def send_now(self, target: Target, body: bytes) -> Coroutine[Any, Any, object]:
        """Call a unary method whose arguments are encoded already."""
        return self._caller.call_encoded(target, body)

    def choose(self, target: Target, body: bytes) -> Peer | None:
        """Choose the peer for a call, and count the call; None if there is no suitable peer."""
        peer: Peer | None = self._caller._select(target, body)
        if peer is not None:
            self._caller._calls += 1
        return peer

    async def call_on(self, target: Target, peer: Peer, body: bytes, deadline: float) -> object:
        """Make a call on a peer that ``choose`` has returned."""
        return await self._caller.finish(self._caller.start_attempt(target, body, deadline, peer=peer))

    def begin(
        self, target: Target, peer: Peer, body: bytes, deadline: float, on_end: Callable[[Any], None], *, about: object
    ) -> Attempt[Any] | None:
        """Send a call without waiting, and return its attempt with ``about`` attached; None if it must wait."""
        attempt = self._caller.start_attempt(target, body, deadline, on_end, peer=peer)
        if not attempt.is_in_flight:
            attempt.cancel()
            return None
        vars(attempt)["about"] = about
        return attempt

    def finish(self, call: Attempt[Any]) -> None:
        """Do nothing, because an attempt counts its own end."""

    def give_up(self, call: Attempt[Any], deadline: float) -> None:
        """Cancel a call that ``begin`` has sent."""
        call.cancel()

    def end_failed(
        self, target: Target, sent: Attempt[Any], error: BaseException
    ) -> Coroutine[Any, Any, object] | None:
        """End a call that ``begin`` has sent. Return the coroutine that retries it; None unless it has a status."""
        sent.cancel()
        if not isinstance(error, StatusError):
            return None
        return self.retry(target, sent.peer, error, sent.body, sent.deadline)

    async def retry(
        self, target: Target, peer: Peer | None, error: StatusError, body: bytes, deadline: float
    ) -> object:
        """Continue a call as if its first attempt had just failed on a peer with this error."""
        failed: Attempt[Any] = Attempt(target, body, deadline, self._caller.pump.clock.current_time())
        failed.peer = peer
        failed.fail(error)
        return await self._caller.finish(failed)
