"""Arrow tables in real calls, and the streams that a receiver must reject."""

from __future__ import annotations

import datetime as dt
import decimal
import struct
from contextlib import suppress
from random import Random

import pytest

import rpcnet

pa = pytest.importorskip("pyarrow", reason="pyarrow is not installed; it is in the extra 'arrow'")

from rpcnet._dataframes import arrow_headers  # noqa: E402
from rpcnet._dataframes.arrow_tables import decode_table, encode_table  # noqa: E402

Table = pa.Table


@rpcnet.service
class Tables:
    @rpcnet.rpc
    async def echo(self, tables: list[Table]) -> list[Table]:
        return tables


@rpcnet.service(name="Tables")
class RawTables:
    @rpcnet.rpc
    async def echo(self, tables: list[bytes]) -> list[bytes]:
        raise NotImplementedError


@pytest.fixture
async def connection():
    async with rpcnet.Server([Tables()], bind="127.0.0.1:0") as server, rpcnet.connect(server.address) as connection:
        yield connection


def mixed(words=("tea", "milk")):
    columns = {
        "number": [1, None],
        "text": list(words),
        "category": pa.array(words).dictionary_encode(),
        "categories": pa.ListArray.from_arrays([0, 1, 2], pa.array(words).dictionary_encode()),
        "nested": [{"a": [1.5], "b": True}, None],
        "moment": pa.array([dt.datetime(2030, 1, 2, tzinfo=dt.UTC)] * 2, pa.timestamp("us", "UTC")),
        "price": [decimal.Decimal("1.5"), None],
        "nothing": pa.nulls(2),
        "map": pa.array([[("a", 1)], []], pa.map_(pa.string(), pa.int8())),
        "either": pa.UnionArray.from_sparse(pa.array([0, 1], pa.int8()), [pa.array([1, 2]), pa.array(words)]),
    }
    return pa.table(columns, metadata={"source": "test"})


def stream_of(table, **options) -> bytes:
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, table.schema, options=pa.ipc.IpcWriteOptions(use_threads=False, **options)) as writer:
        writer.write_table(table)
    return sink.getvalue().to_pybytes()


def messages_of(table) -> list[bytes]:
    return [message.serialize().to_pybytes() for message in pa.ipc.MessageReader.open_stream(stream_of(table))]


def replaced(data: bytes, old: bytes, new: bytes) -> bytes:
    assert data.count(old) == 1
    return data.replace(old, new)


@pytest.mark.slow
async def test_tables_arrive_as_they_were_sent(connection):
    chunked = pa.concat_tables([mixed(), mixed(("rum", "tea"))])
    tables = [mixed(), chunked, mixed().slice(1), mixed().slice(0, 0), pa.table({}), pa.table({"a": range(300_000)})]
    arrived = await connection.stub(Tables).echo(tables)
    for one, other in zip(tables, arrived, strict=True):
        assert one.schema.equals(other.schema, check_metadata=True)
        assert other.equals(one.combine_chunks())
    assert arrived[1]["category"].to_pylist() == ["tea", "milk", "rum", "tea"]


def shops(city):
    return pa.array([f"{city} {number}" for number in range(100)], pa.dictionary(pa.int8(), pa.string()))


@pytest.mark.slow
@pytest.mark.parametrize(
    "wrap",
    [
        lambda values: values,
        lambda values: pa.ListArray.from_arrays([0, 100], values),
        lambda values: pa.LargeListArray.from_arrays([0, 100], values),
        lambda values: pa.FixedSizeListArray.from_arrays(values, 50),
        lambda values: pa.StructArray.from_arrays([values, pa.array(range(100))], ["name", "number"]),
        lambda values: pa.MapArray.from_arrays([0, 100], pa.array(range(100)), values),
    ],
)
async def test_joined_tables_with_many_categories_arrive_with_wider_indices(connection, wrap):
    kind = wrap(shops("")).type
    schema = pa.schema([pa.field("shop", kind, False, {"a": "b"}), ("same", kind)], {"source": "test"})
    table = pa.concat_tables(
        pa.table([wrap(shops(city)), wrap(shops(""))], schema=schema) for city in ("north", "south")
    )
    (arrived,) = await connection.stub(Tables).echo([table])
    assert arrived.to_pylist() == table.to_pylist()
    wider = wrap(shops("").cast(pa.dictionary(pa.int16(), pa.string()))).type
    assert arrived.schema.equals(schema.set(0, schema[0].with_type(wider)), check_metadata=True)


async def test_the_sender_learns_which_column_cannot_be_joined(connection):
    chunks = [pa.DictionaryArray.from_arrays([0, 1], [word, None]) for word in ("tea", "milk")]
    with pytest.raises(rpcnet.InvalidArgument, match="the chunks of 'drink' cannot be joined"):
        await connection.stub(Tables).echo([pa.table({"drink": pa.chunked_array(chunks)})])


def test_a_table_in_unaligned_memory_is_copied():
    table = decode_table(memoryview(b"\0" + stream_of(pa.table({"a": [1]})))[1:])
    assert table["a"].chunk(0).buffers()[1].address % 8 == 0


def with_shared_fields() -> bytes:
    """Return a schema whose hundred fields all refer to the one with a long name."""
    data = bytearray(messages_of(pa.table({"n" * 20_000: [1], **{f"c{index}": [1] for index in range(99)}}))[0])
    header = arrow_headers._Table(bytes(data[8:]), int.from_bytes(data[8:12], "little")).required(2)
    first, target = header._target(1) + 4, next(header.tables(1)).start
    struct.pack_into("<100I", data, 8 + first, *(target - first - 4 * index for index in range(100)))
    return bytes(data)


def with_shared_dictionary() -> bytes:
    words = pa.array(["a"]).dictionary_encode()
    data = bytearray(messages_of(pa.table({"a": words, "b": words}))[0])
    header = arrow_headers._Table(bytes(data[8:]), int.from_bytes(data[8:12], "little")).required(2)
    struct.pack_into("<q", data, 8 + list(header.tables(1))[1].required(4)._position(0), 0)
    return bytes(data)


def with_metadata_in_a_batch(table) -> bytes:
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, table.schema) as writer:
        writer.write_batch(table.to_batches()[0], custom_metadata={"a": "b"})
    return sink.getvalue().to_pybytes()


def invalid_streams():
    numbers, words = pa.table({"a": range(100), "b": range(100)}), pa.table({"a": ["tea", "milk"]})
    schema, dictionary, batch = messages_of(pa.table({"a": words["a"].dictionary_encode()}))
    yield "compressed", stream_of(numbers, compression="zstd")
    yield (
        "compressed",
        schema + stream_of(pa.table({"a": words["a"].dictionary_encode()}), compression="lz4")[len(schema) :],
    )
    yield "version 5", stream_of(numbers, metadata_version=pa.ipc.MetadataVersion.V4)
    yield "at most one batch", schema + dictionary + batch + batch
    yield "must have a schema", batch
    yield "unknown, repeated", schema + dictionary + dictionary + batch
    yield "must have a schema", schema + schema
    yield "take no space", stream_of(pa.table({"a": pa.Array.from_buffers(pa.null(), 1 << 30, [None])}))
    yield (
        "overlap",
        replaced(stream_of(numbers), struct.pack("<4q", 800, 0, 800, 800), struct.pack("<4q", 0, 0, 0, 1600)),
    )
    yield "same bytes several times", with_shared_fields()
    yield "shares its dictionary", with_shared_dictionary()
    yield "a header has more than", stream_of(numbers.replace_schema_metadata({"a": "a" * (4 << 20)}))
    yield (
        "more than 10000 columns",
        stream_of(pa.schema([(str(name), pa.null()) for name in range(10_001)]).empty_table()),
    )
    yield "offset", replaced(stream_of(words), struct.pack("<3i", 0, 3, 7), struct.pack("<3i", 0, 1 << 20, 7))
    yield "utf", replaced(stream_of(words), b"tea", b"\xff\xff\xff")
    yield "truncated", stream_of(numbers)[:-100]
    yield "", b""
    yield "streaming format", b"not a table"
    yield "malformed", b"\xff" * 5
    yield "only the schema", with_metadata_in_a_batch(numbers)


@pytest.mark.slow
async def test_streams_that_are_invalid_or_could_exhaust_the_receiver_are_rejected(connection):
    for text, data in invalid_streams():
        with pytest.raises(rpcnet.InvalidArgument, match=rf"tables\[0\]: not a valid Table: .*(?i:{text})"):
            await connection.stub(RawTables).echo([data])
    assert await connection.stub(RawTables).echo([stream_of(mixed())]) == [stream_of(mixed())]


async def test_a_peer_cannot_choose_an_extension_type(connection):
    class Special(pa.ExtensionType):
        def __arrow_ext_serialize__(self):
            return b""

        @classmethod
        def __arrow_ext_deserialize__(cls, storage_type, serialized):
            calls.append(serialized)
            return cls(storage_type, "test.special")

    calls, special = [], Special(pa.int8(), "test.special")
    data = pa.schema([("a", pa.list_(special))]).serialize().to_pybytes()
    pa.register_extension_type(special)
    calls.clear()
    try:
        with pytest.raises(rpcnet.InvalidArgument, match="'item' has an extension type"):
            await connection.stub(RawTables).echo([data])
    finally:
        pa.unregister_extension_type("test.special")
    assert calls == []


async def test_the_sender_learns_what_to_cast(connection):
    with pytest.raises(rpcnet.InvalidArgument, match="the Table cannot be sent: 'a' is a view"):
        await connection.stub(Tables).echo([pa.table({"a": pa.array([[1]], pa.list_view(pa.int8()))})])


async def test_views_of_text_and_bytes_arrive_as_views(connection):
    words = pa.array(["tea", None, "a word that is not inline"], pa.string_view())
    columns = {
        "text": words,
        "bytes": pa.array([b"a", b"\xff", None], pa.binary_view()),
        "category": pa.DictionaryArray.from_arrays([2, 0, 0], words),
        "nested": pa.StructArray.from_arrays([pa.LargeListArray.from_arrays([0, 1, 1, 3], words)], ["words"]),
    }
    tables = [pa.table(columns, metadata={"a": "b"}), pa.table(columns).slice(1), pa.table(columns).slice(0, 0)]
    for sent, arrived in zip(tables, await connection.stub(Tables).echo(tables), strict=True):
        assert arrived.equals(sent, check_metadata=True)


async def test_a_table_without_rows_keeps_its_categories(connection):
    tables = [mixed().slice(0, 0), pa.Table.from_batches([], mixed().schema)]
    sliced, without_chunks = await connection.stub(Tables).echo(tables)
    assert sliced["category"].chunk(0).dictionary.to_pylist() == ["tea", "milk"]
    assert without_chunks.equals(tables[1])


def test_a_slice_is_sent_without_the_rows_that_follow_it():
    assert b"private" not in bytes(encode_table(pa.table({"a": ["public", "private"]}).slice(0, 1)))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_a_damaged_stream_is_rejected_or_can_be_used(seed):
    rng, valid, accepted = Random(seed), bytes(encode_table(mixed())), 0
    for _ in range(500):
        data = bytearray(valid)
        data[rng.randrange(len(data))] = rng.choice([0, 1, 8, 127, 255, rng.randrange(256)])
        with suppress(ValueError, OSError, pa.ArrowException):
            encode_table(decode_table(memoryview(data)))
            accepted += 1
    assert 0 < accepted < 500
