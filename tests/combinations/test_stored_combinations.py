"""The rules of calls hold for handlers that run inside the block of a stored value, and each block is a transaction.

Each handler first sets an alarm of its own kind, and watches for the commit of that alarm; see ``bells.py``.

These cases have every caller, handler and shape, middleware, and every ordinary ending, but not every pair. Each row
shares one node.
"""

import contextlib
import dataclasses
from pathlib import Path

import pytest
import trio

import rpcnet

from . import endings
from .choosing import covering_all_values
from .counters import InAsyncio, InThreads, InTrio, application
from .handlers import service_name
from .node_process import PATIENT
from .scene import Scene
from .stage import NodeStage
from .test_exclusive_combinations import USUAL as OF_EXCLUSIVE_VALUES
from .test_exclusive_combinations import handlers_of
from .test_through_hosts import PLAIN, play

pytestmark = [pytest.mark.slow, pytest.mark.untraced]

USUAL = OF_EXCLUSIVE_VALUES | {"server_middleware": ["passes", "waits", "reads", "times_out"]}
IN_TRIO = USUAL | {"place": ["node"], "handler": handlers_of("trio")}
IN_ASYNCIO = USUAL | {"place": ["asyncio_node"], "handler": handlers_of("asyncio"), "caller": ["asyncio"]}
IN_THREADS = USUAL | {"place": ["callback_node"], "handler": handlers_of("thread"), "caller": ["blocking"]}
IN_WORKER = USUAL | {"place": ["worker"], "handler": handlers_of("thread"), "ending": PLAIN}
ONE_CASE = {"caller": ["trio"], "server_middleware": ["passes"], "shape": ["unary"], "value": ["number"]}
ROWS = {
    "trio": IN_TRIO | {"caller": ["trio", "gateway"]},
    "asyncio": IN_ASYNCIO,
    "threads": IN_THREADS,
    "worker": IN_WORKER | {"caller": ["trio", "scatter"]},
    "periodic in trio": IN_TRIO | ONE_CASE | {"handler": ["trio"], "ending": ["periodic_run"]},
    "asyncio in a worker": IN_WORKER | {"handler": handlers_of("asyncio"), "caller": ["fastapi_style"]},
    "trio in a worker": IN_WORKER | {"handler": handlers_of("trio"), "caller": ["blocking_scatter", "blocking"]},
    "periodic in asyncio": IN_ASYNCIO | ONE_CASE | {"handler": ["asyncio"], "ending": ["periodic_run"]},
    "periodic in a worker": IN_WORKER | ONE_CASE | {"handler": ["def"], "ending": ["periodic_run"]},
    "drain": IN_WORKER | ONE_CASE | {"handler": ["def"], "ending": ["drain"]},
    "stopped node": IN_TRIO | ONE_CASE | {"handler": ["trio"], "ending": ["stopped_node"]},
    "failed service": IN_ASYNCIO | ONE_CASE | {"handler": ["asyncio"], "ending": ["failed_service"]},
}
IN_EVERY_RUN = ("trio", "asyncio", "threads", "worker", "periodic in trio")


@pytest.mark.parametrize(
    "row", [pytest.param(row, marks=() if row in IN_EVERY_RUN else pytest.mark.release) for row in ROWS]
)
def test_the_rules_hold_with_stored_values(launcher, tmp_path, row):
    cases = covering_all_values(ROWS[row])
    services = sorted({service_name(case.handler, case.value) for case in cases})
    setup = dataclasses.replace(cases[0].setup, services=tuple(services), stores_values=True)
    with contextlib.closing(NodeStage(launcher, tmp_path / "ledger.jsonl", setup)) as stage:
        for case in cases:
            play(stage, case, endings.play, Scene)


@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.release)])
async def test_a_server_runs_the_blocks_of_a_key_one_at_a_time_in_every_kind_of_handler(workers, tmp_path, monkeypatch):
    async def count(stub, is_refused):
        with contextlib.suppress(rpcnet.Aborted):
            counts.append(await stub.count("key", is_refused))

    monkeypatch.syspath_prepend(Path(__file__).parents[1])
    config = rpcnet.RpcConfig(**PATIENT, queue_timeout=300)
    services = [rpcnet.ProcessPool("combinations.counters:application", workers=workers)] if workers else application()
    async with (
        rpcnet.Server(bind="127.0.0.1:0", services=services, config=config, store=tmp_path / "state.db") as server,
        rpcnet.connect(server.address, config=config) as connection,
    ):
        for cls in (InThreads, InTrio, InAsyncio):
            counts = []
            async with trio.open_nursery() as nursery:
                for number in range(30):
                    nursery.start_soon(count, connection.stub(cls), number % 3 == 0)
            assert sorted(counts) == list(range(1, 21))
