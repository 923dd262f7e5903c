"""Validates the arguments that a test passes to the methods of ``SimulatedCluster``, before anything happens.

Most functions take a parameter ``what``. It is the name of the method, such as ``"set_loss"``, with which the error
message begins.

The rules of this file:

* An invalid argument raises a ConfigError that names the argument, its value and the rule.
* If a test passes hosts as a ``set``, they are sorted. The order of a set depends on memory addresses, and would make
  two runs with one seed differ.
* An iterable is read only once, so it may be an iterator.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from collections.abc import Set as AbstractSet
from typing import Any, TypeAlias, cast

from rpcnet._net.addresses import is_literal, parse_address
from rpcnet._net.ports import ServiceRecord
from rpcnet._simulator.net.memory import MemoryNetwork
from rpcnet._util.checks import is_between
from rpcnet.errors import ConfigError

from ._nodes import SimulatedNode

__all__ = [
    "Host",
    "Hosts",
    "check_call",
    "check_node",
    "hosts_of",
    "names_of",
    "nodes_of",
    "records_of",
]

Host: TypeAlias = SimulatedNode | str
"""A node, or the address of another host on the network, such as a server; with or without a port."""
Hosts: TypeAlias = Host | Sequence[Host] | AbstractSet[Host] | None
"""One host, several, or None for every host."""

_MAX_16_BITS = 65_535


def check_call(value: object, what: str) -> None:
    """Check an optional argument that must be a function of a node's name, such as ``services`` of ``start``.

    Raises:
        ConfigError: the value is neither None nor callable.
    """
    if value is not None and not callable(value):
        raise ConfigError(f"{what} = {value!r}: must be a function of the name of a node")


def check_node(node: object, network: MemoryNetwork, what: str) -> None:
    """Check that an argument is a ``SimulatedNode`` on this network.

    Raises:
        ConfigError: the argument is not a ``SimulatedNode``, or belongs to another run.
    """
    if not isinstance(node, SimulatedNode):
        raise ConfigError(f"{what}: {node!r}: must be a node of this cluster, as start() returns it")
    if node.environment.network is not network:
        raise ConfigError(f"{what}: {node.name} is a node of another run: must be one of this cluster")


def nodes_of(
    given: object, nodes: Sequence[SimulatedNode], network: MemoryNetwork, what: str
) -> Sequence[SimulatedNode]:
    """Convert an argument that is one node or several to a sequence.

    Raises:
        ConfigError: one of them is not a node of this run.
    """
    is_collection = isinstance(given, Iterable) and not isinstance(given, str)
    chosen: list[Any] = list(cast("Iterable[Any]", given)) if is_collection else [given]
    for node in chosen:
        check_node(node, network, what)
    if isinstance(given, AbstractSet):
        chosen.sort(key=lambda node: _sort_key(node, nodes))
    return chosen


def hosts_of(
    hosts: Hosts, nodes: Sequence[SimulatedNode], network: MemoryNetwork, what: str
) -> tuple[Host | None, ...]:
    """Convert an argument of the type ``Hosts`` to a tuple of nodes, IP addresses, and None for every host.

    Raises:
        ConfigError: a host is neither a node of this run nor an address.
    """
    if hosts is None or isinstance(hosts, SimulatedNode | str) or not isinstance(hosts, Iterable):
        return (_host_of(hosts, network, what),)
    valid_hosts = [_host_of(host, network, what) for host in hosts]
    if isinstance(hosts, AbstractSet):
        valid_hosts.sort(key=lambda host: _sort_key(host, nodes))
    return tuple(valid_hosts)


def _sort_key(host: Host | None, nodes: Sequence[SimulatedNode]) -> tuple[int, str]:
    """Sort nodes in the order in which they were started, and other hosts after them, by address."""
    position = next((index for index, node in enumerate(nodes) if node is host), len(nodes))
    address = host.address if isinstance(host, SimulatedNode) else str(host)
    return position, address


def _host_of(host: object, network: MemoryNetwork, what: str) -> Host | None:
    """Validate one host. Return a node or None unchanged, and an address without its port."""
    if host is None:
        return None
    if isinstance(host, SimulatedNode):
        check_node(host, network, what)
        return host
    ip = _ip_of(host) if isinstance(host, str) else ""
    if not is_literal(ip):
        raise ConfigError(
            f"{what}: {host!r}: must be a node of this cluster, an address such as '10.0.0.9:7946', "
            "several of these, or None for every host"
        )
    return ip


def _ip_of(address: str) -> str:
    """Return the host part of an address with or without a port; an empty string if the address is invalid."""
    if is_literal(address):
        return address
    try:
        return parse_address(address)[0]
    except ConfigError:
        return ""


def names_of(name: object, ips: object, what: str) -> list[str]:
    """Validate the arguments of ``set_name``, and return the IP addresses to assign to the DNS name.

    Raises:
        ConfigError: the name or one of the addresses is invalid.
    """
    _check_name(name, what)
    if isinstance(ips, Iterable) and not isinstance(ips, str):
        addresses: list[Any] = list(ips)
        if all(isinstance(ip, str) and is_literal(ip) for ip in addresses):
            return addresses
    raise ConfigError(f"{what}({name!r}): ips = {ips!r}: must be a sequence of IP addresses")


def records_of(name: object, records: object, what: str) -> list[ServiceRecord]:
    """Validate the arguments of ``set_service``, and return the SRV records to assign to the DNS name.

    Raises:
        ConfigError: the name or one of the records is invalid.
    """
    _check_name(name, what)
    is_collection = isinstance(records, Iterable) and not isinstance(records, str)
    candidates: list[Any] = list(cast("Iterable[Any]", records)) if is_collection else [records]
    for record in candidates:
        if not _is_record(record):
            raise ConfigError(
                f"{what}({name!r}): {record!r}: must be priority, weight and port, which are numbers "
                f"from 0 to {_MAX_16_BITS}, and the name of a target"
            )
    return [ServiceRecord(*record) for record in candidates]


def _check_name(name: object, what: str) -> None:
    if not isinstance(name, str) or not name or is_literal(name):
        raise ConfigError(f"{what}: name = {name!r}: must be a name")


def _is_record(record: object) -> bool:
    """Return whether a value has the fields of an SRV record: priority, weight, port and target."""
    if not isinstance(record, tuple | list) or len(record) != 4:
        return False
    *numbers, target = record
    are_numbers_valid = all(isinstance(number, int) and is_between(number, 0, _MAX_16_BITS) for number in numbers)
    return are_numbers_valid and isinstance(target, str) and bool(target)
