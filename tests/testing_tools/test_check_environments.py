"""The check of environments passes for the two built-in ones, and fails for one broken environment per rule."""

from __future__ import annotations

import contextlib
import random
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import trio
from trio.testing import MockClock

import rpcnet
from rpcnet import ConfigError
from rpcnet._simulator.net.memory import MemoryNetwork, SimulatedEnvironment
from rpcnet.testing import (
    DatagramPort,
    Environment,
    PortStatistics,
    RealEnvironment,
    SimulatedCluster,
    check_environment,
    current_environment,
    run,
    use_environment,
)


@contextlib.asynccontextmanager
async def simulated() -> AsyncIterator[SimulatedEnvironment]:
    network = MemoryNetwork(random.Random(1))
    async with trio.open_nursery() as nursery:
        await nursery.start(network.run)
        yield SimulatedEnvironment(network, seed=1)
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_the_real_environment_passes(tmp_path: Path) -> None:
    await check_environment(RealEnvironment(), path=str(tmp_path / "snapshot"), within=30)


@pytest.mark.slow
async def test_the_simulated_environment_passes(autojump_clock: MockClock) -> None:
    async with simulated() as environment:
        await check_environment(environment, path="/snapshot")


# --- one broken environment per rule


class SharesItsGenerator(RealEnvironment):
    shared = random.Random(1)

    def rng(self) -> random.Random:
        return self.shared


class SeedsAllAlike(RealEnvironment):
    def rng(self) -> random.Random:
        return random.Random(1)


class HasTokensOfOneSize(RealEnvironment):
    def token_bytes(self, size: int) -> bytes:
        return super().token_bytes(16)


class HasOneToken(RealEnvironment):
    def token_bytes(self, size: int) -> bytes:
        return bytes(size)


class CountsFromItsStart(RealEnvironment):
    def wall_clock(self) -> float:
        return 12.5


class HasNoName(RealEnvironment):
    def hostname(self) -> str:
        return ""


class CannotTellItsName(RealEnvironment):
    def hostname(self) -> str:
        raise OSError("no such name")


class SplitsItsAddress(RealEnvironment):
    async def resolve(self, host: str) -> Any:
        return (await super().resolve(host))[0]


class ResolvesWithoutCheckpoint(RealEnvironment):
    async def resolve(self, host: str) -> list[str]:
        return [host] if ":" in host or host[0].isdigit() else await super().resolve(host)


class KnowsEveryName(RealEnvironment):
    async def lookup(self, name: str) -> list[str]:
        return []


class RaisesAnotherError(RealEnvironment):
    async def lookup_service(self, name: str) -> Any:
        raise KeyError(name)


class CannotBeCancelled(RealEnvironment):
    async def resolve(self, host: str) -> list[str]:
        with trio.CancelScope(shield=True):
            found = await super().resolve(host)
        return found  # noqa: RET504 - a scope may leave its block early, for mypy


class AsksThoughCancelled(RealEnvironment):
    async def lookup(self, name: str) -> list[str]:
        with trio.CancelScope(shield=True):
            await trio.lowlevel.checkpoint()
        raise OSError(f"nobody knows {name}")


class LooksUpWithoutWaiting(RealEnvironment):
    async def lookup_service(self, name: str) -> Any:
        raise OSError(f"nobody knows {name}")


class RunsTwice(RealEnvironment):
    async def run_in_thread(self, function: Callable[..., Any], *args: Any, **more: Any) -> Any:
        await super().run_in_thread(function, *args, **more)
        return await super().run_in_thread(function, *args, **more)


class ForgetsErrors(RealEnvironment):
    async def run_in_thread(self, function: Callable[..., Any], *args: Any, **more: Any) -> Any:
        try:
            return await super().run_in_thread(function, *args, **more)
        except ZeroDivisionError:
            return None


class ForgetsResults(RealEnvironment):
    async def run_in_thread(self, function: Callable[..., Any], *args: Any, **more: Any) -> Any:
        await super().run_in_thread(function, *args, **more)


class RunsAtOnce(RealEnvironment):
    async def run_in_thread(self, function: Callable[..., Any], *args: Any, **more: Any) -> Any:
        return function(*args)


class WritesTheBeginning(RealEnvironment):
    async def write_file(self, path: str, data: bytes) -> None:
        await super().write_file(path, data[:2000])


class Appends(RealEnvironment):
    async def write_file(self, path: str, data: bytes) -> None:
        await super().write_file(path, (await super().read_file(path) or b"") + data)


class HasNoMissingFile(RealEnvironment):
    async def read_file(self, path: str) -> bytes | None:
        return await super().read_file(path) or b""


class RaisesForAMissingFile(RealEnvironment):
    async def read_file(self, path: str) -> bytes | None:
        return await self.read_head(path, 1 << 20)


class ReadsNothingFromAMissingFile(RealEnvironment):
    async def read_head(self, path: str, limit: int) -> bytes:
        try:
            return await super().read_head(path, limit)
        except OSError:
            return b""


class ReadsTheWholeFile(RealEnvironment):
    async def read_head(self, path: str, limit: int) -> bytes:
        return await super().read_head(path, 1000)


class ReadsTheHeadThoughCancelled(RealEnvironment):
    async def read_head(self, path: str, limit: int) -> bytes:
        with trio.CancelScope(shield=True):
            found = await super().read_head(path, limit)
        return found  # noqa: RET504 - a scope may end what it returns


class RunsThoughCancelled(RealEnvironment):
    async def run_in_thread(self, function: Callable[..., Any], *args: Any, **more: Any) -> Any:
        with trio.CancelScope(shield=True):
            found = await super().run_in_thread(function, *args, **more)
        return found  # noqa: RET504 - a scope may end what it returns


class BreaksTheFileWhenCancelled(RealEnvironment):
    async def write_file(self, path: str, data: bytes) -> None:
        try:
            await super().write_file(path, data)
        except trio.Cancelled:
            Path(path).write_bytes(data[:2])  # noqa: ASYNC240 - it is broken anyhow
            raise


class SharesAddresses(RealEnvironment):
    async def bind(self, address: str) -> DatagramPort:
        try:
            return await super().bind(address)
        except ConfigError:
            return await super().bind("127.0.0.1:0")


BROKEN: dict[type[Environment], str] = {
    SharesItsGenerator: r"rng\(\): gave two nodes the same numbers; the rule: every node has a generator of its own",
    SeedsAllAlike: r"rng\(\): gave two nodes the same numbers",
    HasTokensOfOneSize: r"token_bytes\(0\): returned b.*; the rule: it returns that many bytes",
    HasOneToken: r"token_bytes\(\): returned the same bytes twice",
    CountsFromItsStart: r"wall_clock\(\): returned 12.5; the rule: it returns seconds since 1970",
    HasNoName: r"hostname\(\): returned ''; the rule: it returns a name",
    CannotTellItsName: r"hostname\(\): raised OSError: no such name; the rule: it never waits and never raises",
    SplitsItsAddress: r"resolve\('127.0.0.1'\): returned '127.0.0.1' instead of .* is returned as it is",
    ResolvesWithoutCheckpoint: r"resolve\('127.0.0.1'\): ran no checkpoint",
    KnowsEveryName: r"lookup\(\) of a name that cannot exist: returned \[\]; the rule: it raises OSError",
    RaisesAnotherError: r"lookup_service\(\) of a name that cannot exist: raised KeyError",
    CannotBeCancelled: r"resolve\(\), cancelled: returned; the rule: it is a checkpoint, and raises",
    AsksThoughCancelled: r"lookup\(\), cancelled: raised OSError: nobody knows .*; the rule: it raises trio.Cancelled",
    LooksUpWithoutWaiting: r"lookup_service\(\), cancelled: raised OSError",
    RunsTwice: r"run_in_thread\(\): ran the function 3 times in two calls; the rule: it runs the function once",
    ForgetsErrors: r"run_in_thread\(\): returned None; the rule: .* returns its result or raises its error",
    ForgetsResults: r"run_in_thread\(\): returned None instead of 0.5",
    RunsAtOnce: r"run_in_thread\(\): ran no checkpoint; the rule: it is a checkpoint",
    WritesTheBeginning: r"read_file\(\): returned .* instead of .*; the rule: it returns all that was written last",
    Appends: r"read_file\(\): returned b'one.* instead of b''",
    HasNoMissingFile: r"read_file\(\) of a missing file: returned b'' instead of None",
    RaisesForAMissingFile: r"read_file\(\) of a missing file: raised FileNotFoundError",
    ReadsNothingFromAMissingFile: r"read_head\(\) of a missing file: returned b''; the rule: it raises OSError",
    ReadsTheWholeFile: r"read_head\(\): returned b'three' from a file with b'three'; the rule: it returns the first",
    ReadsTheHeadThoughCancelled: r"read_head\(\), cancelled: returned; the rule: it is a checkpoint, and raises",
    RunsThoughCancelled: r"run_in_thread\(\), cancelled: returned; the rule: it is a checkpoint, and raises",
    BreaksTheFileWhenCancelled: r"write_file\(\), cancelled: left b'fo' in the file, while replacing b'three' with",
    SharesAddresses: r"bind\('127.0.0.1:\d+'\) of an address in use: returned .*; the rule: it raises ConfigError",
}


@pytest.mark.medium
@pytest.mark.parametrize("kind", BROKEN, ids=lambda kind: kind.__name__)
async def test_a_broken_environment_is_reported_with_its_rule(kind: type[Environment], tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match=BROKEN[kind]):
        await check_environment(kind(), path=str(tmp_path / "snapshot"), within=30)


async def test_an_object_that_is_not_an_environment_is_rejected() -> None:
    with pytest.raises(ConfigError, match="check_environment: 7: must be an environment"):
        await check_environment(7)  # type: ignore[arg-type]


# --- using one


class Counting:
    """A custom port that wraps another one."""

    def __init__(self, inner: DatagramPort) -> None:
        self.inner = inner
        self.sent = 0
        self.local_address = inner.local_address
        self.receive = inner.receive
        self.wait_readable = inner.wait_readable
        self.refused = inner.refused
        self.max_datagram_bytes = inner.max_datagram_bytes
        self.close = inner.close

    def send(self, datagrams: Sequence[tuple[bytes, tuple[str, int]]]) -> int:
        self.sent += len(datagrams)
        return self.inner.send(datagrams)

    def statistics(self) -> PortStatistics:
        return self.inner.statistics()


class CountingEnvironment:
    """A custom environment that delegates what it does not change."""

    def __init__(self, inner: Environment) -> None:
        self.inner = inner
        self.ports: list[Counting] = []
        self.runs = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    async def run_in_thread(self, function: Callable[..., Any], *args: Any, **more: Any) -> Any:
        self.runs += 1
        return await self.inner.run_in_thread(function, *args, **more)

    async def bind(self, address: str) -> Counting:
        self.ports.append(Counting(await self.inner.bind(address)))
        return self.ports[-1]


@rpcnet.service
class Echo:
    @rpcnet.rpc
    async def echo(self, word: str) -> str:
        return word

    @rpcnet.rpc
    def shout(self, word: str) -> str:
        return word.upper()


def test_nodes_use_a_custom_environment_inside_the_block() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        before = current_environment()
        own = CountingEnvironment(before)
        with use_environment(own):
            assert current_environment() is own
            server = rpcnet.Server([Echo()], security=cluster.security)
            async with server, rpcnet.connect(server.address, security=cluster.security) as connection:
                assert await connection.stub(Echo).echo("here") == "here"
                assert await connection.stub(Echo).shout("here") == "HERE"
            assert (len(own.ports), own.runs) == (2, 1)
            assert all(port.sent > 0 for port in own.ports)
        assert current_environment() is before
        async with rpcnet.Node("a", security=cluster.security):
            assert await Echo().shout("alone") == "ALONE"
            assert (len(own.ports), own.runs) == (2, 1)

    run(scenario)


@pytest.mark.parametrize(
    ("environment", "told"),
    [(RealEnvironment, "is a class"), (7, r"has no method bind\(\)"), (None, r"has no method bind\(\)")],
)
async def test_an_object_that_is_not_an_environment_is_not_used(environment: Any, told: str) -> None:
    with pytest.raises(ConfigError, match=told), use_environment(environment):
        pass
    assert isinstance(current_environment(), RealEnvironment)
