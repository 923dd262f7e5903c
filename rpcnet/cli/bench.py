"""``rpcnet bench``: measure the throughput and latency of calls."""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Annotated, Any

import msgspec
import trio
from rich.console import Console

import rpcnet

from ._asking import Question, StubMaker, asking
from ._method import DescribedMethod
from ._parameters import Number, WholeNumber, argument, option

__all__ = ["Latencies", "bench"]

_BUCKETS_PER_E = 50
"""How many buckets of the histogram cover a factor of e. So each bucket is about 2 % wider than the one before."""


@asking
def bench(
    question: Question,
    method: Annotated[str, argument(metavar="[SERVICE.METHOD]", help="The method to call.")] = "rpcnet.Health.check",
    words: Annotated[
        list[str] | None, argument(metavar="[KEY=VALUE]...", help="Its arguments, as for 'rpcnet call'.", nargs=-1)
    ] = None,
    *,
    seconds: Annotated[float, option("--seconds", help="How long to measure.", type=Number(min=0.01, max=86400))] = 5.0,
    concurrency: Annotated[
        int, option("--concurrency", help="The number of concurrent calls.", type=WholeNumber(min=1, max=10_000))
    ] = 32,
) -> None:
    """Call a method repeatedly, and show its throughput and latency.

    This process is part of the measurement: one process makes a few thousand calls per second. The exit code is 1 if a
    call failed; errors are counted. Repeated arguments of 128 KiB or more travel only once to each node.
    """

    async def ask(stub_of: StubMaker) -> None:
        call = (await DescribedMethod.of(stub_of, method, {})).repeatable(words or (), None)
        await call()  # One call comes first, so that a mistake shows immediately.
        result = await _measure(call, seconds, concurrency)
        await question.show(result.data(), result.text())
        if result.errors:
            raise rpcnet.RpcNetError(f"{result.errors.total()} calls failed")

    question.ask(ask, serving=method)


class Latencies:
    """A histogram of times with logarithmic buckets, so that memory use does not grow with the number of calls."""

    def __init__(self) -> None:
        self._buckets: Counter[int] = Counter()

    def add(self, seconds: float) -> None:
        """Count a time."""
        bucket = round(math.log(max(seconds, 1e-9)) * _BUCKETS_PER_E)
        self._buckets[bucket] += 1

    def __len__(self) -> int:
        """Return the number of times."""
        return self._buckets.total()

    def percentile(self, percent: float) -> float | None:
        """Return the time that this percentage of the times do not exceed; None if there are no times."""
        remaining = len(self) * percent / 100
        for bucket in sorted(self._buckets):
            remaining -= self._buckets[bucket]
            if remaining <= 0:
                return math.exp(bucket / _BUCKETS_PER_E)
        return None


class _Result(msgspec.Struct, eq=False):
    """The latencies of the successful calls of one measurement, and the number of failed calls by status."""

    seconds: float = 0.0
    latencies: Latencies = msgspec.field(default_factory=Latencies)
    errors: Counter[str] = msgspec.field(default_factory=Counter)

    def data(self) -> dict[str, Any]:
        return {
            "calls": len(self.latencies),
            "seconds": self.seconds,
            "calls_per_second": len(self.latencies) / self.seconds,
            **{f"p{percent}": self.latencies.percentile(percent) for percent in (50, 90, 99)},
            "errors": dict(self.errors),
        }

    def text(self) -> str:
        data = self.data()
        times = ", ".join(f"{name} {data[name] * 1000:.2f} ms" for name in ("p50", "p90", "p99") if data[name])
        errors = "".join(f"\n{count} calls ended with {name}" for name, count in self.errors.most_common())
        return (
            f"{data['calls']} calls in {self.seconds:.1f} s: {data['calls_per_second']:.0f} per second; {times}{errors}"
        )


async def _measure(call: Callable[[], Awaitable[object]], seconds: float, concurrency: int) -> _Result:
    """Keep ``concurrency`` calls running for this many seconds."""
    result = _Result()
    begun = trio.current_time()

    async def repeat() -> None:
        now = begun
        while now < begun + seconds:
            start = trio.current_time()
            try:
                await call()
            except rpcnet.StatusError as error:
                result.errors[error.status.name] += 1
                # A call may fail without a checkpoint, which would starve other tasks.
                await trio.lowlevel.checkpoint()
            else:
                result.latencies.add(trio.current_time() - start)
            now = trio.current_time()

    console = Console(stderr=True) if os.isatty(2) else Console(stderr=True, quiet=True)
    with console.status(f"{concurrency} calls at a time, for {seconds:g} s"):
        async with trio.open_nursery() as nursery:
            for _ in range(concurrency):
                nursery.start_soon(repeat)
    result.seconds = trio.current_time() - begun
    return result
