"""The crash of a worker process. Unlike those in test_worker_failures.py, this test is part of ``make test``."""

import pytest
import trio
from _pools import needs_workers, pool_of, serving, sign, states, until

import rpcnet

pytestmark = needs_workers


@pytest.mark.quick
async def test_a_crash_fails_only_the_calls_of_its_worker(signs, caplog):
    async with serving(pool_of(2)) as (node, work), trio.open_nursery() as nursery:
        nursery.start_soon(work.wait, "bystander")
        await sign("bystander")
        with pytest.raises(rpcnet.Unavailable, match=r"of _worker_apps:Work \(pid \d+\) exited with code 3") as failure:
            await work.crash(3)
        assert not failure.value.never_ran
        await until(lambda: states(node) == ["ready", "ready"])
        await work.crash_once()
        (signs / "go").touch()
        await until(lambda: sum(process.restarts for process in node.statistics().processes) == 2)
    assert "was killed by SIGKILL" in caplog.text
