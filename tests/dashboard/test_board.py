"""The updates that pages receive, and call statistics."""

from __future__ import annotations

import attrs
import pytest

from rpcnet import NodeState, Status
from rpcnet._builtin.admin_contract import EventReport, MemberReport
from rpcnet._core.calls.call_meter import DURATIONS, MethodCalls
from rpcnet._dashboard.board import MOST_EVENTS, MOST_SERVICES, SERVICE_MEMORY, Board, Reader
from rpcnet._dashboard.figures import CallBook

pytestmark = pytest.mark.quick

NOON = 1_800_000_000.0
ALIVE = MemberReport(
    name="a",
    id="1",
    address="127.0.0.1:7946",
    state=NodeState.ALIVE,
    age=60.0,
    phi=0.11,
    rtt=0.00123456,
    load=3,
    stall=0.0,
    tags={"zone": "eu"},
    services=["shop"],
)
OTHER = attrs.evolve(ALIVE, name="b", id="2")


def counted(fast: int, slow: int, *, failed: int = 0) -> MethodCalls:
    durations = [0] * (len(DURATIONS) + 1)
    durations[1], durations[-2] = fast, slow
    statuses = {int(Status.OK): fast + slow - failed, int(Status.UNAVAILABLE): failed}
    return MethodCalls(statuses, tuple(durations), 0.0)


def test_a_page_gets_the_complete_state_first_and_then_differences() -> None:
    board = Board()
    board.take_members([ALIVE, OTHER], NOON)
    reader = Reader(board)
    news = reader.news(NOON)
    assert news is not None
    assert [record["name"] for record in news["members"]] == ["a", "b"]
    assert news["vitals"]["1"] == [0.1, 3, 0.00123, None, None, None, None]
    assert reader.news(NOON) is None

    board.take_members([attrs.evolve(ALIVE, load=4), OTHER], NOON + 1)
    vitals = {"1": [0.1, 4, 0.00123, None, None, None, None]}
    assert reader.news(NOON + 1) == {"now": NOON + 1, "read": NOON + 1, "vitals": vitals}
    board.take_members([attrs.evolve(ALIVE, load=4, state=NodeState.FAILED, phi=None, age=0.0)], NOON + 2)
    news = reader.news(NOON + 2)
    assert news is not None
    assert (news["gone"], news["vitals"]) == (["2"], {"1": [None] * 7})
    assert [(record["state"], record["since"]) for record in news["members"]] == [("failed", NOON + 2)]


def test_tiny_changes_are_not_sent() -> None:
    board = Board()
    board.take_members([ALIVE], NOON)
    board.take_cluster({"partition": "whole"})
    reader = Reader(board)
    reader.news(NOON)
    board.take_members([attrs.evolve(ALIVE, age=61.3, phi=0.12, rtt=0.00123457)], NOON + 1)
    board.take_cluster({"partition": "whole"})
    assert reader.news(NOON + 1) is None


def test_a_slow_page_gets_only_the_latest_state() -> None:
    board = Board()
    reader = Reader(board)
    for load in range(1000):
        board.take_members([attrs.evolve(ALIVE, load=load)], NOON)
        board.take_event(EventReport("UserEvent", 1.0, str(load), {}), NOON)
    news = reader.news(NOON)
    assert news is not None
    assert (len(news["members"]), news["vitals"]["1"][1]) == (1, 999)
    assert [event["text"] for event in news["events"]] == [str(load) for load in range(1000 - MOST_EVENTS, 1000)]
    assert {event["time"] for event in news["events"]} == {NOON - 1}


def test_a_join_is_only_news_if_the_member_was_gone() -> None:
    board = Board()
    joined, failed = (EventReport(kind, 0.0, "", {"node": {"id": "1"}}) for kind in ("NodeJoined", "NodeFailed"))
    board.take_members([ALIVE], NOON)
    assert not board.take_event(joined, NOON)  # it was there before the dashboard
    board.take_members([attrs.evolve(ALIVE, state=NodeState.FAILED)], NOON)
    assert board.take_event(joined, NOON)  # it has returned, although its failure was never reported
    assert not board.take_event(joined, NOON)
    board.take_members([ALIVE], NOON)
    board.take_event(failed, NOON)
    assert board.take_event(joined, NOON)


def test_call_rates_follow_from_two_readings() -> None:
    book = CallBook()
    book.take("1", {"shop.order": counted(500, 0), "shop.list": counted(0, 0)}, 10.0)
    assert book.of_worker("1") is None
    book.take("1", {"shop.order": counted(680, 20, failed=4), "shop.list": counted(20, 0)}, 12.0)
    rates = book.of_worker("1")
    assert rates is not None
    calls, median, worst, errors = rates.row()
    assert (calls, errors) == (110, 2)
    assert median == pytest.approx(DURATIONS[0] + (DURATIONS[1] - DURATIONS[0]) * 0.55, rel=0.01)
    assert worst is not None
    assert DURATIONS[-2] < worst < DURATIONS[-1]


def test_the_rates_of_a_restarted_worker_begin_at_its_start() -> None:
    book = CallBook()
    book.take("1", {"shop.order": counted(500, 0, failed=9)}, 10.0)
    book.take("1", {"shop.order": counted(4, 0, failed=2)}, 12.0)
    assert book.of_services()["shop"].row()[::3] == [2, 1]


def test_rates_are_summed_over_workers_and_removed_with_them() -> None:
    book = CallBook()
    for now, calls in ((0.0, 0), (1.0, 10)):
        for worker in "123":
            book.take(worker, {"shop.order": counted(calls, 0), f"own{worker}.x": counted(calls, 0)}, now)
    assert book.of_services()["shop"].calls == 30
    book.forget_all_but(["2"])
    assert {name: rates.calls for name, rates in book.of_services().items()} == {"shop": 10, "own2": 10}
    assert book.of_worker("1") is None


def test_a_sample_contains_the_busiest_services_and_the_total() -> None:
    board = Board()
    for now in (0.0, 1.0):
        methods = {f"s{number:02}.x": counted(int(now) * number, 0) for number in range(1, 41)}
        board.calls.take("1", methods, now)
    board.sample(NOON)
    sample = board.samples[-1][1]
    assert list(sample["services"]) == [f"s{number:02}" for number in range(40, 40 - MOST_SERVICES, -1)]
    assert sample["all"][0] == sum(range(1, 41))


def test_calls_longer_than_all_buckets_count_in_the_last_one() -> None:
    book = CallBook()
    book.take("1", {}, 0.0)
    book.take("1", {"x.y": MethodCalls({Status.OK: 1}, (*[0] * len(DURATIONS), 1), 0.0)}, 1.0)
    assert book.of_services()["x"].row() == [1, DURATIONS[-1], DURATIONS[-1], 0]


def joined(member: MemberReport, boot_id: int) -> EventReport:
    return EventReport("NodeJoined", 0.0, "", {"node": {"id": member.id, "name": member.name, "boot_id": boot_id}})


def told(board: Board) -> list[str]:
    return [f"{event['kind']} {event['name']}".strip() for _, event in board.events]


def test_an_outage_and_the_departures_that_it_has_hidden_become_events() -> None:
    board = Board()
    third = attrs.evolve(ALIVE, name="c", id="3")
    board.take_members([ALIVE, OTHER, third], NOON)
    for member in (ALIVE, OTHER, third):
        board.take_event(joined(member, 1), NOON)
    board.events.clear()
    for seconds in (5, 10):
        board.lose_contact("nobody listens there", NOON + seconds)
    assert (board.read_at, board.members["1"].vitals) == (NOON, [None] * 7)

    for seconds in (20, 21, 22):
        board.take_members([OTHER, attrs.evolve(third, state=NodeState.LEFT)], NOON + seconds)
        board.take_cluster({"problem": None})
        board.take_event(joined(OTHER, 2), NOON + seconds)
    assert told(board) == ["ContactLost", "ContactRestored", "NodeLost b", "NodeJoined b", "NodeLost a", "NodeLeft c"]


def test_a_failure_is_told_once_even_if_its_event_is_later_than_the_members() -> None:
    board = Board()
    failed = attrs.evolve(ALIVE, state=NodeState.FAILED)
    board.take_members([], NOON)
    board.take_event(joined(ALIVE, 1), NOON)
    board.take_members([failed], NOON)
    board.take_event(attrs.evolve(joined(ALIVE, 1), kind="NodeFailed"), NOON)
    board.take_members([failed], NOON + 1)
    assert told(board) == ["WatchBegan", "NodeJoined a", "NodeFailed a"]


def listed(board: Board) -> list[tuple[str, float]]:
    """Return the events in the order of the page, which sorts them by their times."""
    events = sorted((event for _, event in board.events), key=lambda event: event["time"])
    return [(event["kind"], event["time"]) for event in events]


@pytest.mark.parametrize("delay", [0.005, 1.5, 30])
def test_events_keep_their_order_if_the_first_one_was_delayed_on_its_way(delay: float) -> None:
    board = Board()
    board.take_event(attrs.evolve(joined(ALIVE, 1), kind="NodeFailed"), NOON + delay)
    board.take_event(EventReport("PartitionDetected", delay - 0.001, "", {}), NOON + delay)
    board.begin_stream()
    board.take_event(attrs.evolve(joined(ALIVE, 1), age=delay - 0.002), NOON + delay)
    assert [kind for kind, _ in listed(board)] == ["NodeFailed", "PartitionDetected", "NodeJoined"]


def test_an_old_event_from_a_new_stream_keeps_its_time() -> None:
    board = Board()
    board.take_event(attrs.evolve(joined(ALIVE, 1), kind="NodeFailed"), NOON)
    board.begin_stream()
    board.take_event(attrs.evolve(joined(OTHER, 1), age=60.0), NOON + 5)
    assert listed(board) == [("NodeJoined", NOON - 55), ("NodeFailed", NOON)]


def test_a_service_that_has_lost_its_last_node_keeps_its_row_for_an_hour() -> None:
    board = Board()
    board.take_members([ALIVE], NOON)
    board.take_members([], NOON + SERVICE_MEMORY - 1)
    assert [(row["name"], row["nodes"]) for row in board.services["rows"]] == [("shop", 0)]
    board.take_members([], NOON + SERVICE_MEMORY + 1)
    assert board.services["rows"] == []


def test_figures_expire_even_if_no_poll_of_their_worker_ends() -> None:
    book = CallBook()
    for now in (0.0, 1.0):
        book.take("1", {"shop.order": counted(int(now), 0)}, now)
        book.take_statistics("1", {}, now)
    book.expire(5.0)
    assert book.of_methods()["shop.order"].calls == 1
    book.expire(15.0)
    assert book.of_methods() == {}


@pytest.mark.parametrize(
    ("others", "is_draining", "kind", "detail"),
    [
        ([], False, "ContactLost", "a does not answer"),
        ([OTHER], True, "ContactLost", "a has shut down"),
        ([attrs.evolve(OTHER, state=NodeState.LEFT)], True, "NodeLeft", "it drained, and then stopped answering"),
    ],
)
def test_silence_only_means_that_all_have_left_after_the_drain_of_the_last_member(
    others: list[MemberReport], is_draining: bool, kind: str, detail: str
) -> None:
    board = Board()
    board.take_members([ALIVE, *others], NOON)
    board.take_cluster({"here": "1", "name": "a", "problem": None})
    board.events.clear()
    board.calls.take_draining("1", is_draining=is_draining)
    for seconds in (5, 10):
        board.lose_contact("nobody listens there", NOON + seconds)
    assert [(event["kind"], event["detail"]) for _, event in board.events] == [(kind, detail)]
    assert board.cluster.get("is_empty", False) is (kind == "NodeLeft")


def test_a_drain_is_told_once_and_ends_with_a_restart() -> None:
    board = Board()
    board.take_members([ALIVE], NOON)
    board.calls.take_draining("1", is_draining=True)
    for seconds in (1, 2):
        board.take_members([ALIVE], NOON + seconds)
    assert board.members["1"].record["is_draining"]
    board.take_event(attrs.evolve(joined(ALIVE, 2), kind="NodeReplaced"), NOON + 3)
    board.take_members([ALIVE], NOON + 3)
    assert not board.members["1"].record["is_draining"]
    assert told(board) == ["WatchBegan", "NodeDraining a", "NodeReplaced a"]


def test_only_new_restarts_of_worker_processes_become_events() -> None:
    board = Board()
    board.take_members([ALIVE], NOON)
    for restarts in (3, 3, None, 4, 4, 0):  # None: the node misses a poll. At the end, the node itself has restarted.
        board.calls.miss("1")
        if restarts is not None:
            process = {"pool": "shop:Orders", "index": 0, "state": "ready", "restarts": restarts}
            board.calls.take_statistics("1", {"processes": [process]}, 0.0)
        board.sample(NOON)
    assert told(board) == ["WatchBegan", "ProcessRestarted a"]
