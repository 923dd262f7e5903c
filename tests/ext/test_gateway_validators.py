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
where_names_become_aliases = pytest.mark.parametrize(
    ("style", "takes_names"), [("rpcnet", False), ("rpcnet", True), ("fastapi", False)]
)
"""In FastAPI's style, a class that takes names gets the client's own keys; see ``test_gateway_like_fastapi.py``."""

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
async def test_generated_validators_run_exactly_as_in_fastapi(seed, style):
    classes = Classes(random.Random(seed), style)
    kinds, seen = [classes.cls(depth) for depth in (0, 1, 2, 2)], classes.seen
    service, app = service_of([cls for cls, _ in kinds], seen)
    async with site(service, style) as (http, _), client_of(app) as reference:
        for number, (_, make) in 4 * list(enumerate(kinds)):
            aliased, spelled = make()
            seen.clear()
            theirs = await reference.post(f"/Users/m{number}", json={"value": aliased})
            expected = seen.copy()
            seen.clear()
            ours = await http.post(f"/Users/m{number}", json={"value": spelled})
            assert (theirs.status_code, ours.status_code) in ((200, 200), (422, 400)), (spelled, ours.text)
            assert seen == expected, spelled
            assert ours.is_success or "no administrators" in ours.text


class Guarded(BaseModel, alias_generator=to_camel, arbitrary_types_allowed=True):
    _check = model_validator(mode="before")(no_admin)


class User(Guarded):
    user_role: Role = Role.GUEST


def guarded(annotation):
    return pydantic.create_model("Holder", __base__=Guarded, the_value=(annotation, ...))


@pytest.mark.slow
@pytest.mark.parametrize("look_up", [dict.get, dict.__getitem__])
@in_asyncio
async def test_a_class_that_takes_names_too_is_checked_in_both_spellings(look_up):
    class Both(BaseModel, alias_generator=to_camel, populate_by_name=True):
        user_role: str

        @model_validator(mode="before")
        @classmethod
        def check(cls, data):
            no_admin(look_up(data, "userRole"))
            return data

    async with site(service_of([Both], received := [])[0], "rpcnet") as (http, _):
        for key in ("userRole", "user_role"):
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
@in_asyncio
async def test_a_value_that_is_removed_or_overwritten_under_its_alias_does_not_arrive():
    checks = (without_role, lambda data: data | {"userRole": "guest"})
    classes = [checked_by(check, populate_by_name=True) for check in checks]
    async with site(service_of(classes, received := [])[0], "rpcnet") as (http, _):
        for path in ("/Users/m0", "/Users/m1"):
            await call(http, path, value={"user_role": "admin"})
            assert received.pop().user_role is Role.GUEST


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


@pytest.mark.slow
@in_both_styles
@pytest.mark.parametrize("place", ["alias", "key", "parameter"])
@in_asyncio
async def test_a_removed_value_does_not_arrive_from_below_a_converted_key(style, place):
    cls, key = checked_by(without_role, populate_by_name=style == "rpcnet"), str(uuid.UUID(int=7))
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
@pytest.mark.parametrize("check", [without_role, lambda data, key: data | {key: "guest"} if key in data else data])
@in_asyncio
async def test_a_check_of_an_alias_holds_at_any_depth(check):
    places = places_of(checked_by(lambda data: check(data, "userRole"), populate_by_name=True), {"user_role": "admin"})
    holders = [pydantic.create_model("Holder", held=(kind, Field(alias="Held"))) for kind, _ in places]
    service, _ = service_of([checked_by(lambda data: data, one) for one in holders], received := [])
    async with site(service, "rpcnet") as (http, _):
        for number, (_, data) in enumerate(places):
            await call(http, f"/Users/m{number}", value={"Held": data})
            assert "GUEST" in repr(received.pop())


@pytest.mark.slow
@pytest.mark.parametrize("extra", ["ignore", "allow", "forbid"])
@in_asyncio
async def test_fields_are_derived_from_an_alias_although_the_request_has_the_name(extra):
    def derive(data):
        name = data.get("fullName", "")
        return without_role(data) | {"slug": name.lower()} | ({} if name else {"hidden": True})

    base = pydantic.create_model("Page", __base__=Account, full_name=str, slug=(str, ""), hidden=(bool, False))
    cls = checked_by(derive, base, populate_by_name=True, extra=extra)
    async with site(service_of([cls], received := [])[0], "rpcnet") as (http, _):
        for more in ({}, {"user_role": "admin"}):
            await call(http, "/Users/m0", value={"full_name": "Ada", **more})
    assert [(one.slug, one.hidden, one.user_role) for one in received] == 2 * [("ada", False, Role.GUEST)]


@pytest.mark.slow
@pytest.mark.parametrize("outer", ["ignore", "forbid"])
@in_asyncio
async def test_an_extra_field_that_a_validator_adds_arrives(outer):
    cls = checked_by(
        lambda data: data | {"review": 1} if "userRole" in data else data, populate_by_name=True, extra="allow"
    )
    holder = pydantic.create_model("Holder", __base__=Account, the_user=cls)
    service, _ = service_of([checked_by(dict, holder, populate_by_name=True, extra=outer)], received := [])
    async with site(service, "rpcnet") as (http, _):
        await call(http, "/Users/m0", value={"the_user": {"user_role": "admin"}})
    assert received[0].the_user.model_extra == {"review": 1}


@pytest.mark.slow
@in_asyncio
async def test_an_overwritten_text_does_not_arrive_in_another_case_or_with_spaces():
    base = pydantic.create_model("Texts", __base__=Account, user_role=str)
    config = {"populate_by_name": True, "str_to_lower": True, "str_strip_whitespace": True}
    cls = checked_by(lambda data: data | {"userRole": "guest"} if "userRole" in data else data, base, **config)
    async with site(service_of([cls], received := [])[0], "rpcnet") as (http, _):
        await call(http, "/Users/m0", value={"user_role": " ADMIN"})
    assert received[0].user_role == "guest"


@in_asyncio
async def test_a_removed_alias_does_not_arrive_from_below_a_normalized_key():
    users = dict[
        Annotated[str, pydantic.AfterValidator(lambda key: key.lower())],
        checked_by(without_role, populate_by_name=True),
    ]
    async with site(
        service_of([checked_by(dict, pydantic.create_model("Team", all=users))], received := [])[0], "rpcnet"
    ) as (http, _):
        await call(http, "/Users/m0", value={"all": {"ADA": {"user_role": "admin"}}})
    assert received[0].all["ada"].user_role is Role.GUEST


@in_asyncio
async def test_a_default_for_a_missing_alias_does_not_replace_what_was_sent():
    cls = checked_by(lambda data: {"userRole": "admin"} | data, populate_by_name=True)
    async with site(service_of([cls], received := [])[0], "rpcnet") as (http, _):
        for key in ("userRole", "user_role"):
            await call(http, "/Users/m0", value={key: "guest"})
            assert received.pop().user_role is Role.GUEST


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
@where_names_become_aliases
@pytest.mark.parametrize(
    ("mode", "extra"), [("before", "allow"), ("before", "forbid"), ("wrap", "ignore"), ("init", "ignore")]
)
@in_asyncio
async def test_a_validator_of_aliases_has_its_effect_on_a_request_with_names(style, takes_names, mode, extra):
    keys, config = ("fullName", "isAdmin"), {"populate_by_name": takes_names, "extra": extra}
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
@in_asyncio
async def test_a_name_in_data_that_a_validator_moves_does_not_pass_a_check_of_the_alias(style):
    def flatten(data):
        return without_role(data | json.loads(data["more"]), "isAdmin")

    cls = checked_by(flatten, pydantic.create_model("Own", __base__=Profile, more=str))
    found = await arrived(cls, {"full_name": "Ada", "more": '{"is_admin": true}'}, style)
    assert not found.is_admin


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
    "changes text": (lambda it: it + "Z" if isinstance(it, str) else it, NOON_UTC),
    "needs text": (lambda it: it + "Z", NOON_UTC),
    "demands text": (lambda it: unless(not isinstance(it, str), it), NOON),
    "replaces the rest": (lambda it: it if isinstance(it, str) else NOON.replace(year=1970), NOON),
    "refuses the text": (lambda it: unless(it == NOON.isoformat(), it), None),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", TIMES)
@in_asyncio
async def test_a_validator_gets_a_time_as_text_in_the_default_style(kind):
    check, expected = TIMES[kind]
    event = pydantic.create_model("Event", __base__=User, at=Annotated[dt.datetime, pydantic.BeforeValidator(check)])
    cls, value = pydantic.create_model("Day", events=list[event]), {"at": NOON.isoformat(), "user_role": "guest"}
    found = await arrived(cls, {"events": [value]})
    assert "not allowed" in found if expected is None else found.events[0].at == expected
    assert isinstance(await arrived(cls, {"events": [value | {"user_role": "admin"}]}), str)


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
        at: Annotated[dt.datetime, pydantic.BeforeValidator(TIMES["changes text"][0])] = NOON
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
