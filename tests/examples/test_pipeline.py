"""The pipeline gives the result of plain pandas, on local workers and on a cluster that loses a node."""

import os
import re
import secrets
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
ROWS, PATIENCE = 6000, 300
pytestmark = [pytest.mark.slow, pytest.mark.untraced, pytest.mark.skipif(sys.platform == "win32", reason="needs POSIX")]

DOOMED = """
import os, signal, rpcnet
from examples.pipeline.sales import Sales

class Doomed(Sales):
    @rpcnet.around_calls
    def die_before_answering(self):
        yield
        os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.fixture
def check_pipeline(tmp_path, monkeypatch):
    pd = pytest.importorskip("pandas")
    pytest.importorskip("pyarrow")
    from examples.pipeline.__main__ import generate  # noqa: PLC0415 - needs pandas

    monkeypatch.chdir(generate(tmp_path, ROWS))
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=os.pathsep)
    monkeypatch.setenv("RPCNET_SECRET", secrets.token_urlsafe(32))
    rows = pd.read_csv("orders.csv", parse_dates=["day"]).merge(pd.read_csv("products.csv"))
    rows = rows.assign(month=rows.day.dt.to_period("M"), cents=rows.quantity * rows.price_cents)
    expected = rows.groupby(["region", "month", "category"])[["quantity", "cents"]].sum()
    expected["share"] = expected.cents / expected.groupby(["region", "month"]).cents.transform("sum")

    def check(*options):
        subprocess.check_call(
            [sys.executable, "-m", "examples.pipeline", "--chunk-rows=450", *options], timeout=PATIENCE
        )
        pd.testing.assert_frame_equal(pd.read_parquet("sales.parquet"), expected, check_exact=True)

    return check


def test_local_workers_give_the_result_of_plain_pandas(check_pipeline):
    check_pipeline(f"--rows={ROWS}")


def test_three_nodes_give_it_although_the_seed_is_killed_during_a_job(check_pipeline):
    Path("doomed.py").write_text(DOOMED)
    seed = []
    with ExitStack() as stack:
        for app in ("examples.pipeline.sales:Sales", "examples.pipeline.sales:Sales", "doomed:Doomed"):
            command = [sys.executable, "-m", "rpcnet", "run", app, "--bind=127.0.0.1:0", *seed]
            node = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
            stack.callback(node.kill)
            seed = ["--seed", re.search(r"127\.0\.0\.1:\d+", node.stdout.readline())[0]]
        check_pipeline("--data=.", *seed)
        assert node.poll() == -signal.SIGKILL
