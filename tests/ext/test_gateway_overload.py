"""Clients that only disconnect, with and without an overload: in a model of a queue, and with a real node."""

from __future__ import annotations

import asyncio
import heapq
import itertools
import math
import random
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from types import SimpleNamespace

import attrs
import pytest
from _sites import in_asyncio

import rpcnet
import rpcnet.ext.asyncio
from rpcnet.ext.gateway import Gateway, GatewayLimits, _exchange
from rpcnet.ext.gateway._shedding import Shedder

Draw = Callable[[random.Random], float]


@attrs.define(eq=False)
class Request:
    since: float
    ahead: int
    is_over: bool = False


class Queue:
    """Threads that serve requests in order. A request whose client has left is skipped, unless it has started."""

    def __init__(self, seed: int, threads: int, work: Draw) -> None:
        self.rng, self.shedder = random.Random(seed), Shedder()
        self.free, self.work = threads, work
        self.now, self.events, self.order = 0.0, [], itertools.count()
        self.waiting: deque[Request] = deque()

    def run(self, seconds: float, rate: float, patience: Draw) -> Counter[str]:
        """Return how the requests have ended in the next so many seconds."""
        self.outcomes, end, at = Counter(), self.now + seconds, self.now
        while rate and (at := at + self.rng.expovariate(rate)) < end:
            self.schedule(at, self.arrive, patience(self.rng))
        while self.events and self.events[0][0] < end:
            self.now, _, function, argument = heapq.heappop(self.events)
            function(argument)
            while self.free and self.waiting:
                if not (request := self.waiting.popleft()).is_over:
                    self.free -= 1
                    self.schedule(self.now + self.work(self.rng), self.finish, request)
        self.now = end
        return self.outcomes

    def schedule(self, at, function, argument) -> None:
        heapq.heappush(self.events, (at, next(self.order), function, argument))

    def arrive(self, patience: float) -> None:
        if not self.shedder.refuses(self.now):
            self.admit(patience)
        elif seconds := self.shedder.start_probe(self.now):
            self.schedule(self.now + min(seconds, patience), self.end_probe, (seconds, patience))
        else:
            self.outcomes["refused"] += 1

    def admit(self, patience: float) -> None:
        self.waiting.append(request := Request(self.now, self.shedder.begin()))
        self.schedule(self.now + patience, self.leave, request)

    def end_probe(self, times: tuple[float, float]) -> None:
        seconds, patience = times
        self.shedder.end_probe(min(times), self.now, has_left=patience <= seconds)
        if patience <= seconds:
            self.outcomes["left"] += 1
        else:
            self.admit(patience - seconds)

    def finish(self, request: Request) -> None:
        self.free += 1
        self.end(request, "answered", self.shedder.on_answer)

    def leave(self, request: Request) -> None:
        self.end(request, "left", self.shedder.on_disconnect)

    def end(self, request: Request, outcome: str, record) -> None:
        if not request.is_over:
            request.is_over = True
            self.outcomes[outcome] += 1
            self.shedder.end()
            record(request.ahead, self.now - request.since, self.now)


def always(seconds: float) -> Draw:
    return lambda _: seconds


def about(seconds: float, spread: float = 0.3) -> Draw:
    return lambda rng: seconds * rng.uniform(1 - spread, 1 + spread)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("is_warm", [False, True])
@pytest.mark.parametrize("spread", [0, 0.3])
@pytest.mark.parametrize(
    ("threads", "work", "patience"), [(2, 1, 3), (40, 0.8, 2), (1, 0.02, 2), (4, 0.08, 1), (8, 5, 30)]
)
def test_at_three_times_the_capacity_most_of_it_is_answered_in_time(seed, is_warm, spread, threads, work, patience):
    queue, capacity, waits = Queue(seed, threads, about(work, spread)), threads / work, about(patience, spread)
    if is_warm:
        queue.run(10 * patience, capacity / 2, waits)
    queue.run(4 * patience, 3 * capacity, waits)
    outcomes = queue.run(20 * patience, 3 * capacity, waits)
    assert outcomes["answered"] >= 0.85 * capacity * 20 * patience
    assert outcomes["left"] <= 0.05 * outcomes.total()
    queue.run(5 + 4 * patience, capacity / 10, waits)
    assert queue.run(10 * patience, capacity / 2, always(math.inf))["refused"] == 0


NO_OVERLOAD = {
    "long polls": (10_000, lambda rng: rng.expovariate(1 / 20), 20, always(10)),
    "calls that differ": (40, lambda rng: rng.choice([0.1] * 9 + [5]), 20, always(2)),
    "clients that type ahead": (4, about(0.2), 14, lambda rng: rng.choice([0.05, 0.1, 0.15, math.inf])),
    "a few impatient clients in a queue": (2, about(1), 1.9, lambda rng: rng.choice([1.5, *[math.inf] * 9])),
}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize(("threads", "work", "rate", "patience"), NO_OVERLOAD.values(), ids=NO_OVERLOAD)
def test_disconnects_alone_cause_hardly_any_refusal(seed, threads, work, rate, patience):
    queue = Queue(seed, threads, work)
    queue.run(60, rate, patience)
    outcomes = queue.run(300, rate, patience)
    assert outcomes["left"] > 0
    assert outcomes["refused"] <= 0.01 * outcomes.total()


def test_patient_clients_are_never_refused():
    assert Queue(0, 2, about(1)).run(100, 6, always(math.inf))["refused"] == 0


@pytest.mark.parametrize("leave_at", [1.0, 1.2, 1.4, 1.6])
@pytest.mark.parametrize("gap", [0, 0.02, 0.04])
def test_a_client_that_drops_all_its_requests_gets_nobody_refused(gap, leave_at):
    queue = Queue(0, 1, always(0.1))

    def burst(leave_at: float = math.inf) -> Counter[str]:
        for number in range(24):
            queue.schedule(queue.now + number * gap, queue.arrive, leave_at - number * gap)
        return queue.run(3, 0, always(0))

    burst()
    assert burst(leave_at)["left"] > 5
    assert [burst() for _ in range(8)] == [{"answered": 24}] * 8


def test_a_client_that_drops_its_requests_does_not_change_the_known_patience():
    shedder = Shedder()
    for now in range(8):
        shedder.on_disconnect(10, 5.0, now)
    for number in range(30, 0, -1):
        shedder.on_disconnect(10, number / 10, 8.0)
    assert shedder.start_probe(8.0) == 2 * 5.0


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize(("threads", "work", "patience"), [(2, 1, 3), (1, 0.1, 1.5), (4, 0.08, 1)])
def test_refusals_end_within_seconds_when_clients_stop_leaving(seed, threads, work, patience):
    queue, rate = Queue(seed, threads, about(work)), 3 * threads / work
    assert queue.run(10 * patience, rate, always(patience))["refused"] > 0
    queue.run(patience, rate, always(math.inf))  # the last ones leave
    queue.run(5 + 3 * patience, rate, always(math.inf))
    assert queue.run(10, rate, always(math.inf))["refused"] == 0


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize(("load", "patient"), [(1.3, 0), (3, 0.2)])
def test_refusals_go_on_in_a_mild_overload_and_beside_some_patient_clients(seed, load, patient):
    def waits(rng: random.Random) -> float:
        return math.inf if rng.random() < patient else 2

    queue, capacity = Queue(seed, 4, about(0.2)), 4 / 0.2
    queue.run(20, load * capacity, waits)
    assert queue.run(60, load * capacity, waits)["answered"] >= 0.85 * capacity * 60


@rpcnet.service(asyncio=True)
class Shop:
    """Its calls end when the test says so."""

    def __init__(self) -> None:
        self.news: asyncio.Queue[asyncio.Event | int | str] = asyncio.Queue()
        """What has become of the latest request: the event that ends its call, its status, or "probe"."""

    @rpcnet.rpc
    async def work(self) -> None:
        self.news.put_nowait(done := asyncio.Event())
        await done.wait()


class Client:
    """One request to a gateway."""

    def __init__(self, gateway: Gateway, shop: Shop) -> None:
        async def send(message) -> None:
            if "status" in message:
                shop.news.put_nowait(message["status"])

        headers = [(b"host", b"localhost"), (b"content-type", b"application/json")]
        scope = {"type": "http", "method": "POST", "path": "/Shop/work", "headers": headers, "client": ("::1", 1)}
        self.messages = asyncio.Queue()
        self.messages.put_nowait({"type": "http.request"})
        self.task = asyncio.create_task(gateway(scope, self.messages.get, send))

    async def leave(self) -> None:
        self.messages.put_nowait({"type": "http.disconnect"})
        await self.task


@asynccontextmanager
async def serving(shop: Shop) -> AsyncIterator[Gateway]:
    gateway = Gateway(["Shop"], limits=GatewayLimits(timeout=3600))
    async with rpcnet.ext.asyncio.Node(bind="127.0.0.1:0", services=[shop]) as node, gateway.serving(node.client):
        yield gateway


@pytest.mark.slow
@in_asyncio
async def test_clients_of_a_gateway_that_only_disconnect_get_answers_or_an_immediate_429(monkeypatch):
    """The gateway's clock advances by one tick for each request, when all that was due has happened."""
    ticks_per_second, work, patience, learning, counted = 12, 3, 24, 96, 360
    shop, tick, start_probe = Shop(), 0, Shedder.start_probe

    def announced(shedder: Shedder, now: float) -> float:
        if seconds := start_probe(shedder, now):
            shop.news.put_nowait("probe")
        return 1000 * seconds  # it sleeps in real time

    monkeypatch.setattr(Shedder, "start_probe", announced)
    monkeypatch.setattr(_exchange, "time", SimpleNamespace(monotonic=lambda: tick / ticks_per_second))
    monkeypatch.setattr(_exchange, "WATCH_AFTER", 0.001)
    clients, calls, outcomes, served = {}, {}, {}, None
    async with serving(shop) as gateway:
        for tick in range(learning + counted + patience):
            if tick - patience in clients:
                await clients.pop(tick - patience).leave()
                calls.pop(tick - patience, None)
            if tick % work == 0:  # one thread, whose work is wasted if the client leaves meanwhile
                if served in calls:
                    calls.pop(served).set()
                    outcomes[served] = await shop.news.get()
                served = min(calls, default=None)
            if tick < learning + counted:
                clients[tick] = Client(gateway, shop)
                news = await shop.news.get()
                (calls if isinstance(news, asyncio.Event) else outcomes)[tick] = news
    counts = Counter(outcome for begun, outcome in outcomes.items() if begun >= learning)
    assert counts[200] >= 0.85 * counted / work
    assert counts[200] + counts[429] >= 0.95 * counted


@pytest.mark.medium
@in_asyncio
async def test_a_probe_whose_client_stays_is_served(monkeypatch):
    monkeypatch.setattr(Shedder, "refuses", lambda *_: True)
    monkeypatch.setattr(Shedder, "start_probe", lambda *_: 0.01)
    async with serving(shop := Shop()) as gateway:
        client = Client(gateway, shop)
        (await shop.news.get()).set()
        assert await shop.news.get() == 200
        await client.task
