"""What a node does with the rows that another version of a class has written."""

import enum
from dataclasses import dataclass, field, make_dataclass
from datetime import datetime
from typing import NotRequired, TypedDict
from zoneinfo import ZoneInfo

import msgspec
import numpy as np
import pydantic
import pytest
import trio
from _one_name import assign, served

import rpcnet

SECOND_HALF_PAST_TWO = datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Paris"))


@pytest.fixture
def path(tmp_path):
    return tmp_path / "state.db"


def version(class_name="Order", /, **defaults):
    """Return a dataclass whose fields have the types of their defaults."""
    fields = [(name, type(value), field(default_factory=lambda value=value: value)) for name, value in defaults.items()]
    return make_dataclass(class_name, fields)


async def write(store, cls, key="k", /, **fields):
    options = {"migrate": fields.pop("migrate")} if "migrate" in fields else {}
    async with served(store, cls, **options) as value:
        await assign(value(key), **fields)


async def read(store, cls, key="k", **options):
    async with served(store, cls, **options) as value:
        return await value(key).get()


async def refusal(store, cls, **options):
    with pytest.raises(rpcnet.ConfigError, match=r"Keeper\.value cannot read its stored values") as raised:
        await read(store, cls, **options)
    return str(raised.value)


Status = enum.Enum("Status", "OPEN PAID")
StatusWithInsertion = enum.Enum("Status", "OPEN CANCELLED PAID")
LongerStatus = enum.Enum("Status", "OPEN PAID CANCELLED")

# --- the start

INCOMPATIBLE = {
    "member inserted": (version(status=Status.PAID), version(status=StatusWithInsertion.OPEN), "Status.PAID"),
    "type changed": (version(total=1), version(total=""), "Order.total"),
    "renamed": (version(total=1), version(amount=0), "Order.total is removed and Order.amount is added"),
    "required field": (version(total=1), make_dataclass("Order", [("total", int), ("user", str)]), "Order.user"),
    "nested field removed": (
        version(line=version("Line", price=1, note="")()),
        version(line=version("Line", price=1)()),
        "Line.note",
    ),
}


@pytest.mark.parametrize("case", INCOMPATIBLE)
async def test_an_incompatible_change_stops_the_start_and_leaves_the_old_version_working(path, case):
    old, new, change = INCOMPATIBLE[case]
    await write(path, old)
    message = await refusal(path, new)
    assert change in message
    assert '@rpcnet.stored("values", migrate=function)' in message
    assert await read(path, old) == old()


async def test_any_change_is_allowed_once_the_old_rows_are_gone(store):
    await write(store, version(total=1))
    await refusal(store, version(total=""))
    async with served(store, version(total=1)) as value:
        await value("k").delete()
    await write(store, version(total=""), total="many")
    assert (await read(store, version(total=""))).total == "many"


async def test_new_defaults_a_new_order_and_appended_members_keep_the_stored_values(path):
    await write(path, version(total=1, status=Status.PAID))
    new = version(status=LongerStatus.OPEN, total=2, note="none")
    assert await read(path, new) == new(LongerStatus.PAID, 1, "none")


async def test_a_model_may_lose_a_default_and_become_a_dataclass(path):
    await write(path, pydantic.create_model("Order", total=(int, 1)))
    assert (await read(path, pydantic.create_model("Order", total=int))).total == 1
    assert (await read(path, make_dataclass("Order", [("total", int)]))).total == 1


async def test_keys_of_an_enum_whose_members_have_moved_stop_the_start(path):
    async with served(path, list[int], list, key_type=Status) as value, value(Status.PAID):
        pass
    assert "the key" in await refusal(path, list[int], key_type=StatusWithInsertion)


async def test_versions_that_start_at_the_same_time_read_each_others_rows(store):
    versions = [version(total=0), version(total=0, a=0), version(total=0, a=0, b=0)]
    async with trio.open_nursery() as nursery:
        for index, cls in enumerate(versions):
            nursery.start_soon(write, store, cls, str(index))
    async with served(store, versions[2]) as value:
        assert [await value(key).get() for key in "012"] == [versions[2]()] * 3


# --- old and new nodes side by side


async def test_an_old_node_keeps_the_fields_that_a_new_node_has_added(store):
    old = version(total=0)
    new = make_dataclass(
        "Order",
        [
            ("total", int, 0),
            ("due", list[datetime] | None, None),
            ("weights", np.ndarray | None, None),
            ("counts", dict[int, int] | None, None),
        ],
    )
    async with served(store, old) as at_old, served(store, new) as at_new:
        await assign(at_old("k"), total=1)
        await assign(at_new("k"), due=[SECOND_HALF_PAST_TWO], weights=np.eye(2, dtype="f4"), counts={1: 2})
        before = await at_new("k").get()
        for total in (2, 3):
            await assign(at_old("k"), total=total)
        assert await at_old("k").get() == old(3)
        after = await at_new("k").get()
    before.total = 3
    assert repr(after) == repr(before)
    assert repr(after.due) == repr([SECOND_HALF_PAST_TWO])


class Forbidding(pydantic.BaseModel, extra="forbid"):
    total: int = pydantic.Field(0, alias="sum")


class Allowing(pydantic.BaseModel, extra="allow"):
    total: int = 0


class StrictStruct(msgspec.Struct, forbid_unknown_fields=True):
    total: int = 0


@pytest.mark.parametrize("old", [Forbidding, StrictStruct])
async def test_a_rollback_keeps_an_added_field_in_each_kind_of_class(path, old):
    new = version(total=0, due=datetime.min)  # noqa: DTZ901
    await write(path, new, due=SECOND_HALF_PAST_TWO)
    await write(path, old, total=5)
    assert repr(await read(path, new)) == repr(new(5, SECOND_HALF_PAST_TWO))


async def test_a_typed_dict_keeps_an_added_key(path):
    class Old(TypedDict):
        total: int

    class New(Old):
        note: NotRequired[str]

    async with served(path, New, lambda: {"total": 0, "note": "kept"}) as value, value("k"):
        pass
    async with served(path, Old) as value, value("k") as order:
        order["total"] = 5
    assert await read(path, New) == {"total": 5, "note": "kept"}


async def test_a_model_with_extra_fields_can_change_an_added_field_and_keeps_the_zone_of_another(path):
    class New(Allowing):
        note: str = ""
        due: datetime | None = None

    await write(path, New, note="old", due=SECOND_HALF_PAST_TWO)
    async with served(path, Allowing) as value:
        for _ in range(2):
            async with value("k") as order:
                order.note += "er"
    assert repr(await read(path, New)) == repr(New(note="olderer", due=SECOND_HALF_PAST_TWO))


async def test_the_blocks_of_one_transaction_all_keep_an_added_field(path):
    async def add_one(value):
        async with value("k") as order:
            order.total += 1

    new = version(total=0, note="")
    await write(path, new, note="kept")
    async with served(path, version(total=0)) as value, trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(add_one, value)
    assert await read(path, new) == new(5, "kept")


async def test_a_deleted_row_takes_its_kept_fields_along(path):
    new = version(total=0, note="")
    await write(path, new, note="gone")
    async with served(path, version(total=0)) as value:
        await value("k").delete()
        await assign(value("k"), total=1)
    assert await read(path, new) == new(1, "")


async def test_an_old_node_fails_only_the_blocks_that_would_drop_a_nested_field(path, caplog):
    old = version(line=version("Line", price=1)())
    new = version(line=version("Line", price=1, note="kept")())
    async with served(path, old) as at_old, served(path, new) as at_new:
        await assign(at_new("new"))
        with pytest.raises(rpcnet.DataLoss, match=r"Keeper\.value\('new'\)"):
            await assign(at_old("new"))
        await assign(at_old("old"))
        assert await at_new("new").get() == new()
    assert "Line.note" in caplog.text


async def test_a_node_that_keeps_a_field_cannot_write_what_the_schema_of_the_row_excludes(path):
    await write(path, version(status=Status.OPEN, note=""))
    assert "CANCELLED" in await refusal(path, version(status=LongerStatus.OPEN))


# --- migrate=

EUROS = version(price=0)
CENTS = version(cents=0)
TAXED = version(gross=0)


def to_cents(data):
    return data | {"cents": data["price"] * 100}


def add_tax(data):
    return {"gross": data["cents"] + 19}


async def test_migrate_converts_each_old_row_once(store):
    def double(data):
        return {"price": data["price"] * 2}

    new = version(price=0, currency="eur")
    await write(store, EUROS, price=3)
    assert await read(store, new, migrate=double) == new(6)
    await write(store, new, migrate=double)
    await write(store, new, "other", migrate=double, price=1)
    later = version(price=0, currency="eur", note="")
    async with served(store, later, migrate=double) as value:
        assert [await value("k").get(), await value("other").get()] == [later(6), later(1)]


async def test_migrate_gets_and_returns_plain_data(path):
    @dataclass
    class New:
        status: StatusWithInsertion
        due: datetime

    def renumber(data):
        assert data == {"status": 2, "due": "2030-10-27T02:30:00+01:00"}
        return data | {"status": StatusWithInsertion.PAID.value}

    await write(path, version(status=Status.PAID, due=SECOND_HALF_PAST_TWO))
    assert repr(await read(path, New, migrate=renumber)) == repr(New(StatusWithInsertion.PAID, SECOND_HALF_PAST_TWO))


async def test_migrate_may_turn_numbers_into_objects(path):
    def to_objects(data):
        return [{"cents": price * 100} for price in data]

    async with served(path, list[int], lambda: [3]) as value, value("k"):
        pass
    assert await read(path, list[CENTS], migrate=to_objects) == [CENTS(300)]


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(
    ("convert", "cause"),
    [
        (lambda data: {"credit": data["balance"]}, "has left out the field points"),
        (lambda data: data, "has neither removed the old field balance nor set the new field credit"),
        (lambda data: {"cerdit": data.pop("balance")} | data, "has added the field cerdit"),
    ],
)
async def test_no_default_replaces_the_data_that_a_migration_has_forgotten(path, caplog, convert, cause, is_nested):
    old, new = version(balance=70, points=5), version(credit=0, points=0)

    def migrate(data):
        return [convert(item) for item in data] if is_nested else convert(data)

    async with served(path, list[old] if is_nested else old, lambda: [old()] if is_nested else old()) as value:
        await assign(value("k"))
    with pytest.raises(rpcnet.DataLoss):
        await read(path, list[new] if is_nested else new, migrate=migrate)
    assert f"migrate {cause}" in caplog.text


async def test_an_earlier_function_of_a_chain_cannot_forget_a_field_either(path, caplog):
    def forgets(data):
        return {"cents": data["price"] * 100}

    def rounds(data):
        return data | {"cents": round(data["cents"], -1)}

    await write(path, version(price=3, points=5))
    with pytest.raises(rpcnet.DataLoss):
        await read(path, version(cents=0, points=0), migrate=[forgets, rounds])
    assert "forgets has left out the field points" in caplog.text


async def test_a_migration_may_drop_and_reorder_the_items_of_a_union(path):
    cat, old_dog, dog = version("Cat", age=1), version("Dog", name="", tag=0), version("Dog", name="", age=0)

    def dogs_first(data):
        dogs = [["Dog", {"name": item[1]["name"]}] for item in data if item and item[0] == "Dog"]
        return dogs + [item for item in data if item and item[0] == "Cat"]

    async with served(path, list[cat | old_dog | None], lambda: [cat(), None, old_dog("a"), old_dog("b")]) as value:
        await assign(value("k"))
    assert await read(path, list[cat | dog], migrate=dogs_first) == [dog("a"), dog("b"), cat()]


def returns_an_object(data):
    return CENTS()


def returns_nothing(data):
    data["cents"] = data.pop("price")


def raises(data):
    return data["no such field"]


def wrong_type(data):
    return {"cents": "many"}


def mixes_in_an_object(data):
    return {"cents": Status.PAID}


def misspells(data):
    return {"cnets": data["price"] * 100}


@pytest.mark.parametrize(
    ("migrate", "cause"),
    [
        (returns_nothing, "returned None"),
        (returns_an_object, "only plain data"),
        (raises, "no such field"),
        (wrong_type, "cents"),
        (misspells, "cnets"),
        (mixes_in_an_object, "only plain data"),
    ],
)
async def test_a_faulty_migration_fails_the_block_and_leaves_the_row(path, caplog, migrate, cause):
    await write(path, EUROS, price=3)
    async with served(path, CENTS, migrate=migrate) as value:
        with pytest.raises(rpcnet.DataLoss, match=r"Keeper\.value\('k'\)"):
            await assign(value("k"))
    assert cause in caplog.text
    assert await read(path, CENTS, migrate=to_cents) == CENTS(300)


async def test_a_function_that_stays_does_not_hide_the_next_incompatible_change(path):
    await write(path, CENTS, migrate=to_cents)
    assert "migrate=[to_cents, function]" in await refusal(path, TAXED, migrate=to_cents)


async def test_an_old_version_refuses_converted_rows_even_if_their_fields_fit(path):
    def in_cents(data):
        return {"price": data["price"] * 100}

    async with served(path, EUROS) as at_old:
        await assign(at_old("k"), price=3)
        await write(path, version(price=0, unit="cent"), migrate=in_cents)
        with pytest.raises(rpcnet.DataLoss, match="upgrade this node"):
            await at_old("k").get()
    assert "a newer version has converted them with migrate=in_cents" in await refusal(path, EUROS)


async def test_a_migration_that_has_written_no_row_can_be_rolled_back_and_abandoned(path):
    await write(path, EUROS, price=3)
    assert await read(path, CENTS, migrate=to_cents) == CENTS(300)
    assert await read(path, EUROS) == EUROS(3)
    assert (await read(path, version(price=0, note=""))).price == 3


async def test_the_function_can_only_be_removed_when_all_rows_have_been_through_it(path):
    def in_cents(data):
        return {"price": data["price"] * 100}

    new = version(price=0, unit="cent")
    await write(path, EUROS, price=3)
    async with served(path, new, migrate=in_cents) as value:
        assert "have not been through migrate=in_cents" in await refusal(path, new)
        async for key in value.keys():
            async with value(key):
                pass
    assert await read(path, new) == new(300)


async def test_a_second_migration_cannot_skip_the_first_for_rows_that_were_never_used(path):
    await write(path, EUROS, "old", price=3)
    await write(path, CENTS, "new", migrate=to_cents, cents=500)
    assert "migrate=[to_cents, add_tax]" in await refusal(path, TAXED, migrate=add_tax)


async def test_each_row_gets_the_functions_of_a_chain_that_it_has_not_been_through(path):
    await write(path, EUROS, "oldest", price=3)
    await write(path, CENTS, "older", migrate=to_cents, cents=500)
    await write(path, TAXED, "new", migrate=[to_cents, add_tax], gross=7)
    async with served(path, TAXED, migrate=[to_cents, add_tax]) as value:
        assert [(await value(key).get()).gross for key in ("oldest", "older", "new")] == [319, 519, 7]


async def test_a_chain_does_not_repeat_a_function_that_an_earlier_version_had_dropped(path):
    await write(path, CENTS, "with", migrate=to_cents, cents=100)
    await write(path, CENTS, "without", cents=200)
    async with served(path, TAXED, migrate=[to_cents, add_tax]) as value:
        assert [(await value(key).get()).gross for key in ("with", "without")] == [119, 219]
