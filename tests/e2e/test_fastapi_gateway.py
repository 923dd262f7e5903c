"""The example web application, started as in its README, with a real HTTP client."""

from __future__ import annotations

import math
import os
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import httpx
import pytest
import trio
from _launched import PATIENCE, launched

import rpcnet
from _ports import free_address
from examples.fastapi_gateway.errors import http_status
from examples.fastapi_gateway.worker import Factors, Numbers

NUMBER = 2 * 2 * 3 * 999_983
SERVES = r"gateway serves at (\S+)"


@asynccontextmanager
async def client_of(address: str) -> AsyncIterator[httpx.AsyncClient]:
    async with httpx.AsyncClient(base_url=address, timeout=PATIENCE, trust_env=False) as client:
        yield client


async def healthy(client: httpx.AsyncClient, workers: int) -> None:
    """Wait until the gateway knows this many workers; without any it answers 503."""
    while (response := await client.get("/health")).json() != {"workers": workers}:
        assert response.status_code == (200 if "workers" in response.json() else 503)
        await trio.sleep(0.1)


@pytest.mark.slow
async def test_requests_and_streams_continue_on_other_workers_when_one_is_killed() -> None:
    seeds = free_address(), free_address()
    async with launched("examples.fastapi_gateway", "--port", "0", "--seeds", *seeds) as example:
        address = (await example.says(SERVES))[1]
        seen: list[int] = []
        async with client_of(address) as client, trio.open_nursery() as nursery:
            await healthy(client, 2)
            await nursery.start(listen, address, {}, seen)
            workers = []
            for number in range(60):
                if number == 40:  # /health may still count the killed w2, so wait until its successor answers
                    await example.has_served("w2", 2)
                    while (await client.get("/factors/12")).raise_for_status().json()["worker"] != "w2":
                        pass
                if number in (20, 40):
                    await healthy(client, 2)
                    os.kill(example.pids["w2" if number == 20 else "w1"], signal.SIGKILL)
                response = await client.get(f"/factors/{NUMBER + number}")
                assert response.status_code == 200, response.text
                assert math.prod(response.json()["primes"]) == NUMBER + number
                workers.append(response.json()["worker"])
            assert set(workers) == {"w1", "w2"}
        assert seen[:2] == [2, 3]  # and then the stream has lost its worker
        following: list[int] = []
        await listen(address, {"last-event-id": "13"}, following, 2)
        assert following == [17, 19]


async def listen(
    address: str,
    headers: dict[str, str],
    seen: list[int],
    enough: int | None = None,
    *,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Record the primes from a stream, until it ends or there are enough; it counts as started after two."""
    await trio.to_thread.run_sync(listen_in_thread, address, headers, seen, enough, task_status.started)


def listen_in_thread(
    address: str, headers: dict[str, str], seen: list[int], enough: int | None, started: Callable[[], None]
) -> None:
    with httpx.stream("GET", f"{address}/primes", headers=headers, timeout=PATIENCE, trust_env=False) as response:
        assert response.headers["content-type"].startswith("text/event-stream")
        for line in response.iter_lines():
            if line.startswith("data: "):
                seen.append(int(line.removeprefix("data: ")))
                if len(seen) == 2:
                    trio.from_thread.run_sync(started)
                if len(seen) == enough:
                    break


class Slow(Numbers):
    """A worker that records what happens to its calls, and never finishes one."""

    def __init__(self) -> None:
        self.log, self.heard = trio.open_memory_channel[str](10)

    async def factor(self, number: int) -> Factors:
        if number == 7:
            raise KeyError("a secret")
        self.log.send_nowait("begun")
        try:
            await trio.sleep_forever()
        finally:
            self.log.send_nowait("cancelled")
        raise AssertionError

    @rpcnet.rpc
    async def primes(self, above: int) -> AsyncIterator[int]:
        if above > 100:
            raise rpcnet.ResourceExhausted("too many listeners")
        try:
            yield 2
            self.log.send_nowait("begun")
            await trio.sleep_forever()
        finally:
            self.log.send_nowait("cancelled")


@pytest.mark.slow
async def test_a_client_that_disconnects_cancels_the_handler_on_the_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    slow, seeds = Slow(), [free_address()]
    async with launched("examples.fastapi_gateway.gateway", "--port", "0", "--seeds", *seeds) as gateway:
        monkeypatch.setenv("RPCNET_SECRET", gateway.environment["RPCNET_SECRET"])
        async with client_of((await gateway.says(SERVES))[1]) as client:
            for path in ("/health", "/primes", "/factors/12"):
                assert (await client.get(path)).status_code == 503
            async with rpcnet.Node(bind=seeds[0], services=[slow], config=rpcnet.NodeConfig.local()):
                await healthy(client, 1)
                for path in ("/factors/12", "/primes"):
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(client.get, path)
                        assert await slow.heard.receive() == "begun"
                        nursery.cancel_scope.cancel()
                    assert await slow.heard.receive() == "cancelled"
                assert (await client.get("/primes", params={"above": 101})).status_code == 429
                failed = await client.get("/factors/7")
                assert (failed.status_code, failed.json()) == (500, {"detail": "something went wrong"})


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (rpcnet.InvalidArgument("x"), 400),
        (rpcnet.PermissionDenied("x"), 403),
        (rpcnet.Internal("x"), 500),
        (rpcnet.Unavailable("x"), 503),
        (rpcnet.NoWorkers("x"), 503),
        (rpcnet.DeadlineExceeded("x"), 504),
        (TimeoutError(), 504),
        (KeyError(), 500),
    ],
    ids=repr,
)
def test_errors_are_mapped_to_the_http_status_codes_of_grpc_gateways(error: Exception, status: int) -> None:
    assert http_status(error) == status
