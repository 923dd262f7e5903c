"""Frames and their companions through the gateway and ``rpcnet call``."""

import asyncio
import decimal
import json
import sys
import time
from typing import Any

import httpx
import jsonschema
import numpy as np
import pydantic
import pytest
import trio
from _samples import all_values, arrived, as_json, codec_of, memory_limit, objects, pa, pd, pl, sparse
from numpy.typing import NDArray

import rpcnet
import rpcnet.ext.asyncio
from _stepping import PATIENCE, run_program
from rpcnet._dataframes import pandas_columns, pandas_frames
from rpcnet._json.bodies import DATA, embedded
from rpcnet._json.node_codec import NodeCodec
from rpcnet._json.styles import Style
from rpcnet._json.text import json_text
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
    async def repetitive(self) -> pd.Series:
        return long_category()[:2000]

    @rpcnet.rpc
    async def empty(self) -> tuple[bytes, list[np.ndarray]]:
        return bytes(100_000), [np.empty((1 << 20, 0))] * 3  # so long that the gateway writes it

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
            for name in ("repetitive", "empty"):
                response = await http.post(f"/Data/{name}", json={})
                assert (response.status_code, "too many repeated labels" in response.text) == (500, True), response.text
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
    return json.loads(json_text_of(value))


def test_every_frame_has_a_json_form():
    for value in all_values():
        if not isinstance(value, pa.Table):
            assert len(written(value)["data"]) == (value.nnz if sparse.issparse(value) else len(value))
    times = pd.Series([pd.Timestamp(1, tz="UTC"), None])
    for series in (times, pl.from_pandas(times)):
        assert written(series)["data"] == ["1970-01-01T00:00:00.000000001+00:00", None]


def nulls(count):
    return pd.arrays.ArrowExtensionArray(pa.nulls(count))


ROWS_OF_ONE, LONG, MANY = np.zeros(100_000, np.int8), "a" * 100_000, 30_000_000


def long_category():
    return pd.Series(pd.Categorical.from_codes(ROWS_OF_ONE, [LONG]))


def expanding_values():
    """Yield values of at most 1 MB that take gigabytes as JSON."""
    dictionary = pa.DictionaryArray.from_arrays(ROWS_OF_ONE, [LONG])
    in_both = [
        dictionary,
        pa.LargeListArray.from_arrays([0, len(dictionary)], dictionary),
        pa.LargeListArray.from_arrays([0, MANY], pa.nulls(MANY)),
        pa.StructArray.from_arrays([ROWS_OF_ONE], [LONG]),
        pa.nulls(MANY),
    ]
    for array in in_both if not pl.__version__.startswith("1.") else [dictionary]:  # which cannot send all of them
        yield from (pl.from_arrow(array), pl.from_arrow(array).to_frame())
    yield pl.Series([LONG], dtype=pl.Enum([LONG]))[ROWS_OF_ONE]
    for array in [
        *in_both,
        pa.DictionaryArray.from_arrays(ROWS_OF_ONE, [LONG.encode()]),
        pa.DictionaryArray.from_arrays(ROWS_OF_ONE, [[LONG]]),
        pa.DictionaryArray.from_arrays(ROWS_OF_ONE, [[None] * 10_000]),
        pa.UnionArray.from_dense(pa.array(ROWS_OF_ONE), pa.array(ROWS_OF_ONE, pa.int32()), [pa.array([LONG])]),
    ]:
        column = pd.arrays.ArrowExtensionArray(array)
        yield from (pd.DataFrame({"a": column}), objects({"a": column}))
    for label in (LONG, LONG.encode(), ((),) * 10_000, decimal.Decimal("1" * 100_000)):
        labels = pd.Index(objects(label))
        column = pd.Categorical.from_codes(ROWS_OF_ONE, labels)
        yield from (pd.Series(column), objects([column]), pd.Series(ROWS_OF_ONE, column))
        yield pd.DataFrame(ROWS_OF_ONE[None], columns=pd.MultiIndex([labels], [ROWS_OF_ONE]))
    yield from (pd.DataFrame(index=range(MANY)), pd.DataFrame({label: nulls(100_000) for label in range(300)}))
    yield from (objects(np.empty((MANY, 0))), np.empty((1 << 40, 0)), np.empty((1 << 20, 1 << 20, 0), "M8[s]"))


needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="the memory limit needs Linux")


@needs_linux
def test_a_short_message_never_becomes_a_huge_text():
    with memory_limit():
        for value in map(arrived, expanding_values()):
            start = time.process_time()
            with pytest.raises(rpcnet.ResourceExhausted, match="too many repeated labels"):
                json_text_of(value)
            assert time.process_time() - start < 2


def json_text_of(value, annotation=None, style=Style.RPCNET):
    """Return what the gateway writes. It gets long results as plain data."""
    body = bytes(as_json(value, annotation, style))
    return embedded(body) or json_text(codec_of(Any).decode_result(body[len(DATA) :]), style)


@needs_linux
@pytest.mark.parametrize("style", Style)
def test_all_values_of_a_message_share_the_budget(style):
    class Report(pydantic.BaseModel):
        parts: list[Any]

    for one in (long_category()[:100], pd.DataFrame(index=range(100_000)), np.empty((100_000, 0))):
        assert len(json_text_of([one], list[type(one)], style)) > 100_000
        with memory_limit(), pytest.raises(rpcnet.ResourceExhausted, match="too many repeated labels"):
            json_text_of([one] * 100, list[type(one)], style)
    with memory_limit(), pytest.raises(rpcnet.ResourceExhausted, match="too many repeated labels"):
        json_text_of(Report(parts=[np.empty((100_000, 0))] * 1000), style=style)


def test_a_low_size_limit_admits_empty_arrays_whose_json_fits():
    codec = NodeCodec(codec_of(np.ndarray).definition, Style.RPCNET, max_depth=64, max_bytes=1 << 16, engine=None)
    assert json.loads(embedded(bytes(codec.encode_result(np.empty((2000, 0)))))) == [[]] * 2000


def test_ordinary_categories_and_nulls_are_written():
    codes = np.arange(30_000) % 1000 // 999
    names = pa.DictionaryArray.from_arrays(pa.array(1 - codes, pa.int8()), ["b" * 10_000, "a" * 600])
    table = pa.table({"name": names, "none": pa.nulls(len(codes))})
    for value in (pl.from_arrow(table), table.to_pandas(types_mapper=pd.ArrowDtype), table.to_pandas()):
        assert json.loads(json_text_of(value))["data"][-2:] == [["a" * 600, None], ["b" * 10_000, None]]


def test_all_columns_share_the_limit_on_values_without_space():
    form, column = pandas_frames.TYPES["DataFrame"], nulls(3 << 23)
    attributes, index, _, packed = form.encode(pd.DataFrame({0: column}))["pandas"]
    with pytest.raises(ValueError, match="all its columns"):
        form.encode(pd.DataFrame({0: column, 1: column}))
    with pytest.raises(ValueError, match="all its columns"):
        form.decode({"pandas": (attributes, index, pandas_columns.pack_axis(pd.RangeIndex(2)), packed * 2)})


@pytest.mark.release
async def test_the_command_line_prints_rows_or_names_the_missing_library():
    async def call(prelude, *words):
        program = f"import sys, rpcnet.__main__; {prelude}; rpcnet.__main__.main()"
        words = words or ("Data.echo", f"value={json.dumps(EVERYTHING)}")
        command = [sys.executable, "-c", program, "call", "--node", str(server.address), *words]
        return await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)

    async with rpcnet.Server([Data()], bind="127.0.0.1:0") as server:
        done = await call("pass")
        assert json.loads(done.stdout or "0") == EVERYTHING, done.stderr
        refused = (await call("pass", "Data.repetitive")).stderr
        assert (b"too many repeated labels" in refused, b"Traceback" in refused) == (True, False), refused
        assert b"rpcnet's extra" in (await call("sys.modules.update(pandas=None, polars=None)")).stderr
