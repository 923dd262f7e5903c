"""Contracts built from a server's description equal the server's own, and any description is safe to read."""

from __future__ import annotations

import gc
import json
import weakref
from collections.abc import AsyncIterator
from typing import Any

import attrs
import cbor2
import cloudpickle
import pytest

import rpcnet
from rpcnet._core.schemas.contracts import Contract, contract_of, described_service, use_description
from rpcnet.services import MethodDefinition, Shape, definition_of


@attrs.frozen
class Job:
    id: int


class OutOfPaper(rpcnet.ApplicationError):
    tray: int
    status = rpcnet.Status.UNAVAILABLE


@rpcnet.service
class Printing:
    @rpcnet.rpc(idempotent=True, raises=[OutOfPaper])
    async def submit(self, job: Job, copies: int = 1) -> Job:
        raise NotImplementedError

    @rpcnet.rpc
    async def upload(self, title: str, pages: AsyncIterator[bytes]) -> AsyncIterator[Job]:
        raise NotImplementedError


OWN = contract_of(definition_of(Printing))


def told(method: str, **changed: Any) -> dict[str, Any]:
    """Return the description of a method as it arrives."""
    description = json.loads(json.dumps(OWN.descriptions[method]))
    assert isinstance(description, dict)
    return {**description, **changed}


def contract(description: dict[str, Any]) -> Contract:
    return contract_of(definition_of(described_service(description)))


def method_of(description: dict[str, Any]) -> MethodDefinition:
    [method] = contract(description).definition.methods.values()
    return method


def codec_of(description: dict[str, Any]) -> Any:
    return contract(description).codecs(64, 1 << 20)[description["name"]]


@pytest.mark.parametrize("method", ["submit", "upload"])
def test_a_described_contract_has_the_servers_hash(method: str) -> None:
    assert contract(told(method)).hashes[method] == OWN.hashes[method]
    assert contract(told(method)).descriptions[method] == OWN.descriptions[method]


def test_a_described_contract_keeps_names_and_shapes_and_idempotency() -> None:
    submit, upload = method_of(told("submit")), method_of(told("upload"))
    assert (submit.full_name, submit.shape, submit.idempotent) == ("Printing.submit", Shape.UNARY, True)
    assert (upload.shape, upload.requests_name, upload.requests_index) == (Shape.BIDIRECTIONAL, "pages", 1)


def test_values_are_not_converted_and_defaults_are_not_sent() -> None:
    ours, codec = OWN.codecs(64, 1 << 20)["submit"], codec_of(told("submit"))
    assert codec.encode_arguments(({"id": 7},), {}) == ours.encode_arguments((Job(7),), {})
    assert codec.decode_result(ours.encode_result(Job(7))) == {"id": 7}
    with pytest.raises(rpcnet.InvalidArgument, match="parameter 'job' is missing"):
        codec.encode_arguments((), {})


def test_a_built_in_service_has_a_name_with_two_parts() -> None:
    health = contract_of(definition_of(rpcnet.Health)).descriptions["check"]
    assert method_of(dict(health)).full_name == "rpcnet.Health.check"


def test_a_declared_error_arrives_as_a_class_with_its_name() -> None:
    ours, codec = OWN.codecs(64, 1 << 20)["submit"], codec_of(told("submit"))
    name, fields = ours.encode_error(OutOfPaper(3)) or ("", b"")
    error = codec.decode_application_error(name, fields)
    assert isinstance(error, rpcnet.ApplicationError)
    assert (type(error).__name__, error.status, vars(error)["tray"]) == ("OutOfPaper", rpcnet.Status.UNAVAILABLE, 3)


def test_a_declared_error_may_lack_fields_that_its_class_sets() -> None:
    fields = [
        {"name": "kept", "type": {"type": "int"}, "required": False},
        {"name": "tray", "type": {"type": "int"}, "required": True},
    ]
    codec = codec_of(told("submit", errors={"OutOfPaper": {"status": "UNAVAILABLE", "fields": fields}}))
    error = codec.decode_application_error("OutOfPaper", cbor2.dumps({"tray": 3}), "no paper")
    assert repr(error) == "OutOfPaper(kept=None, tray=3)"
    assert str(error) == "no paper"


@pytest.mark.parametrize(
    ("name", "status", "field"),
    [
        ("OutOfPaper", "UNAVAILABLE", "x=print('run')"),
        ("OutOfPaper", "UNAVAILABLE", "x)\nimport os\ndef f(y"),
        ("OutOfPaper", "UNAVAILABLE", "class"),
        ("OutOfPaper", "UNAVAILABLE", "self"),
        ("OutOfPaper", "UNAVAILABLE", "_setattr"),
        ("OutOfPaper", "UNAVAILABLE", "__class__"),
        ("OutOfPaper", "UNAVAILABLE", "status"),
        ("OutOfPaper", "UNAVAILABLE", "args"),
        ("OutOfPaper", "UNAVAILABLE", "\u00e4"),
        ("OutOfPaper", "OK", "tray"),
        ("OutOfPaper", "BROKEN", "tray"),
        ("Out of paper", "UNAVAILABLE", "tray"),
        ("", "UNAVAILABLE", "tray"),
    ],
)
def test_an_error_with_unsafe_names_arrives_as_its_status(name: str, status: str, field: str) -> None:
    fields = [{"name": field, "type": {"type": "int"}, "required": True}]
    assert method_of(told("submit", errors={name: {"status": status, "fields": fields}})).raises == ()


@pytest.mark.parametrize(
    "changed",
    [
        {"shape": "round"},
        {"shape": "unary"},
        {"requests": None},
        {"requests_index": None},
        {"requests_index": -1},
        {"requests_index": 2},
        {"result": {"type": "class", "name": "Nobody"}},
        {"parameters": 7},
    ],
)
def test_an_invalid_method_description_is_rejected(changed: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=r"not the description of a method|is not a valid Shape"):
        described_service(told("upload", **changed))


def test_a_request_stream_must_match_the_shape() -> None:
    with pytest.raises(ValueError, match="not the description of a method: unary, with requests"):
        described_service(told("submit", requests={"type": "int"}, requests_index=0))


def test_a_described_service_is_described_again_as_its_server_did() -> None:
    assert OWN.describe()["methods"]["submit"] == OWN.descriptions["submit"]
    expected = {"name": "Printing", "version": 1, "methods": {"submit": told("submit")}}
    assert contract(told("submit")).describe() == expected


def test_a_stub_can_tell_that_a_description_has_replaced_its_contract() -> None:
    @rpcnet.service
    class Clock:
        @rpcnet.rpc
        async def hour(self) -> int: ...

    definition = definition_of(Clock)
    former = contract_of(definition)
    assert not former.is_replaced
    use_description(definition, former.descriptions)
    assert former.is_replaced
    assert not contract_of(definition).is_replaced


def declared_service() -> type:
    @rpcnet.service
    class Local:
        @rpcnet.rpc
        async def name(self) -> str:
            return Local.__name__

    return Local


def test_a_contract_is_freed_with_its_class() -> None:
    service = declared_service()
    contract = contract_of(definition_of(service))
    assert contract.codecs(8, 1024) is contract_of(definition_of(service)).codecs(8, 1024)
    references = [weakref.ref(service), weakref.ref(contract)]
    del service, contract
    gc.collect()
    assert [reference() for reference in references] == [None, None]


def test_a_subclass_and_its_base_keep_their_own_contracts() -> None:
    base = declared_service()
    contract = contract_of(definition_of(base))

    @rpcnet.service
    class Extended(base):
        @rpcnet.rpc
        async def count(self) -> int: ...

    class InAsyncio(base):
        @rpcnet.rpc(asyncio=True)
        async def name(self) -> str: ...

    assert list(contract_of(definition_of(Extended)).hashes) == ["count", "name"]
    assert contract_of(definition_of(InAsyncio)).definition is definition_of(InAsyncio)
    assert contract_of(definition_of(base)) is contract


def test_a_contract_is_not_pickled_with_its_class() -> None:
    service = declared_service()
    before = cloudpickle.dumps(service)
    contract_of(definition_of(service)).codecs(8, 1024)
    assert cloudpickle.dumps(service) == before
    assert list(contract_of(definition_of(cloudpickle.loads(before))).hashes) == ["name"]
