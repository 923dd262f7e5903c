"""Validators see behind the gateway what they see in FastAPI, however a request spells its keys.

Each seed nests some classes, with aliases of every kind and validators of every mode. Each validator records its input,
and refuses an administrator at any depth. FastAPI gets the request with aliases, and the gateway with any spelling.
"""

import collections
import copy
import dataclasses
import datetime as dt
import enum
import json
import random
import uuid
from collections.abc import AsyncIterator
from decimal import Decimal
from fractions import Fraction
from typing import Annotated, Any, Literal, NamedTuple
from zoneinfo import ZoneInfo

import attrs
import fastapi
import pydantic
import pytest
from _sites import LINES, call, client_of, in_asyncio, in_both_styles, refusal, site
from pydantic import AliasChoices, AliasPath, BaseModel, Field, field_validator, model_validator
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

import rpcnet

pytestmark = pytest.mark.medium

Role = enum.Enum("Role", {"GUEST": "guest", "ADMIN": "admin"})


def has_admin(data):
    """Look for the aliases in plain data, as a check that was written for FastAPI does."""
    if isinstance(data, dict):
        return any(has_admin(inner) for key, inner in data.items() if "_" not in key)
    return any(map(has_admin, data)) if isinstance(data, list) else data == "admin"


def no_admin(data):
    if has_admin(data):
        raise ValueError("no administrators")
    return data


def service_of(annotations, received, *, has_routes=True):
    """Return a service and a FastAPI application, with the methods m0, m1 and so on."""
    app, methods = fastapi.FastAPI(), {}
    for number, annotation in enumerate(annotations):

        async def method(self, value: annotation) -> None:
            received.append(value)

        async def route(value: Annotated[annotation, fastapi.Body(embed=True)]) -> None:
            received.append(value)

        method.__name__ = f"m{number}"
        methods[method.__name__] = rpcnet.rpc(method)
        if has_routes:
            app.post(f"/Users/m{number}")(route)
    return rpcnet.service(type("Users", (), methods))(), app


class Other(BaseModel):
    kind: Literal["other"]


class Classes:
    """Generates types, each with a function that returns one request with aliases and in a random spelling."""

    def __init__(self, rng, style):
        self.rng, self.style, self.seen, self.count = rng, style, [], 0

    def check(self, data):
        self.seen.append(copy.deepcopy(data))
        return no_admin(data)

    def leaf(self):
        roles = ["guest", "guest", "admin"]
        others = [(dt.date, ["2030-01-02"]), (uuid.UUID, [str(uuid.UUID(int=7))]), (set[int], [[1]])]
        kind, values = self.rng.choice(
            [(str, roles), (Role, roles), (pydantic.SecretStr, roles), self.rng.choice(others)]
        )
        return kind, lambda: [self.rng.choice(values)] * 2

    def nested(self, depth):
        cls, make = self.cls(depth, self.rng.choice(["model", "model", "dataclass", "typed dict"]))

        def member():
            aliased, spelled = make()
            return aliased, self.rng.choice([spelled, [cls.__name__, spelled]])

        return self.rng.choice(
            [
                (cls, make),
                (cls | None, make),
                (cls | Other, member),
                (Annotated[cls | Other, Field(discriminator="kind")], member),
                (list[cls], lambda: [[one] for one in make()]),
                (pydantic.RootModel[list[cls]], lambda: [[one] for one in make()]),
                (tuple[int, cls], lambda: [[1, one] for one in make()]),
                (dict[str, cls], lambda: [{"key": one} for one in make()]),
            ]
        )

    def alias(self, name):
        """Return the settings of a field, and the path of its value."""
        key = name.replace("_", "-")
        return self.rng.choice(
            [
                (Field(), [to_camel(name)]),
                (Field(alias=key), [key]),
                (Field(validation_alias=key), [key]),
                (Field(validation_alias=AliasChoices(key, key.upper())), [key]),
                (Field(validation_alias=AliasPath(key, "in")), [key, "in"]),
                (Field(validation_alias=AliasPath(key, 0)), [key, 0]),
            ]
        )

    def field_check(self, annotation):
        check, validate = self.check, pydantic.TypeAdapter(annotation).validate_python
        return self.rng.choice(
            [
                *[None] * 3,
                pydantic.BeforeValidator(check),
                pydantic.AfterValidator(check),
                pydantic.WrapValidator(lambda data, handler: handler(check(data))),
                pydantic.PlainValidator(lambda data: validate(check(data))),
            ]
        )

    def class_check(self, kind):
        check = self.check
        choices = [
            {},
            {"check": model_validator(mode="before")(lambda cls, data: check(data))},
            {"check": model_validator(mode="wrap")(lambda cls, data, handler: handler(check(data)))},
            {"check": model_validator(mode="after")(lambda self: check(self))},  # noqa: PLW0108 - it needs a function
            {"check": field_validator("the_first", mode="before")(lambda cls, data: check(data))},
            {"__init__": lambda self, **data: BaseModel.__init__(self, **check(data))},
        ]
        return self.rng.choice(choices if kind == "model" else choices[:-1])

    def cls(self, depth, kind="model"):
        rng, hints, fields = self.rng, {"kind": Literal["own"]}, {}
        for name in ("the_first", "the_second"):
            annotation, make = self.nested(depth - 1) if depth and rng.random() < 0.6 else self.leaf()
            settings, path = self.alias(name)
            hints[name], fields[name] = Annotated[annotation, self.field_check(annotation), settings], (path, make)
        self.count += 1
        name, config = f"Class{self.count}", {"alias_generator": to_camel, "extra": rng.choice(["ignore", "forbid"])}
        body = {"__annotations__": hints, "__module__": __name__, **self.class_check(kind)}
        if kind == "model":
            cls = type(name, (BaseModel,), {**body, "model_config": config})
        elif kind == "dataclass":
            cls = pydantic.dataclasses.dataclass(type(name, (), body), config=config)
        else:
            cls = pydantic.with_config(config)(TypedDict(name, hints))
        return cls, lambda: self.request(fields)

    def request(self, fields):
        aliased, spelled = {"kind": "own"}, {"kind": "own"}
        for name, ((key, *rest), make) in fields.items():
            values = make()
            inside = [[one] if rest == [0] else {"in": one} if rest else one for one in values]
            aliased[key] = inside[0]
            if self.rng.random() < 0.5 or (rest and (self.style == "rpcnet" or "Class" in str(values))):
                spelled[name] = values[1]  # the default style has no paths, and no member is named inside one
            else:
                spelled[key] = inside[1]
        return aliased, spelled


@in_both_styles
@pytest.mark.parametrize("seed", range(40))
@in_asyncio
async def test_generated_validators_see_and_refuse_what_they_do_in_fastapi(seed, style):
    classes, statuses = Classes(random.Random(seed), style), set()
    kinds, seen = [classes.cls(depth) for depth in (0, 0, 1, 1, 2, 2)], classes.seen
    service, app = service_of([cls for cls, _ in kinds], seen)
    async with site(service, style) as (http, _), client_of(app) as reference:
        for number, (_, make) in 6 * list(enumerate(kinds)):
            aliased, spelled = make()
            seen.clear()
            theirs = await reference.post(f"/Users/m{number}", json={"value": aliased})
            expected = seen.copy()
            seen.clear()
            ours = await http.post(f"/Users/m{number}", json={"value": spelled})
            assert (theirs.status_code, ours.status_code) in ((200, 200), (422, 400)), (spelled, ours.text)
            if ours.is_success:
                assert [one for one in expected if one not in seen] == [], spelled
                assert seen[-1] == expected[-1], spelled  # what the handler got
            else:
                assert "no administrators" in ours.text
            if style == "fastapi" and ours.is_success:
                seen.clear()
                await call(http, f"/Users/m{number}", value=aliased)
                assert seen == expected
            statuses.add(ours.status_code)
    assert statuses == {200, 400}


@in_both_styles
@pytest.mark.parametrize("seed", range(40))
@in_asyncio
async def test_with_validate_once_generated_validators_run_exactly_as_in_fastapi(seed, style):
    classes, config = Classes(random.Random(seed), style), rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(validate_once=True))
    kinds, seen = [classes.cls(depth) for depth in (0, 1, 2, 2)], classes.seen
    service, app = service_of([cls for cls, _ in kinds], seen)
    async with site(service, style, config=config) as (http, _), client_of(app) as reference:
        for number, (_, make) in 4 * list(enumerate(kinds)):
            aliased, spelled = make()
            seen.clear()
            theirs = await reference.post(f"/Users/m{number}", json={"value": aliased})
            expected = seen.copy()
            seen.clear()
            ours = await http.post(f"/Users/m{number}", json={"value": spelled})
            assert (theirs.status_code, ours.status_code) in ((200, 200), (422, 400)), (spelled, ours.text)
            assert seen == expected, spelled


class Guarded(BaseModel, alias_generator=to_camel, arbitrary_types_allowed=True):
    _check = model_validator(mode="before")(no_admin)


class User(Guarded):
    user_role: Role = Role.GUEST


def guarded(annotation):
    return pydantic.create_model("Holder", __base__=Guarded, the_value=(annotation, ...))


@pytest.mark.slow
@in_both_styles
@pytest.mark.parametrize("checked", ["userRole", "user_role"])
@pytest.mark.parametrize("look_up", [dict.get, dict.__getitem__])
@in_asyncio
async def test_a_class_that_takes_names_too_is_checked_in_both_spellings(style, checked, look_up):
    class Both(BaseModel, alias_generator=to_camel, populate_by_name=True):
        user_role: str

        @model_validator(mode="before")
        @classmethod
        def check(cls, data):
            no_admin(look_up(data, checked))
            return data

    async with site(service_of([Both], received := [])[0], style) as (http, _):
        for key in (checked, "user_role"):
            await call(http, "/Users/m0", value={key: "guest"})
            assert received.pop().user_role == "guest"
            assert "no administrators" in await refusal(http, "/Users/m0", value={key: "admin"})


class Cat(BaseModel, alias_generator=to_camel):
    pet_name: str


class Dog(Cat):
    pass


@in_both_styles
@in_asyncio
async def test_a_named_member_keeps_its_class_and_is_checked(style):
    async with site(service_of([guarded(Cat | Dog)], received := [])[0], style) as (http, _):
        for cls in (Cat, Dog):
            await call(http, "/Users/m0", value={"the_value": [cls.__name__, {"pet_name": "Rex"}]})
            assert received.pop().the_value == cls(petName="Rex")
            value = {"the_value": [cls.__name__, {"pet_name": "admin"}]}
            assert "no administrators" in await refusal(http, "/Users/m0", value=value)


class Account(BaseModel, alias_generator=to_camel):
    user_role: Role = Role.GUEST
    id: uuid.UUID = Field(default_factory=uuid.uuid4)


def checked_by(check, base=Account, mode="before", **config):
    class Checked(base, **config):
        if mode == "before":
            _check = model_validator(mode="before")(lambda cls, data: check(data))
        elif mode == "wrap":
            _check = model_validator(mode="wrap")(lambda cls, data, handler: handler(check(data)))
        else:

            def __init__(self, **data):
                super().__init__(**check(data))

    return Checked


def without_role(data, key="userRole"):
    return {name: inner for name, inner in data.items() if name != key} if isinstance(data, dict) else data


@pytest.mark.slow
@in_both_styles
@pytest.mark.parametrize("key", ["userRole", "user_role"])
@in_asyncio
async def test_a_value_that_is_removed_or_overwritten_in_one_spelling_does_not_arrive(style, key):
    checks = (lambda data: without_role(data, key), lambda data: data | {key: "guest"})
    classes = [checked_by(check, populate_by_name=True) for check in checks]
    async with site(service_of(classes, received := [])[0], style) as (http, _):
        for path in ("/Users/m0", "/Users/m1"):
            await call(http, path, value={"user_role": "admin"})
            assert received.pop().user_role is Role.GUEST


@in_both_styles
@in_asyncio
async def test_an_error_only_counts_as_a_missed_key_if_the_other_spelling_cures_it(style):
    def needs_name(data):
        if data.get("user_role") != "guest":
            raise ValueError("only guests")
        return data

    def looks_up(data):
        return {"guest": data}[data.get("userRole", "guest")]

    classes = [checked_by(check, populate_by_name=True, extra="forbid") for check in (needs_name, looks_up)]
    classes += [checked_by(looks_up), checked_by(lambda data: no_admin(data["user_role"]) and data)]
    async with site(service_of(classes, [])[0], style) as (http, _):
        for number in range(len(classes)):
            await call(http, f"/Users/m{number}", value={"user_role": "guest"})
            await refusal(http, f"/Users/m{number}", value={"user_role": "admin"})


@in_both_styles
@in_asyncio
async def test_naming_a_member_does_not_keep_what_a_validator_removes(style):
    class Twin(Account):
        pass

    class Holder(BaseModel):
        account: Account | Twin
        stamp: uuid.UUID | None = None

    cls = checked_by(lambda data: {"account": without_role(data["account"]), "stamp": uuid.uuid4()}, Holder)
    async with site(service_of([cls], received := [])[0], style) as (http, _):
        await call(http, "/Users/m0", value={"account": ["Twin", {}]})
        assert type(received.pop().account) is Twin
        assert "discriminator" in await refusal(http, "/Users/m0", value={"account": ["Twin", {"userRole": "admin"}]})


@pytest.mark.slow
@in_both_styles
@in_asyncio
async def test_a_validator_outside_a_model_sees_json_data(style):
    check = pydantic.BeforeValidator(no_admin)
    cases = [
        (Annotated[Account, check] | None, lambda role: {"user_role": role}),
        (Annotated[list[Account], check], lambda role: [{"userRole": role}]),
        (list[Annotated[Role, check]], lambda role: [role]),
        (dataclasses.make_dataclass("Seat", [("role", Annotated[Role, check])]), lambda role: {"role": role}),
    ]
    removing = Annotated[Account, pydantic.BeforeValidator(without_role)]
    async with site(service_of([removing, *(kind for kind, _ in cases)], received := [])[0], style) as (http, _):
        await call(http, "/Users/m0", value={"userRole": "admin"})
        assert received.pop().user_role is Role.GUEST
        for number, (_, value) in enumerate(cases, 1):
            await call(http, f"/Users/m{number}", value=value("guest"))
            assert "no administrators" in await refusal(http, f"/Users/m{number}", value=value("admin"))


@in_asyncio
async def test_a_validator_of_a_parameter_may_rely_on_objects_in_the_default_style():
    def demoted(account):
        return account.model_copy(update={"user_role": Role.GUEST})

    checks = (demoted, lambda value: demoted(value) if isinstance(value, Account) else value)
    each = pydantic.BeforeValidator(lambda value: {key: checks[1](one) for key, one in value.items()})
    kinds = [Annotated[Account, pydantic.BeforeValidator(one)] for one in checks]
    service, _ = service_of([*kinds, Annotated[dict[dt.date, Account], each]], received := [])
    async with site(service, "rpcnet") as (http, _):
        await call(http, "/Users/m2", value={"2030-01-02": {"userRole": "admin"}})
        assert "GUEST" in repr(received.pop())
        for path in ("/Users/m0", "/Users/m1"):
            await call(http, path, value={"userRole": "admin"})
            assert received.pop().user_role is Role.GUEST


@pytest.mark.slow
@in_both_styles
@pytest.mark.parametrize("place", ["alias", "key", "parameter"])
@in_asyncio
async def test_a_removed_value_does_not_arrive_from_below_a_converted_key(style, place):
    cls, key = checked_by(without_role, populate_by_name=True), str(uuid.UUID(int=7))
    each = pydantic.BeforeValidator(lambda data: {key: without_role(one) for key, one in data.items()})
    team = checked_by(lambda data: data, pydantic.create_model("Team", all=(dict[uuid.UUID, cls], ...)))
    kind, value = {
        "alias": (pydantic.create_model("Seat", own=(cls, Field(alias="Own"))), {"Own": {"user_role": "admin"}}),
        "key": (team, {"all": {key: {"user_role": "admin"}}}),
        "parameter": (Annotated[dict[uuid.UUID, Account], each], {key: {"userRole": "admin"}}),
    }[place]
    async with site(service_of([kind], received := [])[0], style) as (http, _):
        await call(http, "/Users/m0", value=value)
    assert "GUEST" in repr(received)


def places_of(cls, data):
    """Return annotations that hold a class below a key that pydantic renames or converts, each with its data."""
    aliased = Annotated[cls, Field(alias="Own")]
    key = str(uuid.UUID(int=0xABC)).upper()
    return [
        (pydantic.create_model("Seat", own=aliased), {"Own": data}),
        (pydantic.dataclasses.dataclass(dataclasses.make_dataclass("Row", [("own", aliased)])), {"Own": data}),
        (pydantic.create_model("Path", own=(cls, Field(validation_alias=AliasPath("in", 0)))), {"own": data}),
        (dict[uuid.UUID, cls], {key: data}),
        (dict[int, cls], {"7": data}),
        (dict[dt.date, cls], {"2030-01-02": data}),
        (collections.deque[cls], [data]),
    ]


@pytest.mark.slow
@in_both_styles
@pytest.mark.parametrize("key", ["userRole", "user_role"])
@pytest.mark.parametrize("check", [without_role, lambda data, key: data | {key: "guest"} if key in data else data])
@in_asyncio
async def test_a_check_in_either_spelling_holds_at_any_depth(style, key, check):
    places = places_of(checked_by(lambda data: check(data, key), populate_by_name=True), {"user_role": "admin"})
    holders = [pydantic.create_model("Holder", held=(kind, Field(alias="Held"))) for kind, _ in places]
    service, _ = service_of([checked_by(lambda data: data, one) for one in holders], received := [])
    async with site(service, style) as (http, _):
        for number, (_, data) in enumerate(places):
            await call(http, f"/Users/m{number}", value={"Held": data})
            assert "GUEST" in repr(received.pop())


@pytest.mark.slow
@in_both_styles
@pytest.mark.parametrize("extra", ["ignore", "allow", "forbid"])
@pytest.mark.parametrize("spell", [str, to_camel])
@in_asyncio
async def test_fields_are_derived_from_the_spelling_that_the_validator_knows(style, spell, extra):
    def derive(data):
        name = data.get(spell("full_name"), "")
        return without_role(data, spell("user_role")) | {"slug": name.lower()} | ({} if name else {"hidden": True})

    base = pydantic.create_model("Page", __base__=Account, full_name=str, slug=(str, ""), hidden=(bool, False))
    cls = checked_by(derive, base, populate_by_name=True, extra=extra)
    async with site(service_of([cls], received := [])[0], style) as (http, _):
        for more in ({}, {"user_role": "admin"}):
            await call(http, "/Users/m0", value={"full_name": "Ada", **more})
    assert [(one.slug, one.hidden, one.user_role) for one in received] == 2 * [("ada", False, Role.GUEST)]


@pytest.mark.slow
@in_both_styles
@pytest.mark.parametrize("key", ["userRole", "user_role"])
@pytest.mark.parametrize("outer", ["ignore", "forbid"])
@in_asyncio
async def test_an_extra_field_that_a_validator_adds_arrives(style, key, outer):
    cls = checked_by(lambda data: data | {"review": 1} if key in data else data, populate_by_name=True, extra="allow")
    holder = pydantic.create_model("Holder", __base__=Account, the_user=cls)
    service, _ = service_of([checked_by(dict, holder, populate_by_name=True, extra=outer)], received := [])
    async with site(service, style) as (http, _):
        await call(http, "/Users/m0", value={"the_user": {"user_role": "admin"}})
    assert received[0].the_user.model_extra == {"review": 1}


@pytest.mark.slow
@in_both_styles
@pytest.mark.parametrize("key", ["userRole", "user_role"])
@in_asyncio
async def test_an_overwritten_text_does_not_arrive_in_another_case_or_with_spaces(style, key):
    base = pydantic.create_model("Texts", __base__=Account, user_role=str)
    config = {"populate_by_name": True, "str_to_lower": True, "str_strip_whitespace": True}
    cls = checked_by(lambda data: data | {key: "guest"} if key in data else data, base, **config)
    async with site(service_of([cls], received := [])[0], style) as (http, _):
        await call(http, "/Users/m0", value={"user_role": " ADMIN"})
    assert received[0].user_role == "guest"


@pytest.mark.slow
@in_both_styles
@pytest.mark.parametrize("spell", [str, to_camel])
@pytest.mark.parametrize("kind", ["model", "dataclass"])
@in_asyncio
async def test_a_derived_field_may_have_an_alias_or_be_sent_back(style, spell, kind):
    def derive(cls, data):
        name = data.get(spell("full_name"), "")
        return without_role(data, spell("user_role")) | {"slug": name} | ({spell("shown_as"): name} if name else {})

    defaults = dict.fromkeys(("full_name", "slug", "shown_as", "user_role"), "")
    body = {
        "__annotations__": dict.fromkeys(defaults, str),
        **defaults,
        "check": model_validator(mode="before")(derive),
    }
    config = {"alias_generator": to_camel, "populate_by_name": True}
    if kind == "model":
        cls = type("Page", (BaseModel,), {**body, "__module__": __name__, "model_config": config})
    else:
        cls = pydantic.dataclasses.dataclass(type("Page", (), body), config=config)
    async with site(service_of([cls], received := [])[0], style) as (http, _):
        for more in ({}, {"slug": "old"}, {"slug": "ada", "user_role": "admin"}):
            await call(http, "/Users/m0", value={"full_name": "ada", **more})
    assert [(one.slug, one.shown_as, one.user_role) for one in received] == 3 * [("ada", "ada", "")]


@in_both_styles
@in_asyncio
async def test_a_removed_alias_does_not_arrive_from_below_a_normalized_key(style):
    users = dict[
        Annotated[str, pydantic.AfterValidator(lambda key: key.lower())],
        checked_by(without_role, populate_by_name=True),
    ]
    async with site(
        service_of([checked_by(dict, pydantic.create_model("Team", all=users))], received := [])[0], style
    ) as (http, _):
        await call(http, "/Users/m0", value={"all": {"ADA": {"user_role": "admin"}}})
    assert received[0].all["ada"].user_role is Role.GUEST


@in_both_styles
@in_asyncio
async def test_a_request_is_refused_if_each_spelling_would_skip_a_check(style):
    base = pydantic.create_model("Paid", __base__=Account, is_paid=(bool, False))
    cls = checked_by(lambda data: without_role(without_role(data), "is_paid"), base, populate_by_name=True)
    async with site(service_of([cls], received := [])[0], style) as (http, _):
        for value in ({"user_role": "admin"}, {"is_paid": True}):
            await call(http, "/Users/m0", value=value)
        assert "one spelling" in await refusal(http, "/Users/m0", value={"user_role": "admin", "is_paid": True})
    assert [(one.user_role, one.is_paid) for one in received] == 2 * [(Role.GUEST, False)]


@pytest.mark.slow
@in_both_styles
@pytest.mark.parametrize("takes_names", [False, True])
@pytest.mark.parametrize(
    "check", [without_role, lambda data: data | {"userRole": "guest"} if "userRole" in data else data]
)
@in_asyncio
async def test_a_validator_that_needs_a_name_does_not_disable_a_check_of_an_alias(style, takes_names, check):
    def strip(data):
        return data | {"full_name": data["full_name"].strip()}

    own = pydantic.create_model("Own", __base__=Account, full_name=str)
    outer = pydantic.create_model("Outer", __base__=Account, full_name=str, user=checked_by(check))
    config = {"populate_by_name": takes_names}
    classes = [checked_by(lambda data: check(strip(data)), own, **config), checked_by(strip, outer, **config)]
    async with site(service_of(classes, received := [])[0], style) as (http, _):
        for number, place in enumerate([dict, lambda **user: {"user": user}]):
            await call(http, f"/Users/m{number}", value={"full_name": " Ada", **place()})
            assert received.pop().full_name == "Ada"
            value = {"full_name": "Ada", **place(user_role="admin")}
            response = await http.post(f"/Users/m{number}", json={"value": value})
            assert response.is_success or "one spelling" in response.text
    assert "ADMIN" not in repr(received)


@in_both_styles
@in_asyncio
async def test_a_change_of_the_needed_field_does_not_disable_that_check_either(style):
    def strip(data):
        return data | {"fullName": data["fullName"].strip()} if "fullName" in data else data

    friend = checked_by(strip, pydantic.create_model("Friend", __base__=Account, full_name=str))
    own = pydantic.create_model("Own", __base__=Account, full_name=str, friend=(friend | None, None))
    cls = checked_by(lambda data: data["full_name"] and without_role(strip(data)), own)
    async with site(service_of([cls], [])[0], style) as (http, _):
        for value in ({"full_name": " Ada"}, {"full_name": "Ada", "friend": {"full_name": " Bob"}}):
            assert "one spelling" in await refusal(http, "/Users/m0", value=value | {"user_role": "admin"})


@pytest.mark.slow
@in_both_styles
@pytest.mark.parametrize("full_name", [str, (str, "")])
@pytest.mark.parametrize("extra", ["ignore", "allow", "forbid"])
@pytest.mark.parametrize("keeps_others", [False, True])
@in_asyncio
async def test_a_validator_that_only_knows_names_gets_them(style, full_name, extra, keeps_others):
    def rebuild(data):
        own = {"full_name": data["full_name"].strip(), "user_role": data["user_role"]}
        return data | own if keeps_others else own

    cls = checked_by(rebuild, pydantic.create_model("Own", __base__=Account, full_name=full_name), extra=extra)
    more = {"note": 1} if extra == "allow" and keeps_others else {}
    async with site(service_of([cls], received := [])[0], style) as (http, _):
        value = {"full_name": " Ada", "user_role": "admin", **more}
        await call(http, "/Users/m0", value=value)
    assert (received[0].full_name, received[0].user_role, received[0].model_extra or {}) == ("Ada", Role.ADMIN, more)


@in_both_styles
@in_asyncio
async def test_a_default_for_a_missing_alias_does_not_replace_what_was_sent(style):
    cls = checked_by(lambda data: {"userRole": "admin"} | data, populate_by_name=True)
    async with site(service_of([cls], received := [])[0], style) as (http, _):
        for key in ("userRole", "user_role"):
            await call(http, "/Users/m0", value={key: "guest"})
            assert received.pop().user_role is Role.GUEST


@in_both_styles
@in_asyncio
async def test_the_alias_of_another_field_does_not_restore_a_removed_value(style):
    base = pydantic.create_model("Named", __base__=Account, full_name=(str, Field("", alias="fullName")))
    cls = checked_by(lambda data: {key: data[key] for key in data if key != "user_role"}, base, populate_by_name=True)
    async with site(service_of([cls], received := [])[0], style) as (http, _):
        await call(http, "/Users/m0", value={"user_role": "admin", "fullName": "Ada"})
    assert (received[0].user_role, received[0].full_name) == (Role.GUEST, "Ada")


@pytest.mark.slow
@in_both_styles
@in_asyncio
async def test_the_validators_of_a_plain_dataclass_run(style):
    checks = [
        model_validator(mode="before")(lambda cls, data: no_admin(data)),
        model_validator(mode="after")(lambda self: no_admin(self.role.value) and self),
        field_validator("role")(lambda cls, role: no_admin(role.value) and role),
    ]
    seats = [dataclasses.make_dataclass("Seat", [("role", Role)], namespace={"check": one}) for one in checks]
    kinds = [kind for one in seats for kind in (dict[str, one], pydantic.create_model("Car", seat=(one, ...)))]
    async with site(service_of(kinds, received := [])[0], style) as (http, _):
        for number in range(len(kinds)):
            await call(http, f"/Users/m{number}", value={"seat": {"role": "guest"}})
            assert dict(received.pop()) == {"seat": seats[number // 2](Role.GUEST)}
            assert "no administrators" in await refusal(http, f"/Users/m{number}", value={"seat": {"role": "admin"}})


@in_asyncio
async def test_validators_that_pydantic_cannot_run_are_reported(caplog):
    check = field_validator("role")(lambda cls, role, too, many: no_admin(role))
    seat = dataclasses.make_dataclass("Seat", [("role", Role)], namespace={"check": check})
    async with site(service_of([seat], [], has_routes=False)[0], "rpcnet") as (http, _):
        for _ in range(2):
            await call(http, "/Users/m0", value={"role": "guest"})
    assert caplog.text.count("Seat'>: its validators do not see the JSON") == 1


class And(BaseModel):
    op: Literal["and"]
    name: str = ""
    inner: "And | Or | None" = None


class Or(BaseModel):
    op: Literal["or"]
    name: str = ""
    inner: "And | Or | None" = None


@in_both_styles
@in_asyncio
async def test_deep_nesting_does_not_hide_a_value_from_a_validator(style):
    value = {"op": "or", "name": "admin"}
    for _ in range(20):
        value = {"op": "and", "inner": value}
    async with site(service_of([guarded(And)], [])[0], style) as (http, _):
        assert "discriminator" in await refusal(http, "/Users/m0", value={"theValue": value})


TODAY = Field(default_factory=dt.date.today)


@attrs.frozen
class Envelope:
    user: User


@rpcnet.service
class Imports:
    @rpcnet.rpc
    async def wrapped(self, when: dt.date = TODAY, envelope: Envelope | None = None) -> str:
        return envelope.user.user_role.name

    @rpcnet.rpc
    async def many(self, users: AsyncIterator[User]) -> list[str]:
        return [user.user_role.name async for user in users]


@pytest.mark.slow
@in_both_styles
@pytest.mark.parametrize(("role", "status"), [("guest", 200), ("admin", 400)])
@in_asyncio
async def test_models_in_streams_and_in_other_classes_are_checked(style, role, status):
    async with site(Imports(), style) as (http, _):
        wrapped = await http.post("/Imports/wrapped", json={"envelope": {"user": {"user_role": role}}})
        many = await http.post("/Imports/many", content=json.dumps({"user_role": role}), headers=LINES)
    assert (wrapped.status_code, many.status_code) == (status, status)


class Point(NamedTuple):
    x: int


@dataclasses.dataclass
class Plain:
    day: dt.date


class Swapped(BaseModel):
    one: int = Field(0, alias="two")
    two: int = Field(0, alias="one")


class Open(BaseModel, extra="allow", strict=True):
    day: dt.date


DAY = dt.date(2030, 1, 2)
CONVERTED = [
    (bytes, "AP8=", b"\0\xff"),
    (pydantic.Base64Bytes, "AP8=", b"\0\xff"),
    (pydantic.Json[Cat], {"pet_name": "Rex"}, Cat(petName="Rex")),
    (float, "Infinity", float("inf")),
    (Role, "GUEST", Role.GUEST),
    (Literal[Role.GUEST], "guest", Role.GUEST),
    (int | Decimal, "5", Decimal(5)),
    (str | dt.date, ["date", "2030-01-02"], DAY),
    (list[int] | set[int], ["set", [1]], {1}),
    (Cat | dict[str, str], ["dict", {"name": "Rex"}], {"name": "Rex"}),
    (dict[dt.date, int], {"2030-01-02": 1}, {DAY: 1}),
    (collections.deque[int], [1], collections.deque([1])),
    (pydantic.SkipValidation[dt.date], "2030-01-02", DAY),
    (pydantic.InstanceOf[Plain], {"day": "2030-01-02"}, Plain(DAY)),
    (Fraction, "1/3", Fraction(1, 3)),
    (ZoneInfo, "Europe/Paris", ZoneInfo("Europe/Paris")),
    (complex, "1+2j", 1 + 2j),
    (Point, {"x": 1}, Point(1)),
    (Envelope, {"user": {}}, Envelope(User())),
    (Swapped, {"one": 1}, Swapped(two=1)),
    (Open, {"day": "2030-01-02", "more": [1]}, Open(day=DAY, more=[1])),
    (Any, {"the_value": 1}, {"the_value": 1}),
]


@pytest.mark.slow
@in_asyncio
async def test_a_validator_does_not_change_how_the_default_style_converts_values():
    service, _ = service_of([guarded(annotation) for annotation, _, _ in CONVERTED], received := [])
    async with site(service, "rpcnet") as (http, _):
        for number, (_, data, expected) in enumerate(CONVERTED):
            await call(http, f"/Users/m{number}", value={"the_value": data})
            assert repr(received.pop().the_value) == repr(expected)


@in_asyncio
async def test_a_validator_of_a_parameter_does_not_change_that_either():
    cases = [case for case in CONVERTED if not hasattr(case[0], "__metadata__") and case[0] is not complex]
    kinds = [Annotated[tuple[Role, kind], pydantic.BeforeValidator(no_admin)] for kind, _, _ in cases]
    async with site(service_of(kinds, received := [], has_routes=False)[0], "rpcnet") as (http, _):
        for number, (_, data, expected) in enumerate(cases):
            await call(http, f"/Users/m{number}", value=["guest", data])
            assert repr(received.pop()[1]) == repr(expected)


@in_asyncio
async def test_a_name_means_its_own_field_in_the_default_style():
    class Checked(Swapped):
        note: Annotated[str, pydantic.BeforeValidator(no_admin)] = ""

    async with site(service_of([Checked], received := [])[0], "rpcnet") as (http, _):
        await call(http, "/Users/m0", value={"one": 1})
    assert received == [Checked(two=1)]


def unless(is_refused, data):
    if is_refused:
        raise ValueError("not allowed")
    return data


class Profile(BaseModel, alias_generator=to_camel):
    full_name: str = ""
    is_admin: bool = False


ONE_SPELLING = {
    "refuse": (lambda data, name, flag: unless(data.get(flag), data), None),
    "remove": (lambda data, name, flag: without_role(data, flag), ("Ada", False)),
    "overwrite": (lambda data, name, flag: {**data, flag: False}, ("Ada", False)),
    "convert": (lambda data, name, flag: {**data, name: data.get(name, "").upper()}, ("ADA", True)),
    "require": (lambda data, name, flag: unless(name not in data, data), ("Ada", True)),
    "default": (lambda data, name, flag: {name: "nobody", **data}, ("Ada", True)),
    "allowlist": (lambda data, name, flag: {key: data[key] for key in data.keys() & {name}}, ("Ada", False)),
    "rebuild": (lambda data, name, flag: {name: data.get(name, ""), flag: data.get(flag, False)}, ("Ada", True)),
    "no others": (lambda data, name, flag: unless(set(data) - {name, flag}, data), ("Ada", True)),
    "prefix": (lambda data, name, flag: {k: data[k] for k in data if not k.startswith(flag[:3])}, ("Ada", False)),
    "any case": (lambda data, name, flag: {k: data[k] for k in data if k.lower() != flag.lower()}, ("Ada", False)),
    "match case": (
        lambda data, name, flag: {{name.lower(): name}[k.lower()]: data[k] for k in data if k.lower() == name.lower()},
        ("Ada", False),
    ),
}
"""Validators that know the keys of a profile in one spelling, and what they make of an administrator."""


@pytest.mark.slow
@in_both_styles
@pytest.mark.parametrize("takes_names", [False, True])
@pytest.mark.parametrize("spell", [str, to_camel])
@pytest.mark.parametrize(
    ("mode", "extra"), [("before", "allow"), ("before", "forbid"), ("wrap", "ignore"), ("init", "ignore")]
)
@in_asyncio
async def test_a_validator_has_the_same_effect_in_either_spelling(style, takes_names, spell, mode, extra):
    if spell is str and not takes_names and (mode == "init" or (mode == "wrap" and pydantic.VERSION < "2.12")):
        pytest.skip("pydantic cannot be told to read the names of such a class")
    keys, config = (spell("full_name"), spell("is_admin")), {"populate_by_name": takes_names, "extra": extra}
    checks = [lambda data, check=check: check(copy.deepcopy(data), *keys) for check, _ in ONE_SPELLING.values()]
    kinds = [pydantic.create_model("Team", all=list[checked_by(check, Profile, mode, **config)]) for check in checks]
    value, found = {"all": [{"full_name": "Ada", "is_admin": True}]}, {}
    async with site(service_of(kinds, received := [], has_routes=False)[0], style) as (http, _):
        for number, kind in enumerate(ONE_SPELLING):
            await http.post(f"/Users/m{number}", json={"value": value})
            found[kind] = tuple(inner for _, inner in received.pop().all[0]) if received else None
    assert found == {kind: expected for kind, (_, expected) in ONE_SPELLING.items()}


async def arrived(kind, value, style="rpcnet"):
    """Return what the handler gets, or the message of the refusal."""
    async with site(service_of([kind], received := [], has_routes=False)[0], style) as (http, _):
        response = await http.post("/Users/m0", json={"value": value})
    assert response.status_code in (200, 400)
    return received[0] if received else response.json()["message"]


@pytest.mark.slow
@in_both_styles
@pytest.mark.parametrize(
    "change", [lambda key: key.lower(), lambda key: key.upper(), lambda key: "".join(key.upper().split("_"))]
)
@in_asyncio
async def test_a_validator_that_rewrites_keys_loses_no_field(style, change):
    base = pydantic.create_model("Place", zip_code=(str, Field("", alias="ZIPCODE", max_length=5)))
    cls = checked_by(lambda data: {change(key): data[key] for key in data}, base)
    assert (await arrived(cls, {"zip_code": "10115"}, style)).zip_code == "10115"
    assert "at most 5" in await arrived(cls, {"zip_code": "101150"}, style)


@pytest.mark.slow
@in_both_styles
@in_asyncio
async def test_a_removed_alias_does_not_arrive_in_a_dict_that_is_rebuilt_from_names(style):
    def clean(data):
        data.pop("isAdmin", None)
        return {"full_name": data["full_name"], "is_admin": data.get("is_admin", False)}

    for full_name in (str, (str, "")):
        cls = checked_by(clean, pydantic.create_model("Own", __base__=Profile, full_name=full_name))
        assert "one spelling" in await arrived(cls, {"full_name": "Ada", "is_admin": True}, style)


@pytest.mark.slow
@in_both_styles
@pytest.mark.parametrize("reads_name", [False, True])
@in_asyncio
async def test_a_name_in_data_that_a_validator_moves_does_not_pass_a_check_of_the_alias(style, reads_name):
    def flatten(data):
        more = {"full_name": data["full_name"]} if reads_name else {}
        return without_role(data | json.loads(data["more"]), "isAdmin") | more

    cls = checked_by(flatten, pydantic.create_model("Own", __base__=Profile, more=str))
    found = await arrived(cls, {"full_name": "Ada", "more": '{"is_admin": true}'}, style)
    assert "one spelling" in found if reads_name else not found.is_admin


@pytest.mark.slow
@in_both_styles
@pytest.mark.parametrize("takes_names", [False, True])
@in_asyncio
async def test_a_validator_may_add_a_required_field_by_its_name(style, takes_names):
    def add(data):
        return data | {"shown_as": data["full_name"]} if "full_name" in data else data

    cls = checked_by(add, pydantic.create_model("Own", __base__=Profile, shown_as=str), populate_by_name=takes_names)
    more = {"shown_as": ""} if style == "rpcnet" else {}  # whose gateway asks for every required field
    assert (await arrived(cls, {"full_name": "Ada", **more}, style)).shown_as == "Ada"


@in_both_styles
@in_asyncio
async def test_a_check_by_name_holds_in_an_iterable(style):
    cls = checked_by(lambda data: unless(data.get("is_admin"), data), Profile)
    holder = pydantic.create_model("Team", all=collections.abc.Iterable[cls])
    assert "not allowed" in await arrived(holder, {"all": [{"is_admin": True}]}, style)


@pytest.mark.slow
@in_both_styles
@in_asyncio
async def test_a_salt_or_a_token_that_is_valid_once_does_not_refuse_a_request(style):
    tokens = ["valid"]
    for check, takes_names in ((lambda _: uuid.uuid4().hex, True), (lambda _: tokens.pop(), False)):
        base = pydantic.create_model("Own", __base__=Account, the_key=Annotated[str, pydantic.AfterValidator(check)])
        cls = checked_by(dict, base, populate_by_name=takes_names)
        assert isinstance(await arrived(cls, {"the_key": "", "user_role": "guest"}, style), cls)


NOON = dt.datetime(2026, 1, 2, 12)  # noqa: DTZ001 - validators add the zone
NOON_UTC = NOON.replace(tzinfo=dt.UTC)
TIMES = {
    "changes objects": (lambda it: it.replace(tzinfo=dt.UTC) if isinstance(it, dt.datetime) else it, NOON_UTC),
    "skips text": (lambda it: it if isinstance(it, str) else it.replace(tzinfo=dt.UTC), NOON_UTC),
    "needs objects": (lambda it: it if it.tzinfo else it.replace(tzinfo=dt.UTC), NOON_UTC),
    "parses": (lambda it: dt.datetime.strptime(it, "%d.%m.%Y") if isinstance(it, str) else it, NOON),  # noqa: DTZ007
    "changes text": (lambda it: it + "Z" if isinstance(it, str) else it, NOON_UTC),
    "needs text": (lambda it: it + "Z", NOON_UTC),
    "demands text": (lambda it: unless(not isinstance(it, str), it), NOON),
    "replaces the rest": (lambda it: it if isinstance(it, str) else NOON.replace(year=1970), NOON),
    "refuses the object": (lambda it: unless(it == NOON, it), None),
    "refuses the text": (lambda it: unless(it == NOON.isoformat(), it), None),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", TIMES)
@in_asyncio
async def test_a_validator_may_expect_text_or_an_object_in_the_default_style(kind):
    check, expected = TIMES[kind]
    event = pydantic.create_model("Event", __base__=User, at=Annotated[dt.datetime, pydantic.BeforeValidator(check)])
    cls, value = pydantic.create_model("Day", events=list[event]), {"at": NOON.isoformat(), "user_role": "guest"}
    found = await arrived(cls, {"events": [value]})
    assert "not allowed" in found if expected is None else found.events[0].at == expected
    assert isinstance(await arrived(cls, {"events": [value | {"user_role": "admin"}]}), str)


@in_asyncio
async def test_a_change_of_one_object_does_not_disable_a_change_of_other_text():
    start, end = (
        Annotated[dt.datetime, pydantic.BeforeValidator(TIMES[f"changes {one}"][0])] for one in ("objects", "text")
    )
    cls = pydantic.create_model("Span", start=start, end=end)
    assert 'mode "after"' in await arrived(cls, dict.fromkeys(("start", "end"), NOON.isoformat()))


@in_asyncio
async def test_a_validator_gets_inner_objects_if_it_needs_them_and_no_other_one_could_miss_their_dicts():
    cls = checked_by(lambda data: unless(data["own"].is_admin, data), pydantic.create_model("Seat", own=Profile))
    assert (await arrived(cls, {"own": {"full_name": "Ada"}})).own.full_name == "Ada"
    assert "not allowed" in await arrived(cls, {"own": {"is_admin": True}})
    assert "is_admin" in await arrived(guarded(cls), {"the_value": {"own": {}}})


class Line(BaseModel):
    price: int
    order: Any = None


@attrs.define
class Fee:
    price: int


@pytest.mark.slow
@pytest.mark.parametrize("takes_names", [False, True])
@pytest.mark.parametrize("seen", [{"at": NOON.isoformat()}, {"user": {}}])
@in_asyncio
async def test_a_validator_changes_inner_objects_once_and_may_link_them_to_their_parent(takes_names, seen):
    class Order(BaseModel, alias_generator=to_camel, populate_by_name=takes_names, arbitrary_types_allowed=True):
        at: Annotated[dt.datetime, pydantic.BeforeValidator(TIMES["changes objects"][0])] = NOON
        user: User | None = None
        the_lines: list[Line]
        fee: Fee

        @model_validator(mode="after")
        def complete(self):
            for one in (self.fee, *self.the_lines):
                one.price *= 2
            self.the_lines[0].order = self
            return self

    found = await arrived(Order, {"the_lines": [{"price": 9}], "fee": {"price": 1}, **seen})
    assert (found.the_lines[0].price, found.fee.price) == (18, 2)
    assert found.the_lines[0].order is found


@pytest.mark.slow
@in_both_styles
@pytest.mark.parametrize("takes_names", [False, True])
@in_asyncio
async def test_an_error_with_names_counts_unless_a_made_up_key_causes_it_too(style, takes_names):
    async def result(check):
        cls = checked_by(check, Profile, populate_by_name=takes_names)
        return await arrived(cls, {"full_name": "Ada", "is_admin": True}, style)

    assert (await result(lambda data: unless(any("_" in key for key in data), data))).is_admin
    assert "not allowed" in await result(
        lambda data: unless(data.get("fullName") == "root" or '"is_admin": true' in json.dumps(data), data)
    )
    assert not (await result(lambda data: without_role({str(key): data[key] for key in data}, "is_admin"))).is_admin
