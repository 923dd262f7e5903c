"""When a node gives up the address that it has chosen. ``tests/realnet`` has the same with real interfaces."""

from __future__ import annotations

import itertools

import pytest
import trio
from test_own_address import Machine

from rpcnet._assembly import guessed_address
from rpcnet._assembly.guessed_address import GuessedAddress, SignsOfReach

OLD, NEW, LOOPBACK = "10.0.0.5", "10.0.0.6", "127.0.1.1"


def pinged(*, is_refused=False):
    counts = itertools.count(1)
    return lambda: SignsOfReach(n_pings=next(counts), has_peers=True, is_refused=is_refused)


def silent(*, n_pings=7, has_peers=True):
    return lambda: SignsOfReach(n_pings=n_pings, has_peers=has_peers, is_refused=False)


@pytest.fixture
def interfaces(monkeypatch):
    addresses = {LOOPBACK}
    monkeypatch.setattr(guessed_address, "is_own_address", addresses.__contains__)
    return addresses


CASES = {
    # the node's address, the machine's addresses before and after, those of its name, its route, signs, the result
    "a new lease": (OLD, [OLD], [NEW], [LOOPBACK], NEW, silent(), NEW),
    "a new lease without a name or peers": (OLD, [OLD], [NEW], [], NEW, silent(has_peers=False), NEW),
    "a late network": (LOOPBACK, [], [NEW], [LOOPBACK], NEW, pinged(), NEW),
    "a name that was outdated": (OLD, [NEW], [NEW], [NEW], NEW, silent(n_pings=0), NEW),
    "a spare uplink that nobody reaches": (OLD, [OLD], [OLD, NEW], [], NEW, silent(n_pings=0), NEW),
    "pings that come by another address": (OLD, [OLD], [OLD, NEW], [], NEW, pinged(is_refused=True), NEW),
    "a link that is down": (OLD, [OLD], [], [], None, silent(), None),
    "a name that is still outdated": (OLD, [OLD], [NEW], [NEW, OLD], NEW, silent(), None),
    "a VPN": (OLD, [OLD], [OLD, NEW], [], NEW, pinged(), None),
    "a VPN during a partition": (OLD, [OLD], [OLD, NEW], [], NEW, silent(), None),
    "a VPN without peers": (OLD, [OLD], [OLD, NEW], [], NEW, silent(n_pings=0, has_peers=False), None),
    "NAT without DNS": (OLD, [NEW], [NEW], [], NEW, silent(), None),
    "NAT with a local answer in place of DNS": (OLD, [NEW], [NEW], [NEW], NEW, pinged(), None),
    "the same without peers": (OLD, [NEW], [NEW], [NEW], NEW, silent(n_pings=0, has_peers=False), None),
    "only the other family": (OLD, [OLD], [], ["fd00::5"], None, silent(), None),
}


@pytest.mark.parametrize("case", CASES)
async def test_only_a_useless_address_is_given_up_for_a_better_one(case, interfaces, autojump_clock):
    ip, before, after, named, outward, signs, expected = CASES[case]
    interfaces.update(before)
    address = GuessedAddress(ip, Machine(named, outward))
    interfaces.difference_update(before)
    interfaces.update(after)
    better = None
    with trio.move_on_after(60):
        better = await address.wait_for_better(signs)
    assert (better, trio.current_time()) == (expected, 15 if expected else 60)


async def test_short_interruptions_do_not_add_up(interfaces, autojump_clock):
    interfaces.update([OLD, NEW])
    address = GuessedAddress(OLD, Machine([], NEW))

    async def wait():
        pytest.fail(f"it would restart for {await address.wait_for_better(silent())}")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        for _ in range(10):
            interfaces.remove(OLD)
            await trio.sleep(9)
            interfaces.add(OLD)
            await trio.sleep(7)
        nursery.cancel_scope.cancel()
