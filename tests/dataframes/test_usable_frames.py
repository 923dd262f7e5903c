"""A frame that arrives behaves as after pickle, or the call fails with the name of a column."""

import datetime as dt
import itertools
import logging
import pickle
import random
import sys
from collections.abc import AsyncIterator
from zoneinfo import ZoneInfo

import numpy as np
import pydantic
import pytest
from _samples import arrived, assert_same, codec_of, encoded, memory_limit, objects, pa, pd, pl
from dateutil import tz

import rpcnet
from rpcnet._core.codec.private_copies import copy_of_arguments
from rpcnet._core.codec.typed_arrays import LongBody
from rpcnet._dataframes import pandas_blocks, pandas_columns, polars_frames
from rpcnet._dataframes.arrow_tables import encode_table


def in_long_message(value):
    """Return a value as it arrives, and the memory of its message."""
    body = LongBody(encoded(value))
    return codec_of(type(value)).decode_arguments(body)[0], np.frombuffer(body, np.uint8)


def from_data(cls, data):
    return codec_of(cls).decode_arguments(encoded(data, object))[0]


def blocks(frame):
    return sorted(sorted(block.mgr_locs) for block in frame._mgr.blocks)


def layouts(rows):
    numbers = np.arange(rows)
    square = pd.DataFrame(np.arange(rows * 4.0).reshape(rows, 4), columns=list("abcd"))
    times = numbers.astype("M8[s]")
    mixed = pd.DataFrame({"a": numbers, "b": numbers / 2, "c": -numbers, "d": times, "e": times, "f": numbers * 3})
    yield from (square, square.copy().iloc[1:], square.assign(e=0.5), square.assign(e=1), square.astype(object))
    yield from (mixed, mixed.assign(g=numbers, h=pd.Categorical(numbers % 2)), mixed.iloc[:0])
    yield pd.DataFrame(dict.fromkeys(range(12), numbers)).assign(last=True)


@pytest.mark.slow
@pytest.mark.parametrize("rows", [3, 20_000])
def test_a_frame_has_the_blocks_that_it_has_after_pickle(rows):
    for frame in layouts(rows):
        found, unpickled = in_long_message(frame)[0], pickle.loads(pickle.dumps(frame, 5))
        assert found.equals(frame)
        assert blocks(found) == blocks(unpickled)
        assert found.to_numpy().flags.writeable == unpickled.to_numpy().flags.writeable
        if found.to_numpy().dtype != object:
            assert found.to_numpy().flags.f_contiguous == unpickled.to_numpy().flags.f_contiguous
        for one, column in itertools.product((found, unpickled), range(frame.shape[1] if len(frame) else 0)):
            one.iloc[-1, column] = one.iloc[0, column]
        assert found.equals(unpickled)


def test_a_block_of_two_long_columns_is_not_copied():
    found, message = in_long_message(pd.DataFrame({"a": np.arange(50_000), "b": 1, "c": 0.5}))
    assert blocks(found) == [[0, 1], [2]]
    assert all(np.shares_memory(found[name].to_numpy(), message) for name in found)


@pytest.mark.parametrize("case", range(40))
def test_with_any_blocks_from_a_peer_each_column_keeps_its_values_and_its_own_memory(case):
    rng = random.Random(case)
    rows, dtypes = rng.choice([0, 1, 70_001]), rng.sample(["i1", "?", ">i4", "f8", "c16", "M8[s]"], 2)
    cells = np.random.default_rng(case).integers(0, 100, (rng.randint(2, 7), rows))
    columns = [column.astype(rng.choice(dtypes)) for column in cells]
    axes = ["range", None, 0, rows, 1], ["range", None, 0, len(columns), 1]
    data = {"columns": [rng.choice([0, 0, 49]) for _ in columns], "pandas": [["dict"], *axes, columns]}
    (found,) = codec_of(pd.DataFrame).decode_arguments(LongBody(encoded(data, object)))
    arrays = [np.asarray(one) for one in pandas_blocks.column_arrays(found)]
    for position, array in enumerate(arrays):  # so a write to one would show in a later one
        np.testing.assert_array_equal(array, columns[position], strict=True)
        assert array.flags.aligned
        array.view(np.uint8)[:] = 255
    assert all((array.view(np.uint8) == 255).all() for array in arrays)


@pytest.mark.parametrize(
    "value",
    [
        pd.Series(pd.arrays.SparseArray([14711, 1], fill_value=14711)),
        pd.Series(pd.date_range("2024", periods=1, tz=tz.tzoffset("14711", 60))),
        objects("14711\udc80"),
        objects(pydantic.SecretStr("14711"), np.array([[14711]], object)),
        pd.Timestamp(np.datetime64("14711-01-01", "s")),
    ],
    ids=["sparse", "zone", "surrogate", "objects", "year"],
)
def test_the_reason_that_the_caller_reads_quotes_no_value(value):
    with pytest.raises(TypeError, match="returned an unsupported value") as raised:
        codec_of(type(value)).encode_result(value)
    assert "14711" not in str(raised.value)


@pytest.mark.parametrize("numbers", [[0], [0, -1], [0, 1 << 61], [0, "a"], [0, [0]]])
def test_malformed_blocks_are_rejected(numbers):
    axis = ["range", None, 0, 2, 1]
    with pytest.raises(rpcnet.InvalidArgument, match="blocks are malformed"):
        from_data(pd.DataFrame, {"columns": numbers, "pandas": [["dict"], axis, axis, [np.ones(2), np.ones(2)]]})


def test_frames_arrive_without_the_internals_of_pandas(monkeypatch):
    class Public:
        def __init__(self, frame):
            self.items, self.dtypes = frame.items, frame.dtypes

    def without_internals(function):
        return lambda frame, *others: function(Public(frame), *others)

    for name in ("column_arrays", "column_dtypes", "block_numbers"):
        monkeypatch.setattr(f"rpcnet._dataframes.pandas_frames.{name}", without_internals(getattr(pandas_blocks, name)))
    zoned = pd.DataFrame({"at": pd.date_range("2024", periods=2, tz="UTC"), "n": pd.array([1, None]), "text": "a"})
    for frame in (*layouts(3), zoned):
        assert_same(frame, arrived(frame))


def test_equal_text_and_dates_share_their_objects():
    frame = pd.DataFrame({"shop": objects("north", "south"), "day": objects(dt.date.min, dt.date.max)})
    frame = frame.assign(text=frame.shop.astype("string[python]")).iloc[[0, 1] * 2000]
    found = arrived(frame)
    for name in frame:
        assert len(set(map(id, found[name].to_numpy()))) == 2


@pytest.mark.slow
def test_a_small_column_does_not_keep_its_message():
    rows = np.arange(100_000)
    small = {"flag": rows > 5, "masked": pd.array(rows, "Int32"), "kind": pd.Categorical(rows % 2)}
    frame = pd.DataFrame(np.ones((len(rows), 20)), index=-rows).assign(**small)
    found, message = in_long_message(frame)
    for kept in (found.flag.to_numpy(), found.masked.array._data, found.kind.array.codes, found.index.to_numpy()):
        assert not np.shares_memory(kept, message)
    found, message = in_long_message(pl.DataFrame(np.ones((len(rows), 20))))
    assert not np.shares_memory(found.to_series().to_numpy(), message)


def repeated_text():
    text, rows = "word " * 20_000, np.zeros(30_000, int)
    shared = pl.Series("text", [text, "other"]).gather(rows)
    yield from (shared, shared.cast(pl.Binary).to_frame(), shared.to_frame().to_struct(), shared.implode())
    views = shared.to_frame().to_arrow(compat_level=pl.CompatLevel.newest())
    yield from (views, pa.table({"a": pa.StructArray.from_arrays([views["text"].chunk(0)], ["b"])}))
    cells = objects(text, None).iloc[rows]
    yield from (cells, cells.astype("string[python]").to_frame(), pd.Series(0, pd.Index(cells, object)))


@pytest.mark.skipif(sys.platform != "linux", reason="the memory limit needs Linux")
def test_text_that_rows_share_is_measured_before_it_is_written_out():
    for value in repeated_text():
        with memory_limit(), pytest.raises(rpcnet.ResourceExhausted, match="are allowed"):
            encoded(*copy_of_arguments([value]))
        if not isinstance(value, pl.Series):
            assert len(encoded(value[:3])) < 400_000


@rpcnet.service
class Files:
    @rpcnet.rpc
    async def listing(self) -> dict[str, pd.DataFrame]:
        return {"all": pd.DataFrame({"size": [1], "thumbnail": [object()]})}

    @rpcnet.rpc
    async def parts(self) -> AsyncIterator[pl.DataFrame]:
        yield pl.DataFrame({"size": [1], "thumbnail": [object()]})


@pytest.mark.slow
async def test_the_caller_learns_which_column_of_a_result_is_rejected(caplog):
    caplog.set_level(logging.CRITICAL, "rpcnet")
    async with rpcnet.Server([Files()], bind="127.0.0.1:0") as server, rpcnet.connect(server.address) as connection:
        with pytest.raises(rpcnet.Internal, match=r"result\['all'\]: .*column 'thumbnail': .* object is not supported"):
            await connection.stub(Files).listing()
        with pytest.raises(rpcnet.Internal, match="column 'thumbnail': the dtype Object"):
            async with connection.stub(Files).parts() as parts:
                await anext(parts)


def test_an_invalid_column_of_a_table_is_named():
    stream = bytes(encode_table(pa.table({"size": [1], "note": ["@@@@"]}))).replace(b"@@@@", b"\xff" * 4)
    with pytest.raises(rpcnet.InvalidArgument, match="column 'note'"):
        from_data(pa.Table, stream)


def test_every_class_of_utc_arrives():
    parsed = pydantic.TypeAdapter(dt.datetime).validate_python("2025-01-01T10:00:00Z")
    for zone in (parsed.tzinfo, dt.timezone(dt.timedelta(0), "GMT"), tz.tzutc(), tz.tzoffset(None, 0)):
        moment = parsed.replace(tzinfo=zone)
        found = arrived(pd.DataFrame({"column": [moment], "cell": objects(moment)}))
        assert [one.isoformat() for one in found.iloc[0]] == ["2025-01-01T10:00:00+00:00"] * 2


def test_labels_of_a_subclass_of_str_arrive_as_str():
    class Name(str):
        __slots__ = ()

    labels = pd.Index([Name("a"), "b"], object, name=Name("c"))
    levels = pd.MultiIndex([labels, [1]], [[0, 1], [0, 0]], names=[Name("c"), None])
    found = arrived(pd.DataFrame(np.eye(2), levels, labels))
    texts = [*found.columns, found.columns.name, found.index[0][0], found.index.names[0]]
    texts.append(arrived(pd.Series([1], name=Name("d"))).name)
    assert [(type(one), one) for one in texts] == [(str, one) for one in "abcacd"]
    with pytest.raises(rpcnet.InvalidArgument, match="column 'cell'"):
        encoded(objects(Name("a")).rename("cell"))


@pytest.mark.parametrize("is_cell", [False, True])
@pytest.mark.parametrize(
    ("key", "day", "is_kept"),
    [
        ("Australia/Sydney", "2030-07-01", True),
        ("Australia/Sydney", "2040-01-01", True),
        ("Australia/Sydney", "2040-07-01", False),
        ("Asia/Tokyo", "2040-07-01", True),
        ("Europe/Berlin", "1950-01-01", True),
        ("Africa/Monrovia", "1970-01-01", False),
        ("Europe/Berlin", "1899-01-01", False),
        ("UTC", "1800-01-01", True),
    ],
)
def test_without_pytz_its_times_keep_their_clock_time_or_are_rejected(monkeypatch, key, day, is_kept, is_cell):
    monkeypatch.setattr(pandas_columns, "_pytz", lambda: None)
    instants, zone = np.array([day], "M8[s]"), ["pytz", key]
    column = ["objects", [["Timestamp", instants.reshape(()), zone]]] if is_cell else ["zoned", instants, zone]
    data = {"pandas_series": [["dict"], ["range", None, 0, 1, 1], "due", column]}
    if is_kept:
        assert from_data(pd.Series, data).iloc[0] == pd.Timestamp(day, tz="UTC").tz_convert(ZoneInfo(key))
    else:
        with pytest.raises(rpcnet.InvalidArgument, match=r"column 'due': .* lacks pytz"):
            from_data(pd.Series, data)


def test_ordered_categories_keep_their_order_or_are_rejected():
    def chunks(*dictionaries):
        return [pa.DictionaryArray.from_arrays(pa.array([0, 1], pa.int8()), one, ordered=True) for one in dictionaries]

    few, more = ["low", "high"], ["low", "mid", "high"]
    assert arrived(pa.table({"risk": pa.chunked_array(chunks(more, few))}))["risk"][0].value.as_py() == "low"
    flat = pa.chunked_array(chunks(few, more))
    nested = pa.chunked_array([pa.ListArray.from_arrays([0, 2], one) for one in flat.chunks])
    series = pd.Series(pd.arrays.ArrowExtensionArray(flat), name="risk")
    for value in (pa.table({"risk": flat}), pa.table({"risk": nested}), series):
        with pytest.raises(rpcnet.InvalidArgument, match=r"column 'risk': .*different ordered categories"):
            encoded(value)


def test_float16_is_rejected_where_polars_lacks_it(monkeypatch):
    monkeypatch.setattr(polars_frames, "_HAS_FLOAT16", False)
    stream = encode_table(pa.table({"id": [1], "weight": np.ones(1, np.float16)}))
    with pytest.raises(rpcnet.InvalidArgument, match=r"column 'weight': .* lacks the type Float16"):
        from_data(pl.DataFrame, {"polars": stream})


def test_the_columns_of_a_polars_frame_are_converted_together(monkeypatch):
    calls, convert = [], pl.from_arrow
    monkeypatch.setattr(pl, "from_arrow", lambda table: calls.append(table) or convert(table))
    frame = pl.DataFrame(np.ones((2, 100)))
    assert_same(frame, arrived(frame))
    assert len(calls) == 2


def test_the_export_of_a_slice_by_polars_arrives_or_is_rejected():
    rows = [{"name": "a", "address": {"zip": row}} if row % 3 else None for row in range(10)]
    array = pl.Series(rows)[4:8].to_arrow()
    try:
        outcome = arrived(pd.Series(pd.arrays.ArrowExtensionArray(array), name="user")).tolist()
        outcome = [None if row is pd.NA else row for row in outcome]
    except rpcnet.InvalidArgument as error:
        outcome = str(error)
    assert outcome == rows[4:8] or "column 'user'" in outcome
