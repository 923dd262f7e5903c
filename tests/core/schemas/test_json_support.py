"""What the core offers to the code that serves JSON calls."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Annotated

import attrs
import cbor2
from pydantic import Field

import rpcnet
from rpcnet._core.codec.bulky import BULKY_BYTES, LIGHT_BYTES, is_bulky, is_bulky_for_protobuf
from rpcnet._core.codec.typed_arrays import ReceivedParts
from rpcnet._core.schemas.contracts import contract_of
from rpcnet._core.schemas.schema import TypeSchema, class_names, describe_service, describe_type, method_with_names
from rpcnet._json.bodies import embed
from rpcnet.services import definition_of

First, Second = (attrs.make_class("Item", {name: attrs.field(type=int)}) for name in "ab")
for cls, name in ((First, "a"), (Second, "b")):
    cls.__annotations__ = {name: int}
SIZE = Field(1, description="How many.")


class Late(rpcnet.ApplicationError):
    minutes: int


@rpcnet.service
class Shop:
    @rpcnet.rpc(raises=[Late])
    async def swap(self, item: First, size: int = SIZE) -> AsyncIterator[Annotated[Second, "a note"]]:
        """Exchange an item."""
        yield Second(item.a * size)


def test_classes_have_the_names_of_the_description():
    definition = definition_of(Shop)
    names = {one.type: name for one, name in class_names(definition).items()}
    assert names == {First: "Item", Second: "Item_2"}
    assert list(describe_service(definition)["methods"]["swap"]["definitions"]) == ["Item", "Item_2"]
    assert describe_type(list[bytearray]) == TypeSchema("list", items=(TypeSchema("bytes"),))


def test_a_single_method_is_described_with_the_names_of_its_classes():
    method, names = method_with_names(definition_of(Shop).methods["swap"])
    name_of = {annotation.type: name for annotation, name in names.items()}
    assert [field.name for field in method.definitions[name_of[First]].fields] == ["a"]
    assert [field.name for field in method.definitions[name_of[Second]].fields] == ["b"]


def test_a_method_keeps_its_docstring_and_the_metadata_of_its_annotations():
    method = definition_of(Shop).methods["swap"]
    assert method.doc == "Exchange an item."
    assert (method.written("size"), method.written("return")) == (Annotated[int, SIZE], Annotated[Second, "a note"])


def test_the_ordinary_codec_sends_the_message_of_an_error_unchanged():
    assert contract_of(definition_of(Shop)).codecs(8, 1024)["swap"].message_of(Late(5)) == "Late(minutes=5)"


def test_looking_at_the_start_of_a_long_message_does_not_join_it():
    body = ReceivedParts([b"\x5a\x00\x01\x00\x00", bytes(1 << 16)])
    assert (body[:1], body.is_one_string) == (b"\x5a", True)
    assert (body[:6], body.is_one_string) == (b"\x5a\x00\x01\x00\x00\x00", False)


def test_long_json_is_decoded_in_a_thread_although_it_is_one_string():
    text = "[" + "0," * BULKY_BYTES + "0]"
    assert not is_bulky(cbor2.dumps([text]))
    assert is_bulky(cbor2.dumps(b"\1\1") + cbor2.dumps([text]))
    assert is_bulky(cbor2.dumps(cbor2.CBORTag(262, text.encode())))


def test_json_for_protobuf_messages_is_bulky_much_sooner_than_other_data() -> None:
    long_json = embed(b" " * LIGHT_BYTES)
    assert is_bulky_for_protobuf(long_json)
    assert not is_bulky(long_json)
    assert not is_bulky_for_protobuf(long_json[:LIGHT_BYTES])
    assert not is_bulky_for_protobuf(cbor2.dumps([1.5] * LIGHT_BYTES))
    assert is_bulky_for_protobuf(cbor2.dumps([1.5] * BULKY_BYTES))
