"""Clients that only disconnect, with and without an overload: in a model of a queue, and with real processes."""

from __future__ import annotations

import asyncio
import heapq
import itertools
import json
import math
import random
import time
from collections import Counter, deque
from collections.abc import Callable

import attrs
import httpx
import pytest
from _gateway_processes import AUTHORIZATION, client_of, gateway, slow, started

from _stepping import run_program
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
        if self.shedder.refuses(self.now):
            self.outcomes["refused"] += 1
        else:
            self.waiting.append(request := Request(self.now, self.shedder.begin()))
            self.schedule(self.now + patience, self.leave, request)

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


SERVICE = """
import time, rpcnet

@rpcnet.service
class Shop:
    @rpcnet.rpc
    def work(self) -> list[float]:
        begun = time.monotonic()
        time.sleep(0.5)
        return [begun, time.monotonic()]
"""


@slow
@pytest.mark.untraced
def test_real_clients_that_only_disconnect_get_answers_or_a_quick_429(tmp_path):
    threads, rate, patience, learning, counted = 4, 3 * 4 / 0.5, 2.0, 8.0, 10.0
    (tmp_path / "shop.py").write_text(SERVICE)
    (tmp_path / "node.toml").write_text(f"[rpc]\nmax_threads = {threads}\n")
    options = ("--bind", "127.0.0.1:0", "--json", "--config", str(tmp_path / "node.toml"))
    head = f"POST /Shop/work HTTP/1.0\r\n{AUTHORIZATION}\r\nContent-Type: application/json\r\n\r\n".encode()

    async def request(port: int, at: float) -> tuple[bytes, float]:
        await asyncio.sleep(at)
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        begun = time.monotonic()
        writer.write(head)
        try:
            return await asyncio.wait_for(reader.read(), patience), time.monotonic() - begun
        except TimeoutError:
            return b"", patience
        finally:
            writer.close()

    async def load(port: int):
        return await asyncio.gather(*(request(port, at / rate) for at in range(int((learning + counted) * rate))))

    with (
        started("run", "shop:Shop", *options, prelude=f"import sys; sys.path.append({str(tmp_path)!r})") as (_, line),
        gateway(json.loads(line)["address"], "--expose", "Shop") as (_, url),
        client_of(url) as http,
    ):
        http.post("/Shop/work", json={}).raise_for_status()
        outcomes = run_program(load(httpx.URL(url).port))[int(learning * rate) :]
    answers = [json.loads(data.partition(b"\r\n\r\n")[2]) for data, _ in outcomes if data.startswith(b"HTTP/1.1 200")]
    refusals = sorted(seconds for data, seconds in outcomes if data.startswith(b"HTTP/1.1 429"))
    assert sum(end - begun for begun, end in answers) >= 0.85 * threads * counted  # a busy machine has less capacity
    assert len(answers) + len(refusals) >= 0.95 * len(outcomes)
    assert refusals[len(refusals) // 2] < patience / 10
