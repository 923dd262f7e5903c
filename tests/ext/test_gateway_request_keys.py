"""A class reads both names and aliases, and its validator knows only one spelling. No field is lost or let through."""

import json

import cbor2
import pydantic
import pytest
from pydantic import BaseModel, ConfigDict, model_validator
from pydantic.alias_generators import to_camel
from test_gateway_validators import service_of

import rpcnet
from rpcnet._json.bodies import head_of
from rpcnet._json.node_codec import NodeCodec
from rpcnet._json.styles import Style
from rpcnet.services import definition_of

CONFIG = ConfigDict(alias_generator=to_camel, populate_by_name=True)


def refund_class(check, kind="model", default=False):
    body = {
        "__annotations__": {"cents": int, "dry_run": bool},
        "_check": model_validator(mode="before")(lambda cls, data: check(data)),
    }
    if default is not None:
        body["dry_run"] = default
    if kind == "model":
        return type("Refund", (BaseModel,), body | {"model_config": CONFIG})
    return pydantic.dataclasses.dataclass(type("Refund", (), body), config=CONFIG)


def arrived(annotation, data, style):
    """Return what a node makes of an argument: JSON text in FastAPI's style, and otherwise converted data."""
    method = definition_of(service_of([annotation], [], has_routes=False)[0]).methods["m0"]
    is_json = style is Style.FASTAPI
    body = head_of(style, is_separate=is_json) + cbor2.dumps([json.dumps(data) if is_json else data])
    return NodeCodec(method, style, max_depth=64, max_bytes=1 << 20, engine=None).decode_arguments(body)[0]


class Known(BaseModel):
    cents: int
    dry_run: bool


KNOW_NAMES = {
    "lower": lambda data: {key.lower(): value for key, value in data.items()},
    "keep known": lambda data: {key: value for key, value in data.items() if key in Known.model_fields},
}


@pytest.mark.parametrize("style", Style)
@pytest.mark.parametrize(("kind", "default"), [("model", False), ("model", None), ("dataclass", False)])
@pytest.mark.parametrize("check", KNOW_NAMES)
def test_a_validator_that_only_knows_names_loses_no_field(check, kind, default, style):
    (refund,) = arrived(list[refund_class(KNOW_NAMES[check], kind, default)], [{"cents": 5, "dry_run": True}], style)
    assert (refund.cents, refund.dry_run) == (5, True)


@pytest.mark.parametrize("kind", ["model", "dataclass"])
def test_a_name_does_not_get_past_a_check_of_the_alias_in_the_default_style(kind):
    cls = refund_class(lambda data: {key: value for key, value in data.items() if key != "dryRun"}, kind)
    assert not arrived(cls, {"cents": 5, "dry_run": True}, Style.RPCNET).dry_run


@pytest.mark.parametrize(
    ("style", "sent", "seen"),
    [(Style.FASTAPI, "dry_run", "dry_run"), (Style.FASTAPI, "dryRun", "dryRun"), (Style.RPCNET, "dry_run", "dryRun")],
)
def test_a_validator_that_loses_nothing_runs_once(style, sent, seen):
    inputs = []
    arrived(refund_class(lambda data: inputs.append(data) or data), {"cents": 5, sent: True}, style)
    assert inputs == [{"cents": 5, seen: True}]


def test_a_validator_may_mention_only_the_name_where_it_gets_the_keys_of_the_client():
    cls = refund_class(lambda data: data | {"cents": 0} if data.get("dry_run") else data)
    assert arrived(cls, {"cents": 5, "dry_run": True}, Style.FASTAPI).cents == 0
    with pytest.raises(rpcnet.Internal, match="mentions the field 'dry_run' but not its alias"):
        arrived(cls, {"cents": 5, "dry_run": True}, Style.RPCNET)
