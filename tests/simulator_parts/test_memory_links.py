"""What the links of the simulated network do to datagrams, and their statistics."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from random import Random

import pytest
import trio
from trio.testing import MockClock

from rpcnet._simulator.net import memory_network
from rpcnet._simulator.net.latency import AnyLatency, Latency, LatencyMixture
from rpcnet._simulator.net.memory import Link, LinkSettings, MemoryNetwork, MemoryPort
from rpcnet.errors import ConfigError

A, B, C, D = (("10.0.0.1", 7946), ("10.0.0.2", 7946), ("10.0.0.3", 7946), ("10.0.0.4", 7946))


@contextlib.asynccontextmanager
async def running(network: MemoryNetwork) -> AsyncIterator[MemoryNetwork]:
    async with trio.open_nursery() as nursery:
        await nursery.start(network.run)
        yield network
        nursery.cancel_scope.cancel()


def drain(port: MemoryPort) -> list[bytes]:
    out = []
    while (got := port.receive()) is not None:
        out.append(got[0])
    return out


def numbered(count: int) -> list[bytes]:
    return [b"%04d" % number for number in range(count)]


def send(port: MemoryPort, to: tuple[str, int], *data: bytes) -> int:
    return port.send([(one, to) for one in data])


def link(network: MemoryNetwork, source: tuple[str, int], destination: tuple[str, int]) -> Link:
    (found,) = [one for one in network.links() if (one.source, one.destination) == (source[0], destination[0])]
    return found


# --- holding


async def test_what_is_held_arrives_after_the_release_in_the_order_in_which_it_was_sent(
    autojump_clock: MockClock,
) -> None:
    async with running(MemoryNetwork(Random(1), latency=(0.1, 0.3))) as network:
        a, b = network.bind(A), network.bind(B)
        send(a, B, b"before")
        network.change(A[0], B[0], is_held=True)
        for data in numbered(50):
            send(a, B, data)
            await trio.sleep(0.1)
        assert drain(b) == [b"before"]
        assert link(network, A, B).waiting == 50
        network.change(A[0], B[0], is_held=False)
        assert (link(network, A, B).waiting, link(network, A, B).flying) == (0, 50)
        await trio.sleep(0.0999)
        assert drain(b) == []
        await trio.sleep(0.21)
        assert drain(b) == numbered(50)
        send(a, B, b"after")
        await trio.sleep(0.31)
        assert drain(b) == [b"after"]


async def test_a_hold_goes_one_way(autojump_clock: MockClock) -> None:
    async with running(MemoryNetwork(Random(1))) as network:
        a, b = network.bind(A), network.bind(B)
        network.change(A[0], B[0], is_held=True)
        send(a, B, b"there")
        send(b, A, b"back")
        await trio.sleep(1)
        assert (drain(a), drain(b)) == ([b"back"], [])


async def test_a_link_holds_a_bounded_number_of_datagrams_and_loses_the_newest(autojump_clock: MockClock) -> None:
    async with running(MemoryNetwork(Random(1))) as network:
        a, b = network.bind(A), network.bind(B)
        network.change(A[0], B[0], is_held=True)
        send(a, B, *numbered(5000))
        assert link(network, A, B).waiting == 4096
        network.change(A[0], B[0], is_held=False)
        await trio.sleep(1)
        assert drain(b) == numbered(4096)
        assert (network.statistics().lost, link(network, A, B).lost) == (904, 904)


async def test_what_is_held_is_lost_if_a_partition_has_begun_when_it_is_released(autojump_clock: MockClock) -> None:
    async with running(MemoryNetwork(Random(1))) as network:
        a, b = network.bind(A), network.bind(B)
        network.change(A[0], B[0], is_held=True)
        send(a, B, b"held")
        network.change(A[0], B[0], is_blocked=True)
        network.change(A[0], B[0], is_held=False)
        network.repair()
        await trio.sleep(1)
        assert drain(b) == []
        assert link(network, A, B).blocked == 1


async def test_a_repair_does_not_release_what_is_held(autojump_clock: MockClock) -> None:
    async with running(MemoryNetwork(Random(1))) as network:
        a, b = network.bind(A), network.bind(B)
        network.change(None, None, is_held=True)
        send(a, B, b"held")
        network.repair()
        await trio.sleep(1)
        assert drain(b) == []
        network.change(None, None, is_held=False)
        await trio.sleep(1)
        assert drain(b) == [b"held"]


async def test_what_is_held_does_not_reach_a_host_that_has_crashed_meanwhile(autojump_clock: MockClock) -> None:
    async with running(MemoryNetwork(Random(1))) as network:
        a, b = network.bind(A), network.bind(B)
        network.change(A[0], B[0], is_held=True)
        send(a, B, b"held")
        network.crash(B[0])
        network.change(A[0], B[0], is_held=False)
        await trio.sleep(1)
        assert drain(b) == []
        assert link(network, A, B).lost == 1


# --- twice, late, too large


async def test_a_duplicated_datagram_arrives_twice_each_copy_after_a_time_of_its_own(
    autojump_clock: MockClock,
) -> None:
    async with running(MemoryNetwork(Random(1), latency=(0.1, 0.2))) as network:
        a, b = network.bind(A), network.bind(B)
        network.change(A[0], B[0], duplication=1.0)
        send(a, B, *numbered(20))
        await trio.sleep(0.15)
        early = drain(b)
        await trio.sleep(1)
        late = drain(b)
        assert sorted(early + late) == sorted(numbered(20) * 2)
        assert set(early) & set(late)
        assert link(network, A, B).duplicated == 20


async def test_duplication_has_its_probability_and_goes_one_way(autojump_clock: MockClock) -> None:
    async with running(MemoryNetwork(Random(1))) as network:
        a, b = network.bind(A), network.bind(B)
        network.change(A[0], B[0], duplication=0.3)
        send(a, B, *numbered(1000))
        send(b, A, *numbered(1000))
        await trio.sleep(1)
        assert 1200 < len(drain(b)) < 1400
        assert drain(a) == numbered(1000)


async def test_a_reordered_datagram_is_overtaken(autojump_clock: MockClock) -> None:
    async with running(MemoryNetwork(Random(1))) as network:
        a, b = network.bind(A), network.bind(B)
        network.change(A[0], B[0], reordering=0.2, reordered_by=0.5)
        send(a, B, *numbered(100))
        await trio.sleep(0.2)
        on_time = drain(b)
        assert on_time == sorted(on_time)
        await trio.sleep(0.4)
        late = drain(b)
        assert len(late) == link(network, A, B).reordered
        assert 10 < len(late) < 30
        assert sorted(on_time + late) == numbered(100)


async def test_a_datagram_that_is_too_large_for_a_path_is_dropped_silently(autojump_clock: MockClock) -> None:
    async with running(MemoryNetwork(Random(1))) as network:
        a, b = network.bind(A), network.bind(B)
        network.change(A[0], B[0], mtu=1000)
        assert send(a, B, bytes(1001), bytes(1000)) == 2
        await trio.sleep(1)
        assert drain(b) == [bytes(1000)]
        assert (a.statistics().datagrams_refused, link(network, A, B).lost) == (0, 1)


async def test_a_datagram_that_is_too_large_for_the_first_hop_is_refused_to_its_sender(
    autojump_clock: MockClock,
) -> None:
    async with running(MemoryNetwork(Random(1))) as network:
        a, b = network.bind(A), network.bind(B)
        network.change(A[0], B[0], mtu=1000, refuses_larger=True)
        assert send(a, B, bytes(1001), bytes(1000)) == 1
        await trio.sleep(1)
        assert drain(b) == [bytes(1000)]
        statistics = a.statistics()
        assert (statistics.datagrams_sent, statistics.bytes_sent, statistics.datagrams_refused) == (1, 1000, 1)
        assert link(network, A, B).lost == 0


# --- latency


def drawn(latency: AnyLatency, count: int = 4000) -> list[float]:
    rng = Random(7)
    return sorted(latency.draw(rng) for _ in range(count))


def test_a_uniform_latency_fills_its_range() -> None:
    times = drawn(Latency.between(0.1, 0.3))
    assert 0.1 <= times[0] < 0.101
    assert 0.299 < times[-1] <= 0.3
    assert times[2000] == pytest.approx(0.2, abs=0.01)


def test_a_log_normal_latency_has_its_median_and_a_long_tail() -> None:
    times = drawn(Latency(0.1, 0.5, "lognormal"))
    assert times[2000] == pytest.approx(0.1, rel=0.05)
    assert times[int(4000 * 0.975)] == pytest.approx(0.1 * 2.718 ** (1.96 * 0.5), rel=0.15)
    assert times[0] > 0


def test_a_mixture_draws_its_parts_by_their_weights() -> None:
    times = drawn(LatencyMixture((0.01, Latency.between(1.0, 2.0)), weights=(9, 1)))
    slow = [one for one in times if one != 0.01]
    assert 320 < len(slow) < 480
    assert 1.0 <= slow[0] < slow[-1] <= 2.0


def test_a_mixture_without_weights_draws_all_alike() -> None:
    times = drawn(LatencyMixture([0.1, 0.2, 0.3, 0.4]))
    assert {round(one, 1) for one in times} == {0.1, 0.2, 0.3, 0.4}
    assert 900 < times.count(0.4) < 1100


def test_no_latency_is_above_an_hour_however_long_its_tail_is() -> None:
    rng = Random(1)
    tail = Latency(10.0, 10.0, "lognormal")
    drawn = [tail.draw(rng) for _ in range(1000)]
    assert max(drawn) == 3600.0
    assert min(drawn) < 0.001


async def test_a_link_carries_a_bounded_number_of_datagrams_at_a_time(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory_network, "_MAX_IN_FLIGHT", 100)
    async with running(MemoryNetwork(Random(1), latency=(3600.0, 3600.0))) as network:
        a, _, _ = network.bind(A), network.bind(B), network.bind(C)
        for _ in range(110):
            send(a, B, b"x")
        send(a, C, b"x")
        crowded = link(network, A, B)
        assert (crowded.flying, crowded.lost) == (100, 10)
        assert link(network, A, C).flying == 1
        await trio.sleep(3601.0)
        send(a, B, b"x")
        assert link(network, A, B).flying == 1


async def test_a_link_takes_the_distribution_that_it_is_given(autojump_clock: MockClock) -> None:
    async with running(MemoryNetwork(Random(1))) as network:
        a, b = network.bind(A), network.bind(B)
        network.change(A[0], B[0], latency=LatencyMixture((0.1, 5.0)))
        send(a, B, *numbered(100))
        await trio.sleep(0.2)
        first = len(drain(b))
        await trio.sleep(4.7)
        assert drain(b) == []
        await trio.sleep(0.2)
        assert 30 < first < 70
        assert first + len(drain(b)) == 100


# --- the scope of a setting


def losses(network: MemoryNetwork) -> dict[tuple[str, str], float]:
    return {(one.source[-1], one.destination[-1]): one.settings.loss for one in network.links()}


async def test_a_setting_is_for_one_link_or_for_all_from_or_to_a_host_or_for_all() -> None:
    network = MemoryNetwork(Random(1))
    for address in (A, B, C):
        network.bind(address)
    network.change(None, None, loss=0.1)
    assert set(losses(network).values()) == {0.1}
    network.change(A[0], None, loss=0.2)
    network.change(None, A[0], loss=0.3)
    network.change(B[0], C[0], loss=0.4)
    assert losses(network) == {
        ("1", "2"): 0.2,
        ("1", "3"): 0.2,
        ("2", "1"): 0.3,
        ("2", "3"): 0.4,
        ("3", "1"): 0.3,
        ("3", "2"): 0.1,
    }


async def test_a_setting_for_all_holds_for_hosts_to_come_and_a_later_one_overrides_it() -> None:
    network = MemoryNetwork(Random(1))
    network.bind(A)
    network.change(None, None, loss=0.1)
    network.change(A[0], None, loss=0.2)
    network.bind(B)
    assert losses(network) == {("1", "2"): 0.2, ("2", "1"): 0.1}
    network.change(None, None, loss=0.3)
    network.bind(C)
    assert set(losses(network).values()) == {0.3}


async def test_settings_of_different_kinds_do_not_touch_each_other() -> None:
    network = MemoryNetwork(Random(1))
    network.bind(A)
    network.bind(B)
    network.change(A[0], B[0], loss=0.5)
    network.change(None, None, mtu=1000)
    network.change(A[0], None, reordering=0.25, reordered_by=2.0)
    network.change(A[0], B[0], is_held=True)
    network.change(None, B[0], is_blocked=True)
    assert link(network, A, B).settings == LinkSettings(
        loss=0.5,
        mtu=1000,
        reordering=0.25,
        reordered_by=2.0,
        is_held=True,
        is_blocked=True,
        latency=Latency(0.001, 0.0),
    )
    network.repair()
    network.bind(C)
    assert not any(one.settings.is_blocked for one in network.links())
    assert link(network, A, B).settings.is_held


async def test_links_count_the_fate_of_datagrams(autojump_clock: MockClock) -> None:
    async with running(MemoryNetwork(Random(1), latency=(0.5, 0.5))) as network:
        a, _ = network.bind(A), network.bind(B)
        network.crash(D[0])
        send(a, B, *numbered(3))
        network.change(A[0], B[0], is_blocked=True)
        send(a, B, *numbered(2))
        network.repair()
        network.change(A[0], B[0], loss=1.0)
        send(a, B, b"lost")
        before = link(network, A, B)
        assert (before.sent, before.flying, before.blocked, before.lost, before.delivered) == (6, 3, 2, 1, 0)
        await trio.sleep(1)
        after = link(network, A, B)
        assert (after.sent, after.flying, after.blocked, after.lost, after.delivered) == (6, 0, 2, 1, 3)
        assert before.delivered == 0
        assert link(network, B, A).sent == 0


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("loss", -0.1),
        ("loss", 1.1),
        ("duplication", 2.0),
        ("reordering", float("nan")),
        ("reordered_by", -1.0),
        ("mtu", 0),
        ("mtu", 65_536),
        ("latency", Latency(-1.0)),
        ("latency", Latency(1.0, 1.5)),
        ("latency", Latency(1.0, 0.1, "normal")),  # type: ignore[arg-type]
        ("latency", LatencyMixture(())),
        ("latency", LatencyMixture((-1.0,))),
        ("latency", LatencyMixture((Latency(1.0, -1.0),))),
        ("latency", LatencyMixture((1.0, 2.0), weights=(1.0,))),
        ("latency", LatencyMixture((1.0, 2.0), weights=(0.0, 0.0))),
        ("latency", LatencyMixture((1.0, 2.0), weights=(2.0, -1.0))),
    ],
)
def test_an_invalid_setting_is_rejected_by_name(field: str, value: object) -> None:
    with pytest.raises(ConfigError, match=rf"(?i){field}"):
        LinkSettings(**{field: value})  # type: ignore[arg-type]


@pytest.mark.parametrize(("low", "high"), [(-1.0, 1.0), (2.0, 1.0), (0.0, float("inf")), (float("nan"), 1.0)])
def test_an_invalid_range_of_latencies_is_rejected(low: float, high: float) -> None:
    with pytest.raises(ConfigError, match="latency between"):
        Latency.between(low, high)


async def test_a_rejected_setting_changes_nothing() -> None:
    network = MemoryNetwork(Random(1))
    network.bind(A)
    network.bind(B)
    with pytest.raises(ConfigError, match="loss"):
        network.change(None, None, loss=7.0)
    network.bind(C)
    assert set(losses(network).values()) == {0.0}
