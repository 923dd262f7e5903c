"""Data whose objects fail while they are decoded is invalid, like any other data that does not fit."""

from __future__ import annotations

import dataclasses
from decimal import Decimal

import cbor2
import pytest
from _contracts import NATIVE, codec

import rpcnet


@dataclasses.dataclass(frozen=True)
class Tag:
    name: str

    def __hash__(self):
        return {"known": 1}[self.name]


class BadLevelsError(rpcnet.ApplicationError):
    levels: dict[Decimal, int]


CASES = [
    (dict[Decimal, int], {"sNaN": 1}),
    (dict[Decimal, int], {"sNaN": 1, **{str(number): 1 for number in range(300)}}),
    (list[frozenset[Decimal]], [["sNaN"]]),
    (set[Tag], [{"name": "unknown"}]),
]


@pytest.mark.parametrize("engine", [None, NATIVE], ids=["python", "native"])
@pytest.mark.parametrize(("annotation", "data"), CASES)
def test_an_object_that_cannot_be_hashed_is_invalid_data(engine, annotation, data):
    method = codec(annotation, result=annotation, requests=annotation, engine=engine)
    with pytest.raises(rpcnet.InvalidArgument, match=r"Service\.method: p0") as refusal:
        method.decode_arguments(cbor2.dumps([data]))
    assert refusal.value.never_ran
    with pytest.raises(rpcnet.InvalidArgument, match=r"Service\.method: items"):
        method.decode_request(cbor2.dumps(data))
    with pytest.raises(rpcnet.Internal, match=r"Service\.method: .*result"):
        method.decode_result(cbor2.dumps(data))


def test_a_declared_error_with_such_a_field_arrives_as_its_status():
    fields = cbor2.dumps({"levels": {"sNaN": 1}})
    assert codec(raises=(BadLevelsError,)).decode_application_error("BadLevelsError", fields) is None
