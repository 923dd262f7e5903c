"""Tracks which workers can handle which calls while several versions of a service are running.

During a rolling upgrade, some workers may not understand a client's call. A *contract* describes the parameters and the
result of a method as the client knows it. When a worker turns out to be incompatible with a contract, the client
records a :class:`Limit` here, and sends such calls to other workers from then on.

The rules of this file:

* Gossip contains the names of services, not their contracts. A worker counts as compatible until a connection shows
  otherwise: through the table of methods in its first message (HELLO) or, if the hashes of the contracts differ,
  through its own description of the method.
* Each result applies to one contract and one *boot id* of a worker. The boot id grows whenever the worker starts, so
  the result expires when the worker restarts.
* A worker may serve a method with fewer parameters than the caller knows. It then gets only the calls that do not use
  the additional parameters.
* The table holds ``MAX_CONTRACTS`` contracts, and for each at most as many workers as the cluster has.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from rpcnet._util.bounded_dict import BoundedDict
from rpcnet.errors import Status
from rpcnet.events import NodeInfo

MAX_CONTRACTS = 1024
"""How many method contracts a client remembers; the oldest is forgotten first."""
_MAX_SELECTIONS = 64
_MAX_NAMED = 5  # How many workers an explanation lists by name.
ANY_NUMBER = 1 << 32
"""More arguments than any call has."""

Contracted = tuple[tuple[str, str], str]
"""The contract of a method: the names of service and method, and an identifier of the contract, such as its hash."""


class Limit(msgspec.Struct, frozen=True):
    """Which calls under one contract a worker accepts."""

    most_arguments: int
    """The largest number of arguments that it accepts; negative if it accepts no call."""
    version: int | None
    """The version of the service there, as numbered by its author; None if the worker does not serve it."""
    reason: str
    """The incompatibility, described for people."""
    status: Status = Status.UNIMPLEMENTED
    """The status with which the worker rejects such calls: ``INVALID_ARGUMENT`` if it accepts the method at all."""


class _KnownLimits(msgspec.Struct, eq=False):
    """The known limits of workers under one contract."""

    limits: dict[str, tuple[int, Limit]] = msgspec.field(default_factory=dict)
    """By node id: the boot id, and the limit of that process."""
    selections: BoundedDict[tuple[int, int], tuple[tuple[NodeInfo, ...], tuple[NodeInfo, ...]]] = msgspec.field(
        default_factory=lambda: BoundedDict(_MAX_SELECTIONS)
    )
    """Caches the results of ``compatible_nodes``, as ``(id(nodes), n_arguments): (nodes, compatible nodes)``.

    The value includes ``nodes`` to keep that tuple alive, so that its id is not reused.
    """

    def limit_of(self, node: NodeInfo, n_arguments: int) -> Limit | None:
        """Return the limit that rules out a call to a worker; None if there is none, or nothing is known."""
        boot_id, limit = self.limits.get(node.id, (-1, None))
        # The limit ends when the worker restarts, which makes `node.boot_id` greater than the recorded boot id. It can
        # also be smaller, if a connection has reached a new process before gossip has. The limit then still applies.
        if limit is None or node.boot_id > boot_id:
            return None
        return None if n_arguments <= limit.most_arguments else limit


class Compatibility:
    """Remembers which workers do not accept the calls of one client."""

    def __init__(self) -> None:
        self.known: BoundedDict[Contracted, _KnownLimits] = BoundedDict(MAX_CONTRACTS)
        """Limits by contract; empty while every worker accepts every call, which is nearly always."""

    def learn(self, contract: Contracted, node: NodeInfo, boot_id: int, limit: Limit, *, here: Iterable[str]) -> None:
        """Remember the limit of a worker.

        Args:
            contract: the contract of the call.
            node: the worker.
            boot_id: the boot id of the process that reported the limit.
            limit: the calls that it accepts.
            here: the ids of all present nodes; limits of other nodes are forgotten.
        """
        known = self.known.get(contract)
        if known is None:
            known = self.known[contract] = _KnownLimits()
        # Workers of one version have equal limits, which share one object.
        shared_limit = next((earlier for _, earlier in known.limits.values() if earlier == limit), limit)
        known.limits[node.id] = (max(boot_id, node.boot_id), shared_limit)
        present = frozenset(here)
        if len(known.limits) > len(present):
            known.limits = {node_id: entry for node_id, entry in known.limits.items() if node_id in present}
        known.selections.clear()

    def compatible_nodes(
        self, contract: Contracted, n_arguments: int, nodes: tuple[NodeInfo, ...]
    ) -> tuple[NodeInfo, ...]:
        """Return the workers that may handle a call; repeated queries return the same tuple object."""
        known = self.known.get(contract)
        if known is None:
            return nodes
        key = (id(nodes), n_arguments)
        cached = known.selections.get(key)  # a pair: all nodes, and the compatible nodes
        if cached is None or cached[0] is not nodes:
            compatible = tuple([node for node in nodes if known.limit_of(node, n_arguments) is None])
            cached = known.selections[key] = (nodes, nodes if len(compatible) == len(nodes) else compatible)
        return cached[1]

    def limits(self, contract: Contracted, n_arguments: int, nodes: Iterable[NodeInfo]) -> dict[str, Limit]:
        """Return which of these workers do not accept a call, by name, with their limits."""
        known = self.known.get(contract)
        by_name = {} if known is None else {node.name: known.limit_of(node, n_arguments) for node in nodes}
        return {name: limit for name, limit in by_name.items() if limit is not None}


def explain(limits: Mapping[str, Limit]) -> str:
    """Describe which workers serve which version, and why it is incompatible."""
    names: dict[Limit, list[str]] = {}
    for name, limit in limits.items():
        names.setdefault(limit, []).append(name)
    return "; ".join([_describe_limit(named, limit) for limit, named in names.items()])


def _describe_limit(names: list[str], limit: Limit) -> str:
    more = len(names) - _MAX_NAMED
    listed = ", ".join(names[:_MAX_NAMED]) + (f" and {more} more" if more > 0 else "")
    verb = "serves" if len(names) == 1 else "serve"
    version = "no version" if limit.version is None else f"version {limit.version}"
    return f"{listed} {verb} {version}: {limit.reason}"


_JSON_HEAD = 0x42
"""The CBOR head of a two-byte string. In a JSON call from a gateway, such a string precedes the arguments."""


def count_arguments(body: bytes) -> int:
    """Return the number of arguments in an encoded request, which is one CBOR array (RFC 8949, 3)."""
    if body[0] == _JSON_HEAD:
        body = body[3:8]  # Skip that string. The head of the array has at most five bytes.
    # The low five bits are the length of the array, or say that the length follows in 1, 2 or 4 bytes.
    low_bits = body[0] & 0x1F
    length_bytes = {24: 1, 25: 2, 26: 4}.get(low_bits)
    return low_bits if length_bytes is None else int.from_bytes(body[1 : 1 + length_bytes], "big")
