"""The check of ports passes for the two built-in ones, and fails for one broken port per rule."""

from __future__ import annotations

import contextlib
import random
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest
import trio
from _broken_ports import BROKEN, CountsOnArrival, Port
from trio.testing import MockClock

from rpcnet import ConfigError
from rpcnet._simulator.net.memory import MemoryNetwork, SimulatedEnvironment
from rpcnet.testing import DatagramPort, RealEnvironment, check_datagram_port


@contextlib.asynccontextmanager
async def simulated() -> AsyncIterator[SimulatedEnvironment]:
    network = MemoryNetwork(random.Random(1))
    async with trio.open_nursery() as nursery:
        await nursery.start(network.run)
        yield SimulatedEnvironment(network, seed=1)
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_the_real_port_passes() -> None:
    await check_datagram_port(RealEnvironment(), within=30)


@pytest.mark.slow
async def test_the_simulated_port_passes(autojump_clock: MockClock) -> None:
    async with simulated() as environment:
        await check_datagram_port(environment)


def binding(
    environment: SimulatedEnvironment, kind: Callable[[DatagramPort], DatagramPort]
) -> Callable[[str], Awaitable[DatagramPort]]:
    async def bind(address: str) -> DatagramPort:
        return kind(await environment.bind(address))

    return bind


@pytest.mark.slow
async def test_a_port_that_wraps_another_one_passes(autojump_clock: MockClock) -> None:
    async with simulated() as environment:
        await check_datagram_port(binding(environment, Port))


# --- one broken port per rule


@pytest.mark.slow
@pytest.mark.parametrize("kind", BROKEN, ids=lambda kind: kind.__name__)
async def test_a_broken_port_is_reported_with_its_rule(kind: type[Port], autojump_clock: MockClock) -> None:
    async with simulated() as environment:
        with pytest.raises(AssertionError, match=BROKEN[kind]):
            await check_datagram_port(binding(environment, kind))


async def test_a_port_that_counts_unread_datagrams_is_reported(autojump_clock: MockClock) -> None:
    class Bounded(CountsOnArrival):
        def receive(self) -> Any:
            while len(self.kept) > 4096:
                self.kept.pop()
            return super().receive()

    async with simulated() as environment:
        with pytest.raises(AssertionError, match="counts 3 datagrams received before receive"):
            await check_datagram_port(binding(environment, Bounded))


@pytest.mark.timeout(method="thread")  # the check needs SIGALRM itself
async def test_a_port_that_waits_in_a_plain_function_is_interrupted(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Blocks(Port):
        def receive(self) -> Any:
            if (got := super().receive()) is None:
                threading.Event().wait()
            return got

    monkeypatch.setattr("rpcnet.testing._conformance.common.PATIENCE", 0.05)
    async with simulated() as environment:
        with pytest.raises(AssertionError, match=r"receive\(\): did not return within 0.05 seconds; .* never waits"):
            await check_datagram_port(binding(environment, Blocks))


# --- binding


async def test_an_address_that_is_bound_twice_is_reported(autojump_clock: MockClock) -> None:
    async with simulated() as environment:

        async def share(address: str) -> DatagramPort:
            try:
                return await environment.bind(address)
            except ConfigError:
                return await environment.bind("127.0.0.1:0")

        with pytest.raises(AssertionError, match=r"bind\('10.0.0.\d+:7946'\) of an address in use: returned"):
            await check_datagram_port(share)


async def test_a_wrong_error_for_an_address_in_use_is_reported(autojump_clock: MockClock) -> None:
    async with simulated() as environment:

        async def bind(address: str) -> DatagramPort:
            try:
                return await environment.bind(address)
            except ConfigError as error:
                raise OSError(98, "address already in use") from error

        with pytest.raises(
            AssertionError, match=r"an address in use: raised OSError.*; the rule: it raises ConfigError"
        ):
            await check_datagram_port(bind)


async def test_an_error_that_does_not_name_the_address_is_reported(autojump_clock: MockClock) -> None:
    async with simulated() as environment:

        async def bind(address: str) -> DatagramPort:
            try:
                return await environment.bind(address)
            except ConfigError as error:
                raise ConfigError("no") from error

        with pytest.raises(AssertionError, match=r"said 'no'; the rule: .* whose message names the address"):
            await check_datagram_port(bind)


async def test_a_close_that_affects_the_next_port_is_reported(autojump_clock: MockClock) -> None:
    holders: dict[str, Port] = {}

    class ClosesByAddress(Port):
        def __init__(self, inner: DatagramPort) -> None:
            super().__init__(inner)
            holders[inner.local_address] = self

        def close(self) -> None:
            holders[self.local_address].inner.close()

    async with simulated() as environment:
        with pytest.raises(
            AssertionError, match=r"close\(\), a second time, when another port has the address: that port is broken"
        ):
            await check_datagram_port(binding(environment, ClosesByAddress))


async def test_an_address_that_stays_in_use_after_close_is_reported(autojump_clock: MockClock) -> None:
    class Lingers(Port):
        def close(self) -> None:
            self.inner.close()
            taken.add(self.local_address)

    taken: set[str] = set()
    async with simulated() as environment:

        async def bind(address: str) -> DatagramPort:
            if address in taken:
                raise ConfigError(f"{address}: lingers")
            return Lingers(await environment.bind(address))

        with pytest.raises(AssertionError, match=r"bind\(.*\): raised ConfigError: .*: lingers; the rule: a free"):
            await check_datagram_port(bind)


async def test_an_object_that_is_not_an_environment_is_rejected() -> None:
    with pytest.raises(ConfigError, match="must be an environment or an async function"):
        await check_datagram_port(RealEnvironment)  # type: ignore[arg-type]
