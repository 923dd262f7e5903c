"""Frames, series and sparse matrices: what arrives, and what the sender and the receiver reject."""

import contextlib
import cProfile
import dataclasses
import importlib
import itertools
import os
import subprocess
import sys
import time
import tracemalloc
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Annotated, Any

import numpy as np
import pydantic
import pytest
from _samples import all_values, arrived, assert_same, codec_of, encoded, memory_limit, objects, pa, pd, pl, sparse

import rpcnet
from rpcnet._core.codec.private_copies import copy_of_arguments
from rpcnet._core.codec.snapshots import Snapshot
from rpcnet._core.codec.typed_arrays import LongBody
from rpcnet._core.schemas.schema import describe_method, read_description
from rpcnet._dataframes.arrow_tables import encode_table
from rpcnet._json.values import InvalidInput
from rpcnet.cli._method import _frame_readers
from test_released_api import RELEASES, unpack_release


def sales():
    return pd.DataFrame({"shop": ["a", None], "amount": [1.5, 2], "count": pd.array([1, None])})


def run(*arguments):
    done = subprocess.run([sys.executable, *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("value", all_values(), ids=lambda value: type(value).__name__)
def test_a_value_arrives_equal_and_is_always_encoded_alike(value):
    found = arrived(value)
    assert_same(value, found)
    assert encoded(value) == encoded(value) == encoded(found)


class Report(pydantic.BaseModel, arbitrary_types_allowed=True):
    frame: pd.DataFrame
    other: pl.DataFrame | None = None

    @pydantic.model_validator(mode="after")
    def check(self):
        assert len(self.frame)
        return self


@dataclasses.dataclass
class Chunk:
    parts: dict[str, pd.Series | float]
    report: Report


@rpcnet.service
class Chunks:
    @rpcnet.rpc
    async def echo(self, chunks: AsyncIterator[Chunk]) -> AsyncIterator[Chunk]:
        async for chunk in chunks:
            yield chunk


@pytest.mark.slow
async def test_frames_arrive_inside_classes_and_streams():
    frames = [sales(), pd.DataFrame({"number": np.arange(110_000), "object": None})]
    sent = [Chunk({"a": one.iloc[0]}, Report(frame=one, other=pl.DataFrame({"a": [1]}))) for one in frames]
    async with (
        rpcnet.Server([Chunks()], bind="127.0.0.1:0") as server,
        rpcnet.connect(server.address) as connection,
        connection.stub(Chunks).echo(sent) as chunks,
    ):
        found = [chunk async for chunk in chunks]
    for one, other in zip(sent, found, strict=True):
        assert_same(one.parts["a"], other.parts["a"])
        assert_same(one.report.other, other.report.other)
        assert one.report.frame.equals(other.report.frame)


@pytest.mark.slow
def test_a_frame_that_arrives_can_be_modified():
    for value in all_values():
        if isinstance(value, pd.Series) and len(value) == 3 and value.dtype != object:
            found = arrived(value.to_frame())
            found.iloc[0, 0] = value.iloc[1]
    wide = arrived(
        pd.concat([sales()] * 60, axis=1, ignore_index=True).astype({0: object}).drop(columns=range(2, 180, 3))
    )
    wide["more"] = 1  # pandas would warn about a fragmented frame


@pytest.mark.parametrize("copy", [copy_of_arguments, lambda value: Snapshot(value).copy()])
def test_a_frame_that_is_sent_later_is_captured(copy):
    frame = sales()
    (captured,) = copy([frame])
    frame.iloc[0] = frame.iloc[1]
    assert_same(sales(), captured)


@pytest.mark.slow
@pytest.mark.parametrize("shape", [(200_000, 4), (40, 20_000)])
def test_numbers_are_neither_copied_nor_visited(shape):
    frame, codec = pd.DataFrame(np.ones(shape)).copy(), codec_of(pd.DataFrame)
    body = LongBody(encoded(frame))
    tracemalloc.start()
    try:
        codec.encode_result(frame, may_change=False)
        (found,) = codec.decode_arguments(body)
        assert tracemalloc.get_traced_memory()[1] < len(body) / 8
    finally:
        tracemalloc.stop()
    assert found.equals(frame)


def test_a_frame_is_converted_without_a_series_for_each_column():
    frame, profile = sales().astype({"shop": "string"}), cProfile.Profile()
    for one in (frame, frame[["amount"]]):
        assert_same(one, profile.runcall(arrived, one))
    assert pd.Series.__init__.__code__ not in [entry.code for entry in profile.getstats()]


def unsupported():
    class Special(pd.DataFrame):
        pass

    endless = []
    endless.append(endless)
    for column in (
        *map(objects, (object(), "\ud800", ["\ud800"], 1 << 9000, endless, set(range(1001)), np.zeros(1, "i1,i1"))),
        pd.arrays.SparseArray([0, 1]),
        pd.date_range("2024", periods=1, tz=importlib.import_module("dateutil.tz").tzoffset(None, 60)),
        pd.Categorical([], ["a", *range(1000)]),
    ):
        yield pd.DataFrame, pd.DataFrame({"even": range(len(column)), "odd": column}), "column 'odd'"
    yield pd.Series, pd.Series(0, pd.date_range("2024", periods=2, freq=pd.DateOffset(months=1))), "the index"
    yield pd.Series, pd.Series(0, pd.bdate_range("2024", periods=2, freq="C", weekmask="Mon")), "the index"
    yield pd.DataFrame, Special(), "its subclass Special"
    yield pd.DataFrame, sales().set_flags(allows_duplicate_labels=False), "its flags"
    yield sparse.coo_array, sparse.coo_array((1 << 40, 1)), "with 0 values, a dimension may have the size 33554432"
    yield pl.DataFrame, pl.DataFrame({"odd": [object()]}), "column 'odd'"
    yield pl.Series, pl.Series("odd", [1], pl.Int128), "column 'odd'"


def test_the_sender_learns_what_cannot_arrive_equal():
    for cls, value, place in unsupported():
        with pytest.raises(rpcnet.InvalidArgument, match=f"cannot be sent: {place}"):
            encoded(value, cls)


def test_a_value_in_the_wrong_place_gets_advice():
    for annotation, value, advice in [
        (np.ndarray, sparse.csr_array((1, 1)), "toarray"),
        (sparse.csr_array, sparse.lil_array((1, 1)), r"csr_array\(value\)"),
        (Any, sales(), "needs its class in the annotation"),
        (pl.DataFrame, pl.LazyFrame(), "collect"),
    ]:
        with pytest.raises(rpcnet.InvalidArgument, match=advice):
            encoded(value, annotation)


def series_of(column, index=("range", None, 0, 1, 1)):
    return pd.Series, {"pandas_series": [["dict"], index, None, column]}


def invalid_messages():
    one, huge, none = np.array([1]), ["range", None, 0, 1 << 40, 1], ["range", None, 0, 0, 1]
    byte, labels = one.astype("u1"), ["labels", None, one, None]

    def stream(column):
        return encode_table(pa.table({"a": column}))

    def arrow(column):
        return ["arrow", np.frombuffer(stream(column), "u1")]

    yield *series_of(one, huge), "1 values for"
    yield *series_of(["category", one, [*huge, one], False]), "malformed"
    yield *series_of(["category", one, labels, False]), "a code has no label"
    yield *series_of(one, ["levels", ["list", None], [labels], [one]]), "a code has no label"
    for values, problem in [
        (np.zeros(2), "repeat"),
        (np.arange(2000) % 1999, "repeat"),
        (arrow(pa.nulls(1 << 24)), "cannot have the type null"),
        (["objects", [np.zeros((9, 1)), np.zeros(9), *range(1000)]], "unhashable"),
    ]:
        yield *series_of(["category", one, ["labels", None, values, None], False]), problem
    yield *series_of(["text", "pyarrow", ["NA"], byte, byte * 255, None]), "UTF8"
    yield *series_of(["text", "pyarrow", ["NA"], byte * 9, byte, None]), "lengths"
    yield *series_of(["zoned", one.astype("M8[s]"), ["pytz", "dateutil/Europe/Berlin"]]), "lacks the time zone"
    yield *series_of(arrow(pa.array([1], pa.timestamp("s", "dateutil/Europe/Berlin")))), "lacks the time zone"
    yield *series_of(["objects", [["Path", "a"]]]), "malformed"
    yield *series_of(["objects", [["set", *range(1001)]]]), "more than 1000 keys"
    sets = [["frozenset", *range(start, 600)] for start in (0, 1)]
    yield *series_of(["objects", [["set", *sets]]]), "over 1000 values"
    yield *series_of(["category", one, ["labels", None, ["objects", sets], None], False]), "over 1000 values"
    yield *series_of(["objects", [["set", ["dtype", ["category", one[:0], labels, False]]]]]), "categorical dtypes"
    mixed = ["objects", [["numpy", np.array(-1)], *(["tuple", number] for number in range(1000))]]
    yield *series_of(["category", one, ["labels", None, mixed, None], False]), "must be sortable"
    yield *series_of(np.ones(2), ["labels", None, np.array([0, 10**9], "M8[s]"), "s"]), "do not have the frequency"
    lists = arrow(pa.array([[None] * 9]))
    yield pd.Series, {"pandas_series": [["dict"], none, ["array", lists], []]}, "column at position 0"
    yield pd.DataFrame, {"pandas": [["dict"], none, ["labels", None, lists, None], [[]]]}, "column at position 0"
    yield pd.Series, {"pandas_series": [["dict"], none, "price", []]}, "column 'price'"
    yield pd.DataFrame, {"pandas": [["dict"], huge, none, []]}, "without columns"
    yield pd.DataFrame, {"pandas": [["dict"], none, huge, np.empty((0, 1 << 40))]}, "do not match"
    yield pl.DataFrame, {"polars": stream(pa.DictionaryArray.from_arrays([0, 0], [[1]]))}, "not supported"
    matrix = {"format": "csr", "shape": [2, 1], "data": one, "positions": [one, np.array([0, 1, 1])]}
    yield sparse.csr_array, matrix, "within the shape"
    yield sparse.csc_array, matrix, "got csr"
    yield sparse.csr_array, matrix | {"shape": [2, 1 << 40]}, "a dimension may have"
    yield sparse.coo_array, matrix | {"format": "coo", "shape": [1 << 40, 2], "positions": [one, one]}, "a dimension"
    yield sparse.csr_array, matrix | {"data": one[:0], "positions": [one[:0], np.array([0, 9, 0])]}, "must rise"


def test_the_receiver_rejects_what_is_unsafe_to_use():
    for cls, data, problem in invalid_messages():
        with pytest.raises(rpcnet.InvalidArgument, match=f"not a valid {cls.__name__}: .*{problem}"):
            codec_of(cls).decode_arguments(encoded(data, Any))


@pytest.mark.slow
def test_slices_of_nested_polars_columns_arrive():
    rows = [{"a": row, "b": [{"c": str(row)}, None], "d": {"e": row}} if row % 3 else None for row in range(20)]
    pairs = [[row, row] if at % 4 else None for at, row in enumerate(rows)]
    numbers = pl.Series([[at, None] if at % 4 else None for at in range(20)], dtype=pl.Array(pl.Int8, 2))
    structs = pl.Series(rows)
    for series in (
        structs,
        pl.Series(pairs),
        pl.Series(pairs).list.to_array(2),
        pl.DataFrame({"x": structs}).to_struct(),
        numbers,
    ):
        for start, stop in itertools.product((0, 1, 8, 9), (10, 20)):
            assert_arrives_unless_polars_is_old(series[start:stop], series.to_list()[start:stop])


def assert_arrives_unless_polars_is_old(series, cells):
    try:
        outcome = arrived(series).to_list()
    except rpcnet.InvalidArgument as error:
        outcome = str(error)
    assert outcome == cells or (pl.__version__.startswith("1.") and "cannot export it" in outcome)


def test_slices_of_lists_of_arrays_do_not_change():
    cells = [[[at, None], None, [at, -at]] if at % 3 else None for at in range(12)]
    series = pl.Series(cells, dtype=pl.List(pl.Array(pl.Int8, 2)))
    for start in range(12):
        assert_arrives_unless_polars_is_old(series[start : start + 1], cells[start : start + 1])


@pytest.mark.skipif(sys.platform != "linux", reason="the memory limit needs Linux")
def test_nulls_are_not_expanded_when_they_are_sent_on():
    nulls = pa.nulls(16_000_000)
    columns = [pa.StructArray.from_arrays([nulls], ["a"]), pa.FixedSizeListArray.from_arrays(nulls, 1)]
    refusal = pytest.raises(rpcnet.InvalidArgument, match="take no space")
    values, start = list(map(pl.from_arrow, columns)) * 50, time.process_time()
    with memory_limit(), refusal if pl.__version__.startswith("1.") else contextlib.nullcontext():
        assert len(encoded(values, list[pl.Series])) < 100_000
    assert time.process_time() - start < 2


@pytest.mark.slow
def test_large_sparse_matrices_arrive():
    few, many = np.arange(1000), np.arange(1_000_000)
    hashed = sparse.coo_array((few, (few * 10_000, few * 1000)), shape=(10**7, 1 << 20))
    graph = sparse.coo_array((many, (many * 80, many)), shape=(80_000_000,) * 2)
    for matrix in (hashed, hashed.tocsr(), hashed.tocsc(), graph):
        found = arrived(matrix)
        assert (found.shape, found.data.sum()) == (matrix.shape, matrix.data.sum())


@pytest.mark.slow
def test_categories_whose_hashes_collide_take_no_quadratic_time():
    numbers = [number * sys.hash_info.modulus for number in range(30_000, 0, -1)]
    cls, data = series_of(["category", np.array([1]), ["labels", None, ["objects", numbers], None], False])
    body, start = encoded(data, Any), time.process_time()
    assert codec_of(cls).decode_arguments(body)[0].iloc[0] == numbers[1]
    assert time.process_time() - start < 1


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the memory limit needs Linux")
@pytest.mark.parametrize("count", [4000, pytest.param(100_000, marks=pytest.mark.release)])
def test_damaged_messages_take_little_time_and_memory(count):
    assert count / 20 < int(run(Path(__file__).with_name("_fuzz_frames.py"), "0", str(count))) < count


# --- programs that had their own ways


def as_data(value):
    return codec_of(Any).decode_arguments(encoded(value))[0]


def test_a_conversion_by_pydantic_wins():
    read = pydantic.BeforeValidator(pd.DataFrame)
    own = Annotated[pd.DataFrame, read, pydantic.PlainSerializer(lambda frame: frame.to_dict("list"))]

    class Own(pydantic.BaseModel, arbitrary_types_allowed=True):
        direct: own
        inside: list[own]
        by_method: Annotated[pd.DataFrame, read]

        @pydantic.field_serializer("by_method")
        def write(self, frame):
            return frame.to_dict("records")

    data = {"direct": {"a": [1]}, "inside": [{"a": [2]}], "by_method": [{"a": 3}]}
    assert as_data(Own(**data)) == arrived(Own(**data)).model_dump() == data


def test_a_field_sends_a_frame_beside_a_dict():
    @dataclasses.dataclass
    class Job:
        source: dict[str, int] | pd.DataFrame

    assert_same(sales(), arrived(Job(sales())).source)


def test_the_command_needs_no_pandas_for_a_field_that_works_without_frames(monkeypatch):
    job = dataclasses.make_dataclass("Job", [("source", str | pd.DataFrame)])
    optional, required = (read_description(describe_method(codec_of(one).definition)) for one in (job, pd.DataFrame))
    monkeypatch.setitem(sys.modules, "rpcnet._dataframes.pandas_frames", None)
    assert _frame_readers(optional) == {}
    with pytest.raises(InvalidInput, match="extra 'pandas'"):
        _frame_readers(required)


PROGRAM = """
import dataclasses, sys, rpcnet
from rpcnet.testing import local_cluster

def echo(kind, value):
    @rpcnet.service
    class Echo:
        @rpcnet.rpc
        def echo(self, value: kind) -> kind:
            return value
    with local_cluster(1, services=lambda name: [Echo()]) as cluster:
        return cluster.stub(Echo).echo(value)

echo(list, [1])
assert not {"numpy", "pandas", "polars", "pyarrow", "scipy"} & set(sys.modules)
import polars as pl
sys.modules["pyarrow"] = None
try:
    echo(pl.Series, None)
except rpcnet.ConfigError as error:
    print(error)
del sys.modules["pyarrow"]
import pyarrow as pa
assert echo(pa.Table, pa.table({"a": [1]})) == pa.table({"a": [1]})

Holder = dataclasses.make_dataclass("Holder", [("series", pl.Series)])
rpcnet.register_type(Holder, sent_as=int, encode=id, decode=Holder)
for name in ("first", "second"):
    rpcnet.register_type(pl.Series, sent_as=list[int], encode=list, decode=lambda data, n=name: pl.Series(n, data))
    assert echo(pl.Series, pl.Series([1])).name == name
"""


@pytest.mark.slow
def test_libraries_are_imported_on_demand_and_a_registration_wins():
    assert "extra 'polars'" in run("-c", PROGRAM)


@pytest.mark.slow
def test_values_cross_to_a_release_and_back(tmp_path):
    unpack_release(RELEASES[-1], tmp_path)
    folders = [tmp_path, Path(rpcnet.__file__).parents[1]]
    command = [sys.executable, Path(__file__).with_name("_frames_between_versions.py")]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    with (
        subprocess.Popen(command, env=os.environ | {"PYTHONPATH": str(folders[0])}, **pipes) as old,
        subprocess.Popen(command, env=os.environ | {"PYTHONPATH": str(folders[1])}, **pipes) as new,
    ):
        print(old.stdout.readline().strip(), file=new.stdin)
        print(new.stdout.readline().strip(), file=old.stdin)
        assert [Path(one.stdout.readline()).parent.parent for one in (old, new)] == folders
        for one in (old, new):
            one.communicate("\n")
