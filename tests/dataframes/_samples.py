"""Frames, tables and matrices for tests, and the strictest comparison that their libraries have."""

import contextlib
import datetime as dt
import decimal
import functools
import importlib
import uuid
from pathlib import Path
from zoneinfo import ZoneInfo

import numpy as np
import pytest

from rpcnet._core.codec.method_codec import compile_method
from rpcnet._json.node_codec import NodeCodec
from rpcnet._json.styles import Style
from rpcnet._net.quic.engines import native_codec
from rpcnet._services.definitions import MethodDefinition, Parameter, Shape

pd, pl, pa, sparse = (
    pytest.importorskip(name, reason=f"{name} is not installed; it is in the extra 'interop'")
    for name in ("pandas", "polars", "pyarrow", "scipy.sparse")
)


@functools.cache
def codec_of(annotation):
    method = MethodDefinition(
        service_name="s",
        name="m",
        shape=Shape.UNARY,
        parameters=(Parameter("value", annotation),),
        result=annotation,
        idempotent=False,
    )
    return compile_method(method, max_depth=64, max_bytes=128 << 20, engine=native_codec())


def encoded(value, annotation=None):
    return bytes(codec_of(annotation or type(value)).encode_arguments((value,), {}))


def arrived(value, annotation=None):
    return codec_of(annotation or type(value)).decode_arguments(encoded(value, annotation))[0]


def as_json(value, annotation=None, style=Style.RPCNET):
    """Return what a node answers to the gateway."""
    method = codec_of(annotation or type(value)).definition
    return NodeCodec(method, style, max_depth=64, max_bytes=128 << 20, engine=None).encode_result(value)


@contextlib.contextmanager
def memory_limit():
    """Let the address space grow by 2 GiB. This needs Linux."""
    resource = importlib.import_module("resource")
    used = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    before = resource.getrlimit(resource.RLIMIT_AS)
    resource.setrlimit(resource.RLIMIT_AS, (used + (2 << 30), before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_AS, before)


def assert_same(sent, found):
    assert type(found) is type(sent)
    strict = {"check_exact": True, "check_index_type": True, "check_names": False}  # a name may be NaN; see details()
    if isinstance(sent, pd.DataFrame):
        pd.testing.assert_frame_equal(sent, found, check_column_type=True, **strict)
    elif isinstance(sent, pd.Series):
        pd.testing.assert_series_equal(sent, found, **strict)
    elif isinstance(sent, pl.DataFrame | pl.Series):
        assert pl.DataFrame(sent).schema == pl.DataFrame(found).schema
        assert sent.equals(found, **({"check_names": True} if isinstance(sent, pl.Series) else {}))
    elif isinstance(sent, pa.Table):
        assert sent.equals(found, check_metadata=True)
    else:
        assert (found.dtype, found.nnz) == (sent.dtype, sent.nnz)
        np.testing.assert_array_equal(found.toarray(), sent.toarray(), strict=True)
    if isinstance(sent, pd.DataFrame | pd.Series):
        assert details(sent) == details(found)


def details(value):
    """Return what pandas does not compare: to it, 1 equals True, and a list equals a tuple."""
    columns = [value] if value.ndim == 1 else [column for _, column in value.items()]
    cells = [list(one) for one in (*columns, *value.axes) if one.dtype == object]
    name = value.name if value.ndim == 1 else None
    return repr((name, value.attrs, cells, [(axis.names, getattr(axis, "freq", None)) for axis in value.axes]))


def objects(*cells):
    return pd.Series(np.fromiter(cells, object, len(cells)), dtype=object)


def pandas_columns():
    days = pd.date_range("2024-10-26", periods=3, tz="Europe/Berlin")
    for dtype in ("bool", "int8", "uint64", "float32", "complex128", "datetime64[s]", "timedelta64[ms]"):
        yield np.array([1, 0, 3]).astype(dtype)
    for dtype in ("boolean", "Int64", "UInt8", "Float32", "int64[pyarrow]", "category"):
        yield pd.array([1, None, 0], dtype)
    for dtype in (object, "str", "string[python]", "string[pyarrow]", "category", pd.ArrowDtype(pa.string())):
        yield pd.Series(["tea\0", None, "é" * 200], dtype=dtype)
    yield from (objects("a", missing, "") for missing in (np.nan, pd.NA, pd.NaT, 1.5))
    yield from (days, days.tz_convert("UTC").as_unit("s"), days.tz_convert(dt.timezone(-dt.timedelta(minutes=90))))
    yield from (pd.period_range("2024", periods=3, freq=freq) for freq in ("M", "Q-FEB", "W", "2h"))
    yield from (pd.date_range("2024", periods=3, freq=freq) for freq in ("B", "-2ME", "90min", "WOM-2TUE"))
    yield pd.timedelta_range("1h", periods=3, freq="15s")
    yield pd.cut([1, 5, 50], [0, 2, 10])
    yield pd.IntervalIndex.from_arrays(days, days + pd.Timedelta("1h"), "both")
    yield pd.Categorical(["low", "high", None], ["low", "unused", "high"], ordered=True)
    yield pd.Categorical([(1, 2), (3, 4), (1, 2)])
    yield pd.Categorical.from_codes([0, 1, 1], pd.RangeIndex(4))
    yield pd.array(days, pd.ArrowDtype(pa.timestamp("us", "Europe/Berlin")))
    yield objects(dt.date.min, pd.NaT, dt.date.max)
    yield objects(None, np.nan, "a")
    yield objects(True, 2**70, b"a")
    yield objects(decimal.Decimal("1.10"), uuid.UUID(int=1), 1 - 2j)
    yield objects(dt.date(1, 2, 3), dt.time(1, tzinfo=dt.UTC), dt.timedelta.max)
    yield objects(days[0].to_pydatetime(), dt.datetime(2024, 10, 27, 2, fold=1, tzinfo=ZoneInfo("Europe/Berlin")), None)
    yield objects(days[0], pd.Timestamp(1), pd.Timestamp("2024").as_unit("s"))
    yield objects(pd.Timedelta(1), pd.Period("2024Q1"), pd.Interval(0, 1.5))
    yield objects(np.float32(0.1), np.str_("a"), np.True_)


def pandas_values():
    for column in map(pd.Series, pandas_columns()):
        yield from (column.rename(("a", 1)), column.iloc[:0], column.iloc[1:].to_frame(), column.iloc[::-2])
    for column in pandas_columns():
        labels = pd.Index(column, dtype=column.dtype, name="label")
        yield pd.DataFrame(np.eye(3), labels, labels)
    yield objects({"id": 2**60 + 1, (1, 2): [np.nan]}, {1, 2}, frozenset("a"), (), ["list"])
    yield objects(np.eye(2), np.array(["a", None]), pd.array([1, None]), pd.array(np.ones(1, "M8[s]")))
    yield pd.Series([[1], None], dtype=pd.ArrowDtype(pa.list_(pa.int8())))
    mixed = pd.DataFrame({"a": [1, 1, 2], "b": ["x", None, "y"], "c": pd.Categorical(["x", "y", "x"]), "d": 0.5})
    yield from (mixed.dtypes, mixed.T, mixed[[]], mixed[["a", "a"]], mixed.set_index(["a", "b", "c"]).iloc[1:])
    yield from (pd.DataFrame(), pd.DataFrame(np.eye(2, 60)), pd.concat([mixed] * 15, axis=1))
    numbers = pd.DataFrame({"a": [1, 2], "b": [0.5, 1.5], "c": [3, 4], "d": np.ones(2, "M8[s]")})
    yield from (numbers.assign(e=5), numbers.assign(e=0.5, f=numbers.d, g=objects(1, "x"), h=objects(None, [2])))
    yield numbers.assign(e=pd.Categorical.from_codes([0, 1], objects((1, 2), 3)))
    mixed = mixed.copy()
    mixed.attrs = {"source": ("shop", 1), "day": dt.date(2024, 1, 2)}
    yield from (mixed, mixed["a"])


def polars_values():
    level = pl.Enum(["low", "unused", "high"])
    numbers = (pl.Int8, pl.UInt64, pl.Float32, pl.Boolean, pl.Date, pl.Time, pl.Duration("ms"), pl.Decimal(9, 2))
    columns = [
        *(pl.Series([1, None, 0]).cast(dtype) for dtype in (*numbers, pl.Datetime("ns", "Europe/Berlin"))),
        *(pl.Series(["high", None, "low"]).cast(dtype) for dtype in (pl.String, pl.Binary, pl.Categorical, level)),
        pl.Series([None] * 3),
        pl.Series([[None], [], None]),
        pl.Series([["low"], None, []]).cast(pl.List(level)),
        pl.Series([[1, 2], [3, 4], None], dtype=pl.Array(pl.Int8, 2)),
        pl.Series([{"a": [1.5], "b": "x"}, None, {"a": None, "b": "y"}]),
    ]
    frame = pl.DataFrame({f"c{index}": column for index, column in enumerate(columns)})
    yield from (*columns, frame, frame[1:], frame[:0], pl.concat([frame, frame], rechunk=False), pl.DataFrame())
    yield pl.DataFrame({"": [1], "column_0": [2], "*": [3]})
    yield pa.table(frame.select("c0", "c9", "c10", "c12", "c17"))


def sparse_values():
    for cls in (getattr(sparse, f"{form}_{kind}") for form in ("csr", "csc", "coo") for kind in ("array", "matrix")):
        yield from (cls(np.eye(3, 4, dtype=np.float32)), cls((2, 5), dtype=bool), cls((0, 0)))
    yield sparse.coo_array(([1, 2, 0], ([1, 1, 0], [0, 0, 1])))
    yield sparse.csr_array(([1j, 2], [1, 0], [0, 2]))
    yield sparse.coo_array(np.arange(3))


def all_values():
    return [*pandas_values(), *polars_values(), *sparse_values()]
