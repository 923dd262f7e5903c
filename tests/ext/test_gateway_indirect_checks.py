"""Validators that find a value indirectly: by a regular expression, in a copy, in ``__init__``, or by its class."""

import collections
import dataclasses
import datetime as dt
import functools
import json
import re
from typing import Annotated, Any, ClassVar, NamedTuple

import attrs
import pydantic
import pytest
from _sites import call, client_of, in_asyncio, in_both_styles, site
from pydantic import BaseModel, model_validator
from pydantic.alias_generators import to_camel
from test_gateway_validators import (
    NOON,
    ONE_SPELLING,
    TIMES,
    Profile,
    Swapped,
    arrived,
    checked_by,
    guarded,
    service_of,
    unless,
    without_role,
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
"""As ``ONE_SPELLING``, for validators whose lookups no key can record."""


@pytest.mark.slow
@in_both_styles
@pytest.mark.parametrize("takes_names", [False, True])
@pytest.mark.parametrize("spell", [str, to_camel])
@in_asyncio
async def test_a_regular_expression_or_a_serialized_copy_has_its_effect_in_either_spelling(style, takes_names, spell):
    keys, found = (spell("full_name"), spell("is_admin")), {}
    checks = [lambda data, check=check: check(data, *keys) for check, _ in UNSEEN.values()]
    kinds = [checked_by(check, Profile, populate_by_name=takes_names) for check in checks]
    async with site(service_of(kinds, received := [], has_routes=False)[0], style) as (http, _):
        for number, kind in enumerate(UNSEEN):
            await http.post(f"/Users/m{number}", json={"value": {"full_name": "Ada", "is_admin": True}})
            found[kind] = tuple(inner for _, inner in received.pop()) if received else None
        if pydantic.VERSION >= "2.12":  # only a made-up key shows that this is not an allowlist
            await call(http, "/Users/m0", value={"is_admin": True})
            assert not received[0].is_admin
    refused = {"rebuild in a copy": None} if (style, takes_names, spell) == ("fastapi", False, str) else {}
    assert found == {kind: expected for kind, (_, expected) in UNSEEN.items()} | refused  # it looks like an allowlist


@pytest.mark.parametrize("takes_names", [False, True])
@pytest.mark.parametrize("spell", [str, to_camel])
@in_asyncio
async def test_an_allowlist_in_a_serialized_copy_loses_no_field(takes_names, spell):
    def check(data):
        return {key: value for key, value in serialized(data).items() if key == spell("full_name")}

    found = await arrived(checked_by(check, Profile, populate_by_name=takes_names), {"full_name": "Ada"})
    if spell is to_camel and not takes_names:
        assert found.full_name == "Ada"
    else:
        assert "'full_name' differently with names and with aliases; keep to one spelling, or use the mode" in found


@in_both_styles
@pytest.mark.parametrize("key", ["is_admin", "isAdmin"])
@in_asyncio
async def test_a_custom_init_may_remove_a_field_by_a_regular_expression(style, key):
    cls = checked_by(lambda data: matching(key, data, lambda _: None), Profile, "init", populate_by_name=True)
    assert dict(await arrived(cls, {"full_name": "Ada", "is_admin": True}, style)) == dict(Profile(fullName="Ada"))
    assert "one spelling" in await arrived(cls, {"is_admin": True}, style)


@pytest.mark.slow
@in_both_styles
@pytest.mark.parametrize("rebuilds", [False, True])
@in_asyncio
async def test_a_removed_alias_does_not_arrive_through_a_custom_init_that_needs_names(style, rebuilds):
    def clean(data):
        data.pop("isAdmin", None)
        return data | {"full_name": data["full_name"]} | ({"is_admin": data.get("is_admin", False)} if rebuilds else {})

    cls = checked_by(clean, Profile, "init", populate_by_name=True)
    assert "'is_admin' differently" in await arrived(cls, {"full_name": "Ada", "is_admin": True}, style)
    assert (await arrived(cls, {"full_name": "Ada"}, style)).full_name == "Ada"


@in_asyncio
async def test_a_custom_init_that_needs_aliases_ignores_its_check_of_a_name_as_in_fastapi():
    cls = checked_by(
        lambda data: without_role(data, "is_admin") | {"fullName": data["fullName"]},
        Profile,
        "init",
        populate_by_name=True,
    )
    service, app = service_of([cls], received := [])
    async with site(service, "rpcnet") as (http, _), client_of(app) as reference:
        await call(http, "/Users/m0", value={"full_name": "Ada", "is_admin": True})
        await call(reference, "/Users/m0", value={"fullName": "Ada", "isAdmin": True})
    assert [one.is_admin for one in received] == [True, True]


def seat(check):
    """Return a class whose validator gets an inner model, and needs a time as an object."""
    at = Annotated[dt.datetime, pydantic.BeforeValidator(TIMES["needs objects"][0])]
    return pydantic.create_model("Seat", at=(at, NOON), own=Annotated[Profile, pydantic.BeforeValidator(check)])


def demote(it):
    if isinstance(it, Profile):
        it.is_admin = False
    return it


INNER = {
    "refuses the object": (lambda it: unless(isinstance(it, Profile) and it.is_admin, it), "not allowed"),
    "refuses an attribute": (lambda it: unless(getattr(it, "is_admin", False), it), "not allowed"),
    "changes the object": (demote, "'is_admin' in an object, but not in a dict; use the mode \"after\""),
    "changes both": (lambda it: demote(it) if isinstance(it, Profile) else it | {"isAdmin": False}, False),
    "changes the dict": (lambda it: without_role(it, "isAdmin"), False),
    "demands a dict": (lambda it: unless(not isinstance(it, dict), it), True),
    "demands a key": (lambda it: unless("isAdmin" not in it, it), True),
    "replaces the rest": (lambda it: it if isinstance(it, dict) else {}, True),
    "dumps the object": (lambda it: it.model_dump() if isinstance(it, BaseModel) else it, True),
}
"""Validators of an inner model, and their refusal of an administrator or what they make of its flag."""


@pytest.mark.slow
@pytest.mark.parametrize("kind", INNER)
@pytest.mark.parametrize("is_nested", [False, True])
@in_asyncio
async def test_a_check_of_an_inner_object_is_not_skipped_in_the_default_style(kind, is_nested):
    check, expected = INNER[kind]
    cls = guarded(list[seat(check)]) if is_nested else seat(check)
    async with site(service_of([cls], received := [], has_routes=False)[0], "rpcnet") as (http, _):
        for is_admin in (False, True):
            value = {"at": NOON.isoformat(), "own": {"is_admin": is_admin}}
            response = await http.post("/Users/m0", json={"value": {"the_value": [value]} if is_nested else value})
    found = [(one.the_value[0] if is_nested else one).own.is_admin for one in received]
    assert found == ([False] if isinstance(expected, str) else [False, expected])
    assert response.is_success or expected in response.json()["message"]


class Badge(BaseModel, frozen=True):
    is_admin: bool = False


ADMIN = {"is_admin": True}
CONTAINERS = {
    "tuple": (lambda one: tuple[one, ...], [ADMIN]),
    "pair": (lambda one: tuple[one, int], [ADMIN, 1]),
    "set": (lambda one: set[one], [ADMIN]),
    "frozenset": (lambda one: frozenset[one], [ADMIN]),
    "deque": (lambda one: collections.deque[one], [ADMIN]),
    "OrderedDict": (lambda one: collections.OrderedDict[str, one], {"a": ADMIN}),
    "defaultdict": (lambda one: collections.defaultdict[str, list[one]], {"a": [ADMIN]}),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", CONTAINERS)
@in_asyncio
async def test_inner_objects_are_checked_in_every_container(kind):
    annotate, value = CONTAINERS[kind]
    checks = [INNER[name][0] for name in ("refuses an attribute", "demands a dict", "dumps the object")]
    checks.append(lambda it: Badge() if isinstance(it, Badge) else it)
    classes = [
        pydantic.create_model("Team", badges=annotate(Annotated[Badge, pydantic.BeforeValidator(check)]))
        for check in checks
    ]
    async with site(service_of(classes, received := [], has_routes=False)[0], "rpcnet") as (http, _):
        responses = [await http.post(f"/Users/m{at}", json={"value": {"badges": value}}) for at in range(4)]
    assert "not allowed" in responses[0].text
    assert "in an object, but not in a dict" in responses[3].text
    assert received == [cls.model_validate({"badges": value}) for cls in classes[1:3]]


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


class Grant(NamedTuple):
    is_admin: bool


@dataclasses.dataclass
class Permit:
    is_admin: bool


@pytest.mark.slow
@pytest.mark.parametrize("inner", [Grant, Permit])
@pytest.mark.parametrize("expected", ["not allowed", "in an object, but not in a dict"])
@in_asyncio
async def test_named_tuples_and_dataclasses_are_checked_as_objects(inner, expected):
    def check(it):
        return unless(it.is_admin and expected == "not allowed", inner(False)) if isinstance(it, inner) else it

    cls = pydantic.create_model("Team", own=Annotated[inner, pydantic.BeforeValidator(check)])
    assert (await arrived(cls, {"own": {"is_admin": False}})).own == inner(False)
    assert expected in await arrived(cls, {"own": ADMIN})


@pytest.mark.skipif(pydantic.VERSION.startswith("2.11."), reason="this pydantic cannot tell it from swapped names")
@in_asyncio
async def test_a_dropped_field_is_noticed_although_another_class_has_its_name_as_an_alias():
    base = pydantic.create_model("Outer", one=(int, pydantic.Field(0, alias="ONE")), inner=(Swapped | None, None))
    cls = checked_by(lambda data: {key: value for key, value in serialized(data).items() if key.islower()}, base)
    assert "keep to one spelling" in await arrived(cls, {"one": 1})


@pytest.mark.parametrize("revalidates", [False, True])
@in_asyncio
async def test_validating_an_inner_object_again_is_no_check_that_was_skipped(revalidates):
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
        login: Annotated[Login, pydantic.BeforeValidator(lambda it: it if revalidates else dump(it))]

    dump = INNER["dumps the object"][0]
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
async def test_trying_inner_objects_does_not_double_the_work_at_each_level():
    value = None
    for _ in range(12):
        value = {"link": {"chain": value}}
    assert isinstance(await arrived(Chain, value), Chain)
    assert len(Chain.runs) < 12**2
