"""The callers of a history, and the record of what they saw. It uses only what all compared releases offer."""

from __future__ import annotations

import zlib
from collections.abc import Callable
from contextlib import AsyncExitStack
from random import Random
from typing import Any

import attrs
import trio

import rpcnet
from campaign.compare.histories import Caller, History, Job

Request = tuple[int, float, bool, int, bytes]
"""The number of a job, its seconds, whether it is valid, the size of its result, and its data."""
Response = tuple[int, int, bytes]
WARM_UP = -1
"""The number of the jobs before a history, which are not recorded."""


def respond(request: Request) -> Response:
    number, _, is_valid, result_bytes, data = request
    if not is_valid:
        raise ValueError("an invalid input")
    return number, zlib.crc32(data), Random(number).randbytes(result_bytes)


@attrs.define
class Record:
    """What has become of one job. Times are seconds since the start of the history."""

    value: str | None = None
    error: str | None = "no response"
    due: float = 0.0
    answered: float = 0.0
    places: list[int] = attrs.Factory(list)
    """The machine of each run."""


class Callers:
    def __init__(self, history: History, clock: Callable[[], float]) -> None:
        self.history, self.clock, self.began = history, clock, 0.0
        self.records = {job.number: Record() for job in history.jobs}
        self.started = trio.Event()
        self.ended = [trio.Event() for _ in history.callers]
        self.clients: list[Any] = []

    def now(self) -> float:
        return self.clock() - self.began

    async def connect(self, stack: AsyncExitStack, address: str, security: rpcnet.Security) -> None:
        attempts = self.history.max_attempts
        retry = None if attempts is None else rpcnet.RetryPolicy(max_attempts=attempts)
        for caller in self.history.callers:
            if caller.shares_client:
                self.clients.append(self.clients[0])
            else:
                connecting = rpcnet.connect_cluster([address], security=security, retry=retry)
                self.clients.append(await stack.enter_async_context(connecting))

    async def run(self, service: type[Any], patience: float) -> None:
        """Run all callers. Calls that outlast ``patience`` have no response."""

        async def give_up() -> None:  # a cancel scope with a deadline would pass that on to each call
            await trio.sleep(patience)
            nursery.cancel_scope.cancel()

        self.began = self.clock()
        self.started.set()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(give_up)
            for index in range(len(self.ended)):
                nursery.start_soon(self._run_caller, service, index)
            for ended in self.ended:
                await ended.wait()
            nursery.cancel_scope.cancel()

    async def _run_caller(self, service: type[Any], index: int) -> None:
        caller = self.history.callers[index]
        if caller.starts_at is not None:
            await trio.sleep(caller.starts_at)
        elif index:
            await self.ended[index - 1].wait()
        wait = 60.0 if self.history.has("restart") else 0.0

        def method(key: str | None = None) -> Any:
            return self.clients[index].stub(service, timeout=caller.timeout, wait_for_worker=wait, key=key).work

        async def call(job: Job) -> None:
            self.records[job.number].due = self.now()
            try:
                result = await method(f"key {job.number % 7}" if caller.has_keys else None)(_request(caller, job))
            except rpcnet.RpcNetError as error:
                result = error
            self._note(job.number, result)

        if caller.way == "one by one":
            for job in caller.jobs:
                await call(job)
        elif caller.way == "on schedule":
            start = trio.current_time()
            async with trio.open_nursery() as nursery:
                for job in caller.jobs:
                    await trio.sleep_until(start + job.due)
                    nursery.start_soon(call, job)
        else:
            await self._scatter(caller, method())
        self.ended[index].set()

    async def _scatter(self, caller: Caller, method: Any) -> None:
        async def function(request: Request) -> Any:
            return await method(request)

        for job in caller.jobs:
            self.records[job.number].due = self.now()
        async with rpcnet.scatter(
            function if caller.way == "scatter of a function" else method,
            [_request(caller, job) for job in caller.jobs],
            ordered=caller.way == "ordered scatter",
            return_errors=True,
        ) as results:
            jobs = iter(caller.jobs)
            async for result in results:
                self._note(next(jobs).number if caller.way == "ordered scatter" else results.item[0], result)

    def _note(self, number: int, result: Response | Exception) -> None:
        record = self.records[number]
        record.answered = self.now()
        if isinstance(result, Exception):
            record.error = type(result).__name__
        else:
            record.value, record.error = _summary(result), None


def right_value(caller: Caller, job: Job) -> str | None:
    """Return the ``Record.value`` of a job that is not lost."""
    return _summary(respond(_request(caller, job))) if job.is_valid else None


def _summary(response: Response) -> str:
    return f"{response[0]} {response[1]} {zlib.crc32(response[2])}"


def _request(caller: Caller, job: Job) -> Request:
    data = Random(0 if caller.repeats_data else job.number).randbytes(caller.argument_bytes)
    return job.number, job.seconds, job.is_valid, caller.result_bytes, data
