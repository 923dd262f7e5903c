"""Puts a relay together: its TCP address, and a client of the cluster that tells it the members."""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager, closing

import trio

from rpcnet._net.environment import current_environment
from rpcnet._net.http import HttpListener
from rpcnet._net.relay.marks import can_mark
from rpcnet._net.relay.server import Relay, RelayLimits
from rpcnet._net.security.identity import Security, default_name
from rpcnet._net.seeds.seeds import Seed
from rpcnet.errors import JoinError

from .client import ClientAssembly
from .common import check_seeds

log = logging.getLogger("rpcnet.relay")
_RETRY_INTERVAL = 1.0
_REVIEW_INTERVAL = 1.0
_MIN_REVIEW_INTERVAL = 0.02


@asynccontextmanager
async def open_relay(
    bind: str, seeds: Sequence[str], security: Security | None, limits: RelayLimits
) -> AsyncGenerator[tuple[Relay, str], None]:
    """Run a relay beside a block, and yield it with its address. It waits for its cluster meanwhile.

    Raises:
        ConfigError: a seed is invalid, or the address cannot be bound.
        SecurityError: the secret is the user's own, and other machines can reach the address or run the seeds.
    """
    checked = check_seeds(seeds)
    security = security or Security.default()
    security.check_bind(bind)
    if not can_mark():
        log.warning("nodes on this machine take the relay's clients for local administrators: set NodeConfig.admins")
    relay = Relay(security, default_name(security, "relay", current_environment().rng()), limits)
    try:
        with closing(await HttpListener.open("--bind", bind)) as listener:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(listener.accept, relay.serve)
                nursery.start_soon(_reach_cluster, relay, checked)
                yield relay, listener.url.replace("http", "ws", 1).removesuffix("/")
                nursery.cancel_scope.cancel()
    except ExceptionGroup as group:
        raise group.exceptions[0] if len(group.exceptions) == 1 else group from None


async def _reach_cluster(relay: Relay, seeds: list[Seed]) -> None:
    reported = ""
    while True:
        try:
            await _follow_cluster(relay, seeds)
        except JoinError as error:
            if str(error) != reported:
                log.warning("waiting for the cluster: %s", reported := str(error))
        await trio.sleep(_RETRY_INTERVAL)


async def _follow_cluster(relay: Relay, seeds: list[Seed]) -> None:
    assembly = ClientAssembly(name=relay.name, security=relay.security, config=None, retry=None, middleware=())
    async with assembly.connect_cluster(seeds) as client, client.events() as events, trio.open_nursery() as nursery:
        while True:
            relay.members.review(client.registry.nodes(), assembly.ports.endpoint, nursery)
            with trio.move_on_after(_REVIEW_INTERVAL) as pause:
                async for _ in events:  # one review covers a burst of them
                    pause.deadline = min(pause.deadline, trio.current_time() + _MIN_REVIEW_INTERVAL)
                return
