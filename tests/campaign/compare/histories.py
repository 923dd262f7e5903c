"""A history as data: machines, callers with their jobs, and what happens meanwhile. A seed draws one.

The rules of this file:

* The features are drawn independently, so that they meet in combinations that nobody has thought of.
* All durations are multiples of the usual length of a job, which ranges from milliseconds to 20 seconds.
* A history is small, because it is played up to twenty times.
"""

from __future__ import annotations

import math
from itertools import count, groupby
from random import Random
from typing import Literal

import attrs

Kind = Literal["healthy", "slow-link", "broken", "processes", "gateway"]
OTHER_KINDS: dict[int, Kind] = {
    3: "slow-link",
    7: "broken",
    9: "processes",
    13: "slow-link",
    17: "broken",
    19: "gateway",
}
"""By the remainder of the seed after division by 20. All other histories are healthy."""
MAX_BYTES = 2_400_000
"""Of the arguments or results of the first caller; others have a quarter. Their datagrams take most of the CPU time."""

Way = Literal["scatter", "ordered scatter", "scatter of a function", "one by one", "on schedule"]


@attrs.frozen
class Job:
    number: int
    seconds: float
    """Until it returns or raises, on the fastest machine."""
    is_valid: bool
    due: float = 0.0
    """Seconds after the start of its caller, if that calls on schedule."""


@attrs.frozen(kw_only=True)
class Caller:
    way: Way
    jobs: tuple[Job, ...]
    starts_at: float | None
    """None for the moment at which the caller before it has ended."""
    timeout: float | None = None
    argument_bytes: int = 0
    result_bytes: int = 0
    repeats_data: bool = False
    """Whether all of its jobs have the same data."""
    has_keys: bool = False
    shares_client: bool = False
    """Whether it uses the client of the first caller."""


@attrs.frozen
class Machine:
    """A node, or a worker process."""

    slots: int
    slowness: float = 1.0


@attrs.frozen
class Event:
    what: Literal["drain", "restart", "kill", "outage", "raises", "hangs", "half-saved file"]
    """In an outage, a shared database is down, so that every job raises."""
    at: float
    machine: int | None = None
    seconds: float = 0.0


@attrs.frozen(kw_only=True)
class History:
    seed: int
    kind: Kind
    job_seconds: float
    """The usual length of a job."""
    machines: tuple[Machine, ...]
    callers: tuple[Caller, ...]
    events: tuple[Event, ...]
    is_idempotent: bool
    limited_by: Literal["concurrency", "threads", "cores"] = "concurrency"
    """What makes jobs wait: the declared limit, ``max_threads``, or a limiter that rpcnet does not know."""
    latency: float = 0.0
    bits_per_second: float | None = None
    """Of the link of the callers."""
    max_attempts: int | None = None
    """Of an explicit retry policy."""
    max_calls: int | None = None
    """After which a worker process is recycled."""
    is_warm: bool = True
    """Whether each client has made a few calls before."""
    features: tuple[str, ...] = ()
    """Of the model that a gateway receives."""

    @property
    def jobs(self) -> list[Job]:
        return [job for caller in self.callers for job in caller.jobs]

    def has(self, *what: str) -> bool:
        return any(event.what in what for event in self.events)

    def __str__(self) -> str:
        """Return an account of several lines."""
        if self.kind == "gateway":
            return f"seed {self.seed}, gateway: {len(self.jobs)} requests with a model that has {self.features}"
        machines = ", ".join(f"{each.slots} slots at 1/{each.slowness:g} speed" for each in self.machines)
        settings = ("is_idempotent", "limited_by", "latency", "bits_per_second", "max_attempts", "max_calls", "is_warm")
        lines = [
            f"seed {self.seed}, {self.kind}: jobs of about {self.job_seconds:g} s",
            f"  {len(self.machines)} worker processes" if self.kind == "processes" else f"  nodes: {machines}",
            "  " + ", ".join(f"{name}={getattr(self, name)}" for name in settings),
        ]
        for number, caller in enumerate(self.callers):
            start = "after the one before" if caller.starts_at is None else f"at {caller.starts_at:.3g} s"
            options = [
                f"{each.name}={value}" for each in attrs.fields(Caller)[3:] if (value := getattr(caller, each.name))
            ]
            lines.append(f"  caller {number} starts {start}: " + ", ".join([caller.way, *options]))
            lines.append(f"    {_describe_jobs(caller.jobs)}")
        for event in self.events:
            where = "" if event.machine is None else f" of node {event.machine}"
            lines.append(
                f"  at {event.at:.3g} s: {event.what}{where}" + f" for {event.seconds:.3g} s" * bool(event.seconds)
            )
        return "\n".join(lines)


def _describe_jobs(jobs: tuple[Job, ...]) -> str:
    rows = [(is_valid, len(list(row))) for is_valid, row in groupby(job.is_valid for job in jobs)]
    parts = [", ".join(f"{length} {'good' if is_valid else 'invalid'}" for is_valid, length in rows)]
    if len(rows) > 3:
        parts = [f"{len(jobs)} jobs, with {sum(not job.is_valid for job in jobs)} invalid ones among them"]
    for name, is_valid in (("good", True), ("invalid", False)):
        if seconds := [job.seconds for job in jobs if job.is_valid == is_valid]:
            parts.append(f"{name} ones take {min(seconds):.3g} to {max(seconds):.3g} s")
    if jobs[-1].due:
        parts.append(f"due at {len({job.due for job in jobs})} moments within {jobs[-1].due:.3g} s")
    return "; ".join(parts)


def kind_of(seed: int) -> Kind:
    return OTHER_KINDS.get(seed % 20, "healthy")


def draw(seed: int) -> History:
    drawing = _Drawing(seed)
    return {"processes": drawing.pool, "gateway": drawing.gateway}.get(kind_of(seed), drawing.cluster)()


class _Drawing:
    def __init__(self, seed: int) -> None:
        self.seed, self.rng, self.numbers = seed, Random(seed), count()

    def chance(self, probability: float) -> bool:
        return self.rng.random() < probability

    def jobs(self, good: int, unit: float, *, longest: float | None, bad: Literal["none", "some", "all"]) -> list[Job]:
        """Draw jobs, of which an early one takes ``longest``."""
        rng = self.rng
        spread, to_fail = rng.choice([0, 0.2, 0.5]), rng.choice([0.002, 0.002, 0.1 * unit, unit])
        valid = [True] * good
        if bad == "all":
            valid = [False] * (rng.choice([30, 60]) if to_fail < unit else 12)
        elif bad == "some" and self.chance(0.5):
            place = rng.choice([1, rng.randint(0, good)])
            valid[place:place] = [False] * (rng.choice([20, 80]) if to_fail < unit else 12)
        elif bad == "some":
            share = rng.choice([0.1, 0.3])
            valid = [not self.chance(share) for _ in valid]
        seconds = [(unit if each else to_fail) * rng.uniform(1 - spread, 1 + spread) for each in valid]
        if longest is not None and any(valid):
            seconds[valid.index(True)] = longest
        return [Job(next(self.numbers), *each) for each in zip(seconds, valid, strict=True)]

    def scheduled(self, jobs: list[Job], interval: float, burst: int) -> list[Job]:
        return [attrs.evolve(job, due=index // burst * interval) for index, job in enumerate(jobs)]

    # --- simulated clusters

    def cluster(self) -> History:
        rng, kind = self.rng, kind_of(self.seed)
        unit = rng.choice([0.1, 1, 3] if kind == "slow-link" else [0.005, 0.1, 0.1, 1, 1, 3, 3, 20])
        size = rng.choice([1, 2, 2, 3, 4, 4] if kind != "broken" else [2, 3, 4, 5])
        if self.chance(0.5):
            machines = [Machine(rng.choice([1, 1, 2, 4]))] * size
        else:
            machines = [Machine(rng.choice([1, 1, 2, 4, 12]), rng.choice([1, 1, 1, 3])) for _ in range(size)]
        capacity = sum(each.slots / each.slowness for each in machines)
        callers = [self.caller(unit, machines, capacity, is_first=not n) for n in range(rng.choice([1, 1, 2, 2, 3]))]
        first = callers[0].jobs
        span = max(first[-1].due, sum(min(job.seconds, 2 * unit) for job in first) / capacity, unit)
        events = self.disturbances(size, unit, span) if kind != "broken" else self.faults(size, unit, span)
        if any(event.what == "hangs" for event in events):
            callers = [attrs.evolve(each, timeout=each.timeout or 10 * unit + 2 * span) for each in callers]
        return History(
            seed=self.seed,
            kind=kind,
            job_seconds=unit,
            machines=tuple(machines),
            callers=tuple(callers),
            events=tuple(events),
            is_idempotent=self.chance(0.4 if any(event.machine is not None for event in events) else 0.7),
            limited_by=rng.choice(["concurrency"] * 6 + ["threads", "threads", "cores"]),  # type: ignore[arg-type]
            latency=rng.choice([0.0002, 0.0002, 0.002, 0.02]),
            bits_per_second=rng.choice([2e6, 10e6, 50e6]) if kind == "slow-link" else None,
            max_attempts=rng.choice([None] * 6 + [1, 6]),
            is_warm=self.chance(0.7),
        )

    def caller(self, unit: float, machines: list[Machine], capacity: float, *, is_first: bool) -> Caller:
        rng, slots = self.rng, sum(each.slots for each in machines)
        shape = rng.choice(["batch", "batch", "batch", "all at once", "steady", "bursts", "one by one"])
        is_batch = shape in {"batch", "all at once"}
        good = min(max(slots * rng.choice([3, 6]), 16), 48) if is_batch else 6 if shape == "one by one" else 20
        sizes = (
            [50_000, 200_000] if is_first and kind_of(self.seed) == "slow-link" else [0] * 4 + [2_000, 50_000, 200_000]
        )
        size, budget = rng.choice(sizes), MAX_BYTES // (1 if is_first else 4)
        good = min(good, max(budget // max(size, 1), 12), max(int(60 * capacity / unit), 6))
        longest = min(40 * unit, 200) if is_batch and self.chance(0.3) else None
        bad = rng.choice(["none", "some"] if is_batch else ["none", "none", "none", "some"])
        jobs = self.jobs(good, unit, longest=longest, bad="all" if not is_first and self.chance(0.25) else bad)  # type: ignore[arg-type]
        way: Way = "one by one" if shape == "one by one" else "on schedule"
        if shape == "batch":
            way = rng.choice(["scatter", "scatter", "ordered scatter", "scatter of a function"])
        elif shape == "steady":
            jobs = self.scheduled(jobs, unit / capacity / rng.choice([0.3, 0.6]) * good / len(jobs), 1)
        elif shape == "bursts":
            burst = min(slots, 5)
            jobs = self.scheduled(jobs, (3 * unit + rng.choice([0, 2])) * good / len(jobs), burst)
        slowest = unit * max(each.slowness for each in machines)
        size = min(size, budget // len(jobs))
        is_upload = self.chance(0.8)
        return Caller(
            way=way,
            jobs=tuple(jobs),
            starts_at=0.0 if is_first else rng.choice([0.0, rng.uniform(0, 4 * unit), None]),
            timeout=None if is_batch or self.chance(0.3) else rng.choice([2, 2, 5]) * slowest + 0.05,
            argument_bytes=size if is_upload else 0,
            result_bytes=0 if is_upload else size,
            repeats_data=self.chance(0.15),
            has_keys="scatter" not in way and self.chance(0.15),
            shares_client=not is_first and self.chance(0.4),
        )

    def disturbances(self, size: int, unit: float, span: float) -> list[Event]:
        rng, events = self.rng, []
        if self.chance(0.4):
            what = rng.choice(["restart", "drain", "kill", "kill"]) if size > 1 else "restart"
            events.append(Event(what, rng.uniform(0.05, 0.6) * span, rng.randrange(size)))  # type: ignore[arg-type]
        if self.chance(0.15):
            events.append(Event("outage", rng.uniform(0, 0.5) * span, None, min(rng.choice([0.5, 2]) * unit, 5)))
        return events

    def faults(self, size: int, unit: float, span: float) -> list[Event]:
        rng, hangs = self.rng, self.chance(0.2)
        return [
            Event("hangs" if hangs else "raises", rng.choice([0, 0.3 * span]), each, rng.choice([math.inf, 3 * unit]))
            for each in rng.sample(range(size), rng.randint(1, size // 2))
        ]

    # --- a real gateway

    def gateway(self) -> History:
        fields = ("date", "enum", "inner", "inners", "pair")
        features = (*fields, "before validator", "after validator", "default factory", "validate_once")
        jobs = tuple(Job(number, 0.0, number != 2) for number in range(4))
        return History(
            seed=self.seed,
            kind="gateway",
            job_seconds=0.0,
            machines=(Machine(1),),
            callers=(Caller(way="one by one", jobs=jobs, starts_at=0.0),),
            events=(),
            is_idempotent=True,
            features=tuple(each for each in features if self.chance(0.6)),
        )

    # --- real worker processes

    def pool(self) -> History:
        """Draw a few seconds of real time, with deadlines that a loaded machine keeps too."""
        rng, unit, size = self.rng, 0.2, self.rng.choice([3, 4])
        callers, events = [], []
        before = rng.choice(["nothing", "nothing", "bad requests", "outage"])
        if before != "nothing":
            jobs = [Job(next(self.numbers), 0.002, before == "outage") for _ in range(12 * size)]
            callers.append(Caller(way="one by one", jobs=tuple(jobs), starts_at=0.0, timeout=10 * unit))
        if before == "outage":
            events.append(Event("outage", 0.0))  # until the first caller has ended
        is_batch = self.chance(0.8 if before == "nothing" else 0.3)
        max_calls = 12 if before == "nothing" and self.chance(0.4) else None
        if is_batch:
            longest = 20 * unit if max_calls is None and self.chance(0.7) else None
            bad = self.chance(0.7 if longest else 0.3)
            jobs = self.jobs(4 * size, unit, longest=longest, bad="some" if bad else "none")
            callers.append(Caller(way=rng.choice(["scatter", "ordered scatter"]), jobs=tuple(jobs), starts_at=None))
        if not is_batch or max_calls:
            jobs = self.scheduled(self.jobs(6 * size, unit, longest=None, bad="none"), unit / size / 0.6, 1)
            shares = bool(callers) and self.chance(0.5)
            callers.append(
                Caller(way="on schedule", jobs=tuple(jobs), starts_at=None, timeout=3.0, shares_client=shares)
            )
        if max_calls:
            jobs = self.jobs(6 * size, unit, longest=None, bad="none")
            callers.append(Caller(way="scatter", jobs=tuple(jobs), starts_at=None))
            events += [Event("half-saved file", 0.0)] * self.chance(0.6)
        return History(
            seed=self.seed,
            kind="processes",
            job_seconds=unit,
            machines=(Machine(1),) * size,
            callers=tuple(callers),
            events=tuple(events),
            is_idempotent=self.chance(0.6),
            max_calls=max_calls,
        )
