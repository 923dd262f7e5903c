"""Puts a relay together, for the command ``rpcnet relay``.

A relay lets clients without UDP reach a cluster: it accepts WebSocket connections, and forwards their datagrams to the
members. It has two parts. A listener accepts the connections on a TCP address, and a client of the cluster tells the
relay which members exist.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager, closing

import trio

from rpcnet._net.environment import current_environment
from rpcnet._net.http import HttpListener
from rpcnet._net.relay.marks import check_marking
from rpcnet._net.relay.server import Relay, RelayLimits
from rpcnet._net.security.identity import Security, default_name
from rpcnet._net.seeds.seeds import Seed
from rpcnet.errors import JoinError

from .client import ClientAssembly
from .common import check_seeds

log = logging.getLogger("rpcnet.relay")
_RETRY_INTERVAL = 1.0
"""Seconds between two attempts to reach the cluster."""
_REVIEW_INTERVAL = 1.0
"""Seconds between two updates of the relay's list of members, while there are no events."""
_MIN_REVIEW_INTERVAL = 0.02
"""Seconds between an event and the update that it causes, so that one update covers a burst of events."""


@asynccontextmanager
async def open_relay(
    bind: str, seeds: Sequence[str], security: Security | None, limits: RelayLimits
) -> AsyncGenerator[tuple[Relay, str]]:
    """Run a relay for the duration of a block, and yield it with its ``ws://`` URL.

    The block does not wait for the cluster. The relay keeps trying to reach it in the background.

    Raises:
        ConfigError: a seed is invalid, the address cannot be bound, or the relay cannot mark its ports.
        SecurityError: only the user's local secret is set, but other machines can reach the address or run the seeds.
    """
    checked_seeds = check_seeds(seeds)
    security = security or Security.default()
    security.check_bind(bind)
    check_marking()
    relay = Relay(security, default_name(security, "relay", current_environment().rng()), limits)
    try:
        with closing(await HttpListener.open("--bind", bind)) as listener:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(listener.accept, relay.serve)
                nursery.start_soon(_reach_cluster, relay, checked_seeds)
                yield relay, listener.url.replace("http", "ws", 1).removesuffix("/")
                nursery.cancel_scope.cancel()
    except ExceptionGroup as group:
        raise group.exceptions[0] if len(group.exceptions) == 1 else group from None


async def _reach_cluster(relay: Relay, seeds: list[Seed]) -> None:
    """Follow the cluster until cancelled. While it cannot be reached, log each new reason once."""
    reported = ""
    while True:
        try:
            await _follow_cluster(relay, seeds)
        except JoinError as error:
            if str(error) != reported:
                reported = str(error)
                log.warning("waiting for the cluster: %s", reported)
        await trio.sleep(_RETRY_INTERVAL)


async def _follow_cluster(relay: Relay, seeds: list[Seed]) -> None:
    """Connect to the cluster, and keep the relay's list of members up to date until the client's events end."""
    assembly = ClientAssembly(name=relay.name, security=relay.security, config=None, retry=None, middleware=())
    async with assembly.connect_cluster(seeds) as client, client.events() as events, trio.open_nursery() as nursery:
        while True:
            relay.members.review(client.registry.nodes(), assembly.ports.endpoint, nursery)
            with trio.move_on_after(_REVIEW_INTERVAL) as pause:
                async for _ in events:  # An event ends the pause early.
                    pause.deadline = min(pause.deadline, trio.current_time() + _MIN_REVIEW_INTERVAL)
                return  # The events have ended, because the client has closed.
