"""What a node accepts from an address that has changed its owner, and how it notices that its own is wrong."""

from __future__ import annotations

import pytest
from _swim_bench import FAILED, SUSPECT, A, B, C, D, datagram, events, kinds, knows, machine, ping_from, record, tell

from rpcnet._core.membership.messages import Ack, PingReq, ShortPing, Status, Update
from rpcnet._core.signals import AddressRefused

PREDECESSOR = record("e", address=A.address, state=SUSPECT)


@pytest.mark.parametrize(
    ("theirs", "is_recognized"),
    [
        pytest.param([B, record("a", state=FAILED)], True, id="the other side of a partition"),
        pytest.param([record("c", address="b:1"), record("b", state=FAILED)], True, id="a newcomer of that side"),
        pytest.param([record("b", boot_id=2)], True, id="restarted without seeds"),
        pytest.param([record("c", address="b:1")], False, id="the first node of another cluster"),
        pytest.param([record("b", boot_id=2), record("a", boot_id=2)], False, id="another cluster with these names"),
    ],
)
def test_an_exchange_continues_only_within_the_cluster_or_with_a_seed(theirs, is_recognized) -> None:
    swim = machine(A, record("b", state=FAILED), seeds=["s:1"])
    reply, _ = machine(*theirs).answer_exchange(swim.exchange().start(5.0), 5.0)
    assert swim.recognizes("b:1", reply) == is_recognized
    assert swim.recognizes("s:1", reply)


@pytest.mark.parametrize(
    "head",
    [
        ShortPing(7, C.id[:16], 0),
        ping_from(C, PREDECESSOR),
        PingReq(7, C.id, D.id, Status.of(D), 1.0, D.address),
        Ack(7, C.id, C.id, Status.of(C), is_sender_unknown=True),
        Ack(7, C.id, C.id, Status.of(C), asked=B.id),
        None,
    ],
)
def test_stray_datagrams_add_no_members_unless_they_come_from_a_seed(head) -> None:
    swim = machine(A, B, seeds=["s:1"])
    payload = datagram(head, Update(C), *([] if head else [Update(PREDECESSOR)]))
    swim.handle_datagram(payload, "b:1", 2.0)
    assert not knows(swim, "c")
    swim.handle_datagram(payload, "s:1", 2.0)
    assert knows(swim, "c")


@pytest.mark.parametrize("is_pinged", [False, True])
def test_suspicions_without_pings_mean_that_the_address_is_unreachable(is_pinged) -> None:
    swim, found = machine(A, B), []
    for incarnation in range(5):
        found += tell(swim, record("a", state=SUSPECT, incarnation=incarnation))
        if is_pinged:
            found += events(swim.handle_datagram(datagram(ping_from(B, swim.local)), "b:1", 1.0))
    assert kinds(found).count(AddressRefused) == (0 if is_pinged else 1)
