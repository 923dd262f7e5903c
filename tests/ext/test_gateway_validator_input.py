"""Validators get what FastAPI would give them, and a check that would then be skipped refuses the request."""

import functools
import json
import re
from typing import Annotated, ClassVar

import _orders
import msgspec
import pydantic
import pytest
from _sites import LINES, call, in_asyncio, in_both_styles, refusal, site
from pydantic import BaseModel, BeforeValidator, Field, model_validator

import rpcnet
from rpcnet._json.validator_checks import skipped_checks
from rpcnet.cli._settings import configured
from rpcnet.services import definition_of

HOME = {"kind": "address", "zipCode": "home"}
BY_ALIAS = {"dueOn": "2030-01-02", "shipping": "post", "shipTo": HOME, "others": [{"zipCode": "work"}], "coupon": "HI"}
BY_NAME = {
    "due_on": "2030-01-02",
    "shipping": "post",
    "ship_to": ["Address", {"kind": "address", "zip_code": "home"}],
    "others": [{"zip_code": "work"}],
    "coupon": "HI",
}
ONE_RUN = [repr(("2030-01-02", "post", HOME)), "home", "work", "HI"]


async def check_orders(http):
    await call(http, "/Shop/report")
    numbers = []
    for order in (BY_ALIAS, BY_NAME):
        numbers.append(await call(http, "/Shop/place", order=order))
        assert await call(http, "/Shop/report") == ONE_RUN
    lines = "\n".join(map(json.dumps, (BY_ALIAS, BY_NAME)))
    numbers += (await http.post("/Shop/place_all", content=lines, headers=LINES)).json()
    assert await call(http, "/Shop/report") == 2 * ONE_RUN
    assert numbers == list(range(numbers[0], numbers[0] + 4))


@pytest.mark.medium
@in_both_styles
@in_asyncio
async def test_validators_and_factories_run_once_with_aliases_dicts_and_text(style):
    async with site(_orders.Shop(), style) as (http, _):
        await check_orders(http)
        parcel = {"sender": {"zipCode": "work"}, "receiver": ["Address", HOME]}
        assert await call(http, "/Shop/send", parcel=parcel) == "Address"
        assert await call(http, "/Shop/report") == ["work", "home"]
        assert await call(http, "/Shop/visit", places=[{"zip_code": "work"}]) == 1
        assert await call(http, "/Shop/report") == ["[{'zipCode': 'work'}]", "work"]


@pytest.mark.slow
@in_both_styles
@in_asyncio
async def test_they_run_once_in_worker_processes_too(style):
    async with site(rpcnet.ProcessPool("_orders:Shop", workers=1), style, ["Shop"]) as (http, _):
        await check_orders(http)


def test_a_settings_file_may_still_have_validate_once(tmp_path):
    (tmp_path / "node.toml").write_text("[rpc]\nvalidate_once = true\n")
    assert configured(rpcnet.NodeConfig(), tmp_path / "node.toml").rpc.validate_once


def service_for(annotation):
    async def take(self, value: annotation) -> None: ...

    async def ping(self) -> None: ...

    return rpcnet.service(type("Users", (), {"take": rpcnet.rpc(take), "ping": rpcnet.rpc(ping)}))()


class User(BaseModel):
    is_admin: bool = Field(False, alias="isAdmin")


def without(key, data):
    return {name: value for name, value in data.items() if name != key}


PRIVATE = {"is_admin"}


def in_code(data):
    return without("is_admin", data)


def in_constant(data):
    return {name: value for name, value in data.items() if name not in PRIVATE}


def in_helper(data):
    return in_constant(data)


def by_keyword(data):
    return dict(data, is_admin=False)


def in_closure(key):
    return lambda data: without(key, data)


class InClassVariable(User):
    private: ClassVar[tuple[str, ...]] = ("is_admin",)

    @model_validator(mode="wrap")
    @classmethod
    def check(cls, data, validate):
        return validate(without(cls.private[0], data))


class InConstructor(User):
    def __init__(self, **data):
        super().__init__(**without("is_admin", data))


def team_with(validator):
    return pydantic.create_model("Team", user=(Annotated[User, BeforeValidator(validator)], None))


@pytest.mark.medium
@pytest.mark.parametrize(
    "annotation",
    [
        *map(
            team_with, (in_code, in_helper, by_keyword, in_closure("is_admin"), functools.partial(without, "is_admin"))
        ),
        list[InClassVariable],
        InConstructor | None,
        Annotated[User, BeforeValidator(in_code)],
    ],
)
@in_both_styles
@in_asyncio
async def test_a_validator_that_would_miss_its_field_refuses_the_requests_for_its_method(annotation, style, caplog):
    async with site(service_for(annotation), style) as (http, _):
        assert not caplog.records
        value = [] if annotation == list[InClassVariable] else {}
        for _ in range(2):
            assert (await http.post("/Users/take", json={"value": value})).status_code == 500
        assert await call(http, "/Users/ping") is None
    (message,) = [record.getMessage() for record in caplog.records if record.name == "rpcnet.rpc"]
    assert re.match(r"Users.take refuses .* the field 'is_admin' but not its alias 'isAdmin'", message)


@pytest.mark.medium
@in_asyncio
async def test_a_stub_can_still_call_such_a_method():
    service = service_for(InClassVariable)
    async with site(service, "rpcnet") as (_, node):
        assert await node.stub(type(service)).take(InClassVariable()) is None


@pytest.mark.medium
@in_asyncio
async def test_a_constraint_of_msgspec_beside_a_validator_is_not_skipped(caplog):
    annotation = Annotated[list[User], BeforeValidator(lambda users: users), msgspec.Meta(max_length=1)]
    async with site(service_for(annotation), "rpcnet") as (http, _):
        assert (await http.post("/Users/take", json={"value": [{}, {}]})).status_code == 500
    assert "write pydantic's Field for Meta" in caplog.text


def as_user(data):
    return User(is_admin=False) if data is None else data


class ByOtherField(User):
    note: Annotated[str, BeforeValidator(lambda text, info: text if info.data["is_admin"] else "")]


class OnlyNames(InClassVariable, validate_by_alias=False, validate_by_name=True):
    pass


@pytest.mark.parametrize(
    "annotation",
    [
        team_with(as_user),
        team_with(in_closure("isAdmin")),
        team_with(lambda it: without("isAdmin", in_code(it))),
        ByOtherField,
        OnlyNames,
    ],
)
def test_a_validator_that_finds_its_field_is_accepted(annotation):
    assert not list(skipped_checks(definition_of(service_for(annotation)).methods["take"]))


@pytest.mark.medium
@in_both_styles
@in_asyncio
async def test_a_check_of_the_alias_also_applies_to_a_request_with_the_name(style):
    def no_admin(data):
        assert not data.get("isAdmin"), "no administrators"
        return data

    async with site(service_for(team_with(no_admin)), style) as (http, _):
        for key in ("isAdmin", "is_admin"):
            assert "no administrators" in await refusal(http, "/Users/take", value={"user": {key: True}})
