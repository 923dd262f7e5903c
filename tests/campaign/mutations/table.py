"""The deliberate bugs, as data.

The rules of this file:

* A mutation replaces a text that occurs exactly once in its file. If that text changes, the mutation has to be updated;
  a test checks that all texts are found.
* Each is a realistic bug that one workload must detect within a limited number of seeds, or one of ``SUITES``.
"""

from __future__ import annotations

from pathlib import Path

import attrs

from campaign.plans import Size

__all__ = ["MUTATIONS", "SUITES", "Mutation", "NotFound", "apply"]

SUITES = {
    "slots": ("tests/core/scheduling", "tests/sim/scheduling/test_job_farms.py"),
    "ejection": (
        "tests/core/balancing/test_ejections.py",
        "tests/core/balancing/test_breaker.py",
        "tests/sim/balancing/test_broken_nodes.py",
    ),
    "uploads": ("tests/sim/balancing/test_random_clusters.py",),
    "places": ("tests/core/balancing/test_places.py",),
    "farms": ("tests/e2e/test_no_worse_than_release.py",),
    "sharing": ("tests/sim/security/test_shared_references.py", "tests/sim/calls/test_shared_arguments.py"),
    "tallies": ("tests/core/partition/test_confirmations.py",),
    "quic": ("tests/net/quic/test_quic.py",),
}
"""The workloads that consist of tests."""


class NotFound(Exception):
    """The text of a mutation does not occur exactly once in its file."""


@attrs.frozen(kw_only=True)
class Mutation:
    """One deliberate bug."""

    name: str
    """Its name."""
    file: str
    """The path of the file, relative to the root of the project."""
    text: str
    """The text to replace."""
    replacement: str
    """The new text."""
    why: str
    """The effect of the bug."""
    workload: str
    """The workload that must detect it."""
    size: Size = "short"
    """The size of the runs."""
    seeds: int = 30
    """The maximum number of seeds."""


def apply(mutation: Mutation, root: Path) -> None:
    """Insert a bug into a copy of the project.

    Raises:
        NotFound: the text does not occur once.
    """
    path = root / mutation.file
    source = path.read_text()
    count = source.count(mutation.text)
    if count != 1:
        raise NotFound(f"{mutation.name}: its text occurs {count} times in {mutation.file}")
    path.write_text(source.replace(mutation.text, mutation.replacement))


MUTATIONS: tuple[Mutation, ...] = (
    Mutation(
        name="no refutation",
        file="rpcnet/_core/membership/own_record.py",
        text="            self._set(attrs.evolve(local, incarnation=claimed.incarnation + 1), now)",
        replacement="            pass",
        why="a suspected node does not refute the suspicion",
        workload="membership",
    ),
    Mutation(
        name="retry of a non-idempotent call",
        file="rpcnet/_core/balancing/resilience.py",
        text="        return error.never_ran or idempotent\n",
        replacement="        return True\n",
        why="a call that may have run is repeated",
        workload="calls",
    ),
    Mutation(
        name="lost cancel frame",
        file="rpcnet/_net/rpc/client_session.py",
        text="            self.write(waiter.lane, encode_frame(FrameKind.CANCEL, waiter.call_id, reason))",
        replacement="            pass",
        why="a server does not learn that the caller has given up",
        workload="calls",
    ),
    Mutation(
        name="off by one in the transmit limit",
        file="rpcnet/_core/membership/gossip.py",
        text="        limit = self.transmit_limit(n_members)\n",
        replacement="        limit = self.transmit_limit(n_members) + 1\n",
        why="every update is sent once more than the limit allows",
        workload="membership",
    ),
    Mutation(
        name="dropped tail of a stream",
        file="rpcnet/_net/rpc/call_stream.py",
        text='        """End a client\'s call with its result."""\n',
        replacement='        """End a client\'s call with its result."""\n        self._window.pop()\n',
        why="an unread value is lost when the end of the stream arrives",
        workload="streams",
    ),
    Mutation(
        name="cut of a stream read as its end",
        file="rpcnet/_net/rpc/call_stream.py",
        text="        self.stop_sending()\n        self.end(error)",
        replacement="        self.stop_sending()\n        self.end()",
        why="a lost connection looks like the end of the stream",
        workload="streams",
    ),
    Mutation(
        name="replay accepted",
        file="rpcnet/_net/security/sealing.py",
        text="        return behind >= 0 and (behind >= _WINDOW or bool(self.seen >> behind & 1))",
        replacement="        return behind >= _WINDOW",
        why="a recorded datagram is accepted again",
        workload="outsiders",
    ),
    Mutation(
        name="certificate not verified",
        file="rpcnet/_net/security/identity.py",
        text="    certificate.verify_directly_issued_by(authority)",
        replacement="    certificate.public_key()",
        why="any certificate for this cluster is accepted",
        workload="outsiders",
    ),
    Mutation(
        name="drain that refuses too late",
        file="rpcnet/_tasks/rpc_server.py",
        text='raise Unavailable("the node is draining")',
        replacement="return",
        why="a draining node still serves new calls",
        workload="calls",
    ),
    Mutation(
        name="verdict on the first accusation",
        file="rpcnet/_core/detector/suspicion.py",
        text="        min_timeout=pause + spread,",
        replacement="        min_timeout=0.1,",
        why="a suspected node has no time for a refutation",
        workload="membership",
    ),
    Mutation(
        name="call not counted as ended",
        file="rpcnet/_handlers/active_calls.py",
        text="        call.session.forget(call)\n        self._queue.end(call, Status.CANCELLED)",
        replacement="        call.session.forget(call)",
        why="a node counts ended calls as running, so that its drain does not end",
        workload="calls",
    ),
    Mutation(
        name="connections of the dead not cut",
        file="rpcnet/_tasks/rpc_server.py",
        text='                self._endpoint.cut(node.name, node.boot_id, f"{node.name} was declared failed")',
        replacement="                pass",
        why="calls on a node that has failed wait for the idle timeout",
        workload="membership",
    ),
    Mutation(
        name="goodbye not repeated",
        file="rpcnet/_net/quic/closed_connections.py",
        text="        close_packets = self._by_id.get(connection_id)",
        replacement="        close_packets = None",
        why="a peer that missed the end of a connection keeps waiting for answers on it",
        workload="quic",
    ),
    Mutation(
        name="entry dropped before its transfer",
        file="examples/p2p_cache/cache/moving.py",
        text="            if node_ids and having.keys() >= set(node_ids):\n",
        replacement="            if node_ids:\n",
        why="a value is lost if a node that should have it does not answer",
        workload="cache",
    ),
    Mutation(
        name="lifetime restarts with each transfer",
        file="examples/p2p_cache/cache/store.py",
        text="        seconds_left = None if stored.ends_at == math.inf else stored.ends_at - now",
        replacement="        seconds_left = None",
        why="a value that was transferred never expires",
        workload="cache",
    ),
    Mutation(
        name="concurrent changes of one key",
        file="examples/p2p_cache/cache/writing.py",
        text="        async with self._locks.hold(change.key for change in changes):\n",
        replacement="        async with self._locks.hold(()):\n",
        why="of two concurrent conditional writes, one is lost",
        workload="cache",
    ),
    Mutation(
        name="events in the order of arrival",
        file="rpcnet/_core/broadcast/event_order.py",
        text="        self._hold(sender, number, event, now)\n        delivered += self._in_turn(sender)",
        replacement="        self._heard[sender] = Heard(boot_id, number)\n        delivered += [event]",
        why="events of one sender are reordered and repeated",
        workload="messages",
    ),
    Mutation(
        name="voters never expire",
        file="rpcnet/_core/partition/generations.py",
        text="            live = live[1:]\n",
        replacement="            break\n",
        why="hosts that were replaced long ago cost the quorum",
        workload="quorum",
    ),
    Mutation(
        name="newcomers get no vote",
        file="rpcnet/_core/partition/renewal.py",
        text="voters.generations.followed_by(boots, now)",
        replacement="voters.generations",
        why="old and new nodes count different voters",
        workload="quorum",
    ),
    Mutation(
        name="halted nodes are not followed",
        file="rpcnet/_core/partition/partition.py",
        text="return self._config.strategy is not None and not isinstance(self._config.strategy, StaticQuorum)",
        replacement="return False",
        why="a node that starts on a halted side makes it writable",
        workload="quorum",
    ),
    Mutation(
        name="voters are never adopted",
        file="rpcnet/_core/partition/renewal.py",
        text="        if vouches:\n",
        replacement="        if False:\n",
        why="nodes stay halted next to writable ones",
        workload="quorum",
    ),
    Mutation(
        name="tallies confirm unknown voters",
        file="rpcnet/_core/partition/confirmations.py",
        text="tally.unit, limits[age]))",
        replacement="tally.unit, math.inf))",
        why="a node that changes sides brings along a quorum for the voters of a minority",
        workload="tallies",
    ),
    Mutation(
        name="tallies do not age on their way",
        file="rpcnet/_core/partition/confirmations.py",
        text="self._merge(standing.tally, standing.asked_at)",
        replacement="self._merge(standing.tally, now)",
        why="answers from before a cut confirm a generation from after it",
        workload="tallies",
    ),
    Mutation(
        name="slot given twice",
        file="rpcnet/_core/scheduling/slots.py",
        text="if capacity.spare(method, self._starting, self._held, is_bound=True) > 0:",
        replacement="if capacity.allowed > len(self.held):",
        why="a new call takes the slot of a held one that is about to start",
        workload="slots",
    ),
    Mutation(
        name="slot of a cancelled call lost",
        file="rpcnet/_handlers/jobs/slot_keeper.py",
        text="                handler.slots.scheduler.on_started(call.number)",
        replacement="                pass",
        why="a call that ends between getting a slot and starting keeps it forever",
        workload="slots",
    ),
    Mutation(
        name="offers never expire",
        file="rpcnet/_core/scheduling/slots.py",
        text="            elif overdue >= 0:",
        replacement="            elif False:",
        why="a paused caller holds slots",
        workload="slots",
    ),
    Mutation(
        name="callers do not take turns",
        file="rpcnet/_core/scheduling/slots.py",
        text="        del self._rotation[waiter]\n",
        replacement="        if len(waiter.offers) >= waiter.demand.wanted:\n            del self._rotation[waiter]\n",
        why="one caller's batch starves the others",
        workload="slots",
    ),
    Mutation(
        name="unused offer not declined",
        file="rpcnet/_core/scheduling/job.py",
        text="before.tell(declined=1)",
        replacement="pass",
        why="a slot stays idle after the call that it was offered to is cancelled",
        workload="slots",
    ),
    Mutation(
        name="returned call stays held",
        file="rpcnet/_core/scheduling/slots.py",
        text="self.durations[self.release(call).method].restart_mean()",
        replacement="self.durations[self.held[call].method].restart_mean()",
        why="a prefetched call runs on two nodes",
        workload="slots",
    ),
    Mutation(
        name="tentative call starts unasked",
        file="rpcnet/_core/scheduling/slots.py",
        text="            if held.consent is _Consent.GIVEN:",
        replacement="            if True:",
        why="a job that its caller takes for never run is repeated after a crash",
        workload="slots",
    ),
    Mutation(
        name="confirmed call counts as never run",
        file="rpcnet/_net/rpc/client_session.py",
        text="            waiter.is_tentative = False\n",
        replacement="",
        why="a job that is not idempotent is repeated after its node has died",
        workload="uploads",
    ),
    Mutation(
        name="backlog reported to every node",
        file="rpcnet/_core/scheduling/backlog.py",
        text=" if backlog.reports_to is self])",
        replacement="])",
        why="an autoscaler counts a waiting call once for each node",
        workload="slots",
    ),
    Mutation(
        name="last node ejected",
        file="rpcnet/_core/balancing/ejections.py",
        text="if node.id not in skipped]) or nodes",
        replacement="if node.id not in skipped])",
        why="calls find no worker when all are ejected",
        workload="ejection",
    ),
    Mutation(
        name="ejection outlives a restart",
        file="rpcnet/_core/balancing/ejections.py",
        text="if (node_id, boot_id) in here",
        replacement="if node_id in dict(here)",
        why="a repaired process is avoided",
        workload="ejection",
    ),
    Mutation(
        name="unlimited trials",
        file="rpcnet/_core/balancing/ejections.py",
        text="                ejection.trials -= 1\n",
        replacement="",
        why="a node that still hangs gets its full share after each pause",
        workload="ejection",
    ),
    Mutation(
        name="old success restores a node",
        file="rpcnet/_core/balancing/outliers.py",
        text="            if begun < ejection.since:\n                return\n",
        replacement="",
        why="a call that began before the node broke ends its ejection",
        workload="ejection",
    ),
    Mutation(
        name="bad key ejects its owners",
        file="rpcnet/_core/balancing/outliers.py",
        text="            self._failed_keys.renew(key, now)\n",
        replacement="",
        why="one key that always fails ejects one node after another",
        workload="ejection",
    ),
    Mutation(
        name="silent node never restored",
        file="rpcnet/_clients/silence.py",
        text="                self._restore(wait)\n",
        replacement="",
        why="a node gets no more calls after one stall",
        workload="ejection",
    ),
    Mutation(
        name="large upload counted as late",
        file="rpcnet/_clients/watch.py",
        text="if len(attempt.body) < _LARGE_BYTES and not",
        replacement="if not",
        why="a large argument is sent twice, and its healthy node is accused",
        workload="ejection",
    ),
    Mutation(
        name="second attempt without a policy",
        file="rpcnet/_clients/hedging.py",
        text="None if hedge is None else Hedging(hedge)",
        replacement="Hedging(hedge or HedgePolicy(delay=3600))",
        why="a slow write lands after the next one",
        workload="ejection",
    ),
    Mutation(
        name="keys leave at once",
        file="rpcnet/_core/balancing/ejections.py",
        text="breaks: Tie = Tie.NONE",
        replacement="breaks: Tie = Tie.STRICT_KEY",
        why="a short pause sends a session to a node without its state",
        workload="ejection",
    ),
    Mutation(
        name="retry on a failing place",
        file="rpcnet/_core/balancing/retry_choice.py",
        text="not place.hangs, place.may_have_worked_at, merit",
        replacement="not place.hangs, 0.0, 0",
        why="broken machines use up the attempts of good jobs",
        workload="places",
    ),
    Mutation(
        name="pause never grows",
        file="rpcnet/_core/balancing/places.py",
        text="2 * run.pause if run.pause else first",
        replacement="first",
        why="a broken machine fails most jobs that are not idempotent",
        workload="places",
    ),
    Mutation(
        name="blame without proof",
        file="rpcnet/_core/balancing/places.py",
        text="place.hangs or not run.lacks_cross_check",
        replacement="True",
        why="corrupt inputs idle healthy machines",
        workload="places",
    ),
    Mutation(
        name="a slot is never offered",
        file="rpcnet/_core/scheduling/slots.py",
        text="            spare = capacity.spare(method, *self._promised)\n",
        replacement="            spare = capacity.spare(method, *self._promised) - (capacity.slots > 1)\n",
        why="each node runs one job fewer than it could",
        workload="farms",
    ),
    Mutation(
        name="no prefetching",
        file="rpcnet/_core/scheduling/slots.py",
        text="work = capacity.slots_of(method) * horizon",
        replacement="work = 0",
        why="a slot is idle for a round trip after each short job",
        workload="farms",
    ),
    Mutation(
        name="proof pauses no node",
        file="rpcnet/_core/balancing/places.py",
        text="if failure.place != key:",
        replacement="if False:",
        why="a broken node takes an attempt from most jobs",
        workload="farms",
    ),
    Mutation(
        name="two attempts",
        file="rpcnet/_core/balancing/resilience.py",
        text="default=_DEFAULT_ATTEMPTS,",
        replacement="default=2,",
        why="a job with two passing errors is lost",
        workload="farms",
    ),
    Mutation(
        name="the first caller keeps its turn",
        file="rpcnet/_core/scheduling/slots.py",
        text="        for waiter in self._rotation:\n",
        replacement="        for waiter in sorted(self._rotation, key=lambda each: each.since):\n",
        why="a short batch waits for the end of a long one",
        workload="farms",
    ),
    Mutation(
        name="no upload overlaps a job",
        file="rpcnet/_core/scheduling/slots.py",
        text="if not is_worth_hiding(upload, cost, now - self._ended_at):",
        replacement="if True:",
        why="a slot is idle while the argument of its next job travels",
        workload="farms",
    ),
    Mutation(
        name="a small window",
        file="rpcnet/_clients/scatter/window.py",
        text="MAX_WINDOW = 65_536",
        replacement="MAX_WINDOW = 128",
        why="a scatter cannot fill a large farm",
        workload="farms",
    ),
    Mutation(
        name="shared argument outlives its caller",
        file="rpcnet/_net/rpc/shared_arguments.py",
        text="current_time() >= self._expires_at:\n            self.clear()",
        replacement="current_time() >= self._expires_at:\n            self._expires_at += LEASE",
        why="a node keeps the data of a dead caller",
        workload="sharing",
    ),
    Mutation(
        name="shared arguments without a limit",
        file="rpcnet/_net/rpc/shared_arguments.py",
        text="while excess > 0 or len",
        replacement="while len",
        why="a caller fills the memory of a node",
        workload="sharing",
    ),
)
"""Every deliberate bug."""
