"""Play a history on a node with real worker processes, which the simulator does not have."""

from __future__ import annotations

import os
import sys
import tempfile
import time
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any
from unittest import mock

import trio

import rpcnet
from campaign.compare.callers import WARM_UP, Callers, Record, Request, Response, respond
from campaign.compare.histories import History

APP = """\
import logging
import rpcnet
from campaign.compare.pools import service

logging.disable(logging.CRITICAL)
assert rpcnet.__file__ == {package!r}, "the worker process has imported another version"
Worker = service({directory!r}, is_idempotent={is_idempotent}, batch={batch})
"""
PATIENCE, VERY_LONG = 90.0, 2.0


def service(directory: str, *, is_idempotent: bool, batch: int = 0) -> type[Any]:
    """Return the class of the worker processes, which append the start and the end of each run to a journal.

    The very long job ends early once the other good jobs of the ``batch`` have, so that its length suits any load.
    """

    def is_last() -> bool:
        runs = map(str.split, Path(directory, "journal").read_text().splitlines())
        return sum(run[0] == "end" and run[1] != str(WARM_UP) for run in runs) >= batch - 1

    def note(what: str, number: int) -> None:
        with Path(directory, "journal").open("a") as journal:
            journal.write(f"{what} {number} {os.environ['RPCNET_WORKER_INDEX']}\n")

    @rpcnet.service
    class Worker:
        @rpcnet.rpc(idempotent=is_idempotent, concurrency=1)
        def work(self, request: Request) -> Response:
            note("start", request[0])
            if Path(directory, "outage").exists():
                raise OSError("the database is down")
            until = time.monotonic() + request[1]
            while (left := until - time.monotonic()) > 0 and not (request[1] > VERY_LONG and is_last()):
                time.sleep(min(left, 0.3))
            response = respond(request)
            note("end", request[0])
            return response

    return Worker


async def _scenario(history: History, directory: Path) -> Callers:
    callers, app = Callers(history, time.time), trio.Path(directory, "compared_app.py")
    batch = sum(job.is_valid for job in history.callers[0].jobs)
    code = APP.format(
        package=rpcnet.__file__, directory=str(directory), is_idempotent=history.is_idempotent, batch=batch
    )
    await app.write_text(code)

    async def end_outage() -> None:
        if history.has("outage"):
            with trio.move_on_after(PATIENCE):
                await callers.ended[0].wait()
            (directory / "outage").unlink()

    security = rpcnet.Security.shared_secret(os.urandom(24).hex())
    pool = rpcnet.ProcessPool("compared_app:Worker", workers=len(history.machines), max_calls=history.max_calls)
    contract = service(str(directory), is_idempotent=history.is_idempotent)
    async with rpcnet.Node(bind="127.0.0.1:0", services=[pool], security=security) as node, AsyncExitStack() as stack:
        with trio.fail_after(PATIENCE):
            while any(each.state != "ready" for each in node.statistics().processes):  # noqa: ASYNC110 - no event
                await trio.sleep(0.1)
        await callers.connect(stack, node.address, security)
        for client in dict.fromkeys(callers.clients):
            await client.stub(contract).work((WARM_UP, 0.0, True, 0, b""))
        if history.has("outage"):
            (directory / "outage").touch()
        if history.has("half-saved file"):
            await app.write_text(code + "def half_saved(:\n")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(end_outage)
            await callers.run(contract, PATIENCE)
    return callers


def play(history: History) -> dict[int, Record]:
    with tempfile.TemporaryDirectory() as directory, mock.patch.object(sys, "path", [directory, *sys.path]):
        callers = trio.run(_scenario, history, Path(directory))
        journal = Path(directory, "journal").read_text()
    for what, number, process in map(str.split, journal.splitlines()):
        if what == "start" and (record := callers.records.get(int(number))):
            record.places.append(int(process))
    return callers.records
