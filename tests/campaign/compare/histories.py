"""A history as data: machines, callers with their jobs, and what happens meanwhile. A seed draws one.

The rules of this file:

* The features are drawn independently, so that they meet in combinations that nobody has thought of.
* Harm often needs four or five features together, which even odds would join once in a thousand histories. So a
  history has a focus that shifts the odds, as in swarm testing.
* All durations are multiples of the usual length of a job, which ranges from milliseconds to 20 seconds.
* A history is small, so that hundreds can be played. ``fixed_farms.py`` has large ones.
"""

from __future__ import annotations

import math
from itertools import count, groupby
from random import Random
from typing import Literal, TypeVar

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
MAX_BYTES = 2_000_000
"""Of the arguments or results of the first caller; others have a quarter. Their datagrams take most of the CPU time."""

Way = Literal["scatter", "ordered scatter", "scatter of a function", "one by one", "on schedule"]
Happening = Literal["drain", "restart", "kill", "outage", "raises", "hangs", "half-saved file"]
Limit = Literal["concurrency", "threads", "cores"]
T = TypeVar("T")


@attrs.frozen
class Job:
    number: int
    seconds: float
    """Until it returns or raises, on the fastest machine."""
    is_valid: bool
    due: float = 0.0
    """Seconds after the start of its caller, if that calls on schedule."""
    passing_errors: int = 0
    """How many of its first runs fail, on any machine."""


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
    bits_per_second: float | None = None
    """Of its own link to the callers."""


@attrs.frozen
class Event:
    what: Happening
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
    limited_by: Limit = "concurrency"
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
    if unlucky := sum(job.passing_errors > 0 for job in jobs):
        parts.append(f"{unlucky} have passing errors")
    if jobs[-1].due:
        parts.append(f"due at {len({job.due for job in jobs})} moments within {jobs[-1].due:.3g} s")
    return "; ".join(parts)


def passing_errors(rng: Random, rate: float) -> int:
    """Draw how many runs of a job fail before one works."""
    return next(errors for errors in count() if rng.random() >= rate)


def kind_of(seed: int) -> Kind:
    return OTHER_KINDS.get(seed % 20, "healthy")


def draw(seed: int) -> History:
    drawing = _Drawing(seed)
    return {"processes": drawing.pool, "gateway": drawing.gateway}.get(kind_of(seed), drawing.cluster)()


class _Drawing:
    def __init__(self, seed: int) -> None:
        self.seed, self.kind, self.rng, self.numbers = seed, kind_of(seed), Random(seed), count()
        self.focus = self.rng.choice(["inputs", "deadlines", "departures"] * 2 + ["inputs", "departures", "nothing"])
        self.latency = self.pick([0.0002, 0.0002, 0.002, 0.02], departures=[0.0002, 0.02, 0.02, 0.02])

    def chance(self, probability: float, **by_focus: float) -> bool:
        return self.rng.random() < by_focus.get(self.focus, probability)

    def pick(self, usual: list[T], **by_focus: list[T]) -> T:
        return self.rng.choice(by_focus.get(self.focus, usual))

    def jobs(self, good: int, unit: float, *, longest: float | None, invalid: str) -> list[Job]:
        """Draw jobs, of which the first good one takes ``longest``."""
        rng, valid = self.rng, [True] * good
        if invalid == "scattered":
            share, to_fail = rng.choice([0.2, 0.4]), rng.choice([0.002, unit, unit, unit])
            valid = [not self.chance(share) for _ in valid]
        else:
            to_fail = rng.choice([0.002, 0.002, 0.002, unit])
        if invalid == "only":
            valid = [False] * (rng.choice([30, 60]) if to_fail < unit else 12)
        elif invalid == "in a row":
            place = rng.choice([1, 1, rng.randint(0, good // 2)])
            valid[place:place] = [False] * (rng.choice([20, 80, 80, 80]) if to_fail < unit else 12)
        spread = rng.choice([0, 0.2, 0.5])
        seconds = [(unit if each else to_fail) * rng.uniform(1 - spread, 1 + spread) for each in valid]
        if longest is not None and any(valid):
            seconds[valid.index(True)] = longest
        return [Job(next(self.numbers), *each) for each in zip(seconds, valid, strict=True)]

    def scheduled(self, jobs: list[Job], interval: float, burst: int) -> list[Job]:
        return [attrs.evolve(job, due=index // burst * interval) for index, job in enumerate(jobs)]

    # --- simulated clusters

    def cluster(self) -> History:
        machines = self.machines()
        around_drain = (
            [1.0, 3, 3, 3] if len(machines) == 1 else [0.1, 0.3, 0.3, 0.3, 3]
        )  # only one node keeps its queue
        unit = self.pick([0.005, 0.1, 1, 1, 3, 20], deadlines=[0.005, 0.03, 0.1, 0.1, 1], departures=around_drain)
        capacity = sum(each.slots / each.slowness for each in machines)
        callers = [self.caller(unit, machines, capacity, is_first=True)]
        others = self.pick([0, 1, 2], inputs=[0, 0, 1], deadlines=[0, 0, 1], departures=[0, 0, 0, 1])
        callers += [self.caller(unit, machines, capacity, is_first=False) for _ in range(others)]
        first = callers[0].jobs
        span = max(first[-1].due, sum(min(job.seconds, 2 * unit) + 4 * self.latency for job in first) / capacity, unit)
        events = (self.faults if self.kind == "broken" else self.disturbances)(len(machines), unit, span)
        if any(event.what == "hangs" for event in events):
            callers = [attrs.evolve(each, timeout=each.timeout or 10 * unit + 2 * span) for each in callers]
        limits: list[Limit] = ["threads", "cores"]
        limits += ["concurrency"] * 8
        if self.focus == "departures" and len(machines) == 1:
            limits += ["threads"] * 8
        history = History(
            seed=self.seed,
            kind=self.kind,
            job_seconds=unit,
            machines=tuple(machines),
            callers=tuple(callers),
            events=tuple(events),
            is_idempotent=self.chance(0.6, inputs=0.85, departures=0.25),
            limited_by=self.pick(limits),
            latency=self.latency,
            bits_per_second=self.pick([2e6, 10e6, 50e6]) if self.kind == "slow-link" else None,
            max_attempts=self.pick([None] * 8 + [1, 6]),
            is_warm=self.chance(0.7),
        )
        return self.with_batch_timeout(history) if self.kind == "broken" and self.chance(0.5) else history

    def with_batch_timeout(self, history: History) -> History:
        """Give a ``scatter`` a timeout that suits one job, but not the whole batch."""
        first, *others = history.callers
        if first.way in {"scatter", "ordered scatter"} and first.timeout is None:
            slowest = history.job_seconds * max(each.slowness for each in history.machines)
            first = attrs.evolve(first, timeout=round(6 * slowest + 0.3, 3))
        return attrs.evolve(history, callers=(first, *others))

    def machines(self) -> list[Machine]:
        shapes = ["equal", "equal", "equal", "mixed"]
        shape = self.pick([*shapes, "one large"], inputs=[*shapes, "one large", "one large"], departures=shapes)
        size = self.pick([1, 2, 3, 4], inputs=[2, 3, 4, 4], deadlines=[1, 3, 4, 4], departures=[1, 2, 2])
        size += self.kind == "broken"
        if shape == "equal":
            return [Machine(self.pick([1, 1, 1, 2, 4], departures=[1, 2, 2]))] * size
        if shape == "one large":
            return [Machine(12)] + [Machine(1)] * self.pick([1, 1, 2])
        return [Machine(self.pick([1, 2, 4]), self.pick([1, 1, 3])) for _ in range(size)]

    def caller(self, unit: float, machines: list[Machine], capacity: float, *, is_first: bool) -> Caller:
        batches, requests = ["batch", "batch", "batch", "all at once"], ["steady", "bursts", "one by one"]
        shape = self.pick(
            batches + requests,
            inputs=batches if is_first else requests,
            deadlines=[*requests, "bursts", "bursts"],
            departures=[*batches, *batches, "all at once", "steady"],
        )
        is_batch, slots = shape in batches, sum(each.slots for each in machines)
        is_large = (is_first and self.kind == "slow-link") or self.chance(
            0.3, inputs=0.1, deadlines=0.6, departures=0.55
        )
        size = (
            self.pick([30_000, 100_000, 200_000], departures=[30_000, 100_000, 100_000])
            if is_large
            else self.pick([0, 0, 2_000])
        )
        budget = MAX_BYTES // (1 if is_first else 4)
        good = min(max(slots * self.pick([4, 8]), 20), 80) if is_batch else 6 if shape == "one by one" else 20
        good = min(good, max(budget // max(size, 1), 10), max(int(60 * capacity / unit), 6))
        invalid = self.pick(["in a row", "scattered"]) if self.chance(0.15, inputs=is_first, nothing=0.3) else "none"
        has_long_job = is_batch and self.chance(0.1, inputs=0.6 if invalid == "in a row" else 0.15, nothing=0.3)
        jobs = self.jobs(
            good,
            unit,
            longest=min(40 * unit, 200) if has_long_job else None,
            invalid="only" if not is_first and self.chance(0.3) else invalid,
        )
        if self.chance(0.15):
            jobs = [attrs.evolve(job, passing_errors=passing_errors(self.rng, 0.1)) for job in jobs]
        way: Way = "one by one" if shape == "one by one" else "on schedule"
        if shape == "batch":
            way = self.rng.choice(("scatter", "scatter", "ordered scatter", "scatter of a function"))
        elif shape == "steady":
            jobs = self.scheduled(jobs, unit / capacity / self.pick([0.3, 0.6]) * good / len(jobs), 1)
        elif shape == "bursts":
            jobs = self.scheduled(jobs, (3 * unit + self.pick([0, 2, 2, 2])) * good / len(jobs), min(slots, 4))
        size, is_upload = min(size, budget // len(jobs)), self.chance(0.8)
        slowest = unit * max(each.slowness for each in machines)
        timeout = round(self.pick([1.7, 2, 5]) * slowest + 0.02 + 15 * self.latency, 3)
        return Caller(
            way=way,
            jobs=tuple(jobs),
            starts_at=0.0 if is_first else self.pick([0.0, self.rng.uniform(0, 4 * unit), None]),
            timeout=timeout if not is_batch and self.chance(0.7) else None,
            argument_bytes=size if is_upload else 0,
            result_bytes=0 if is_upload else size,
            repeats_data=bool(size) and self.chance(0.15),
            has_keys="scatter" not in way and self.chance(0.1),
            shares_client=not is_first and self.chance(0.4),
        )

    def disturbances(self, size: int, unit: float, span: float) -> list[Event]:
        rng, events = self.rng, []
        if self.chance(0.1, departures=1, nothing=0.4):
            what: Happening = rng.choice(("restart", "drain", "kill", "kill")) if size > 1 else "restart"
            events.append(
                Event(what, rng.uniform(*(0.4, 0.9) if what == "kill" else (0.1, 0.5)) * span, rng.randrange(size))
            )
        if self.chance(0.1, nothing=0.3):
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
        features = (*fields, "before validator", "after validator", "default factory")
        jobs = tuple(Job(number, 0.0, number != 2) for number in range(4))
        return History(
            seed=self.seed,
            kind="gateway",
            job_seconds=0.0,
            machines=(Machine(1),),
            callers=(Caller(way="one by one", jobs=jobs, starts_at=0.0),),
            events=(),
            is_idempotent=True,
            features=tuple(each for each in features if self.chance(0.75)),
        )

    # --- real worker processes

    def pool(self) -> History:
        """Draw a few seconds of real time, with deadlines that a loaded machine keeps too."""
        unit, size, callers, events = 0.2, self.pick([3, 3, 4]), [], []
        troubles = ("inputs", "bad requests", "outage", "recycling", "inputs")
        trouble = troubles[self.seed // 20 % len(troubles)]  # in turn, because there are few of these histories
        if trouble in {"bad requests", "outage"}:
            jobs = [Job(next(self.numbers), 0.002, trouble == "outage") for _ in range(self.pick([12, 15]) * size)]
            callers.append(Caller(way="one by one", jobs=tuple(jobs), starts_at=0.0, timeout=3.0))
            events += [Event("outage", 0.0)] * (trouble == "outage")  # until this caller has ended
            lone = self.jobs(self.pick([1, 1, 2]), unit, longest=None, invalid="none")  # traffic returns slowly
            callers.append(Caller(way="one by one", jobs=tuple(lone), starts_at=None, shares_client=True))
        else:
            longest = 50 * unit if trouble == "inputs" and self.chance(0.8) else None
            invalid = self.pick(["in a row", "in a row", "scattered"]) if trouble == "inputs" else "none"
            jobs = self.jobs((5 if trouble == "inputs" else 12) * size, unit, longest=longest, invalid=invalid)
            way: Way = self.rng.choice(("scatter", "ordered scatter"))
            callers.append(Caller(way=way, jobs=tuple(jobs), starts_at=0.0))
            events += [Event("half-saved file", 0.0)] * (trouble == "recycling" and self.chance(0.7))
        jobs = self.scheduled(self.jobs(6 * size, unit, longest=None, invalid="none"), unit / size / 0.8, 1)
        callers.append(
            Caller(way="on schedule", jobs=tuple(jobs), starts_at=None, timeout=3.0, shares_client=self.chance(0.4))
        )
        return History(
            seed=self.seed,
            kind="processes",
            job_seconds=unit,
            machines=(Machine(1),) * size,
            callers=tuple(callers),
            events=tuple(events),
            is_idempotent=self.chance(0.6),
            max_calls=8 if trouble == "recycling" else None,
        )
