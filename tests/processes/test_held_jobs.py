"""A job that the node holds goes to its worker process without a task, inside the code that gives away the slots."""

import pytest
import trio
from _job_app import Lab
from _pools import needs_workers, pids, serving, sign, until
from _worker_apps import folder

import rpcnet
from rpcnet._clients.jobs.waiting import WaitingCalls
from rpcnet._processes.forwarding import Forwarder

pytestmark = [needs_workers, pytest.mark.slow]


@pytest.fixture(autouse=True)
def bound_calls(monkeypatch):
    """Let jobs wait at the node, like those of a caller that has no queue."""
    monkeypatch.setattr(WaitingCalls, "is_loose", lambda *_: False)


async def test_held_jobs_that_cannot_be_sent_fail_alone(monkeypatch):
    async def fail():
        with pytest.raises(rpcnet.Internal):
            await stub.lose_device()

    async with serving(rpcnet.ProcessPool("_job_app:APP", workers=1)) as (node, _):
        stub = node.stub(Lab)
        with monkeypatch.context() as patch:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(stub.hold, "first")
                await sign("first")
                for _ in range(3):
                    nursery.start_soon(fail)
                await until(lambda: len(node._assembly.table.held_calls()) == 3)
                patch.setattr(Forwarder, "_header", lambda *_: 1 / 0)
                (folder() / "go").touch()
        assert [await stub.predict(0)] == pids(node)
