"""The gateway routes by the key that pydantic reads from the JSON, or refuses the call."""

import pytest
from pydantic import AliasChoices, AliasPath, Base64Bytes, BaseModel, ConfigDict, Field, TypeAdapter

import rpcnet
from rpcnet._core.schemas.contracts import contract_of
from rpcnet._core.schemas.schema import read_description
from rpcnet._json.describing import describe_json
from rpcnet._json.invalid import InvalidInput
from rpcnet._json.keys import KeyReader
from rpcnet._json.services import read_json_service
from rpcnet._json.styles import Style
from rpcnet._json.values import Values
from rpcnet._services.keys import key_text
from rpcnet.services import definition_of


class Numbered(BaseModel):
    account: int


class Nested(BaseModel):
    account: str = Field("nobody", validation_alias=AliasChoices("id", AliasPath("senders", 0, "id")))


class Binary(BaseModel):
    account: bytes | None


class Hexadecimal(BaseModel):
    model_config = ConfigDict(val_json_bytes="hex")
    account: bytes


class Encoded(BaseModel):
    account: Base64Bytes


def key_at_gateway(annotation, data):
    async def method(self, event): ...

    method.__annotations__["event"] = annotation
    members = {"method": rpcnet.rpc(key="event.account")(method)}
    definition = definition_of(rpcnet.service(type("Events", (), members)))
    schema = read_description(contract_of(definition).descriptions["method"])
    described = read_json_service(describe_json(definition, Style.FASTAPI))
    values = Values(schema, for_programs=True, classes=described.classes)
    return KeyReader(schema, values, described.methods["method"].key).read(definition.methods["method"].key, data)


@pytest.mark.parametrize(
    ("annotation", "data"),
    [
        *[(Numbered, {"account": text}) for text in (42, "42", "00042", " +4_2 ", "-042.00", "000")],
        (Nested, {"senders": [{"id": "ann"}]}),
        (Nested, {"id": "ann", "senders": [{"id": "ann"}]}),
        (Nested, {"senders": []}),
        (Nested, {"senders": "text"}),
        (Nested | None, None),
        (Binary, {"account": "user0001"}),
        (Binary, {"account": None}),
        (Hexadecimal, {"account": "abcd"}),
        (Encoded, {"account": "abcd"}),
    ],
)
def test_the_gateway_reads_the_same_key_as_pydantic(annotation, data):
    event = TypeAdapter(annotation).validate_python(data)
    assert key_at_gateway(annotation, data) == key_text(event and event.account)


@pytest.mark.parametrize(
    ("annotation", "data"),
    [
        (Numbered, {"account": "forty-two"}),
        (Numbered, {"account": [42]}),
        (Numbered, {"number": 42}),
        (Numbered, "42"),
        (Nested, {"id": "bob", "senders": [{"id": "ann"}]}),
        (Hexadecimal, {"account": "xyz"}),
    ],
)
def test_a_key_that_the_gateway_cannot_read_is_an_error(annotation, data):
    with pytest.raises(InvalidInput):
        key_at_gateway(annotation, data)
