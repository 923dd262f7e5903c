"""Generated models and signatures have the same JSON behind the gateway as in FastAPI itself.

Each seed writes the source of some classes and methods, and serves it through both. The requests are valid values, and
mutations of them. Both must accept the same ones, give the handler the same objects, and answer with the same JSON.
With validators, each handler also puts an unmasked secret into every object of its result.
"""

from __future__ import annotations

import copy
import json
import random
import sys
import types
from collections.abc import Callable
from typing import Any, NamedTuple

import jsonschema
import pydantic
import pytest
from _sites import client_of, in_asyncio, site

from rpcnet._json.bodies import embedded
from rpcnet._json.describing import describe_json
from rpcnet._json.node_codec import NodeCodec
from rpcnet._json.styles import Style
from rpcnet.services import definition_of

pytestmark = pytest.mark.medium

HEAD = """
import copy, datetime, decimal, enum, ipaddress, math, uuid
from typing import *
from typing_extensions import TypedDict
import fastapi, pydantic, rpcnet
from pydantic import *
from pydantic.alias_generators import to_camel
import dataclasses  # The star has imported pydantic's module of that name.

Colour = enum.Enum("Colour", {"RED": "red", "BLUE": "blue"})
Level = enum.IntEnum("Level", "LOW HIGH")
T = TypeVar("T")

class Point(NamedTuple):
    x: int
    y: float = 0.5

class Page(BaseModel, Generic[T]):
    items: list[T]

class Tree(BaseModel):
    label: str = Field("", serialization_alias="name")
    children: list["Tree"] = []

app, seen = fastapi.FastAPI(), []

def mask(text):
    return "*" * len(text)

def masked(value):
    value.secret = mask(value.secret)
    return value

def with_keys(data, change):
    return {change(key): value for key, value in data.items() if change(key)} if isinstance(data, dict) else data

def revealed(value):
    if isinstance(value, dict):
        return {key: "4111" if key == "secret" else revealed(inner) for key, inner in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(revealed, value))
    if isinstance(value, BaseModel) or dataclasses.is_dataclass(value):
        value = copy.copy(value)
        vars(value).update(revealed(vars(value)))
    return value
"""


class Type(NamedTuple):
    source: str
    make: Callable[[random.Random], Any]
    """Returns valid JSON."""
    defaults: tuple[str, ...] = ()


def one_of(source, *values, defaults=()):
    return Type(source, lambda rng: copy.deepcopy(rng.choice(values)), defaults)


MOMENTS = ("2030-01-02T03:04:05Z", "2030-01-02T03:04:05.250000+01:00", "2030-01-02T03:04:05")
PLAIN = [
    one_of("int", 0, -7, 2**70, defaults=("3",)),
    one_of("float", 1.5, -2, 1e300, defaults=("0.25", "math.inf")),
    one_of("str", "", "é\u2028", "null", "Infinity", defaults=("'a'",)),
    one_of("bool", True, False, defaults=("True",)),
    one_of("datetime.datetime", *MOMENTS, defaults=("datetime.datetime(2030, 1, 2, tzinfo=datetime.UTC)",)),
    one_of("datetime.date", "2030-01-02", defaults=("datetime.date(2031, 2, 3)",)),
    one_of("datetime.time", "03:04:05", "03:04:05.500000Z"),
    one_of("datetime.timedelta", "PT1H30M", "-P2DT0.5S", "P400D", "P365DT1S", "PT0S"),
    one_of("decimal.Decimal", "19.990", 7, defaults=("decimal.Decimal('1.50')",)),
    one_of("uuid.UUID", "12345678-1234-5678-1234-567812345678", defaults=("uuid.UUID(int=7)",)),
    one_of("ipaddress.IPv4Address", "192.0.2.1"),
    one_of("Colour", "red", "blue", defaults=("Colour.RED",)),
    one_of("Level", 1, 2),
    one_of("Literal['a', 'b', 3]", "a", 3),
    one_of("Union[float, int, str]", 9007199254740993, 2.0, "Infinity"),
    one_of("Point", [1, 2.5], [1], {"x": 1}),
    one_of("Any", None, {"a": [1.5, "b"]}),
]
"""The types that rpcnet converts itself, unless they are part of something that uses pydantic."""
OF_PYDANTIC = [
    one_of("bytes", "", "abcd", "é", defaults=("b'ab'",)),
    one_of("SecretStr", "", "hunter2", defaults=("SecretStr('default')",)),
    one_of("Base64Bytes", "AAE="),
    one_of("Json[list[int]]", "[1, 2]"),
    one_of("HttpUrl", "https://example.com"),
    one_of("StrictInt", 1),
    one_of("Annotated[int, Field(ge=1, le=9)]", 1, 9),
    one_of("Annotated[str, Field(max_length=3, pattern='^[a-z]*$')]", "abc"),
    one_of("Annotated[str, AfterValidator(str.upper)]", "abc"),
    one_of("Annotated[list[str], BeforeValidator(lambda v: v.split(',') if isinstance(v, str) else v)]", "a,b", ["c"]),
    one_of("Annotated[str, PlainSerializer(len, return_type=int)]", "four"),
    one_of("Annotated[datetime.date, PlainSerializer(lambda day: day.year, int, 'json')]", "2030-01-02"),
    one_of("Union[str, datetime.date]", "2030-01-02"),
    one_of("Tree", {}, {"label": "a", "children": [{"label": "b"}]}),
]
CHANGES_OF_KEYS = [
    "key.lower().removeprefix('the-')",
    "key.replace('-', '_').replace('the', 'field')",
    "key.replace('_', '')",
    "key in cls.__pydantic_fields__ and key",
    "not key.endswith('_1') and key",
    "not key.endswith('d1') and key",
]
"""What a validator makes of each key: it renames the key, or drops it."""
MASKS = [
    "_mask = model_validator(mode='after')(masked)",
    "_mask = model_validator(mode='wrap')(lambda cls, data, handler: masked(handler(data)))",
    "_mask = field_validator('secret')(lambda cls, text: mask(text))",
]
JUNK = (None, True, 0, 10, 2.0, 2.5, "5", "true", "abcd", "2030-01-02", "", [], [1], ["a"], {}, {"other": 1})


class Program:
    """The source of generated classes."""

    def __init__(self, rng, *, has_validators=False):
        self.rng, self.source, self.count = rng, HEAD, 0
        self.has_validators = has_validators

    def type(self, depth, leaves):
        rng = self.rng
        if depth == 0 or rng.random() < 0.45:
            return rng.choice(leaves)
        if rng.random() < 0.45:
            return self.pydantic_type(depth) if leaves is not PLAIN else self.plain_class(depth)
        inner = self.type(depth - 1, leaves)

        def some(rng):
            return [inner.make(rng) for _ in range(rng.randrange(3))]

        forms = [
            Type(f"list[{inner.source}]", some, ("[]",)),
            Type(f"tuple[{inner.source}, ...]", some),
            Type(f"tuple[int, {inner.source}]", lambda rng: [1, inner.make(rng)]),
            Type(f"dict[str, {inner.source}]", lambda rng: dict(zip("ab", some(rng), strict=False))),
            Type(f"dict[int, {inner.source}]", lambda rng: dict(zip("12", some(rng), strict=False))),
            Type(f"Optional[{inner.source}]", lambda rng: rng.choice([None, inner.make(rng)]), ("None",)),
            one_of("set[int]", [], [3]),
        ]
        return rng.choice(forms)

    def pydantic_type(self, depth):
        kind = self.rng.choice(["model", "model", "model", "union", "discriminated", "root", "page", "plain"])
        if kind == "model":
            return self.model(depth)
        if kind in ("union", "discriminated"):
            members = [self.model(depth, tag=tag) for tag in ("cat", "dog")]
            source = f"Union[{members[0].source}, {members[1].source}]"
            source = source if kind == "union" else f"Annotated[{source}, Field(discriminator='kind')]"
            return Type(source, lambda rng: rng.choice(members).make(rng))
        inner = self.model(depth)
        if kind == "root":
            return Type(f"RootModel[list[{inner.source}]]", lambda rng: [inner.make(rng)])
        if kind == "page":
            return Type(f"Page[{inner.source}]", lambda rng: {"items": [inner.make(rng)]})
        name = self.name()
        head = self.rng.choice([f"@dataclasses.dataclass\nclass {name}", f"class {name}(TypedDict)"])
        self.source += f"\n{head}:\n    inner: {inner.source}\n    note: Annotated[str, Field(exclude=True)]\n"
        if not self.has_validators:
            return Type(name, lambda rng: {"inner": inner.make(rng), "note": "hidden"})
        self.source += "    secret: Annotated[str, AfterValidator(mask)]\n"
        return Type(name, lambda rng: {"inner": inner.make(rng), "note": "hidden", "secret": "12"})

    def name(self):
        self.count += 1
        return f"Class{self.count}"

    def plain_class(self, depth):
        name, fields = self.name(), {f"field_{at}": self.type(depth - 1, PLAIN) for at in range(2)}
        head = self.rng.choice([f"@dataclasses.dataclass\nclass {name}", f"class {name}(TypedDict)"])
        self.source += f"\n{head}:\n" + "".join(f"    {key}: {one.source}\n" for key, one in fields.items())
        return Type(name, lambda rng: {key: one.make(rng) for key, one in fields.items()})

    def model(self, depth, tag=None):
        rng, name, keys = self.rng, self.name(), {}
        is_camel, lines = rng.random() < 0.3, [] if tag is None else [f"kind: Literal['{tag}']"]
        takes_names = self.has_validators and rng.random() < 0.6
        for at in range(rng.randint(1, 4)):
            field, kind, settings = f"field_{at}", self.type(depth - 1, PLAIN + OF_PYDANTIC), []
            key = f"field{at}" if is_camel else field
            if is_optional := bool(kind.defaults) and rng.random() < 0.5:
                default = rng.choice(kind.defaults)
                settings.append(rng.choice([f"default={default}", f"default_factory=lambda: {default}"]))
            match rng.randrange(12):
                case 0:
                    settings.append("exclude=True")
                case 1:
                    settings.append(f"alias='{(key := f'the-{at}')}'")
                case 2:
                    settings.append(f"serialization_alias='shown{at}'")
                case 3:
                    settings.append(f"validation_alias=AliasChoices('first{at}', '{(key := f'second{at}')}')")
                case 4:
                    lines.append(f"@field_serializer('{field}')\n    def _{field}(self, value) -> str: return 'x'")
            lines.append(f"{field}: {kind.source} = Field({', '.join(settings)})")
            keys[field if takes_names and rng.random() < 0.7 else key] = kind, is_optional
        if self.has_validators:
            lines += self.validators()
        if rng.random() < 0.25:
            lines.append("@computed_field\n    @property\n    def type_name(self) -> str: return type(self).__name__")
        if tag is None and rng.random() < 0.1:
            lines.append(
                "@model_serializer(mode='wrap')\n    def _wrap(self, inner) -> dict: return {'in': inner(self)}"
            )
        config = f"alias_generator={'to_camel' if is_camel else None}, extra='{rng.choice(['ignore', 'forbid'])}'"
        config += f", populate_by_name={takes_names}"
        head = f"@pydantic.dataclasses.dataclass(kw_only=True, config=ConfigDict({config}))\nclass {name}"
        head = head if rng.random() < 0.15 else f"class {name}(BaseModel, {config})"
        self.source += f"\n{head}:\n" + "".join(f"    {line}\n" for line in lines)

        def make(rng):
            given = {
                key: kind.make(rng) for key, (kind, may_lack) in keys.items() if not may_lack or rng.random() < 0.5
            }
            return given if tag is None else {"kind": tag, **given}

        return Type(name, make)

    def validators(self):
        lines = ["secret: str = '12'", self.rng.choice(MASKS)]
        if self.rng.random() < 0.5:
            change = f"lambda key: {self.rng.choice(CHANGES_OF_KEYS)}"
            lines.append(f"_keys = model_validator(mode='before')(lambda cls, data: with_keys(data, {change}))")
        return lines

    def serve(self, methods):
        """Add a route and a method for each list of types. They return their first argument."""
        service = "\n@rpcnet.service\nclass Echo:\n"
        for number, kinds in enumerate(methods):
            defaults = [one.defaults[0] if at and one.defaults else "..." for at, one in enumerate(kinds)]
            names = ", ".join(f"p{at}" for at in range(len(kinds)))
            result = "revealed(p0)" if self.has_validators else "p0"
            body = f"-> {kinds[0].source}: seen.append([{names}]); return {result}\n"
            pairs = list(enumerate(zip(kinds, defaults, strict=True)))
            route = ", ".join(
                f"p{at}: Annotated[{one.source}, fastapi.Body(embed=True)] = {it}" for at, (one, it) in pairs
            )
            method = ", ".join(f"p{at}: {one.source} = {it}" for at, (one, it) in pairs)
            self.source += (
                f"\n@app.post('/Echo/m{number}')\nasync def m{number}(*, {route.replace(' = ...', '')}) {body}"
            )
            service += f"    @rpcnet.rpc\n    async def m{number}(self, *, {method.replace(' = ...', '')}) {body}"
        module = sys.modules["_generated"] = types.ModuleType("_generated")
        exec(compile(self.source + service, "generated", "exec", dont_inherit=True), vars(module))
        return module


@pytest.fixture(autouse=True)
def _forget_the_module():
    yield
    sys.modules.pop("_generated", None)


def mutated(value, rng):
    """Return JSON with one part replaced, removed or added."""
    if isinstance(value, (dict, list)) and value and rng.random() < 0.85:
        changed = copy.copy(value)
        step = rng.choice(list(value) if isinstance(value, dict) else range(len(value)))
        if (choice := rng.random()) < 0.15:
            del changed[step]
        elif choice < 0.25 and isinstance(value, dict):
            changed["other"] = 1
        else:
            changed[step] = mutated(value[step], rng)
        return changed
    return rng.choice(JUNK)


def validator_of(document, path):
    schema = document["paths"][path]["post"]["responses"]["200"]["content"]["application/json"]["schema"]
    return jsonschema.Draft202012Validator({**schema, "components": document["components"]})


def has_null(value):
    inner = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    return value is None or any(map(has_null, inner))


async def compare(module, methods, rng, *, mutates):
    accepted = refused = 0
    async with site(module.Echo(), "fastapi") as (http, _), client_of(module.app) as fastapi:
        document = (await http.get("/openapi.json")).json()
        for number, kinds in enumerate(methods):
            path = f"/Echo/m{number}"
            for attempt in range(12 if mutates else 4):
                given = {
                    f"p{at}": one.make(rng)
                    for at, one in enumerate(kinds)
                    if not (at and one.defaults) or rng.random() < 0.5
                }
                if attempt >= 4:
                    given["p0"] = mutated(given["p0"], rng)
                if None in given.values():
                    continue  # FastAPI takes that for an omitted argument
                module.seen.clear()
                theirs, ours = await fastapi.post(path, json=given), await http.post(path, json=given)
                assert (theirs.status_code, ours.status_code) in ((200, 200), (422, 400)), (path, given, ours.text)
                if ours.status_code == 200:
                    assert ours.json() == theirs.json(), (path, given)
                    assert module.seen[0] == module.seen[1], (path, given)
                    if not has_null(ours.json()):  # infinity is null, although FastAPI's schema says number
                        validator_of(document, path).validate(ours.json())
                accepted, refused = accepted + ours.is_success, refused + ours.is_error
    assert accepted > len(methods)
    assert refused > 0 or not mutates


SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 25))]


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@in_asyncio
async def test_models_accept_the_same_requests_and_have_the_same_json(seed):
    rng = random.Random(seed)
    program = Program(rng)
    methods = [[program.pydantic_type(3), *rng.sample(PLAIN, rng.randrange(3))] for _ in range(6)]
    await compare(program.serve(methods), methods, rng, mutates=True)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@in_asyncio
async def test_values_outside_models_have_the_same_json(seed):
    rng = random.Random(seed)
    program = Program(rng)
    methods = [[program.type(3, PLAIN) for _ in range(rng.randint(1, 3))] for _ in range(8)]
    await compare(program.serve(methods), methods, rng, mutates=False)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@in_asyncio
async def test_validators_that_rename_filter_or_mask_have_the_same_effect_on_arguments_and_results(seed):
    rng = random.Random(seed)
    program = Program(rng, has_validators=True)
    methods = [[program.pydantic_type(depth)] for depth in (1, 1, 1, 2, 2)]
    methods += [[Type(f"list[{kind.source}]", lambda rng, kind=kind: [kind.make(rng)])] for (kind,) in methods[:3]]
    await compare(program.serve(methods), methods, rng, mutates=True)


def keys_in(value):
    """Return the paths of all keys, without the names of the members of unions, and without those of Point."""
    if isinstance(value, dict):
        return {(key, *path) for key, inner in value.items() if key not in "xy" for path in [(), *keys_in(inner)]}
    return {path for inner in value for path in keys_in(inner)} if isinstance(value, list) else set()


@pytest.mark.parametrize("seed", SEEDS)
def test_the_default_style_shows_the_same_fields_by_their_names(seed):
    rng = random.Random(seed)
    program = Program(rng)
    kinds = [program.pydantic_type(3) for _ in range(6)]
    definition = definition_of(program.serve([[kind] for kind in kinds]).Echo)
    described = describe_json(definition, Style.RPCNET)
    for kind, (name, method) in zip(kinds, definition.methods.items(), strict=True):
        codec = NodeCodec(method, Style.RPCNET, max_depth=64, max_bytes=1 << 20, engine=None)
        adapter = pydantic.TypeAdapter(method.written("return"))
        for _ in range(4):
            value = adapter.validate_python(kind.make(rng))
            text = embedded(codec.encode_result(value))
            assert keys_in(json.loads(text)) == keys_in(adapter.dump_python(value, mode="json", by_alias=False))
            assert b"hunter2" not in text
            jsonschema.validate(json.loads(text), {**described["methods"][name]["result"], "components": described})
