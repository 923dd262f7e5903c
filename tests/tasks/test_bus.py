"""The bus: senders never wait, and slow readers end up with the current state."""

from __future__ import annotations

from collections.abc import Callable

import attrs
import pytest
import trio
import trio.testing
from hypothesis import given, settings
from hypothesis import strategies as st

from rpcnet._core.signals import Accused, IsolationEnded, PeerHeard, ProbeDue, QueryCancelled, SeedsResolved, Verdict
from rpcnet._tasks.bus import Bus, Mailbox
from rpcnet._tasks.channels.subscriptions import EventStream, SubscriptionHub
from rpcnet.events import (
    ClusterEvent,
    EventsDropped,
    NodeEvent,
    NodeFailed,
    NodeInfo,
    NodeJoined,
    NodeLeft,
    NodeReaped,
    NodeRecovered,
    NodeState,
    NodeUpdated,
    SelfIsolated,
)

pytestmark = pytest.mark.quick

NODES = [f"{number:032x}" for number in range(6)]


def info(node_id: str, incarnation: int = 0, state: NodeState = NodeState.ALIVE) -> NodeInfo:
    return NodeInfo(node_id, node_id[-2:], "10.0.0.1:7946", 1, incarnation, state)


def event_of(node_id: str, incarnation: int, kind: type[NodeEvent]) -> NodeEvent:
    node = info(node_id, incarnation)
    if kind is NodeUpdated:
        return NodeUpdated(node, previous=node, at=0.0)
    if kind is NodeFailed:
        return NodeFailed(node, reason="silence", at=0.0)
    return kind(node, at=0.0)


def drain(mailbox: Mailbox) -> list[ClusterEvent]:
    """Take everything that waits; never waits."""
    taken: list[ClusterEvent] = []

    async def take() -> None:
        with trio.CancelScope() as scope:
            while True:
                if not mailbox.statistics().waiting and not mailbox._missed:
                    scope.cancel()
                taken.append(await mailbox.get())

    trio.run(take)
    return taken


# --- one mailbox


@given(
    st.integers(1, 4),
    st.lists(
        st.tuples(
            st.sampled_from(NODES), st.sampled_from([NodeJoined, NodeUpdated, NodeFailed, NodeLeft]), st.integers(0, 2)
        ),
        max_size=40,
    ),
)
@settings(deadline=None)
def test_under_any_interleaving_a_reader_ends_with_the_last_event_of_each_node(
    size: int, steps: list[tuple[str, type[NodeEvent], int]]
) -> None:
    async def scenario() -> None:
        mailbox = Mailbox(size, (NodeEvent,))
        put: dict[str, NodeEvent] = {}
        got: dict[str, NodeEvent] = {}
        delivered = dropped = 0

        async def take() -> None:
            nonlocal delivered, dropped
            event = await mailbox.get()
            if isinstance(event, EventsDropped):
                dropped += event.count
            elif isinstance(event, NodeEvent):
                delivered += 1
                before = got.get(event.node.id)
                assert before is None or before.node.incarnation < event.node.incarnation, "an older event came later"
                got[event.node.id] = event

        for number, (node_id, kind, takes) in enumerate(steps):
            put[node_id] = event_of(node_id, number, kind)
            mailbox.put(put[node_id])
            for _ in range(takes):
                if mailbox.statistics().waiting:
                    await take()
        while mailbox.statistics().waiting:
            await take()
        assert got == put
        assert delivered <= len(steps)
        assert dropped == mailbox.statistics().dropped
        assert dropped >= len(steps) - delivered

    trio.run(scenario)


def test_a_mailbox_that_is_not_full_delivers_everything_in_order() -> None:
    mailbox = Mailbox(10, (ClusterEvent,))
    events = [event_of(NODES[0], number, NodeUpdated) for number in range(10)]
    for event in events:
        mailbox.put(event)
    assert drain(mailbox) == events
    assert mailbox.statistics().dropped == 0


def test_a_full_mailbox_reports_dropped_events_before_the_merged_ones() -> None:
    mailbox = Mailbox(2, (ClusterEvent,))
    events = [event_of(NODES[number % 3], number, NodeUpdated) for number in range(8)]
    for event in events:
        mailbox.put(event)
    first, second, dropped, *merged = drain(mailbox)
    assert [first, second] == events[:2]
    assert isinstance(dropped, EventsDropped)
    assert dropped.count == 6
    assert merged == events[5:]


def test_a_slow_reader_gets_the_latest_event_of_each_of_many_nodes() -> None:
    mailbox = Mailbox(2, (NodeEvent,))
    nodes = [f"{number:032x}" for number in range(50)]
    for node_id in nodes:
        mailbox.put(event_of(node_id, 0, NodeJoined))
    heard = [event.node.id for event in drain(mailbox) if isinstance(event, NodeEvent)]
    assert heard == nodes


def test_waiting_events_of_forgotten_nodes_and_probes_are_bounded() -> None:
    mailbox = Mailbox(4, (ClusterEvent,))
    for number in range(1000):
        node_id = f"{number:032x}"
        mailbox.put(event_of(node_id, 0, NodeJoined))
        mailbox.put(event_of(node_id, 0, NodeReaped))
        mailbox.put(ProbeDue(node_id, 1, number, at=0.0))
    assert mailbox.statistics().waiting <= 8
    assert len(drain(mailbox)) <= 9


def test_a_node_that_returns_after_it_was_forgotten_is_reported() -> None:
    mailbox = Mailbox(1, (NodeEvent,))
    mailbox.put(event_of(NODES[1], 0, NodeJoined))
    mailbox.put(event_of(NODES[0], 0, NodeReaped))
    mailbox.put(event_of(NODES[0], 1, NodeJoined))
    assert drain(mailbox)[-1] == event_of(NODES[0], 1, NodeJoined)


SAME_SUBJECT: list[tuple[str, Callable[[float], ClusterEvent]]] = [
    ("seeds", lambda at: SeedsResolved((str(at),), at=at)),
    ("verdicts on one node", lambda at: Verdict(NODES[0], 1, 1, "silence", at=at)),
    ("accusations by one node", lambda at: Accused(NODES[0], 1, 1, NODES[1], at, at=at)),
    ("packets of one node", lambda at: PeerHeard(NODES[0], at=at)),
]


@pytest.mark.parametrize("make", [make for _, make in SAME_SUBJECT], ids=[name for name, _ in SAME_SUBJECT])
def test_the_latest_event_of_each_subject_is_kept(make: Callable[[float], ClusterEvent]) -> None:
    mailbox = Mailbox(1, (ClusterEvent,))
    mailbox.put(event_of(NODES[0], 0, NodeJoined))
    for at in range(5):
        mailbox.put(make(float(at)))
    _, dropped, *rest = drain(mailbox)
    assert isinstance(dropped, EventsDropped)
    assert rest == [make(4.0)]


def test_different_probes_and_accusers_are_different_subjects() -> None:
    mailbox = Mailbox(1, (ClusterEvent,))
    orders: list[ClusterEvent] = [
        ProbeDue(NODES[0], 1, 1, at=0.0),
        ProbeDue(NODES[0], 1, 2, at=0.0),
        Accused(NODES[0], 1, 1, NODES[1], 2.0, at=0.0),
        Accused(NODES[0], 1, 1, NODES[2], 2.0, at=0.0),
    ]
    mailbox = Mailbox(4, (ClusterEvent,))
    for _ in range(4):
        mailbox.put(event_of(NODES[0], 0, NodeJoined))
    for order in orders:
        mailbox.put(order)
    assert drain(mailbox)[-4:] == orders


def test_events_are_delivered_individually_again_once_the_reader_has_caught_up() -> None:
    mailbox = Mailbox(1, (ClusterEvent,))
    for number in range(3):
        mailbox.put(event_of(NODES[0], number, NodeUpdated))
    drain(mailbox)
    again = event_of(NODES[0], 3, NodeUpdated)
    mailbox.put(again)
    assert drain(mailbox) == [again]


def test_a_closed_mailbox_delivers_waiting_events_and_accepts_no_more() -> None:
    async def scenario() -> None:
        mailbox = Mailbox(1, (ClusterEvent,))
        for number in range(3):
            mailbox.put(event_of(NODES[number], number, NodeJoined))
        mailbox.close()
        mailbox.put(event_of(NODES[3], 3, NodeJoined))
        kinds = [type(await mailbox.get()) for _ in range(4)]
        assert kinds == [NodeJoined, EventsDropped, NodeJoined, NodeJoined]
        with pytest.raises(trio.EndOfChannel):
            await mailbox.get()
        mailbox.put(event_of(NODES[3], 3, NodeJoined))

    trio.run(scenario)


async def test_waiting_events_can_be_taken_without_waiting_for_more() -> None:
    mailbox = Mailbox(1, (ClusterEvent,))
    assert mailbox.get_nowait() is None
    for number in range(3):
        mailbox.put(event_of(NODES[number], number, NodeJoined))
    mailbox.close()
    taken = [mailbox.get_nowait() for _ in range(5)]
    assert [type(event) for event in taken] == [NodeJoined, EventsDropped, NodeJoined, NodeJoined, type(None)]
    assert mailbox.statistics().delivered == 4


async def test_a_cancelled_get_loses_nothing(autojump_clock: trio.testing.MockClock) -> None:
    mailbox = Mailbox(4, (ClusterEvent,))
    event = event_of(NODES[0], 0, NodeJoined)
    for at in (0.9, 1.0, 1.1):
        async with trio.open_nursery() as nursery:

            @nursery.start_soon
            async def put_later() -> None:
                await trio.sleep(1.0)
                mailbox.put(event)

            with trio.move_on_after(at) as scope:
                assert await mailbox.get() == event
            await trio.sleep(0.5)
            if scope.cancelled_caught:
                assert await mailbox.get() == event
        assert mailbox.statistics().waiting == 0


# --- the bus


@attrs.frozen
class Snapshot:
    number: int


def test_an_event_reaches_exactly_the_mailboxes_that_subscribed_to_its_class() -> None:
    bus = Bus(8)
    nodes, failures, tags = (
        bus.mailbox("nodes", NodeEvent),
        bus.mailbox("failures", NodeFailed),
        bus.mailbox("seeds", SeedsResolved),
    )
    joined, failed = event_of(NODES[0], 0, NodeJoined), event_of(NODES[0], 1, NodeFailed)
    bus.publish(joined, failed)
    assert drain(nodes) == [joined, failed]
    assert drain(failures) == [failed]
    assert drain(tags) == []


def test_a_restarted_task_gets_the_waiting_events() -> None:
    bus = Bus(8)
    bus.mailbox("registry", NodeEvent)
    event = event_of(NODES[0], 0, NodeJoined)
    bus.publish(event)
    assert drain(bus.mailbox("registry", NodeEvent)) == [event]
    assert bus.position("registry") == 1


def test_the_latest_snapshot_is_kept() -> None:
    bus = Bus(8)
    assert bus.latest(Snapshot) is None
    bus.post(Snapshot(1))
    bus.post(Snapshot(2))
    assert bus.latest(Snapshot) == Snapshot(2)


@pytest.mark.medium
def test_a_full_mailbox_does_not_delay_others() -> None:
    bus = Bus(2)
    stuck, quick = bus.mailbox("stuck", NodeEvent), bus.mailbox("quick", NodeEvent)
    heard: list[ClusterEvent] = []
    for number in range(100):
        bus.publish(event_of(NODES[0], number, NodeUpdated))
        heard += drain(quick)
    assert len(heard) == 100
    assert stuck.statistics().waiting == 3
    assert stuck.statistics().dropped == 98


# --- subscriptions


async def test_a_subscription_starts_with_the_known_usable_nodes() -> None:
    hub = SubscriptionHub(8)
    states = [NodeState.ALIVE, NodeState.SUSPECT, NodeState.FAILED, NodeState.LEFT]
    known = [info(node_id, 0, state) for node_id, state in zip(NODES, states, strict=False)]
    mailbox = hub.subscribe((ClusterEvent,), known)
    hub.close()
    heard = [event async for event in EventStream(mailbox)]
    assert [event.node for event in heard if isinstance(event, NodeJoined)] == known[:2]
    assert len(heard) == 2


@pytest.mark.parametrize("kind", [NodeRecovered, NodeJoined])
async def test_a_node_that_was_gone_when_a_subscription_started_joins_when_it_returns(kind: type[NodeEvent]) -> None:
    # as a node that has just joined is told of one that others believe failed (campaign: messages, seed 11)
    hub = SubscriptionHub(8)
    mailbox = hub.subscribe((ClusterEvent,), [info(NODES[0], 0, NodeState.FAILED)])
    hub.publish(attrs.evolve(event_of(NODES[0], 1, kind), cause=7))
    hub.publish(event_of(NODES[0], 2, NodeRecovered))
    first, second = await mailbox.get(), await mailbox.get()
    assert first == NodeJoined(info(NODES[0], 1), at=0.0, cause=7)
    assert second == event_of(NODES[0], 2, NodeRecovered)


async def test_other_events_of_gone_nodes_are_delivered_unchanged() -> None:
    hub = SubscriptionHub(8)
    mailbox = hub.subscribe((ClusterEvent,), [info(NODES[0], 0, NodeState.FAILED)])
    left = NodeLeft(info(NODES[0], 1, NodeState.LEFT), at=0.0)
    hub.publish(left)
    assert await mailbox.get() == left


async def test_a_subscription_to_recoveries_gets_those_of_gone_nodes() -> None:
    hub = SubscriptionHub(8)
    mailbox = hub.subscribe((NodeRecovered,), [info(NODES[0], 0, NodeState.FAILED)])
    recovered = event_of(NODES[0], 1, NodeRecovered)
    hub.publish(recovered)
    assert await mailbox.get() == recovered


async def test_a_subscription_to_failures_starts_empty() -> None:
    hub = SubscriptionHub(8)
    mailbox = hub.subscribe((NodeFailed,), [info(NODES[0])])
    hub.publish(event_of(NODES[0], 1, NodeUpdated))
    failed = event_of(NODES[0], 2, NodeFailed)
    hub.publish(failed)
    assert await mailbox.get() == failed


async def test_a_subscription_to_failures_reports_merged_events() -> None:
    hub = SubscriptionHub(1)
    mailbox = hub.subscribe((NodeFailed,), [])
    for number in range(3):
        hub.publish(event_of(NODES[number], 0, NodeFailed))
    kinds = [type(await mailbox.get()) for _ in range(4)]
    assert kinds == [NodeFailed, EventsDropped, NodeFailed, NodeFailed]


async def test_the_iteration_ends_when_the_hub_is_closed() -> None:
    hub = SubscriptionHub(8)
    stream = EventStream(hub.subscribe((ClusterEvent,), [info(NODES[0])]))
    hub.close()
    assert len([event async for event in stream]) == 1
    late = EventStream(hub.subscribe((ClusterEvent,), []))
    assert [event async for event in late] == []


async def test_a_closed_subscription_gets_nothing_more() -> None:
    hub = SubscriptionHub(8)
    mailbox = hub.subscribe((ClusterEvent,), [])
    hub.unsubscribe(mailbox)
    hub.publish(event_of(NODES[0], 0, NodeJoined))
    with pytest.raises(trio.EndOfChannel):
        await mailbox.get()


async def test_a_cancelled_iteration_loses_nothing() -> None:
    hub = SubscriptionHub(8)
    stream = EventStream(hub.subscribe((ClusterEvent,), [info(NODES[0])]))
    with trio.CancelScope() as scope:
        scope.cancel()
        await anext(stream)
    assert scope.cancelled_caught
    assert isinstance(await anext(stream), NodeJoined)


async def test_a_full_mailbox_keeps_the_start_and_the_end_of_an_isolation():
    mailbox = Mailbox(2, (ClusterEvent,))
    others = [QueryCancelled(number, at=0) for number in range(10)]
    isolation = [SelfIsolated(("a",), at=0), IsolationEnded(0, at=1)]
    for event in (*others, *isolation, *others):
        mailbox.put(event)
    assert [event for event in iter(mailbox.get_nowait, None) if event in isolation] == isolation
