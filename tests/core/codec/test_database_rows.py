"""A database row arrives with its own values, or the error names the attribute and the remedy."""

import dataclasses

import pydantic
import pytest
from _contracts import NATIVE, codec

from rpcnet._core.codec.private_copies import copy_of_arguments, copy_of_result
from rpcnet._core.codec.snapshots import Snapshot
from rpcnet._json.node_codec import NodeCodec
from rpcnet._json.styles import Style
from rpcnet.errors import InvalidArgument

sql = pytest.importorskip("sqlmodel")
orm = pytest.importorskip("sqlalchemy.orm")
REGISTRY = orm.registry()


class Base(sql.SQLModel, registry=REGISTRY):
    id: int | None = sql.Field(default=None, primary_key=True)


class Card(Base, table=True):
    account_id: int | None = sql.Field(default=None, foreign_key="account.id")
    account: "Account" = sql.Relationship(back_populates="cards")


class Account(Base, table=True):
    is_blocked: bool = False
    notes: list[str] = sql.Field(default_factory=list, sa_type=sql.JSON)
    cards: list[Card] = sql.Relationship(back_populates="account")


class Page(pydantic.BaseModel):
    rows: list[Account]


@dataclasses.dataclass
class Plain:
    id: int = 0
    is_blocked: bool = False


REGISTRY.map_imperatively(Plain, Account.__table__)
COPIES = [copy_of_arguments, lambda row: copy_of_result([row], may_block=True), lambda row: Snapshot(row).copy()]


@pytest.fixture
def session():
    engine = sql.create_engine("sqlite://")
    REGISTRY.metadata.create_all(engine)
    with sql.Session(engine) as session:
        session.add_all([Account(id=1, is_blocked=True, notes=["late"], cards=[Card()]), Account(id=2)])
        session.commit()
        session.expunge_all()
        yield session
    engine.dispose()


def assert_refused(value, message):
    codecs = [codec(result=type(value), engine=engine) for engine in (None, NATIVE)]
    codecs += [NodeCodec(codecs[0].definition, style, max_depth=64, max_bytes=9999, engine=NATIVE) for style in Style]
    for one in codecs:
        for sent in (value, *(copy(value) for copy in COPIES)):
            with pytest.raises(TypeError, match=message):
                one.encode_result(sent)


@pytest.mark.parametrize("engine", [None, NATIVE])
def test_loaded_rows_arrive_and_stay_unmodified(session, engine):
    page, one = Page(rows=session.exec(sql.select(Account)).all()), codec(result=Page, engine=engine)
    assert page.rows[1].cards == []
    for sent in (page, *(copy(page) for copy in COPIES)):
        assert one.decode_result(one.encode_result(sent)).model_dump() == page.model_dump()
    assert not session.dirty


@pytest.mark.parametrize("copy", COPIES)
def test_a_copy_is_independent_of_the_row_and_its_session(session, copy):
    row = session.get(Account, 1)
    made = copy(row)
    made.id = 7
    row.notes.append("later")
    assert not session.dirty
    session.commit()
    assert made.model_dump() == {"id": 7, "is_blocked": True, "notes": ["late"]}


def test_an_expired_row_is_refused(session):
    row = session.get(Account, 1)
    session.commit()
    assert_refused(row, r"result\.\w+: is not loaded from the database; .*session\.refresh")


def test_a_deferred_column_is_refused(session):
    row = session.get(Account, 1, options=[orm.load_only(Account.notes)])
    assert_refused(Page(rows=[row]), r"result\.rows\[0\]\.is_blocked: is not loaded")


def test_a_loaded_relationship_is_refused(session):
    row = session.get(Account, 1, options=[orm.selectinload(Account.cards)])
    assert_refused(row, r"result\.cards: .*send a class without a table")
    assert row.cards[0].account is row
    assert_refused(row.cards[0], r"result\.account: .*is not sent with its row")


def test_a_mapped_dataclass_loads_its_columns_while_its_session_is_open(session):
    row, one = session.get(Plain, 1), codec(result=Plain, engine=NATIVE)
    session.commit()
    assert one.decode_result(one.encode_result(copy_of_arguments(row))) == Plain(1, is_blocked=True)
    session.commit()
    session.close()
    assert_refused(row, r"result\.\w+: is not loaded")


def test_a_deleted_field_of_any_model_does_not_arrive_as_its_default():
    value = pydantic.create_model("Flags", is_blocked=(bool, False))(is_blocked=True)
    del value.is_blocked
    with pytest.raises(InvalidArgument, match="its field 'is_blocked' has no value"):
        codec(type(value), engine=NATIVE).encode_arguments((value,), {})
