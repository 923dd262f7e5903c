"""The implementation of ``node.keys``: key rotation for the membership datagrams of a whole cluster.

Each node has a *key ring* with up to three keys. It *seals* (encrypts and authenticates) its datagrams with one of
them, the key *in use*, and can *open* datagrams that are sealed with any of them. Rings have versions. When two nodes
*compare* their rings, the node with the older ring takes over the newer ring.

A rotation has three steps, which an operator starts on any one node::

    install(new)    every node can open datagrams with both keys, and still seals with the old key
    use(new)        every node seals with the new key
    remove(old)     no node accepts the old key any more

The rules of this file:

* A step is rejected while a live node has not completed the previous step. So every node can always open what any other
  node seals.
* A step first finds the newest ring on any node, and derives the new ring from that. The new ring is applied on this
  node, and then compared with every other node. Because whole rings are compared, nothing is lost if a message arrives
  late, twice or not at all. ``ClusterKeys._change`` has these stages.
* If two operators make a step simultaneously, one of the two rings wins everywhere. The other operator's node detects
  this, and repeats its step with the winning ring.
* Everything is bounded: the number of nodes that are asked concurrently, the time per node, and the total time. A node
  that could not be asked appears in the report with the reason. It takes over the ring the next time that it exchanges
  state with another node.
* Secrets never enter the RPC layer. Rings are compared on a separate stream of the connection, and RPC only lists ids
  and fingerprints.
"""

from __future__ import annotations

import base64
import binascii
from collections.abc import Callable, Collection, Mapping, Sequence
from random import Random

import attrs
import msgspec
import trio

from rpcnet._core.builtin_contracts import KeyInfo, KeyListing, Keys
from rpcnet._core.keys.key_ring_sync import KeyRingSync
from rpcnet._core.keys.keyring import GossipKey, KeyRing
from rpcnet._net.endpoint import Endpoint
from rpcnet._net.key_exchange import KeyExchange
from rpcnet._util.by_fields import ByFields
from rpcnet._util.checks import is_number
from rpcnet._util.concurrency.threads import check_run
from rpcnet._util.hidden import hides_variables
from rpcnet.errors import Aborted, ConfigError, DeadlineExceeded, FailedPrecondition, RpcNetError, SecurityError
from rpcnet.events import NodeInfo

_AT_ONCE = 32
"""How many nodes are asked concurrently."""
_NODE_TIMEOUT = 5.0
"""Seconds that each node has to answer."""
# The default timeout for all nodes together is the first value, plus the second value for each node.
_TIMEOUT = 30.0
_TIMEOUT_PER_NODE = 0.1
_MAX_PASSES = 3
"""How often all nodes are asked, at most, until they agree on the newest ring before a step."""
_MAX_ATTEMPTS = 5
"""How often a step is made, at most, if the steps of other operators keep replacing it."""
_PAUSE = 0.2
"""Seconds by which the pause between these attempts grows."""
_MAX_NAMED = 5
"""The most nodes that an error message lists by name."""


@attrs.frozen(eq=False, repr=False)
class NodeKeys(ByFields):
    """The keys of one node in a report."""

    keys: tuple[KeyInfo, ...] = ()
    """The node's keys, starting with the key in use; empty if the node could not be asked."""
    changes: int = 0
    """How often the node's ring has changed."""
    error: RpcNetError | None = attrs.field(default=None, eq=False)
    """Why the node could not be asked, or did not get the new ring."""

    @property
    def in_use(self) -> int | None:
        """The id of the key that the node seals with; None if the node could not be asked."""
        return self.keys[0].key_id if self.keys else None

    def has(self, key: KeyInfo) -> bool:
        """Return whether the node has a key, in use or not."""
        return any(installed.fingerprint == key.fingerprint for installed in self.keys)


@attrs.frozen(eq=False, repr=False)
class KeyUse(ByFields):
    """How widely a key is installed and used."""

    key_id: int
    """The id that datagrams use."""
    fingerprint: str
    """16 hexadecimal digits that identify the key."""
    have: int
    """The number of nodes that have the key."""
    use: int
    """The number of nodes that seal with the key."""


@attrs.frozen
class KeyReport:
    """The keys of every live node, as reported by the nodes themselves."""

    nodes: Mapping[str, NodeKeys] = attrs.field(hash=False)
    """The keys of each live node, by name, starting with this node."""

    @property
    def is_complete(self) -> bool:
        """Whether every live node has answered, and all have the same ring."""
        # Two rings are the same if they have the same version, the same key in use, and the same keys in any order.
        rings = {(node.changes, node.keys[:1], frozenset(node.keys)) for node in self.nodes.values()}
        return len(rings) == 1 and all(node.keys and node.error is None for node in self.nodes.values())

    @property
    def keys(self) -> tuple[KeyUse, ...]:
        """Every key on any node, sorted by how many nodes use it, and then by how many nodes have it."""
        seen = {key.fingerprint: key.key_id for node in self.nodes.values() for key in node.keys}
        counted = [self._count(key_id, fingerprint) for fingerprint, key_id in seen.items()]
        return tuple(sorted(counted, key=lambda key: (-key.use, -key.have, key.fingerprint)))

    def _count(self, key_id: int, fingerprint: str) -> KeyUse:
        rings = [[key.fingerprint for key in node.keys] for node in self.nodes.values()]
        have = sum(fingerprint in ring for ring in rings)
        use = sum(ring[:1] == [fingerprint] for ring in rings)  # The first key of a ring is the key in use.
        return KeyUse(key_id, fingerprint, have, use)

    @property
    def errors(self) -> Mapping[str, RpcNetError]:
        """Errors by the name of the node: why the node could not be asked, or did not get the new ring."""
        return {name: node.error for name, node in self.nodes.items() if node.error is not None}


class KeyHost(msgspec.Struct, frozen=True, eq=False):
    """What :class:`ClusterKeys` needs from its node."""

    name: str
    """The node's name."""
    endpoint: Endpoint
    """The node's port, with its connections."""
    nodes: Callable[[], Sequence[NodeInfo]]
    """Returns every node that this node knows."""
    stub: Callable[[NodeInfo], Keys]
    """Returns a stub that lists the keys of a node."""
    rng: Random
    """The random generator for the pauses between attempts."""

    @property
    def exchange(self) -> KeyExchange:
        """The object that has this node's ring, and compares it with the rings of other nodes."""
        return self.endpoint.keys


class ClusterKeys:
    """The keys for membership datagrams, on all nodes of the cluster; ``node.keys``.

    A key is replaced in three steps. Each one is applied on every live node and returns a report::

        report = await node.keys.install(secrets.token_bytes(32))
        report = await node.keys.use(key_id)
        report = await node.keys.remove(old_key_id)

    No connection, call or member is interrupted. A node that could not be reached takes over the ring when it exchanges
    state with any other node, and a new node does so before it sends its own state. Rings are kept in memory: if all
    nodes of a cluster are restarted at once, they have the configured keys again.

    Every node of the cluster may change keys, but clients may not: a ring is only accepted from a peer whose
    certificate proves that it is a node of that name, and which also knows a current or former key of the ring. rpcnet
    cannot revoke a certificate. To exclude a node permanently, replace the certificate authority, restart the other
    nodes so that its open connections end, and then replace the key.

    Args:
        host: returns the node's parts. It is only called on first use, when the node runs.
    """

    def __init__(self, host: Callable[[], KeyHost]) -> None:
        self._make_host = host
        self._cached_host: KeyHost | None = None
        self._changing = trio.Lock()
        """Held during a step, so that this node makes one step at a time."""

    @property
    def _host(self) -> KeyHost:
        if self._cached_host is None:
            self._cached_host = self._make_host()
        return self._cached_host

    async def list(self, *, timeout: float | None = None) -> KeyReport:  # noqa: ASYNC109 - late ones are in the report
        """Ask every live node for its keys. A checkpoint.

        Args:
            timeout: seconds for all nodes together; by default 30, plus a tenth for each node. Nodes that have not
                answered by then are in the report with an error.

        Raises:
            ConfigError: the timeout is not a number above 0.
            RuntimeError: the node does not run.
        """
        seconds = self._timeout(timeout)
        return await self._ask_all(trio.current_time() + seconds, compares_rings=False)

    async def install(
        self,
        secret: bytes | str,
        *,
        timeout: float | None = None,  # noqa: ASYNC109 - late ones are in the report
    ) -> KeyReport:
        """Install another key on every node, for opening datagrams. A checkpoint; cancelling may leave it incomplete.

        If another key has the same id, the nodes use a key that is derived from the secret. The report shows its id.

        Args:
            secret: 32 random bytes, or the same in base64, as printed by ``openssl rand -base64 32``.
            timeout: seconds for all nodes together; by default 30, plus a tenth for each node. Nodes that have not
                answered by then are in the report with an error.

        Raises:
            SecurityError: the secret is invalid, or there are three keys already.
            Aborted: other nodes keep changing keys at the same time.
            ConfigError: the timeout is not a number above 0.
            RuntimeError: the node does not run.
        """
        try:
            key = _key_of(secret)
        finally:
            del secret  # It must not appear among the variables of a stack trace.
        return await self._change(lambda ring: ring.install(key), None, timeout)

    async def use(self, key_id: int, *, force: bool = False, timeout: float | None = None) -> KeyReport:  # noqa: ASYNC109
        """Make every node seal with an installed key. A checkpoint; cancelling may leave it incomplete.

        Args:
            key_id: the id of the key.
            force: whether to continue even if live nodes do not have the key, or do not answer; these nodes cannot open
                datagrams until they have taken over the ring.
            timeout: seconds for all nodes together; by default 30, plus a tenth for each node. Nodes that have not
                answered by then are in the report with an error.

        Raises:
            SecurityError: there is no such key.
            FailedPrecondition: not all live nodes have the key; the message names the nodes without it.
            Aborted: other nodes keep changing keys at the same time.
            ConfigError: the timeout is not a number above 0.
            RuntimeError: the node does not run.
        """

        def check(before: KeyReport) -> None:
            key = self._key(key_id)  # `has` compares fingerprints, so the id alone is not enough.
            lacking = [name for name, node in before.nodes.items() if key is None or not node.has(key)]
            if lacking and not force:
                raise FailedPrecondition(
                    f"the key with the id {key_id} is not used: {_listed(lacking)} did not report that they have it; "
                    "install it again, or use force=True"
                )

        return await self._change(lambda ring: ring.use(key_id), check, timeout)

    async def remove(self, key_id: int, *, force: bool = False, timeout: float | None = None) -> KeyReport:  # noqa: ASYNC109
        """Remove a key from every node, which then rejects datagrams sealed with it. A checkpoint.

        Cancelling may leave it incomplete.

        Args:
            key_id: the id of the key; an unknown id is ignored.
            force: whether to continue even if live nodes still seal with the key, or do not answer; their datagrams
                are rejected until they have taken over the ring.
            timeout: seconds for all nodes together; by default 30, plus a tenth for each node. Nodes that have not
                answered by then are in the report with an error.

        Raises:
            SecurityError: the key is in use.
            FailedPrecondition: not all live nodes use another key; the message names the nodes that do not.
            Aborted: other nodes keep changing keys at the same time.
            ConfigError: the timeout is not a number above 0.
            RuntimeError: the node does not run.
        """

        def check(before: KeyReport) -> None:
            # Every node must seal with the same key as this node. That is not the key to be removed: `_change` has
            # already called `ring.remove`, which rejects the key in use.
            in_use = self._host.exchange.ring_sync.listing().keys[0]
            behind = [name for name, node in before.nodes.items() if node.keys[:1] != (in_use,)]
            if behind and not force:
                raise FailedPrecondition(
                    f"the key with the id {key_id} is not removed: {_listed(behind)} did not report that they use "
                    f"another one; use {in_use.key_id} again, or use force=True"
                )

        return await self._change(lambda ring: ring.remove(key_id), check, timeout)

    # --- changing

    async def _change(
        self,
        step: Callable[[KeyRing], KeyRing],
        check: Callable[[KeyReport], None] | None,
        timeout: float | None,  # noqa: ASYNC109 - late ones are in the report
    ) -> KeyReport:
        """Apply a step of a rotation on all nodes, and repeat it if another operator's change has replaced it.

        Args:
            step: returns the changed ring. It returns the same object if the ring already has the change.
            check: gets the keys of all nodes before the step, and raises an error if the step is not safe.
            timeout: seconds for everything.
        """
        host = self._host
        seconds = self._timeout(timeout)
        ring_sync = host.exchange.ring_sync
        async with self._changing:
            deadline = trio.current_time() + seconds
            for attempt in range(_MAX_ATTEMPTS):
                # Agree on the newest ring. This may use half of the remaining time.
                now = trio.current_time()
                before = await self._settle(now + (deadline - now) / 2)
                # Make the step here, and spread the new ring. `step` only computes that ring, and raises if the key is
                # wrong. Nothing changes until `check` has passed too.
                ring = step(ring_sync.ring)
                if check is not None:
                    check(before)
                ring_sync.change(ring)
                report = await self._ask_all(deadline, compares_rings=True, last=before.errors)
                # The comparisons may have replaced this node's ring with the ring of another operator. To find out
                # whether the change is still there, compute the step again: it then returns the same object.
                has_survived = step(ring_sync.ring) is ring_sync.ring
                if has_survived:
                    return report
                # The pause is random, so that the two operators do not collide again.
                await trio.sleep(_PAUSE * (attempt + host.rng.random()))
        raise Aborted(f"other nodes keep changing the keys; gave up after {_MAX_ATTEMPTS} attempts")

    async def _settle(self, deadline: float) -> KeyReport:
        """Give all nodes the newest ring that any of them has, and return their keys after that."""
        ring_sync = self._host.exchange.ring_sync
        for _ in range(_MAX_PASSES):
            version = ring_sync.version
            report = await self._ask_all(deadline, compares_rings=True)
            # If this node has learnt a newer ring, the nodes that it asked before that still lack it.
            if ring_sync.version == version:
                break
        return report

    def _key(self, key_id: int) -> KeyInfo | None:
        """Return a key of this node's ring by its id; None if there is no such key."""
        return next((key for key in self._host.exchange.ring_sync.listing().keys if key.key_id == key_id), None)

    # --- asking

    def _timeout(self, timeout: object) -> float:
        """Check the argument ``timeout``, and return it or its default. Also check that the caller is in Trio."""
        check_run(self._host.endpoint.pump.thread)
        if timeout is None:
            return _TIMEOUT + _TIMEOUT_PER_NODE * len(self._host.nodes())
        if not is_number(timeout) or not timeout > 0:
            raise ConfigError(f"timeout = {timeout!r}: must be a number above 0")
        return timeout

    async def _ask_all(self, deadline: float, *, compares_rings: bool, last: Collection[str] = ()) -> KeyReport:
        """Ask every live node for its keys, including nodes that join in the meantime.

        Args:
            deadline: when to stop waiting for answers.
            compares_rings: whether to compare rings with each node first, so that both end up with the newer ring.
            last: the nodes to ask after all others, because they did not answer recently.
        """
        host = self._host
        host.exchange.look()  # Reload the key file, if it has changed.
        answers: dict[str, NodeKeys] = {}
        no_answer = NodeKeys(error=DeadlineExceeded("the node did not answer in time"))
        with trio.move_on_at(deadline):
            while unasked := [node for node in host.nodes() if self._is_to_be_asked(node, answers)]:
                # Each node keeps this placeholder unless it answers before the deadline. The placeholder also marks the
                # node as asked, so the loop only repeats for nodes that have joined meanwhile.
                answers.update((node.name, no_answer) for node in unasked)
                unasked.sort(key=lambda node: node.name in last)
                await self._ask_each(unasked, answers, compares_rings=compares_rings)
        await trio.lowlevel.checkpoint()
        return KeyReport({host.name: _node_keys(host.exchange.ring_sync.listing()), **answers})

    def _is_to_be_asked(self, node: NodeInfo, asked: Collection[str]) -> bool:
        """Return whether a node is another live or suspected member, and is not among the names in ``asked``."""
        return node.is_usable and node.name != self._host.name and node.name not in asked

    async def _ask_each(self, nodes: Sequence[NodeInfo], answers: dict[str, NodeKeys], *, compares_rings: bool) -> None:
        """Ask some nodes, at most ``_AT_ONCE`` concurrently, and store their keys in ``answers``."""
        waiting = iter(nodes)  # All tasks take their nodes from this one iterator.

        async def ask_some() -> None:
            for node in waiting:
                answers[node.name] = await self._ask(node, compares_rings=compares_rings)

        async with trio.open_nursery() as nursery:
            for _ in range(min(_AT_ONCE, len(nodes))):
                nursery.start_soon(ask_some)

    async def _ask(self, node: NodeInfo, *, compares_rings: bool) -> NodeKeys:
        """Return the keys of one node. An error is part of the result, and is not raised."""
        host = self._host
        error = None
        try:
            with trio.fail_after(_NODE_TIMEOUT):
                if compares_rings:
                    try:
                        await host.exchange.compare(await host.endpoint.connect(node.address, node.name))
                    except SecurityError as rejection:
                        error = rejection  # The ring was not accepted, but the node can still list its keys.
                return _node_keys(await host.stub(node).list(), error)
        except RpcNetError as failure:
            return NodeKeys(error=failure)
        except trio.TooSlowError:
            return NodeKeys(error=DeadlineExceeded(f"no answer within {_NODE_TIMEOUT} s"))


def _node_keys(listing: KeyListing, error: RpcNetError | None = None) -> NodeKeys:
    return NodeKeys(tuple(listing.keys), listing.changes, error)


@hides_variables
def _key_of(secret: bytes | str) -> GossipKey:
    """Return the key for a secret, which may be in base64. The decorator keeps the secret out of error reports."""
    if isinstance(secret, str):
        try:
            secret = base64.b64decode(secret.strip(), validate=True)
        except binascii.Error, ValueError:
            secret = b""  # `GossipKey.of` rejects this, with a message that does not show the secret.
    if not isinstance(secret, bytes):
        raise SecurityError(f"a key must be bytes, or text in base64, not {type(secret).__name__}")
    return GossipKey.of(secret)


def _listed(names: Sequence[str]) -> str:
    more = f" and {len(names) - _MAX_NAMED} more" if len(names) > _MAX_NAMED else ""
    return ", ".join(names[:_MAX_NAMED]) + more


class KeysService(Keys):
    """The implementation of ``rpcnet.Keys``, which lists the keys of one node.

    Args:
        ring_sync: returns the owner of the node's key ring.
    """

    def __init__(self, ring_sync: Callable[[], KeyRingSync]) -> None:
        self._ring_sync = ring_sync

    async def list(self) -> KeyListing:
        return self._ring_sync().listing()
