"""Keys: their declaration, their text, their place, and their form on the wire."""

import dataclasses
import enum
import math
import random
import typing
import uuid
from collections import Counter
from collections.abc import AsyncIterator

import attrs
import cbor2
import pydantic
import pytest

import rpcnet
from rpcnet._clients.keys import Keys
from rpcnet._core.balancing.affinity import Owners, bucket_of, first_uncrowded, owners_of, process_order, threshold_in
from rpcnet._core.balancing.load_estimator import Loads
from rpcnet._core.calls import bodies
from rpcnet._core.codec.typed_arrays import Parts
from rpcnet._core.schemas.compatibility import changes
from rpcnet._core.schemas.contracts import contract_of, described_service
from rpcnet._core.schemas.schema import read_description
from rpcnet._json.descriptions import read_service, service_text
from rpcnet._services.keys import NEVER, KeyRule
from rpcnet.errors import ConfigError, ProtocolError
from rpcnet.events import NodeInfo, NodeState
from rpcnet.services import definition_of

T = typing.TypeVar("T")
UUID = uuid.UUID(int=0xABC)
Size = enum.Enum("Size", {"SMALL": "s", "LARGE": "l"})
Level = enum.IntEnum("Level", "LOW HIGH")
User = typing.NewType("User", str)


class Text(str):
    __slots__ = ()


@dataclasses.dataclass(frozen=True)
class Order:
    customer: str = "walk-in"
    price: float = 0.0

    @property
    def secret(self):
        return "hidden"


@dataclasses.dataclass
class Boxed(typing.Generic[T]):
    content: T


class Model(pydantic.BaseModel):
    order: Order | None = Order("nested")


class Typed(typing.TypedDict):
    customer: str


class Pair(typing.NamedTuple):
    customer: str


def service_with(annotation, default=..., **options):
    def method(self, before: int, value): ...

    method.__annotations__["value"] = annotation
    method.__defaults__ = () if default is ... else (default,)
    return rpcnet.service(type("Shop", (), {"method": rpcnet.rpc(**options)(method)}))


def contract(service):
    return contract_of(definition_of(service))


def codec_of(service):
    return contract(service).codecs(64, 1 << 24)["method"]


def key_of(service, *args, **kwargs):
    keys = Keys(codec_of(service), None)
    return keys.of(keys.encode_arguments(args, kwargs))


@pytest.mark.parametrize(
    ("annotation", "key", "value", "text"),
    [
        (str, "value", "", ""),
        (str, "value", Text("tea"), "tea"),
        (User, "value", "ada", "ada"),
        (int | str, "value", -42, "-42"),
        (bytes, "value", b"\x01\xff", "01ff"),
        (uuid.UUID, "value", UUID, str(UUID)),
        (Size, "value", Size.LARGE, "l"),
        (Level, "value", Level.HIGH, "2"),
        (typing.Literal["a", 1], "value", 1, "1"),
        (pydantic.PositiveInt, "value", 3, "3"),
        (str | None, "value", None, None),
        (Order, "value.customer", Order("ada"), "ada"),
        (Order | None, "value.customer", None, None),
        (Typed, "value.customer", {"customer": "ada"}, "ada"),
        (Pair, "value.customer", Pair("ada"), "ada"),
        (Boxed[int], "value.content", Boxed(5), "5"),
        (Model, "value.order.customer", Model(), "nested"),
    ],
)
def test_a_key_has_the_same_text_with_and_without_the_classes(annotation, key, value, text):
    service = service_with(annotation, key=key)
    assert key_of(service, 0, value) == key_of(service, value=value, before=0) == text
    sent = cbor2.loads(codec_of(service).encode_arguments((0, value), {}))
    assert key_of(described_service(contract(service).descriptions["method"]), *sent) == text


def test_an_omitted_argument_or_field_has_the_key_of_its_default():
    service = service_with(Model, Model(order=Order("argument")), key="value.order.customer")
    described = described_service(contract(service).descriptions["method"])
    assert key_of(service, 0) == key_of(described, 0) == "argument"
    assert [key_of(described, 0, value) for value in ({}, {"order": {}})] == ["nested", "walk-in"]


def test_a_message_in_parts_keeps_its_key():
    @rpcnet.service
    class Files:
        @rpcnet.rpc(key="name")
        async def method(self, data: bytearray, name: str) -> None: ...

    codec, args = codec_of(Files), (bytearray(1 << 20), "a")
    body = Keys(codec, None).encode_arguments(args, {})
    assert isinstance(body, Parts)
    assert (body.key, bytes(body)) == ("a", bytes(codec.encode_arguments(args, {})))


@pytest.mark.parametrize("fields", [("secret",), ("__class__", "__name__"), ("customer", "__doc__")])
def test_a_rule_from_a_server_reads_nothing_but_keys_that_are_sent(fields):
    rule = KeyRule(1, ("value", *fields), (None,) * (1 + len(fields)), 8)
    assert codec_of(service_with(Order)).key_in(rule, (0, Order()), {}) is None


def test_a_rule_from_a_server_finds_a_keyword_argument_by_its_position():
    rule = KeyRule(1, ("named_otherwise",), (None,), 8)
    assert codec_of(service_with(str)).key_in(rule, (0,), {"value": "a"}) == "a"


def test_a_value_that_cannot_be_a_key_is_an_error_and_not_a_call_without_a_key():
    rule = KeyRule(1, ("value", "price"), (None, None), 8)
    with pytest.raises(rpcnet.InvalidArgument, match=r"value\.price: a key must be"):
        codec_of(service_with(Order)).key_in(rule, (0, Order()), {})


@pytest.mark.parametrize(
    ("annotation", "options", "problem"),
    [
        (str, {"key": "user"}, "there is no parameter 'user' that is not a stream; choose from: before, value"),
        (AsyncIterator[str], {"key": "value"}, "there is no parameter 'value' that is not a stream"),
        (str, {"key": ""}, "must name a parameter"),
        (str, {"key": ["value"]}, "must name a parameter"),
        (Order, {"key": "value."}, "must name a parameter"),
        (Order, {"key": "value.secret"}, "value has no field 'secret'; choose from: customer, price"),
        (str, {"key": "value.upper"}, "value is str, which is not one class with fields"),
        (Order | Pair, {"key": "value.customer"}, "which is not one class with fields"),
        (Order, {"key": "value"}, "it is Order, but a key must be a str"),
        (Order, {"key": "value.price"}, "it is float, but a key must be a str"),
        *[
            (annotation, {"key": "value"}, "but a key must be a str")
            for annotation in (bool, None, typing.Any, list[str], pydantic.SecretStr, bytes | uuid.UUID)
        ],
        (str, {"key": "value", "default": "x" * 300}, "up to 256 characters"),
        (str, {"spill_over": 4}, "spill_over is for a method with key="),
        (str, {"end_if_moved": True}, "end_if_moved is for a method with key="),
        (str, {"key": "value", "spill_over": 100, "end_if_moved": True}, "end_if_moved excludes spill_over"),
        *[
            (str, {"key": "value", "spill_over": wrong}, "must be a whole number from 1 to 65535, or math.inf")
            for wrong in (0, 1.5, "8", False, 1 << 16, math.nan)
        ],
    ],
)
def test_a_wrong_declaration_is_rejected_with_its_place(annotation, options, problem):
    async def method(self, before: int, value): ...

    options = dict(options)
    method.__annotations__["value"] = annotation
    method.__defaults__ = (options.pop("default"),) if "default" in options else ()
    with pytest.raises(ConfigError, match=r"^Shop\.method: ") as raised:
        rpcnet.service(type("Shop", (), {"method": rpcnet.rpc(**options)(method)}))
    assert problem in str(raised.value)


def test_an_override_inherits_the_key_and_cannot_change_it():
    def override(**options):
        def method(self, before: int, value: str): ...

        return definition_of(
            type("Branch", (service_with(str, key="value"),), {"method": rpcnet.rpc(**options)(method)})
        )

    repeated = override(key="value", spill_over=math.inf)
    assert override().methods["method"].key == repeated.methods["method"].key is not None
    for options in ({"key": "before"}, {"spill_over": 2}):
        with pytest.raises(ConfigError, match=r"Branch\.method: .* belongs to Shop\.method, where callers see it"):
            override(**options)


def test_an_override_inherits_or_adds_end_if_moved_and_keeps_the_contract():
    def override(base, **options):
        def method(self, before: int, value: str): ...

        return definition_of(type("Branch", (base,), {"method": rpcnet.rpc(**options)(method)}))

    plain = service_with(str, key="value")
    ending = service_with(str, key="value", end_if_moved=True)
    assert contract(plain).descriptions == contract(ending).descriptions
    definitions = [override(base, end_if_moved=choice) for base in (plain, ending) for choice in (None, False, True)]
    choices = [definition.methods["method"].end_if_moved for definition in definitions]
    assert choices == [None, False, True, True, True, True]
    with pytest.raises(ConfigError, match=r"^Branch\.method: end_if_moved excludes spill_over"):
        override(service_with(str, key="value", spill_over=8), end_if_moved=True)
    with pytest.raises(ConfigError, match=r"end_if_moved = 'yes' of .*: must be True or False"):
        override(plain, end_if_moved="yes")


def test_adding_a_key_changes_no_hash_and_is_compatible():
    before, after = contract(service_with(str)), contract(service_with(str, key="value"))
    assert before.hashes == after.hashes
    assert "key" not in before.descriptions["method"]
    found = changes(before.descriptions["method"], after.descriptions["method"])
    assert not found.problems
    assert not found.warnings
    assert "key value" in service_text(read_service(after.describe()))
    wrong = {**after.descriptions["method"]["key"], "position": -1}
    with pytest.raises(ValueError, match="not the description of a method"):
        read_description({**after.descriptions["method"], "key": wrong})


# --- places


def test_the_order_of_worker_processes_never_changes():
    assert [list(process_order(bucket_of(key), 4)) for key in ("ada", "eve")] == [[2, 3, 0, 1], [2, 3, 0, 1]]


def test_keys_are_spread_evenly_over_processes_and_only_those_of_a_new_one_move():
    owners = {count: [process_order(bucket, count)[0] for bucket in range(2000)] for count in (3, 4)}
    assert all(430 < share < 570 for share in Counter(owners[4]).values())
    assert {new for old, new in zip(owners[3], owners[4], strict=True) if old != new} == {3}


@pytest.mark.parametrize(
    ("loads", "spill_over", "place"),
    [
        ([7, 0], 8, 0),
        ([8, 0], 8, 1),
        ([107, 50, 50], 8, 0),
        ([108, 50, 50], 8, 1),
        ([30, 30, 0, 0, 0], 8, 2),
        ([1000], 8, 0),
        ([1000, 0], NEVER, 0),
    ],
)
def test_a_call_goes_to_the_first_owner_that_is_not_much_busier_than_the_others(loads, spill_over, place):
    assert first_uncrowded(loads, spill_over) == place


def test_a_crowded_key_goes_where_it_would_go_without_its_owner():
    nodes = tuple(NodeInfo(name, name, "127.0.0.1:1", 1, 0, NodeState.ALIVE) for name in "abcde")
    strict, bounded = rpcnet.ConsistentHash(), rpcnet.ConsistentHash(spill_over=3)
    assert [threshold_in(each) for each in (strict, bounded, None)] == [NEVER, 3, None]
    for key in sorted([*map(str, range(20))] * 2):
        view = rpcnet.WorkerView(nodes, {}, random.Random(1), key=key)
        owner = strict.select(view)
        assert bounded.select(attrs.evolve(view, active={owner.id: 2})) is owner
        assert bounded.select(attrs.evolve(view, active=dict.fromkeys("abcde", 50))) is owner
        crowded = attrs.evolve(view, active={owner.id: 3})
        others = attrs.evolve(view, nodes=tuple(node for node in nodes if node is not owner))
        assert strict.select(crowded) is owner
        assert bounded.select(crowded) is strict.select(others)


@pytest.mark.parametrize(
    ("others", "whole", "place"),
    [
        ([20, 0, 0, 0], [20, 16, 16, 16], 0),  # The load is even, but only the owner has answered lately.
        ([40, 0, 0, 0], [40, 16, 16, 16], 1),
        ([20, 0, 0, 0], [20, 0, 0, 0], 1),
        ([60, 50, 0, 0], [60, 50, 8, 8], 1),  # The second owner is judged in the same way as the first.
        ([60, 50, 0, 0], [60, 50, 0, 0], 2),
        ([7, 0, 0, 0], [96, 0, 0, 0], 0),  # Gossip never makes an owner look busier.
        ([20], [20], 0),
    ],
)
def test_an_owner_is_compared_with_the_whole_loads_of_the_others(others, whole, place):
    names = "abcd"[: len(others)]
    nodes = tuple(NodeInfo(name, name, "127.0.0.1:1", 1, 0, NodeState.ALIVE) for name in names)
    order = [node.id for node in Owners()._slots.of(nodes).in_order(bucket_of("key"))]
    loads = Loads(dict(zip(order, others, strict=True)), whole=dict(zip(order, whole, strict=True)))
    view = rpcnet.WorkerView(nodes, {}, random.Random(1), key="key", loads=loads)
    assert rpcnet.ConsistentHash(spill_over=8).select(view).id == order[place]


def test_the_owners_of_a_key_are_chosen_in_turn_as_each_one_goes():
    nodes = tuple(NodeInfo(name, name, "127.0.0.1:1", 1, 0, NodeState.ALIVE) for name in "abcde")
    owners = Owners()
    for key in map(str, range(20)):
        left = nodes
        for owner in owners_of(key, nodes):
            view = rpcnet.WorkerView(left, {}, random.Random(1), key=key)
            assert owner is rpcnet.ConsistentHash().select(view) is owners.first(left, bucket_of(key))
            left = tuple(node for node in left if node is not owner)
        assert left == ()


# --- the wire


def test_a_call_with_a_key_keeps_its_metadata_and_arguments():
    for metadata in (b"", b"\xa1aaab"):
        head, arguments = bodies.split_metadata(bodies.join_key(65535, 8, metadata, b"\x80"))
        assert (bodies.split_key(head), arguments) == (((65535, 8), metadata), b"\x80")
    with pytest.raises(ProtocolError, match="CALL_WITH_KEY frame: it has no key"):
        bodies.split_key(b"abc")


def test_a_key_without_metadata_takes_eight_bytes():
    assert bodies.join_key(7, 8, b"", b"\x80") == b"\0\0\0\4\0\7\0\x08\x80"
    with pytest.raises(ProtocolError, match="longer than the frame"):
        bodies.split_metadata(b"\0\0\0\4\0\7\0")


def hello_with(method):
    numbers = dict.fromkeys(["protocol_min", "protocol_max", "boot_id", "max_calls", "max_message_bytes"], 1)
    return bodies.Hello(**numbers, library="", node_id="", services=(bodies.ServiceEntry("s", 1, (method,)),))


def test_hello_announces_keys():
    for rule in (None, KeyRule(2, ("order", "customer"), (None, "guest"), NEVER)):
        for takes_key in (False, True):
            hello = hello_with(bodies.MethodEntry("m", 0, False, key=rule, takes_key=takes_key))
            assert bodies.decode_hello(bodies.encode_hello(hello)) == hello


@pytest.mark.parametrize(
    "key",
    [
        "user",
        [0, [], [], 8],
        [0, [1], [None], 8],
        [0, [None], [None], 8],
        [0, ["a"], [0], 8],
        [0, ["a"], [], 8],
        [-1, ["a"], [None], 8],
        [0, ["a"], [None], 1 << 16],
        [0, ["a"] * 9, [None] * 9, 8],
        [0, ["a" * 257], [None], 8],
    ],
)
def test_an_announcement_of_an_unknown_form_is_ignored(key):
    hello = hello_with(bodies.MethodEntry("m", 0, False))
    data = cbor2.loads(bodies.encode_hello(hello))
    data["services"][0][2][0].append({"key": key, "slot": "yes"})
    assert bodies.decode_hello(cbor2.dumps(data)) == hello
