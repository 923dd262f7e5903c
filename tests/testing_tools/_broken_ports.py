"""Ports with one bug each, and the message of the check for each."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Sequence
from typing import Any

import attrs
import trio

from rpcnet.testing import DatagramPort, PortStatistics

__all__ = ["BROKEN", "CountsOnArrival", "Port"]

Address = tuple[str, int]


class Port:
    """A port that delegates to another one; the broken ports derive from it."""

    def __init__(self, inner: DatagramPort) -> None:
        self.inner = inner

    @property
    def local_address(self) -> str:
        return self.inner.local_address

    def receive(self) -> Any:
        return self.inner.receive()

    async def wait_readable(self) -> None:
        await self.inner.wait_readable()

    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> Any:
        return self.inner.send(datagrams)

    def refused(self) -> Any:
        return self.inner.refused()

    def max_datagram_bytes(self, host: str) -> Any:
        return self.inner.max_datagram_bytes(host)

    def close(self) -> None:
        self.inner.close()

    def statistics(self) -> Any:
        return self.inner.statistics()


class NoPortNumber(Port):
    @property
    def local_address(self) -> str:
        return "10.0.0.1:0"


class OneAddressForAll(Port):
    @property
    def local_address(self) -> str:
        return "10.0.0.1:7946"


class MovingAddress(Port):
    asked = 0

    @property
    def local_address(self) -> str:
        MovingAddress.asked += 1
        return f"10.0.{MovingAddress.asked // 250}.{MovingAddress.asked % 250 + 1}:7946"


class RaisesWhenNothingWaits(Port):
    def receive(self) -> Any:
        if (got := super().receive()) is None:
            raise BlockingIOError("nothing there")
        return got


class EmptyIsTheEnd(Port):
    ended = False

    def receive(self) -> Any:
        got = super().receive()
        self.ended = self.ended or (got is not None and not got[0])
        return None if self.ended else got


class TextForBytes(Port):
    def receive(self) -> Any:
        got = super().receive()
        return got and (bytearray(got[0]), got[1])


class SourceWithFourParts(Port):
    def receive(self) -> Any:
        got = super().receive()
        return got and (got[0], (*got[1], 0, 0))


class WrongSource(Port):
    def receive(self) -> Any:
        got = super().receive()
        return got and (got[0], ("10.9.9.9", 1))


class Duplicates(Port):
    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> Any:
        super().send(datagrams)
        return super().send(datagrams)


class Truncates(Port):
    def receive(self) -> Any:
        got = super().receive()
        return got and (got[0][:1024], got[1])


class LosesTheLast(Port):
    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> Any:
        super().send(datagrams[:-1] if len(datagrams) > 1 else datagrams)
        return len(datagrams)


class SaysNothingOfTaken(Port):
    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> Any:
        super().send(datagrams)


class RaisesWhenTooLarge(Port):
    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> Any:
        if any(len(data) > 1200 for data, _ in datagrams):
            raise OSError("message too long")
        return super().send(datagrams)


class StopsAtTooLarge(Port):
    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> Any:
        first = next((index for index, (data, _) in enumerate(datagrams) if len(data) > 1200), len(datagrams))
        return super().send(datagrams[: first + 1])


class PromisesTooLittle(Port):
    def max_datagram_bytes(self, host: str) -> Any:
        return 512


class PromisesTooMuch(Port):
    def max_datagram_bytes(self, host: str) -> Any:
        return 9000


class WakesForNothing(Port):
    async def wait_readable(self) -> None:
        await trio.lowlevel.checkpoint()
        if self.inner.statistics().datagrams_received > 10**9:
            await self.inner.wait_readable()


class NoCheckpoint(Port):
    """Reads ahead, and does not yield while it has something."""

    def __init__(self, inner: DatagramPort) -> None:
        super().__init__(inner)
        self.ahead: deque[Any] = deque()
        self.taken = 0

    def receive(self) -> Any:
        return self.ahead.popleft() if self.ahead else super().receive()

    async def wait_readable(self) -> None:
        if not self.ahead:
            await super().wait_readable()
            if (got := super().receive()) is not None:
                self.ahead.append(got)


class WakesOncePerBurst(Port):
    """Waits for the next arrival, also when something is still there."""

    def __init__(self, inner: DatagramPort) -> None:
        super().__init__(inner)
        self.ahead: deque[Any] = deque()

    def receive(self) -> Any:
        self._take()
        return self.ahead.popleft() if self.ahead else None

    async def wait_readable(self) -> None:
        await super().wait_readable()
        self._take()

    def _take(self) -> None:
        while (got := super().receive()) is not None:
            self.ahead.append(got)


class NeverWakes(Port):
    async def wait_readable(self) -> None:
        await trio.sleep_forever()


class SwallowsCancelled(Port):
    async def wait_readable(self) -> None:
        with contextlib.suppress(trio.Cancelled):
            await super().wait_readable()


class WaitsOnAfterCancelled(Port):
    async def wait_readable(self) -> None:
        while True:
            try:
                return await super().wait_readable()
            except trio.Cancelled:
                continue


class WaitsBehindAShield(Port):
    async def wait_readable(self) -> None:
        with trio.CancelScope(shield=True):
            await super().wait_readable()


class TurnsCancelledIntoAnother(Port):
    async def wait_readable(self) -> None:
        try:
            await super().wait_readable()
        except trio.Cancelled:
            raise TimeoutError("gave up") from None


class LosesWhenCancelled(Port):
    async def wait_readable(self) -> None:
        try:
            await super().wait_readable()
        except trio.Cancelled:
            self.inner.receive()
            raise


class ReturnsWhenClosed(Port):
    async def wait_readable(self) -> None:
        with contextlib.suppress(trio.ClosedResourceError):
            await super().wait_readable()


class RaisesAnotherWhenClosed(Port):
    async def wait_readable(self) -> None:
        try:
            await super().wait_readable()
        except trio.ClosedResourceError:
            raise trio.BrokenResourceError from None


class LeavesTheReaderWaiting(Port):
    """Closes without waking its waiters."""

    closed = False

    async def wait_readable(self) -> None:
        if self.closed:
            await trio.lowlevel.checkpoint()
            raise trio.ClosedResourceError
        try:
            await super().wait_readable()
        except trio.ClosedResourceError:
            await trio.sleep_forever()

    def close(self) -> None:
        self.closed = True
        super().close()


class ClosedWithoutCheckpoint(Port):
    closed = False

    async def wait_readable(self) -> None:
        if self.closed:
            raise trio.ClosedResourceError
        await super().wait_readable()

    def close(self) -> None:
        self.closed = True
        super().close()


class RaisesWhenClosedTwice(Port):
    closed = False

    def close(self) -> None:
        if self.closed:
            raise trio.ClosedResourceError
        self.closed = True
        super().close()


class SendsWhenClosed(Port):
    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> Any:
        return max(super().send(datagrams), 1) if datagrams else 0


class RaisesOnReceiveWhenClosed(Port):
    closed = False

    def receive(self) -> Any:
        if self.closed:
            raise trio.ClosedResourceError
        return super().receive()

    def close(self) -> None:
        self.closed = True
        super().close()


class DoesNotClose(Port):
    def close(self) -> None:
        pass


class KeepsEverything(Port):
    """Reads every datagram at once, so that none is ever dropped."""

    def __init__(self, inner: DatagramPort) -> None:
        super().__init__(inner)
        self.kept: deque[Any] = deque()
        deliver = inner.deliver  # type: ignore[attr-defined]

        def keep(data: bytes, source: Address) -> bool:
            deliver(data, source)
            if (got := inner.receive()) is not None:
                self.kept.append(got)
            return True

        inner.deliver = keep  # type: ignore[attr-defined]

    def receive(self) -> Any:
        return self.kept.popleft() if self.kept else super().receive()

    async def wait_readable(self) -> None:
        if self.kept:
            await trio.lowlevel.checkpoint()
        else:
            await super().wait_readable()

    def statistics(self) -> Any:
        told = super().statistics()
        waiting, size = len(self.kept), sum(len(data) for data, _ in self.kept)
        return attrs.evolve(
            told, datagrams_received=told.datagrams_received - waiting, bytes_received=told.bytes_received - size
        )


class StopsAfterAFlood(Port):
    """Treats a full buffer as fatal."""

    def receive(self) -> Any:
        got = super().receive()
        while got is not None and self.inner.statistics().datagrams_overflowed:
            got = super().receive()
        return got


class InventsLosses(Port):
    def statistics(self) -> Any:
        return attrs.evolve(super().statistics(), datagrams_overflowed=10**6)


class CountsNothing(Port):
    def statistics(self) -> Any:
        return PortStatistics(0, 0, 0, 0, 0, 0)


class CountsOnArrival(KeepsEverything):
    """Counts datagrams before they are read."""

    def statistics(self) -> Any:
        return Port.statistics(self)


class CountsRefusedAsSent(Port):
    def statistics(self) -> Any:
        told = super().statistics()
        return attrs.evolve(told, datagrams_sent=told.datagrams_sent + told.datagrams_refused, datagrams_refused=0)


class TellsADictionary(Port):
    def statistics(self) -> Any:
        return attrs.asdict(super().statistics())


class NamesForEver(Port):
    def __init__(self, inner: DatagramPort) -> None:
        super().__init__(inner)
        self.told: dict[Address, None] = {}

    def refused(self) -> Any:
        self.told.update(dict.fromkeys(super().refused()))
        return list(self.told)


class NamesTwice(Port):
    def refused(self) -> Any:
        return super().refused() * 2


class NamesAll(Port):
    """Reports every address as closed, and keeps all these reports."""

    def __init__(self, inner: DatagramPort) -> None:
        super().__init__(inner)
        self.sent: dict[Address, None] = {}

    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> Any:
        self.sent.update(dict.fromkeys(address for data, address in datagrams if data == b"anybody"))
        return super().send(datagrams)

    def refused(self) -> Any:
        told, self.sent = list(self.sent), {}
        return told


class NamesWhoListens(NamesAll):
    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> Any:
        self.sent.update(dict.fromkeys(address for data, address in datagrams if data == b"somebody"))
        return self.inner.send(datagrams)


class NamesAsText(Port):
    def refused(self) -> Any:
        return [f"{host}:{port}" for host, port in super().refused()]


class RaisesWhenRefused(Port):
    def receive(self) -> Any:
        if self.inner.refused():
            raise ConnectionRefusedError("nobody there")
        return super().receive()


BROKEN: dict[type[Port], str] = {
    NoPortNumber: "local_address: '10.0.0.1:0'; the rule: it is 'host:port' with an IP address and the real port",
    OneAddressForAll: r"bind\(\): gave two ports the address 10.0.0.1:7946",
    MovingAddress: "local_address: was .* and is .*; the rule: it does not change",
    RaisesWhenNothingWaits: r"receive\(\): raised BlockingIOError: nothing there; the rule: it never waits",
    EmptyIsTheEnd: r"receive\(\): did not return the datagram that followed an empty one",
    TextForBytes: r"receive\(\): returned \(bytearray",
    SourceWithFourParts: r"receive\(\): returned .*; the rule: it returns a pair of bytes and \(host, port\), or None",
    WrongSource: r"receive\(\): returned 1 bytes from 10.9.9.9:1, .* instead of 1 bytes from 10.0.0",
    Duplicates: r"receive\(\): returned 1 bytes from .* instead of nothing, .* arrives whole, once",
    Truncates: r"receive\(\): returned 1024 bytes from .* instead of 1199 bytes from",
    LosesTheLast: r"receive\(\): returned nothing instead of 256 bytes from",
    SaysNothingOfTaken: r"send\(.*\): returned None; the rule: it returns how many",
    RaisesWhenTooLarge: r"send\(\): raised OSError: message too long; the rule: it never waits and never raises",
    StopsAtTooLarge: r"send\(\): took 1 of three datagrams, .*; the rule: only the datagram that is too large",
    PromisesTooLittle: r"max_datagram_bytes\('10.0.0.\d+'\): returned 512; the rule: .* at least the 1200",
    PromisesTooMuch: r"send\(\): took 0 of 1 datagrams, as large as max_datagram_bytes\(\) says",
    WakesForNothing: r"wait_readable\(\): returned 1000 times although nothing had arrived",
    NoCheckpoint: r"wait_readable\(\) while a datagram waits: ran no checkpoint",
    WakesOncePerBurst: r"wait_readable\(\): waited although 2 of 3 datagrams had not been read",
    NeverWakes: r"receive\(\): returned nothing instead of 1 bytes from .*, within 5 s",
    SwallowsCancelled: r"wait_readable\(\), cancelled: returned; the rule: it is a checkpoint, and raises",
    WaitsOnAfterCancelled: r"wait_readable\(\), cancelled: did not end within 5 s",
    WaitsBehindAShield: r"wait_readable\(\), cancelled: did not end within 5 s",
    TurnsCancelledIntoAnother: r"wait_readable\(\), cancelled: raised TimeoutError: gave up",
    LosesWhenCancelled: r"wait_readable\(\), cancelled: the waiting datagram became None; .* loses nothing",
    ReturnsWhenClosed: r"wait_readable\(\) while another task calls close\(\): did not raise",
    RaisesAnotherWhenClosed: r"wait_readable\(\) while another task calls close\(\): raised BrokenResourceError",
    LeavesTheReaderWaiting: r"wait_readable\(\) while another task calls close\(\): did not raise",
    ClosedWithoutCheckpoint: r"wait_readable\(\) of a closed port: ran no checkpoint",
    RaisesWhenClosedTwice: r"close\(\): raised ClosedResourceError",
    SendsWhenClosed: r"send\(\) of a closed port: took 1 datagram",
    RaisesOnReceiveWhenClosed: r"receive\(\): raised ClosedResourceError",
    DoesNotClose: r"while another task calls close\(\): did not raise",
    KeepsEverything: "a port that is not read: kept 12000 of 12000 datagrams of 1200 bytes that nobody read",
    StopsAfterAFlood: r"receive\(\): returned nothing instead of 15 bytes from .* after the buffer was full",
    InventsLosses: r"statistics\(\): counts 1000000 overflowed datagrams of",
    CountsNothing: r"statistics\(\): returned \(0, 0, 0, 0, 0\) for the sender instead of \(0, 0, 3, 60, 1\)",
    CountsRefusedAsSent: r"statistics\(\): returned \(0, 0, 4, 60, 0\) for the sender instead of \(0, 0, 3, 60, 1\)",
    TellsADictionary: r"statistics\(\): returned \{.*; the rule: it returns PortStatistics",
    NamesForEver: r"refused\(\): returned .* again; the rule: each is returned once",
    NamesTwice: r"refused\(\): returned \[.*; the rule: it returns a list of \(host, port\), each once",
    NamesAll: r"refused\(\): returned 11\d\d of 11\d\d closed ports; the rule: at most 1024 addresses are kept",
    NamesWhoListens: r"refused\(\): returned 10.0.\d+.\d+:7946, which is open or was sent nothing",
    NamesAsText: r"refused\(\): returned \['10.0.0.",
    RaisesWhenRefused: r"receive\(\): raised ConnectionRefusedError: nobody there; the rule: it never waits",
}
"""The expected message for each."""
