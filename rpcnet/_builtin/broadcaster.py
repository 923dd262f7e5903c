"""The implementation of ``Node.publish``, ``Node.query`` and ``Node.respond``.

An *event* is a small message to all nodes. A *query* is an event to which the nodes respond. A node first *confirms*
that it has received a query, and its application may then send an answer.

The node's membership task does the real work, because events and queries travel by gossip. This file checks the
arguments, and sends a command to that task. The task replies when it has processed the command, or for a query, when
the query ends.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping

import attrs
import trio

from rpcnet._core.broadcast.user_messages import check_answer, check_event, check_where
from rpcnet._core.signals import Ask, Publish, QueryCancelled, QueryOutcome, Respond
from rpcnet._tasks.bus import Bus
from rpcnet._tasks.channels.snapshots import nodes_of
from rpcnet._util.checks import is_number
from rpcnet.config import GossipConfig
from rpcnet.errors import ConfigError
from rpcnet.events import QueryReceived
from rpcnet.selectors import Selector

_GRACE = 0.5
"""Seconds after its deadline at which a query is given up if membership has not replied.

That happens if the query was still waiting for room in gossip, and so was never sent.
"""


@attrs.frozen(eq=False)
class QueryAnswers(Mapping[str, bytes]):
    """The answers to a query: a mapping from the name of each node that answered to its answer.

    Answers can also be looked up by node id. Iteration yields the names, in the order in which the answers arrived.
    """

    _answers: Mapping[str, bytes]
    """The answers, by the name of the node."""
    _names: Mapping[str, str]
    """The names of the nodes, by their ids."""
    silent: tuple[str, ...]
    """The names of the nodes that confirmed the query and have not answered."""
    unreached: tuple[str, ...]
    """The names of the nodes that should have answered, but did not even confirm the query."""

    def __getitem__(self, name_or_id: str) -> bytes:
        """Return the answer of a node, by its name or id."""
        return self._answers[self._names.get(name_or_id, name_or_id)]

    def __iter__(self) -> Iterator[str]:
        """Iterate over the names of the nodes that answered."""
        return iter(self._answers)

    def __len__(self) -> int:
        """Return how many nodes answered."""
        return len(self._answers)

    @property
    def received(self) -> tuple[str, ...]:
        """The names of all nodes that received the query, whether they answered or not."""
        return (*self._answers, *self.silent)

    def __repr__(self) -> str:
        """Return the answers, and the names of the other nodes."""
        return f"QueryAnswers({dict(self._answers)}, silent={self.silent}, unreached={self.unreached})"


class Broadcaster:
    """Sends the commands of one node's application to membership.

    Args:
        bus: connects the node's tasks. It carries the commands, and has the latest list of members.
        config: limits for events and queries.
    """

    def __init__(self, bus: Bus, config: GossipConfig) -> None:
        self._bus = bus
        self._config = config
        self._numbers = itertools.count(1)
        """Numbers the queries, so that a cancellation can name its query."""

    async def publish(self, name: str, payload: bytes) -> None:
        """Publish an event; see ``Node.publish``."""
        check_event(name, payload, self._config.max_event_bytes)
        await self._bus.broadcasts.request(Publish(name, payload, at=trio.current_time()))

    async def query(
        self,
        name: str,
        payload: bytes,
        where: str | Selector,
        timeout: float | None,  # noqa: ASYNC109 - it is sent with the query
    ) -> QueryAnswers:
        """Query all matching nodes; see ``Node.query``."""
        check_event(name, payload, self._config.max_event_bytes)
        # A regular expression in the selector is not sent. It is replaced with the tag values that it matches on the
        # known nodes.
        selector = Selector.parse(where).spelled_out(node.tags for node in nodes_of(self._bus) if node.is_usable)
        check_where(selector)
        now = trio.current_time()
        deadline = now + self._timeout(timeout)
        number = next(self._numbers)
        outcome = None
        try:
            with trio.move_on_at(deadline + _GRACE):
                command = Ask(number, name, payload, str(selector), deadline, at=now)
                outcome = await self._bus.broadcasts.request(command)
        finally:
            if outcome is None:  # The caller was cancelled or has given up, so membership can forget the query.
                self._bus.publish(QueryCancelled(number, at=trio.current_time()))
        return self._answers(outcome, selector)

    def _timeout(self, timeout: object) -> float:
        """Check the timeout of a query. The default grows with the logarithm of the cluster's size, as gossip does."""
        longest = self._config.max_query_timeout
        if timeout is None:
            n_members = sum(node.is_usable for node in nodes_of(self._bus))
            factor = self._config.query_timeout_factor * self._config.gossip_interval
            return min(factor * math.ceil(math.log10(max(n_members, 1) + 1)), longest)
        if not is_number(timeout) or not 0 < timeout <= longest:
            raise ConfigError(
                f"timeout = {timeout!r}: must be a number above 0 and at most max_query_timeout = {longest}"
            )
        return timeout

    def _answers(self, outcome: QueryOutcome | None, selector: Selector) -> QueryAnswers:
        """Translate the outcome of a query, which has node ids, into the public result, which has names."""
        nodes = nodes_of(self._bus)
        if outcome is None:  # The query was never sent, so it has reached none of the matching nodes.
            unasked = tuple(node.name for node in nodes if node.is_usable and selector.matches(node.tags))
            return QueryAnswers({}, {}, (), unasked)
        names = {node.id: node.name for node in nodes}
        # A node that is no longer known appears under its id.
        answers = {names.get(node_id, node_id): answer for node_id, answer in outcome.answers.items()}
        reached = dict.fromkeys(outcome.receipts)
        silent = tuple(names.get(node_id, node_id) for node_id in reached if node_id not in outcome.answers)
        unreached = tuple(names.get(node_id, node_id) for node_id in outcome.expected if node_id not in reached)
        return QueryAnswers(answers, names, silent, unreached)

    async def respond(self, query: QueryReceived, payload: bytes) -> None:
        """Answer a query; see ``Node.respond``."""
        if not isinstance(query, QueryReceived):
            raise ConfigError(f"query = {query!r:.60}: must be a QueryReceived event of this node")
        check_answer(payload, self._config.max_answer_bytes)
        await self._bus.changes.request(Respond(query, payload, at=trio.current_time()))
