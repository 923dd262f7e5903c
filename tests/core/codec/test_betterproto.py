"""The messages of betterproto, which are dataclasses. tests/docs/_grpc_guide.py tests them in calls."""

import dataclasses
import datetime as dt
import re

import cbor2
import pytest
from _contracts import codec, round_trip

import rpcnet
from rpcnet._types.annotations import check_annotation

betterproto = pytest.importorskip("betterproto", reason="needs the extra 'interop'")


@dataclasses.dataclass
class Page(betterproto.Message):
    size: int = betterproto.int32_field(1)


def message_class(**fields):
    declared = [(name, annotation, field) for name, (annotation, field) in fields.items()]
    return dataclasses.make_dataclass("Request", declared, bases=(betterproto.Message,))


def with_oneof():
    return message_class(
        id=(int, betterproto.int64_field(1, group="target")),
        older_than=(int, betterproto.int64_field(2, group="target")),
    )


def with_nested_message():
    return message_class(page=(Page, betterproto.message_field(1)))


def test_a_registered_message_keeps_its_meaning():
    request = with_oneof()
    rpcnet.register_type(request, sent_as=bytes, encode=bytes, decode=request.FromString)
    check_annotation(list[request], "here")
    (received,) = round_trip(list[request], [request(id=0)])
    assert betterproto.which_one_of(received, "target") == ("id", 0)


@pytest.mark.parametrize("make_class", [with_oneof, with_nested_message])
def test_an_unregistered_message_that_could_change_its_meaning_is_refused(make_class):
    request = make_class()
    remedy = "rpcnet.register_type(Request, sent_as=bytes, encode=bytes, decode=Request.FromString)"
    with pytest.raises(rpcnet.ConfigError, match=rf"^Store\.apply: .* {re.escape(remedy)}$"):

        @rpcnet.service
        class Store:
            @rpcnet.rpc
            def apply(self, requests: list[request]) -> None: ...


def test_a_message_whose_fields_say_everything_is_accepted():
    request = message_class(
        pages=(list[Page], betterproto.message_field(1)),
        at=(dt.datetime, betterproto.message_field(2)),
        limit=(int | None, betterproto.message_field(3, wraps=betterproto.TYPE_INT32)),
    )
    check_annotation(request, "here")


def test_such_a_message_is_sent_as_a_dataclass():
    assert cbor2.loads(codec(result=Page).encode_result(Page(size=7))) == {"size": 7}
