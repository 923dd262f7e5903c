"""``RpcConfig(validate_once=True)``: validators run once for a request, and get what FastAPI would give them."""

import datetime as dt
import functools
import json
from typing import Annotated, Any, ClassVar

import _orders
import pydantic
import pytest
from _sites import LINES, call, in_asyncio, in_both_styles, refusal, site
from pydantic import BaseModel, BeforeValidator, Field, model_validator

import rpcnet
from rpcnet.cli._settings import configured

ONCE = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(validate_once=True))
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
    async with site(_orders.Shop(), style, config=ONCE) as (http, _):
        await check_orders(http)
        parcel = {"sender": {"zipCode": "work"}, "receiver": ["Address", HOME]}
        assert await call(http, "/Shop/send", parcel=parcel) == "Address"
        assert await call(http, "/Shop/report") == ["work", "home"]
        assert await call(http, "/Shop/visit", places=[{"zip_code": "work"}]) == 1
        assert await call(http, "/Shop/report") == ["[{'zipCode': 'work'}]", "work"]


@pytest.mark.slow
@in_both_styles
@in_asyncio
async def test_the_setting_reaches_worker_processes(style):
    async with site(rpcnet.ProcessPool("_orders:Shop", workers=1), style, ["Shop"], config=ONCE) as (http, _):
        await check_orders(http)


def test_a_settings_file_has_it(tmp_path):
    (tmp_path / "node.toml").write_text("[rpc]\nvalidate_once = true\n")
    assert configured(rpcnet.NodeConfig(), tmp_path / "node.toml") == ONCE


@pytest.mark.medium
@in_asyncio
async def test_stubs_work_as_without_the_setting():
    order = _orders.Order.model_validate(BY_ALIAS)
    async with site(_orders.Shop(), "rpcnet", config=ONCE) as (_, node):
        assert await node.stub(_orders.Shop).place(order) == order.number


def service_for(annotation):
    async def take(self, value: annotation) -> None: ...

    return rpcnet.service(type("Users", (), {"take": rpcnet.rpc(take)}))()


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
    return pydantic.create_model("Team", user=(Annotated[User, BeforeValidator(validator)], ...))


@pytest.mark.medium
@pytest.mark.parametrize(
    "annotation",
    [
        *map(team_with, (in_code, in_helper, in_closure("is_admin"), functools.partial(without, "is_admin"))),
        list[InClassVariable],
        InConstructor | None,
        Annotated[User, BeforeValidator(in_code)],
    ],
)
def test_a_validator_that_would_miss_its_field_is_refused_at_the_start(annotation):
    with pytest.raises(rpcnet.ConfigError, match=r"Users: .* the field 'is_admin' but not its alias 'isAdmin'"):
        rpcnet.Server(services=[service_for(annotation)], config=ONCE.rpc)
    rpcnet.Server(services=[service_for(annotation)])


class ByOtherField(User):
    note: Annotated[str, BeforeValidator(lambda text, info: text if info.data["is_admin"] else "")]


class OnlyNames(InClassVariable, validate_by_alias=False, validate_by_name=True):
    pass


@pytest.mark.parametrize(
    "annotation",
    [team_with(in_closure("isAdmin")), team_with(lambda it: without("isAdmin", in_code(it))), ByOtherField, OnlyNames],
)
def test_a_validator_that_finds_its_field_is_accepted(annotation):
    rpcnet.Server(services=[service_for(annotation)], config=ONCE.rpc)


@pytest.mark.medium
@in_both_styles
@in_asyncio
async def test_a_check_of_the_alias_also_applies_to_a_request_with_the_name(style):
    def no_admin(data):
        assert not data.get("isAdmin"), "no administrators"
        return data

    async with site(service_for(team_with(no_admin)), style, config=ONCE) as (http, _):
        for key in ("isAdmin", "is_admin"):
            assert "no administrators" in await refusal(http, "/Users/take", value={"user": {key: True}})


def test_without_the_setting_the_log_names_the_classes_that_are_validated_several_times(caplog):
    def model(kind):
        return pydantic.create_model(
            "Model", it=(Annotated[kind, BeforeValidator(lambda it: it)], ...), day=(dt.date, ...)
        )

    for annotation in (_orders.Parcel, model(str), model(Any)):
        rpcnet.Server(services=[service_for(annotation)])
    rpcnet.Server(services=[_orders.Shop()], config=ONCE.rpc)
    assert caplog.messages == []
    rpcnet.Server(services=[_orders.Shop(), service_for(model(dt.date))])
    assert [message.partition(" factories of ")[2] for message in caplog.messages] == [
        f"{names} several times; set RpcConfig(validate_once=True) to run them once, as in FastAPI"
        for names in ("Order, list[_orders.Address]", "Model")
    ]
