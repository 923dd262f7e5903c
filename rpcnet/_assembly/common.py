"""Helpers that nodes, servers and clients share: checks of their settings, their advertised address, and HELLO.

HELLO is the first message on every connection. It tells the peer the sender's identity, limits and services.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable

from rpcnet._core.calls.bodies import Hello, ServiceEntry
from rpcnet._net.addresses import format_address, is_loopback, is_relay, is_wildcard, parse_address
from rpcnet._net.ports import Environment
from rpcnet._net.relay.urls import RelayUrl, check_relay
from rpcnet._net.rpc.liveness import LIVENESS_CHECKS
from rpcnet._net.rpc.session import PROTOCOL_MAX, PROTOCOL_MIN
from rpcnet._net.security.identity import Security
from rpcnet._net.seeds.seeds import Seed, SeedSource, check_seed
from rpcnet._util.checks import checked
from rpcnet._util.hidden import Hidden
from rpcnet._version import __version__
from rpcnet.config import RpcConfig
from rpcnet.errors import ConfigError

log = logging.getLogger("rpcnet.node")


def check_seeds(seeds: Iterable[str | SeedSource]) -> list[Seed]:
    """Check the argument ``seeds``: the addresses through which to reach a cluster, or sources of such addresses.

    Raises:
        ConfigError: the value is not a list, or an item is neither an address nor a source of addresses.
    """
    if isinstance(seeds, str):
        raise ConfigError(f"seeds = {seeds!r}: must be a sequence of addresses, not one string")
    return [check_seed("seeds", seed) for seed in checked("seeds", seeds, Iterable)]


def check_seeds_or_relays(seeds: Iterable[str | SeedSource]) -> tuple[list[Seed], list[RelayUrl]]:
    """Split the argument ``seeds`` of a client into seeds and relays. At least one of the two lists is empty.

    A relay is a ``ws://`` or ``wss://`` URL, through which a client without UDP reaches the cluster.

    Raises:
        ConfigError: an item is invalid, or seeds and relays are mixed.
    """
    if isinstance(seeds, str):
        return check_seeds(seeds), []  # This raises the error for a single string.
    items = list(checked("seeds", seeds, Iterable))
    relays = [check_relay("seeds", str(item)) for item in items if is_relay(item)]
    if not relays:
        return check_seeds(items), []
    if len(relays) < len(items):
        raise ConfigError(f"seeds: {relays[0].text} is a relay, and other seeds are not; name only relays, or none")
    return [], relays


def checked_store(store: object) -> Hidden[str] | None:
    """Return the setting ``store`` as text that no repr shows, because a URL may have a password."""
    if store is None:
        return None
    if not isinstance(store, (str, os.PathLike)):
        raise ConfigError(f"store: must be a path or a URL, and is {type(store).__name__}")
    return Hidden(os.fsdecode(store))


def checked_security(security: Security | None) -> Security | None:
    """Return the security settings, after checking their type.

    Raises:
        ConfigError: the value has another type. The message does not show the value, which may be a secret.
    """
    if security is not None and not isinstance(security, Security):
        raise ConfigError(f"security: must be a Security, not {type(security).__name__}")
    return security


def checked_config(config: RpcConfig | None) -> RpcConfig:
    """Return the limits of the RPC layer, after checking their type.

    Raises:
        ConfigError: the value has another type.
    """
    if config is not None and not isinstance(config, RpcConfig):
        raise ConfigError(f"config = {config!r}: must be an RpcConfig")
    return config or RpcConfig()


async def advertised(bound: str, environment: Environment) -> str:
    """Return the address that others connect to, for the address that a port is bound to.

    If the port is bound to all addresses, one of them has to be chosen. The first choice is the address of this
    machine's host name. On many machines, that is a loopback address, which is useless for others. Then the source
    address of the default route is used, if there is one.

    Raises:
        ConfigError: the port is bound to all addresses, and no address of the same family (IPv4 or IPv6) can be found.
    """
    host, port = parse_address(bound)
    if not is_wildcard(host):
        return bound
    problem = ""
    resolved: list[str] = []
    try:
        resolved = await environment.resolve(environment.hostname())
    except OSError as error:
        problem = f"bind = {bound!r} means all addresses of this machine, whose host name does not resolve ({error})"
    is_ipv6 = ":" in host
    outward = environment.outward_address(is_ipv6=is_ipv6)  # This is the source address of the default route.
    if reachable := reachable_addresses([*resolved, outward], is_ipv6=is_ipv6):
        return format_address((reachable[0], port))
    same_family = [ip for ip in resolved if (":" in ip) == is_ipv6]
    if same_family:  # There are only loopback addresses.
        log.warning(
            "advertising %s, which other machines cannot reach: the host name has no other address, and there is no "
            "default route. Pass this machine's address as --advertise HOST:PORT, or as advertise=",
            same_family[0],
        )
        return format_address((same_family[0], port))
    if not problem:
        problem = f"bind = {bound!r} means all addresses of one family, and the host name resolves to {resolved[0]}"
    raise ConfigError(f"{problem}: set advertise= to the address that others should use")


def reachable_addresses(ips: Iterable[str | None], *, is_ipv6: bool) -> list[str]:
    """Return those of a machine's IP addresses at which other machines could reach a port of one family."""
    return [ip for ip in ips if ip is not None and (":" in ip) == is_ipv6 and not is_loopback(ip)]


def hello_of(
    config: RpcConfig, *, node_id: str = "", boot_id: int = 0, services: tuple[ServiceEntry, ...] = ()
) -> Hello:
    """Return the first message that a side sends on a connection.

    Args:
        config: the sender's limits.
        node_id: the sender's id, if it is a node.
        boot_id: if the sender is a node, the number that tells its current run from earlier runs.
        services: the services that the sender has.
    """
    return Hello(
        protocol_min=PROTOCOL_MIN,
        protocol_max=PROTOCOL_MAX,
        library=__version__,
        node_id=node_id,
        boot_id=boot_id,
        max_calls=config.max_calls_per_connection,
        max_message_bytes=config.max_message_bytes,
        max_request_bytes=config.max_request_bytes,
        stream_window_bytes=config.stream_window_bytes,
        tracebacks=config.tracebacks,
        two_way=bool(node_id),  # Only a node may call back on a connection that its peer has dialled.
        keeps_parts=config.share_arguments,  # Whether large arguments are kept for later calls.
        services=services,
        max_silence=config.silence_timeout / LIVENESS_CHECKS,  # The time between two pings of a waiting caller.
    )
