"""Most of a batch on real worker processes outlasts a short outage of their database.

The jobs have equal arguments, so the pool cannot tell their retries apart, and only the client can hold them back.
"""

import subprocess
import sys

import pytest

SCRIPT = """
import time
from contextlib import suppress
from pathlib import Path
import rpcnet
from rpcnet.ext.sync import scatter, start_workers

@rpcnet.service(concurrency=1)
class Reports:
    @rpcnet.rpc(idempotent=True)
    def make(self, day: int) -> int:
        if day == 7:
            with suppress(FileExistsError):
                Path("outage").touch(exist_ok=False)
            if time.time() < Path("outage").stat().st_mtime + 1.5:
                raise OSError("the database is down")
        time.sleep(0.8 if day else 6)
        return day

if __name__ == "__main__":
    days = [*range(7), *[7] * 18]
    with start_workers(Reports, workers=4) as cluster:
        with scatter(cluster.method(Reports.make), days, return_errors=True) as results:
            print(*[each if isinstance(each, int) else "lost" for each in results])
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no worker processes")
def test_only_the_jobs_that_reveal_an_outage_may_be_lost(tmp_path):
    (tmp_path / "reports.py").write_text(SCRIPT)
    output = subprocess.check_output([sys.executable, "reports.py"], cwd=tmp_path, text=True, timeout=200)
    results = output.split()
    assert results[:7] == list("0123456")
    assert results[13:] == ["7"] * 12  # each of the three free processes may fail two jobs before the cooldown
