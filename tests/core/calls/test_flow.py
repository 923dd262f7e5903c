"""Credit: both ends count the same, whatever is sent and read in which order."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rpcnet._core.calls.flow import ITEM_OVERHEAD, MAX_GROWTH_FACTOR, GrowthBudget, ReceiveWindow, SendCredit, cost
from rpcnet.errors import ProtocolError


@given(st.integers(1, 2000), st.lists(st.one_of(st.none(), st.binary(max_size=400)), max_size=60))
@settings(deadline=None)
def test_a_sender_that_respects_its_credit_is_never_rejected_or_blocked(size: int, steps: list[bytes | None]) -> None:
    credit, window = SendCredit(size), ReceiveWindow(size)
    sent: list[bytes] = []
    for step in steps:
        if step is None and len(window):
            assert window.pop() == sent.pop(0)
            credit.grant(window.take_grant())
        elif step is not None and credit.spend(len(step)):
            window.put(step)
            sent.append(step)
        assert window.unread_bytes == sum(map(cost, map(len, sent)))
        assert credit.is_spent is (window._allowed <= 0)
    while (value := window.pop()) is not None:
        assert value == sent.pop(0)
        credit.grant(window.take_grant())
    assert not sent
    assert not credit.is_spent


def test_a_value_without_credit_is_a_protocol_error() -> None:
    window = ReceiveWindow(100)
    window.put(bytes(100))
    with pytest.raises(ProtocolError, match="without credit"):
        window.put(b"")


def test_each_of_several_values_needs_credit() -> None:
    window = ReceiveWindow(100)
    window.put(b"", b"a")
    assert [window.pop(), window.pop()] == [b"", b"a"]
    with pytest.raises(ProtocolError, match="without credit"):
        ReceiveWindow(100).put(b"", b"a", b"")


def test_credit_is_granted_after_half_the_window_was_read() -> None:
    window = ReceiveWindow(4 * ITEM_OVERHEAD)
    for _ in range(4):
        window.put(b"")
    window.pop()
    assert window.take_grant() == 0
    window.pop()
    assert window.take_grant() == 2 * ITEM_OVERHEAD
    assert window.take_grant() == 0


def test_discarded_values_are_not_granted() -> None:
    window = ReceiveWindow(100)
    window.put(bytes(100))
    window.clear()
    assert (len(window), window.unread_bytes, window.pop(), window.take_grant()) == (0, 0, None, 0)


def read_window(window: ReceiveWindow, size: int, now: float, *, waits: bool = True) -> int:
    """Receive and read so many bytes on a path with a round trip of one second; return the growth."""
    growth = 0
    for _ in range(size // ITEM_OVERHEAD):
        if waits:
            assert window.pop() is None
        window.put(b"")
        window.pop()
        if granted := window.take_grant():
            growth += window.grow(granted, now, 1.0)
    return growth


def started(budget: GrowthBudget | None) -> ReceiveWindow:
    window = ReceiveWindow(256, budget)
    assert read_window(window, 128, 0.0) == 0
    return window


def test_a_window_doubles_with_each_round_trip_up_to_its_limit() -> None:
    window = started(GrowthBudget(1 << 20))
    growths = [read_window(window, 256 << turn, turn + 1.0) for turn in range(6)]
    assert growths == [256, 512, 1024, 2048, 0, 0]
    window.put(*[b""] * (MAX_GROWTH_FACTOR * 256 // ITEM_OVERHEAD))
    with pytest.raises(ProtocolError, match="without credit"):
        window.put(b"")


def test_a_window_that_does_not_limit_the_rate_keeps_its_size() -> None:
    assert read_window(started(GrowthBudget(1 << 20)), 256, 4.0) == 0
    assert read_window(started(GrowthBudget(1 << 20)), 256, 1.0, waits=False) == 0
    assert read_window(started(None), 256, 1.0) == 0


def test_windows_share_their_budget_until_they_are_closed() -> None:
    budget = GrowthBudget(300)
    first, second = started(budget), started(budget)
    assert [read_window(window, 256, 1.0) for window in (first, second)] == [256, 44]
    for _ in range(2):
        first.close()
        assert budget.left == 256
