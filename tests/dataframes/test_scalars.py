"""The scalars of numpy and pandas, and ``pd.Series[float]``, as annotations."""

from __future__ import annotations

import dataclasses
import datetime as dt
import typing
from zoneinfo import ZoneInfo

import numpy as np
import pydantic
import pytest
from _samples import arrived, as_json, assert_same, codec_of, encoded, pd

import rpcnet
from rpcnet._core.codec.private_copies import copy_of_arguments
from rpcnet._types.fields import evaluate_hints

NOON = pd.Timestamp("2024-10-27 12:00", tz=ZoneInfo("Europe/Berlin"))


@pytest.mark.parametrize(
    ("value", "builtin"),
    [
        (np.float64(0.1), 0.1),
        (np.float32("inf"), float("inf")),
        (np.float16(0.5), 0.5),
        (np.int64(-(2**63)), -(2**63)),
        (np.uint64(2**64 - 1), 2**64 - 1),
        (np.True_, True),
        (NOON, NOON.to_pydatetime()),
        (pd.Timedelta("90min"), dt.timedelta(minutes=90)),
    ],
    ids=repr,
)
def test_a_scalar_is_sent_as_its_builtin_and_arrives_with_its_class(value, builtin):
    cls = type(value)
    assert encoded(value) == encoded(builtin) == encoded(builtin, cls)
    assert as_json(value) == as_json(builtin)
    for annotation in (cls, cls | None, cls | str):
        assert repr(arrived(value, annotation)) == repr(value)


@pytest.mark.parametrize(
    ("cls", "value", "problem"),
    [
        (np.int8, 128, "between -128 and 127"),
        (np.uint8, np.int64(-1), "between 0 and 255"),
        (np.int64, 1.5, "expected int64, got float"),
        (np.int64, True, "it is a bool"),
        (np.int64, np.timedelta64(3, "ns"), "unit would be lost"),
        (np.float32, 1e300, "too large"),
        (pd.Timestamp, pd.Timestamp(1), "nanoseconds"),
        (pd.Timedelta, pd.Timedelta(1), "nanoseconds"),
        (pd.Timestamp, pd.NaT, "NaT"),
    ],
)
def test_a_scalar_that_would_change_is_rejected(cls, value, problem):
    with pytest.raises(rpcnet.InvalidArgument, match=problem):
        encoded(value, cls)


def test_a_union_with_a_scalar_accepts_its_builtin():
    assert repr(arrived(NOON.to_pydatetime(), pd.Timestamp | None)) == repr(NOON)
    assert as_json(1.5, np.float64 | None) == as_json(1.5)


def test_a_generic_subclass_of_series_keeps_its_arguments():
    class Column(pd.Series, typing.Generic[typing.AnyStr]):
        pass

    def handler(plain: pd.Series[float], own: Column[str]): ...

    assert evaluate_hints(handler, localns={"Column": Column}) == {"plain": pd.Series, "own": Column[str]}


def test_the_receiver_checks_the_range():
    with pytest.raises(rpcnet.InvalidArgument, match="not a valid int8"):
        codec_of(np.int8).decode_arguments(encoded(300))


def test_a_scalar_is_copied_as_it_is():
    codec_of(pd.Timestamp)
    assert copy_of_arguments([NOON])[0] is NOON


@dataclasses.dataclass
class Prices:
    values: pd.Series[float]


class Summary(pydantic.BaseModel, arbitrary_types_allowed=True):
    mean: np.float64
    last: pd.Timestamp | None = None


async def test_a_service_uses_them_and_the_generic_series_of_type_checkers():
    @rpcnet.service
    class Statistics:
        @rpcnet.rpc
        async def scale(self, prices: Prices, factor: np.int64) -> pd.Series[float]:
            return prices.values * factor

        @rpcnet.rpc
        async def summarize(self, prices: pd.Series[float]) -> Summary:
            return Summary(mean=prices.mean(), last=prices.index[-1])

    prices = pd.Series([1.5], [NOON])
    async with rpcnet.Server([Statistics()], bind="127.0.0.1:0") as server, rpcnet.connect(server.address) as link:
        assert_same(prices * 2, await link.stub(Statistics).scale(Prices(prices), 2))
        assert repr(await link.stub(Statistics).summarize(prices)) == repr(Summary(mean=np.float64(1.5), last=NOON))
    assert "__class_getitem__" not in vars(pd.Series)
