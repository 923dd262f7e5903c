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


@pytest.mark.release
def test_a_host_gives_it(check_pipeline):
    check_pipeline("--data=.", "--hosts", "localhost")


@pytest.mark.release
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


ORDERS, PRODUCTS = "day,region,product,quantity\n", "product,category,price_cents\n007,toys,50\n"


def run_on(directory, orders):
    pytest.importorskip("pandas")
    pytest.importorskip("pyarrow")
    (directory / "orders.csv").write_text(orders, encoding="utf-8")
    (directory / "products.csv").write_text(PRODUCTS, encoding="utf-8")
    options = [f"--data={directory}", f"--output={directory / 'sales.parquet'}", "--chunk-rows=1"]
    command = [sys.executable, "-m", "examples.pipeline", *options]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=PATIENCE, check=False).stderr


@pytest.mark.release
def test_a_file_from_a_spreadsheet_loses_no_order(tmp_path):
    orders = "\ufeffDay, Region, Product, Quantity\r\n2025-01-02, NA, 007, 3\r\n,,,\r\n2025-01-03,NA ,007,4\r\n"
    assert run_on(tmp_path, orders) == ""
    result = pytest.importorskip("pandas").read_parquet(tmp_path / "sales.parquet")
    assert result["cents"].droplevel("month").to_dict() == {("NA", "toys"): 350}


@pytest.mark.release
def test_an_unknown_product_stops_the_pipeline(tmp_path):
    errors = run_on(tmp_path, f"{ORDERS}2025-01-02,east,007,1\n2025-01-02,east,7,1\n")
    assert errors.startswith("products.csv lacks the product '7'")


@pytest.mark.parametrize(
    ("orders", "message"),
    [
        (f"{ORDERS}2025-01-02,east,007,1\n2025-01-02,,007,1\n", "line 3 has the region ''"),
        (f"{ORDERS}2025-01-02,east,007,1.000\n", "the quantity '1.000'"),
        (f"{ORDERS}2025-01-02,east,007,1,000\n", "more cells than the header"),
        (f"{ORDERS}2025-01-02,east,007,1\n2025-01-02,east,007,1,000\n", "line 3"),
        (f"{ORDERS}2025-01-02,east,007\n", "the quantity ''"),
        (f"{ORDERS}01/02/2025,east,007,1\n", "the day '01/02/2025'"),
        (ORDERS.replace(",", ";"), "one column 'day'"),
        ("", "one column 'day'"),
        (f"quantity,{ORDERS}1,2025-01-02,east,007,2\n", "one column 'quantity'"),
        (ORDERS + '2025-01-02,",007,1\n' * 2, "joins the lines 2 to 3"),
        (f"note,{ORDERS}" + '",2025-01-02,east,007,1\n' * 2, "joins the lines 2 to 3"),
        (f'{ORDERS}\n2025-01-02,"east,007,1\n2025-01-02,east,007,1\n', "quotation marks from line 3"),
    ],
)
def test_a_file_that_needs_a_guess_is_refused(tmp_path, orders, message):
    pytest.importorskip("pandas")
    from examples.pipeline import tables  # noqa: PLC0415 - needs pandas

    (path := tmp_path / "orders.csv").write_text(orders)
    with pytest.raises(tables.BadFile, match=f"orders.csv: .*{message}"):
        list(tables.read_chunks(path, tables.ORDERS, 1))


def test_quoted_cells_and_files_without_rows_are_read(tmp_path):
    pytest.importorskip("pandas")
    from examples.pipeline import tables  # noqa: PLC0415 - needs pandas

    (path := tmp_path / "orders.csv").write_text(f'note,{ORDERS}"ring,\nthen wait",2025-01-02, "a, b",5" nail,1\n')
    (chunk,) = tables.read_chunks(path, tables.ORDERS, 1)
    assert chunk.to_numpy().tolist() == [["2025-01-02", "a, b", '5" nail', 1]]
    path.write_text(ORDERS)
    (chunk,) = tables.read_chunks(path, tables.ORDERS, 1)
    assert chunk.shape == (0, 4)
