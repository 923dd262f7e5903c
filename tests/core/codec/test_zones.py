"""A datetime arrives in its time zone, and readers that know no zones get its offset."""

from __future__ import annotations

import dataclasses
import datetime as dt
import io
import random
import zoneinfo
from pathlib import PurePosixPath
from typing import Annotated, Any, NamedTuple
from zoneinfo import ZoneInfo

import attrs
import cbor2
import msgspec
import numpy as np
import pydantic
import pytest
from _codec_pairs import Pair, exactly
from _contracts import NATIVE, Color, codec, round_trip

from rpcnet._core.codec import cbor
from rpcnet._core.codec.typed_arrays import LongBody, Parts
from rpcnet._core.schemas.schema import describe_method
from rpcnet._types import time_zones
from rpcnet.errors import Internal, ResourceExhausted
from rpcnet.services import definition_of, rpc, service

BERLIN, PARIS = ZoneInfo("Europe/Berlin"), ZoneInfo("Europe/Paris")
EVE = dt.datetime(2030, 3, 30, 12, tzinfo=BERLIN)
"""The clocks change in the night after it."""
REPEATED = dt.datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=BERLIN)
FIXED = dt.datetime.fromisoformat(EVE.isoformat())
TEXT = EVE.isoformat()
NAME = "$rpcnet.zones"
needs_native = pytest.mark.skipif(NATIVE is None, reason="the native engine is not built")


@pytest.fixture(autouse=True)
def nothing_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time_zones, "_reported", set())


def message(value: Any, key: str = "Europe/Berlin", steps: Any = (0, 0)) -> bytes:
    return cbor2.dumps(value) + cbor2.dumps([[[key, 0]], steps, NAME])


@pytest.mark.parametrize("fold", [0, 1])
@pytest.mark.parametrize(
    "value",
    [
        EVE,
        REPEATED,
        dt.datetime(2030, 3, 31, 2, 30, tzinfo=BERLIN),  # the clocks skip it
        dt.datetime(1850, 1, 1, 0, 0, 0, 1, tzinfo=BERLIN),  # the offset has seconds
        dt.datetime.min.replace(tzinfo=BERLIN),
        dt.datetime.max.replace(tzinfo=ZoneInfo("America/Argentina/Buenos_Aires")),
        EVE.replace(tzinfo=ZoneInfo("UTC")),
    ],
    ids=str,
)
def test_a_datetime_arrives_with_its_zone_and_its_fold(value: dt.datetime, fold: int) -> None:
    value = value.replace(fold=fold)
    arrived = round_trip(dt.datetime, value)
    assert (arrived, arrived.fold, arrived.utcoffset()) == (value, fold, value.utcoffset())
    assert arrived.tzinfo is value.tzinfo


def test_a_day_later_is_the_same_instant_for_the_receiver() -> None:
    day = dt.timedelta(days=1)
    assert (round_trip(dt.datetime, EVE) + day).timestamp() == (EVE + day).timestamp() != (FIXED + day).timestamp()


@dataclasses.dataclass
class Meeting:
    title: str
    start: dt.datetime
    notes: Any = None


@attrs.frozen
class Checked:
    start: dt.datetime = attrs.field(validator=attrs.validators.instance_of(dt.datetime))


class Model(pydantic.BaseModel):
    tags: list[str] = pydantic.Field(default_factory=list)
    start: pydantic.AwareDatetime = pydantic.Field(gt=FIXED)


class Validated(pydantic.BaseModel):
    start: Annotated[dt.datetime, pydantic.AfterValidator(lambda value: value.astimezone(BERLIN))]


class Struct(msgspec.Struct):
    start: Annotated[dt.datetime, msgspec.Meta(tz=True)]


class Slot(NamedTuple):
    room: Color
    start: dt.datetime


class Label(str):
    __slots__ = ()


ALIKE = [FIXED, EVE, EVE.replace(tzinfo=PARIS), FIXED, EVE]
"""They have the same text."""
NESTED = [
    (list[dt.datetime], ALIKE),
    (tuple[str, dt.datetime, str, dt.datetime], (TEXT, EVE, TEXT, FIXED)),
    (dict[dt.datetime, dt.datetime | None], {EVE: None, REPEATED: EVE}),
    (dict[dt.datetime, list[dt.datetime]], {FIXED: [EVE], REPEATED: [FIXED, EVE]}),
    (set[dt.datetime], {EVE, REPEATED, FIXED.replace(year=2000)}),
    (frozenset[tuple[int, dt.datetime]], frozenset(zip(range(5, 0, -1), ALIKE, strict=True))),
    (tuple[dt.datetime, set[str], set[dt.datetime]], (EVE, {"b", "a"}, {REPEATED})),
    (list[dt.datetime | str | dt.date], [TEXT, EVE, EVE.date(), REPEATED]),
    (list[dt.datetime | int], [1, EVE]),
    (list[Meeting], [Meeting("a", EVE, {"b": ["c", 1.5, b"d"], 2: None}), Meeting(TEXT, REPEATED)]),
    (list[Model], [Model(start=REPEATED)] * 2),
    (Checked, Checked(REPEATED)),
    (Validated, Validated(start=REPEATED)),
    (Struct, Struct(REPEATED)),
    (Slot, Slot(Color.RED, REPEATED)),
    (pydantic.FutureDatetime, REPEATED.replace(year=9000)),
]


@pytest.mark.parametrize(("annotation", "value"), NESTED, ids=lambda value: type(value).__name__)
def test_zones_arrive_at_every_depth(annotation: Any, value: Any) -> None:
    assert exactly(round_trip(annotation, value)) == exactly(value)


def test_the_zones_of_several_arguments_arrive() -> None:
    method = codec(str, dt.datetime, Any, dt.datetime)
    body = method.encode_arguments((Label("a"), EVE, ("b", Label("c"), 1 << 70), REPEATED), {})
    assert repr(method.decode_arguments(body)) == repr(["a", EVE, ["b", "c", 1 << 70], REPEATED])


def test_the_first_item_is_the_message_without_zones() -> None:
    method = codec(result=list[dt.datetime])
    without = method.encode_result([FIXED] * 5)
    assert without == cbor2.dumps([TEXT] * 5)
    zones = [[["Europe/Berlin", 0], ["Europe/Paris", 0]], [1, 0, 0, 1, 1, 0], NAME]
    assert method.encode_result(ALIKE) == without + cbor2.dumps(zones)


@pytest.mark.medium
@pytest.mark.parametrize("size", [10, 2 << 20])
def test_zones_arrive_beside_arrays_and_long_strings(size: int) -> None:
    method = codec(tuple[np.ndarray, bytes, dt.datetime], max_bytes=1 << 24)
    flags = np.ones(size, bool)  # sent with a text inside its tag
    body = method.encode_arguments(((flags, bytes(size), REPEATED),), {})
    assert isinstance(body, Parts) == (size > 10)
    for received in (bytes(body), LongBody(bytes(body))):
        [(array, data, moment)] = method.decode_arguments(received)
        assert (array.sum(), len(data), repr(moment)) == (size, size, repr(REPEATED))


@pytest.mark.medium
@pytest.mark.parametrize("count", [6000, pytest.param(120_000, marks=[pytest.mark.slow, pytest.mark.untraced])])
def test_the_zones_of_a_bulky_message_arrive(count: int) -> None:
    values = [EVE, FIXED] * (count // 2)
    pair = Pair(list[dt.datetime], max_bytes=1 << 24)
    body = pair.python.encode_result(values)
    assert pair.native.encode_result(values) == body
    for method in (pair.python, pair.native):
        assert [each.tzinfo for each in method.decode_result(body)] == [BERLIN, FIXED.tzinfo] * (count // 2)


def test_the_zones_count_for_the_size_of_a_message() -> None:
    for engine in (None, NATIVE):
        method = codec(result=dt.datetime, max_bytes=40, engine=engine)
        method.encode_result(FIXED)
        with pytest.raises(ResourceExhausted, match="at most 40"):
            method.encode_result(EVE)


def test_a_message_that_is_encoded_meanwhile_takes_no_zones_away() -> None:
    @dataclasses.dataclass
    class Calling:
        number: int

        def __getattribute__(self, name: str) -> Any:
            codec(result=dt.datetime).encode_result(FIXED)
            return super().__getattribute__(name)

    assert round_trip(tuple[dt.datetime, Calling], (EVE, Calling(1)))[0].tzinfo is BERLIN


# --- other contracts


@pytest.mark.parametrize(
    ("annotation", "sent", "expected"),
    [
        (str, TEXT, TEXT),
        (str | None, TEXT, TEXT),
        (Any, TEXT, TEXT),
        (Any, [TEXT], [TEXT]),
        (Any, {TEXT: 1}, {TEXT: 1}),
        (set, [TEXT], {TEXT}),
        (dict[str, int], {TEXT: 1}, {TEXT: 1}),
        (PurePosixPath, TEXT, PurePosixPath(TEXT)),
    ],
)
def test_a_reader_that_expects_text_gets_the_plain_text(annotation: Any, sent: Any, expected: Any) -> None:
    assert exactly(Pair(annotation).decode(message(sent))) == exactly(expected)
    beside = Pair(tuple[annotation, dt.datetime]).decode(message([sent, TEXT], steps=[0, 0, 0, 0]))
    assert exactly(beside) == exactly((expected, EVE))


def test_fields_that_the_reader_lacks_do_not_move_the_zones() -> None:
    newer = dataclasses.make_dataclass("Newer", [("end", dt.datetime), ("note", str), ("start", dt.datetime)])
    body = codec(result=newer).encode_result(newer(EVE.replace(tzinfo=PARIS), TEXT, EVE))
    assert Pair(Checked).decode(body).start.tzinfo is BERLIN


@pytest.mark.parametrize("annotation", [int, bytes, bytearray, pydantic.SecretBytes])
def test_an_error_calls_a_datetime_with_a_zone_a_str(annotation: Any) -> None:
    with pytest.raises(Internal, match=r"got str$"):
        codec(dt.datetime, result=annotation).decode_result(message(TEXT))


def test_the_zone_of_a_default_is_not_part_of_the_contract() -> None:
    def described(default: dt.datetime) -> Any:
        @service
        class Calendar:
            @rpc
            async def book(self, start: dt.datetime = default) -> None: ...

        return describe_method(definition_of(Calendar).methods["book"])

    assert repr(described(EVE)) == repr(described(FIXED))


# --- zones that cannot arrive


class Summer(dt.tzinfo):
    key = "Europe/Berlin"

    def utcoffset(self, _: Any) -> dt.timedelta:
        return dt.timedelta(hours=1)


def zone_from_file(key: Any) -> ZoneInfo:
    counts = b"".join(count.to_bytes(4) for count in (0, 0, 0, 0, 1, 4))
    return ZoneInfo.from_file(io.BytesIO(b"TZif" + bytes(16) + counts + (3600).to_bytes(4) + b"\0\0CET\0"), key)


@pytest.mark.parametrize("zone", [Summer(), *map(zone_from_file, (None, "/home/ada/zone", "localtime", []))])
def test_a_zone_without_a_known_key_is_sent_as_its_offset(zone: dt.tzinfo) -> None:
    assert Pair(dt.datetime).encode(EVE.replace(tzinfo=zone)) == cbor2.dumps(TEXT)


def test_subclasses_arrive_as_a_datetime_with_a_zone_info() -> None:
    zone = type("Zone", (ZoneInfo,), {})("Europe/Berlin")
    value = type("Moment", (dt.datetime,), {})(2030, 10, 27, 2, 30, fold=1, tzinfo=zone)
    assert repr(round_trip(dt.datetime, value)) == repr(REPEATED)


@pytest.mark.parametrize(
    "key",
    ["Mars/Olympus", "../zoneinfo/Europe/Berlin", "/Europe/Berlin", "Europe", "localtime", "", "\0\n", "x" * 100_000],
    ids=lambda key: ascii(key[:30]),
)
def test_an_unknown_key_is_never_looked_up(
    key: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    pair = Pair(dt.datetime)
    monkeypatch.setattr(zoneinfo, "ZoneInfo", lambda _: pytest.fail("the key was looked up"))
    for each in (key, key + "2"):
        assert repr(pair.decode(message(TEXT, each))) == repr(FIXED)
    [line] = caplog.messages
    assert "this machine lacks the zone" in line
    assert line.isprintable()
    assert len(line) < 200
    assert key not in time_zones._loaded


def test_with_other_rules_for_the_zone_the_instant_and_the_clock_time_stay(caplog: pytest.LogCaptureFixture) -> None:
    value = EVE.replace(tzinfo=zone_from_file("Asia/Tokyo"))
    assert repr(round_trip(dt.datetime, value)) == repr(FIXED)
    [line] = caplog.messages
    assert "'Asia/Tokyo' arrives with a fixed offset, because its sender has other rules" in line


def test_a_zone_does_not_make_a_naive_datetime_aware() -> None:
    assert Pair(dt.datetime).decode(message("2030-03-30T12:00:00")).tzinfo is None


def test_a_zone_whose_file_is_gone_leaves_the_offset(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(time_zones, "zone_keys", lambda: {"Europe/Gone"})
    assert repr(Pair(dt.datetime).decode(message(TEXT, "Europe/Gone"))) == repr(FIXED)
    [line] = caplog.messages
    assert "the zone cannot be loaded" in line


# --- invalid messages

LISTED = [["Europe/Berlin", 0]]


@pytest.mark.parametrize(
    "second",
    [
        NAME,
        [LISTED, NAME],
        [LISTED, [0, 0], [NAME]],
        [LISTED, [0, 0], 0, NAME],
        [LISTED, {"a": 0}, NAME],
        [LISTED, [[[[[0]]]]], NAME],
        *([LISTED, steps, NAME] for steps in ([], [0], [0, 1], [0, -1], [-1, 0], [False, 0], [0.0, 0], [1 << 70, 0])),
        *([[zone], [0, 0], NAME] for zone in ("UTC", ["UTC"], ["UTC", 2], ["UTC", True], [b"UTC", 0], [[], 0])),
    ],
    ids=str,
)
def test_a_second_item_of_another_form_is_ignored(second: Any) -> None:
    assert repr(Pair(dt.datetime).decode(cbor2.dumps(TEXT) + cbor2.dumps(second))) == repr(FIXED)


def test_data_that_looks_like_zones_stays_data() -> None:
    pair, zones = Pair(tuple[dt.datetime, Any]), [LISTED, [0, 0], NAME]
    for data in (zones, cbor2.dumps(zones)):
        assert repr(pair.decode(pair.encode((FIXED, data)))) == repr((FIXED, data))


def test_a_lack_of_memory_for_the_zones_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def load(stream: Any, **_: Any) -> str:
        if stream.tell():
            raise MemoryError
        return cbor2.loads(stream.read(len(cbor2.dumps(TEXT))))

    monkeypatch.setattr(cbor.cbor2, "load", load)
    with pytest.raises(ResourceExhausted, match="not enough memory"):
        codec(result=dt.datetime).decode_result(message(TEXT))


@needs_native
def test_zones_need_no_python_codec() -> None:
    pair, value = Pair(list[Meeting]), [Meeting("a", moment) for moment in (*ALIKE, REPEATED)]
    assert pair.encodes_natively(value)
    assert pair.decodes_natively(pair.encode(value))
    assert Pair(Any).decodes_natively(pair.encode(value))


@pytest.mark.slow
@needs_native
@pytest.mark.parametrize("seed", range(3))
def test_both_codecs_agree_on_mutated_zones(seed: int) -> None:
    rng = random.Random(seed)
    for annotation, value in NESTED:
        pair = Pair(annotation)
        body = pair.encode(value)
        start = len(cbor2.dumps(cbor2.loads(body)))
        for _ in range(20):
            at = rng.randrange(rng.choice([0, start, len(body) - 20]), len(body))
            new = rng.choice([b"", rng.randbytes(1), bytes([rng.randrange(4)]), body[at : at + 1] * 2])
            pair.decode(body[:at] + new + body[at + 1 :])
