"""Frames and their companions through the gateway and ``rpcnet call``."""

import asyncio
import json
import sys
from typing import Any

import httpx
import jsonschema
import numpy as np
import pydantic
import pytest
import trio
from _samples import all_values, pa, pd, pl, sparse
from numpy.typing import NDArray

import rpcnet
import rpcnet.ext.asyncio
from _stepping import PATIENCE, run_program
from rpcnet._frames import pandas_columns, pandas_frames
from rpcnet._json.styles import Style
from rpcnet._json.text import json_text
from rpcnet._json.writers import Writers
from rpcnet.ext.gateway import Gateway

pytestmark = pytest.mark.slow


class Everything(pydantic.BaseModel, arbitrary_types_allowed=True):
    frame: pd.DataFrame | None
    series: pd.Series
    table: pl.DataFrame
    column: pl.Series
    matrix: sparse.csr_array
    words: NDArray[np.str_]


class Summary(pydantic.BaseModel):
    figures: dict[str, Any]


@rpcnet.service
class Data:
    @rpcnet.rpc
    async def echo(self, value: Everything) -> Everything:
        return value

    @rpcnet.rpc
    async def numbers(self) -> tuple[int, bool, int | None, dict[int, Any]]:
        return np.int8(1), np.True_, np.int64(2), {np.uint8(3): np.float32(0.5)}

    @rpcnet.rpc
    async def summary(self) -> Summary:
        return Summary(figures={"count": np.int64(1)})


ROWS = {"columns": ["id", "shop", "price"], "data": [[2**60 + 1, "a", None], [None, None, 1.5]]}
EVERYTHING = {
    "frame": ROWS | {"index": ["x", "y"]},
    "series": {"name": "a", "index": [[1, 2], [1, 3]], "data": [True, [1]]},
    "table": ROWS,
    "column": {"name": "a", "data": [True, None]},
    "matrix": {"format": "csr", "shape": [1, 3], "data": [0.5], "positions": [[2], [0, 1]]},
    "words": [["tea", "NaN"]],
}
INVALID = {
    "one value for each column": {"frame": ROWS | {"columns": ["a"]}},
    "2 values for 1 labels": {"frame": ROWS | {"index": [0]}},
    "it needs its values": {"series": {}},
    "all numbers": {"column": {"data": [1, "a"]}},
    "times as long as the average": {"words": ["a" * 1000, *[""] * 1000]},
}


@pytest.mark.parametrize("style", ["rpcnet", "fastapi"])
def test_the_gateway_reads_and_writes_rows(style):
    async def main():
        gateway = Gateway(["Data"], json_style=style)
        async with (
            asyncio.timeout(4 * PATIENCE),
            rpcnet.ext.asyncio.Node(bind="127.0.0.1:0", services=[Data()]) as node,
            gateway.serving(node.client),
            httpx.AsyncClient(transport=httpx.ASGITransport(gateway), base_url="http://localhost") as http,
        ):
            assert (await http.post("/Data/echo", json={"value": EVERYTHING})).json() == EVERYTHING
            assert (await http.post("/Data/numbers", json={})).json() == [1, True, 2, {"3": 0.5}]
            assert (await http.post("/Data/summary", json={})).json() == {"figures": {"count": 1}}
            for problem, fields in INVALID.items():
                response = await http.post("/Data/echo", json={"value": EVERYTHING | fields})
                assert (response.status_code, problem in response.text) == (400, True), response.text
            document = (await http.get("/openapi.json")).json()
            jsonschema.validate(EVERYTHING, document | {"$ref": "#/components/schemas/Data.Everything"})
            assert list(document["components"]["schemas"]["Data.FrameRows"]["properties"]) == [
                "columns",
                "index",
                "data",
            ]

    run_program(main())


def written(value):
    return json.loads(json_text(Writers(Style.RPCNET).of(type(value), type(value))(value), Style.RPCNET))


def test_every_frame_has_a_json_form():
    for value in all_values():
        if not isinstance(value, pa.Table):
            assert len(written(value)["data"]) == (value.nnz if sparse.issparse(value) else len(value))
    times = pd.Series([pd.Timestamp(1, tz="UTC"), None])
    for series in (times, pl.from_pandas(times)):
        assert written(series)["data"] == ["1970-01-01T00:00:00.000000001+00:00", None]


def nulls(count):
    return pd.arrays.ArrowExtensionArray(pa.nulls(count))


def test_values_without_space_are_not_expanded():
    nested = pa.LargeListArray.from_arrays([0, 20_000], pa.nulls(20_000))
    for value in [
        pd.DataFrame(index=range(20_000)),
        pd.DataFrame({label: nulls(1000) for label in range(20)}),
        pd.Series(pd.arrays.ArrowExtensionArray(nested)),
        pd.Series([{"a": nulls(20_000)}]),
        pd.Series([{"a": np.empty((20_000, 0))}]),
        pl.from_arrow(nested),
        pl.DataFrame({str(label): [None] * 1000 for label in range(20)}),
    ]:
        with pytest.raises(ValueError, match="take no space"):
            written(value)
    table = pa.table({"a": range(8000), "b": pa.nulls(8000)})
    for value in (pl.from_arrow(table), table.to_pandas(types_mapper=pd.ArrowDtype)):
        assert written(value)["data"][-1] == [7999, None]


def test_all_columns_share_the_limit_on_values_without_space():
    form, column = pandas_frames.TYPES["DataFrame"], nulls(3 << 23)
    attributes, index, _, packed = form.encode(pd.DataFrame({0: column}))["pandas"]
    with pytest.raises(ValueError, match="all its columns"):
        form.encode(pd.DataFrame({0: column, 1: column}))
    with pytest.raises(ValueError, match="all its columns"):
        form.decode({"pandas": (attributes, index, pandas_columns.pack_axis(pd.RangeIndex(2)), packed * 2)})


async def test_the_command_line_prints_rows_or_names_the_missing_library():
    async def call(prelude):
        program = f"import sys, rpcnet.__main__; {prelude}; rpcnet.__main__.main()"
        words = ["call", "--node", str(server.address), "Data.echo", f"value={json.dumps(EVERYTHING)}"]
        command = [sys.executable, "-c", program, *words]
        return await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)

    async with rpcnet.Server([Data()], bind="127.0.0.1:0") as server:
        done = await call("pass")
        assert json.loads(done.stdout or "0") == EVERYTHING, done.stderr
        assert b"rpcnet's extra" in (await call("sys.modules.update(pandas=None, polars=None)")).stderr
