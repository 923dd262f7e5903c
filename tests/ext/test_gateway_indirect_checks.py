"""Validators that find a value indirectly: by a regular expression, in a copy, or in ``__init__``."""

import functools
import json
import re
from typing import Annotated, Any, ClassVar

import attrs
import pydantic
import pytest
from _sites import in_asyncio, in_both_styles, site
from pydantic import BaseModel, model_validator
from test_gateway_validators import (
    ONE_SPELLING,
    Profile,
    arrived,
    checked_by,
    service_of,
    where_names_become_aliases,
)

import rpcnet

pytestmark = pytest.mark.medium


def serialized(data):
    return json.loads(json.dumps(data))


def matching(pattern, data, change):
    """Replace or remove the keys that a regular expression finds."""
    found = {key: change(value) if re.match(pattern, key) else value for key, value in data.items()}
    return {key: value for key, value in found.items() if value is not None}


UNSEEN = {
    "remove": (lambda data, name, flag: matching(flag, data, lambda _: None), ("Ada", False)),
    "overwrite": (lambda data, name, flag: matching(flag, data, lambda _: False), ("Ada", False)),
    "convert": (lambda data, name, flag: matching(name, data, str.upper), ("ADA", True)),
    **{
        f"{kind} in a copy": (lambda data, *keys, check=check: check(serialized(data), *keys), expected)
        for kind, (check, expected) in ONE_SPELLING.items()
        if kind in ("refuse", "remove", "overwrite", "convert", "default", "rebuild")
    },
}
"""As ``ONE_SPELLING``, for validators that do not look keys up in their input."""


@pytest.mark.slow
@where_names_become_aliases
@in_asyncio
async def test_a_regular_expression_or_a_serialized_copy_has_its_effect_on_a_request_with_names(style, takes_names):
    keys, found = ("fullName", "isAdmin"), {}
    checks = [lambda data, check=check: check(data, *keys) for check, _ in UNSEEN.values()]
    kinds = [checked_by(check, Profile, populate_by_name=takes_names) for check in checks]
    async with site(service_of(kinds, received := [], has_routes=False)[0], style) as (http, _):
        for number, kind in enumerate(UNSEEN):
            await http.post(f"/Users/m{number}", json={"value": {"full_name": "Ada", "is_admin": True}})
            found[kind] = tuple(inner for _, inner in received.pop()) if received else None
    assert found == {kind: expected for kind, (_, expected) in UNSEEN.items()}


@in_both_styles
@in_asyncio
async def test_a_custom_init_may_remove_a_field_by_a_regular_expression(style):
    cls = checked_by(
        lambda data: matching("isAdmin", data, lambda _: None), Profile, "init", populate_by_name=style == "rpcnet"
    )
    assert dict(await arrived(cls, {"full_name": "Ada", "is_admin": True}, style)) == dict(Profile(fullName="Ada"))


class Badge(BaseModel, frozen=True):
    is_admin: bool = False


ADMIN = {"is_admin": True}


class Constants(dict):
    def __setitem__(self, key, value):
        raise TypeError("frozen")


rpcnet.register_type(Constants, sent_as=dict[str, int], encode=dict, decode=Constants)


@in_asyncio
async def test_a_value_that_cannot_be_copied_is_accepted_beside_an_inner_model():
    class Job(BaseModel, arbitrary_types_allowed=True):
        badge: Badge
        constants: Constants

    found = await arrived(checked_by(lambda data: data, Job), {"badge": ADMIN, "constants": {"a": 1}})
    assert (found.badge, found.constants) == (Badge(is_admin=True), {"a": 1})


@pytest.mark.parametrize("revalidates", [False, True])
@in_asyncio
async def test_an_inner_object_is_not_validated_again(revalidates):
    class Login(BaseModel, extra="forbid", revalidate_instances="always" if revalidates else "never"):
        password: Annotated[str, pydantic.AfterValidator(lambda text: f"hash of {text}")]
        remember: bool = False

        @functools.cached_property
        def length(self):
            return len(self.password)

        def model_post_init(self, _):
            assert revalidates or self.length  # pydantic itself would revalidate the cached value

        def __iter__(self):
            return iter([1, 2])

    class User(BaseModel):
        login: Annotated[Login, pydantic.BeforeValidator(lambda it: it)]

    user = await arrived(User, {"login": {"password": "a"}})
    assert isinstance(user, User), user
    assert user.login.password == "hash of a"


@attrs.define
class Link:
    chain: "Chain | None" = None


class Chain(BaseModel, arbitrary_types_allowed=True):
    link: Link
    runs: ClassVar[list[Any]] = []
    _check = model_validator(mode="before")(lambda cls, data: cls.runs.append(None) or data)


@in_asyncio
async def test_validators_run_once_at_each_level_below_a_class_that_pydantic_cannot_create():
    value = None
    for _ in range(12):
        value = {"link": {"chain": value}}
    assert isinstance(await arrived(Chain, value), Chain)
    assert len(Chain.runs) == 12
