"""Open streams of all shapes: no value is lost, repeated or reordered, and an interruption is an error at both ends.

The rules of this file:

* Every stream has a number, and every value contains it and its own position. Both ends record what they see.
* The received values are a prefix of the sent ones, in order.
* If a reader sees the end of a stream, the sender has ended it, and all values have arrived.
* Values that were sent before an error arrive before it.
* When a stream has ended at one end, it soon ends at the other.
* Between nodes without grave disturbances, no stream is interrupted, neither by tolerated pauses nor by duplicated
  datagrams.
"""

from __future__ import annotations

import math
import struct
from collections.abc import AsyncIterator
from typing import Literal, TypeAlias

import attrs
import trio

import rpcnet
from rpcnet.testing import on_exit

from .calls import EXPECTED, Failing
from .world import Load, Start, World

__all__ = ["Pipes", "Streams"]

Shape: TypeAlias = Literal["download", "upload", "echo"]

_HEAD = struct.Struct(">II")
_IDLE = 90.0
_LARGEST_AT_LOSS = 30_000
"""The largest stream in bytes with heavy loss, where QUIC carries only a few kilobytes per second."""
_LARGEST_OUT_OF_ORDER = 300_000
"""The largest stream in bytes if datagrams are reordered, which QUIC mistakes for loss, so that it carries 30 KB/s."""
_OVERTAKING = 0.02
"""The difference in latency, in seconds, from which on datagrams are reordered."""


@attrs.define(eq=False)
class _End:
    """One end of one direction."""

    count: int = 0
    """The number of values sent or received."""
    is_complete: bool = False
    """Whether the end of the stream was sent or received."""


@attrs.define(eq=False)
class _Stream:
    """One streaming call, with the records of both ends."""

    number: int
    shape: Shape
    caller: Start
    target: Start
    length: int
    """The number of values to send."""
    size: int
    """The size of each value in bytes."""
    pause: float
    """Seconds between two values at the sender."""
    delay: float
    """Seconds that the reader needs for each value."""
    leaves_after: int
    """The number of values after which the caller stops reading."""
    fails_after: int
    """The number of values after which the handler raises an error."""
    asked: _End = attrs.field(factory=_End)
    """The requests, as the caller sent them."""
    heard: _End = attrs.field(factory=_End)
    """The requests, as the handler received them."""
    said: _End = attrs.field(factory=_End)
    """The results, as the handler yielded them."""
    got: _End = attrs.field(factory=_End)
    """The results, as the caller received them."""
    runs: int = 0
    """The number of handler runs."""
    running: int = 0
    """The number of handlers that are still running."""
    begun: float = 0.0
    """The time at which the caller opened it."""
    has_ended: bool = False
    """Whether it has ended at the caller."""
    outcome: object = None
    """The error at the caller, if any."""

    def __str__(self) -> str:
        return (
            f"stream {self.number}, {self.shape} of {self.length} values of {self.size} bytes "
            f"between {self.caller.name} and {self.target.name}"
        )

    def value(self, index: int) -> bytes:
        """Return a value."""
        return _HEAD.pack(self.number, index) + bytes([index % 251]) * self.size


@rpcnet.service(name="pipes")
class Pipes:
    """The called service, with one object for each start of a node."""

    def __init__(self, streams: Streams) -> None:
        self._streams = streams

    @rpcnet.rpc(raises=[Failing])
    async def download(self, number: int) -> AsyncIterator[bytes]:
        """Yield the values of a stream, or fail midway."""
        stream = self._streams.begin(number)
        try:
            for index in range(stream.length):
                if index == stream.fails_after:
                    raise Failing(code=number)
                stream.said.count += 1
                yield stream.value(index)
                await trio.sleep(stream.pause)
            stream.said.is_complete = True
        finally:
            stream.running -= 1

    @rpcnet.rpc
    async def upload(self, number: int, values: AsyncIterator[bytes]) -> int:
        """Receive values, and return their number."""
        stream = self._streams.begin(number)
        try:
            async for value in values:
                self._streams.take(stream, stream.heard, value)
                await trio.sleep(stream.delay)
            stream.heard.is_complete = True
            return stream.heard.count
        finally:
            stream.running -= 1

    @rpcnet.rpc
    async def echo(self, number: int, values: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        """Return every value."""
        stream = self._streams.begin(number)
        try:
            async for value in values:
                self._streams.take(stream, stream.heard, value)
                stream.said.count += 1
                yield value
            stream.heard.is_complete = stream.said.is_complete = True
        finally:
            stream.running -= 1


class Streams(Load):
    """Opens random streams, and checks their outcomes."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._streams: list[_Stream] = []

    def services(self, name: str) -> list[object]:
        """Return the service."""
        return [Pipes(self)]

    # --- at both ends

    def begin(self, number: int) -> _Stream:
        """Record the start of a handler."""
        stream = self._streams[number]
        stream.runs += 1
        stream.running += 1
        on_exit(lambda: setattr(stream, "running", 0))
        if stream.runs > 1:
            self.world.violate("runs once", f"{stream} ran {stream.runs} times")
        return stream

    def take(self, stream: _Stream, end: _End, value: bytes) -> None:
        """Check a value that arrived."""
        if value != stream.value(end.count):
            head = _HEAD.unpack_from(value) if len(value) >= _HEAD.size else repr(value)
            self.world.violate("stream order", f"{stream}: {head} came where value {end.count} was due")
        end.count += 1
        self.world.counts["values"] += 1

    # --- at the caller

    async def run(self) -> None:
        """Open streams until the plan ends, and wait until all have ended."""
        world = self.world
        async with trio.open_nursery() as nursery:
            while trio.current_time() < world.over_at:
                await trio.sleep(self.rng.expovariate(0.7 * world.plan.intensity))
                starts = world.up()
                if len(starts) > 1:
                    caller, target = self.rng.sample(starts, 2)
                    stream = self._draw(caller, target)
                    self._streams.append(stream)
                    nursery.start_soon(self._open, stream)

    def _draw(self, caller: Start, target: Start) -> _Stream:
        rng = self.rng
        length = rng.choice((0, 1, 5, 40, 200))
        size = rng.choice((0, 100, 3000, 30_000 if length < 50 else 3000))
        return _Stream(
            number=len(self._streams),
            shape=rng.choice(("download", "upload", "echo")),
            caller=caller,
            target=target,
            length=length,
            size=100 if length * size > self._largest() else size,
            pause=rng.choice((0.0, 0.0, 0.05)),
            delay=rng.choice((0.0, 0.0, 0.05)),
            leaves_after=rng.choice((1 << 30, 1 << 30, 3)),
            fails_after=rng.choice((1 << 30, 1 << 30, 4)),
        )

    def _largest(self) -> float:
        """Return the largest size in bytes with which a stream ends in time on the network of the plan."""
        plan = self.world.plan
        if plan.loss > 0.1:
            return _LARGEST_AT_LOSS
        return _LARGEST_OUT_OF_ORDER if plan.latency[1] - plan.latency[0] > _OVERTAKING else math.inf

    async def _open(self, stream: _Stream) -> None:
        stream.begun = trio.current_time()
        try:
            with stream.caller.inside():
                await self._use(stream)
        except (rpcnet.RpcNetError, RuntimeError) as error:
            stream.outcome = error
        stream.has_ended = True
        self.world.counts["calls"] += 1
        self._check_end(stream)

    async def _use(self, stream: _Stream) -> None:
        stub = stream.caller.node.stub(Pipes, node=stream.target.name)
        if stream.shape == "upload":
            count = await stub.upload(stream.number, self._requests(stream))
            if count != stream.length:
                self.world.violate("stream tail", f"{stream}: {count} arrived, by the handler's count")
            return
        values = (
            stub.download(stream.number)
            if stream.shape == "download"
            else stub.echo(stream.number, self._requests(stream))
        )
        async with values as opened:
            async for value in opened:
                self.take(stream, stream.got, value)
                await trio.sleep(stream.delay)
                if stream.got.count >= stream.leaves_after:
                    return
            stream.got.is_complete = True

    async def _requests(self, stream: _Stream) -> AsyncIterator[bytes]:
        for index in range(stream.length):
            stream.asked.count += 1
            yield stream.value(index)
            await trio.sleep(stream.pause)
        stream.asked.is_complete = True

    def _check_end(self, stream: _Stream) -> None:
        self._check_tails(stream)
        match stream.outcome:
            case None:
                self.world.counts["results"] += 1
            case Failing(code=code):
                if code != stream.number or stream.got.count != stream.fails_after:
                    self.world.violate("stream tail", f"{stream}: {stream.got.count} values, then {stream.outcome!r}")
            case error if isinstance(error, EXPECTED):
                self.world.counts["errors"] += 1
                self._check_liveness(stream)
            case RuntimeError() if not stream.caller.is_up:
                pass
            case _:
                self.world.violate("outcome", f"{stream} ended with {stream.outcome!r}")

    def _check_tails(self, stream: _Stream) -> None:
        for sent, received in ((stream.asked, stream.heard), (stream.said, stream.got)):
            if received.is_complete and not (sent.is_complete and sent.count == received.count):
                self.world.violate(
                    "stream tail", f"{stream}: {received.count} of {sent.count} values, and then its end"
                )

    def _check_liveness(self, stream: _Stream) -> None:
        """Check that no undisturbed stream was interrupted."""
        plan, ends = self.world.plan, (stream.caller, stream.target)
        are_there = all(start.is_up and start.drained_at is None for start in ends)
        since = max(max(self.world.disturbances.stable_since(start.number), start.at) for start in ends)
        if are_there and stream.begun - since > plan.bound and plan.loss <= 0.1:
            self.world.violate("liveness", f"{stream} ended with {stream.outcome!r}, between undisturbed nodes")

    async def settled(self) -> None:
        """Check that all streams have ended correctly at both ends."""
        await self.world.until(lambda: not self._unended(), within=_IDLE)
        for stream in self._unended():
            caller = f"has ended with {stream.outcome!r}" if stream.has_ended else "has not ended"
            self.world.violate("stream end", f"{stream} {caller} at the caller; {stream.running} handlers still run")
        for stream in self._streams:
            self._check_tails(stream)

    def _unended(self) -> list[_Stream]:
        return [stream for stream in self._streams if stream.running or not stream.has_ended]
