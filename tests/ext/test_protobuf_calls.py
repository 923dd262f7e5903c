"""Calls with protobuf messages between simulated nodes."""

import collections

import pytest
import trio
from _catalog_app import Catalog, SoldOut
from hypothesis import strategies as st

import rpcnet
from _protobuf import depot, ledger, store
from rpcnet.testing import check_service
from rpcnet.testing._conformance.values import Maker, for_all

LAMP = store.Product(id=7, display_name="lamp", stock={"here": 1})


@rpcnet.service(name="Catalog")
class WithBytes:
    """The contract of a caller that serializes the messages itself."""

    @rpcnet.rpc
    async def echo(self, request: bytes) -> bytes: ...

    @rpcnet.rpc
    async def book(self, request: bytes) -> bytes: ...


@rpcnet.service(name="Catalog")
class WithOtherMessage:
    @rpcnet.rpc
    async def echo(self, request: store.Query) -> store.Product: ...


async def test_invalid_messages_affect_no_other_call_on_their_connection(simulated_cluster):
    (node,) = await simulated_cluster.start(1, services=lambda _: [Catalog()])
    simulated_cluster.set_latency(None, None, 0.01)
    large = store.Product(picture=bytes(300_000))
    outcomes = collections.Counter()

    async def refuse(method, data, problem):
        with pytest.raises(rpcnet.InvalidArgument, match=problem) as refused:
            await method(data)
        assert refused.value.never_ran
        outcomes["refused"] += 1

    async def echo(product):
        assert await catalog.echo(product) == product
        outcomes["echoed"] += 1

    async def products():
        for number in range(4):
            nursery.start_soon(refuse, raw.echo, b"\xff", "request: not a valid store.Product")
            nursery.start_soon(echo, large if number == 1 else LAMP)
            nursery.start_soon(refuse, raw.book, b"\x0a\x00", r"missing required fields: entries\[0\].account")
            yield store.Product(id=number)
            await trio.sleep(0.007)
        nursery.start_soon(refuse, raw.echo, large.SerializeToString()[:-1], "request: not a valid store.Product")

    async with rpcnet.connect(node.address, security=simulated_cluster.security) as connection:
        catalog, raw = connection.stub(Catalog), connection.stub(WithBytes)
        async with trio.open_nursery() as nursery, catalog.rename(products(), LAMP) as renamed:
            assert [(one.id, one.display_name) async for one in renamed] == [(number, "lamp") for number in range(4)]
    assert outcomes == {"refused": 9, "echoed": 4}


async def test_a_call_with_another_message_is_refused_before_it_runs(simulated_cluster):
    (node,) = await simulated_cluster.start(1, services=lambda _: [Catalog()])
    async with rpcnet.connect(node.address, security=simulated_cluster.security) as connection:
        both = "the client sends store.Query, the server reads store.Product"
        with pytest.raises(rpcnet.Unimplemented, match=both) as refused:
            await connection.stub(WithOtherMessage).echo(store.Query(id=7))
        assert refused.value.never_ran

        catalog = connection.stub(Catalog)
        assert await catalog.find(name="desk") == store.Product(id=-1, display_name="desk")
        with pytest.raises(SoldOut) as sold_out:
            await catalog.buy(LAMP)
        assert sold_out.value.product == LAMP


@rpcnet.service
class Generated:
    @rpcnet.rpc
    async def count(self, product: store.Product, book: ledger.Book) -> int:
        return len(product.tags) + len(book.entries)

    @rpcnet.rpc
    async def others(self, event: store.Event, shelved: depot.Product | None, folder: ledger.Folder) -> store.Tree:
        return store.Tree()


@pytest.mark.medium
def test_check_service_accepts_messages():
    examples = {"count": [((store.Product(tags=["a"]), ledger.Book()), 1)]}
    check_service(Generated, examples=examples, generated=20, strategies={store.Tree: st.builds(store.Tree)})


@pytest.mark.medium
def test_check_service_notices_a_wrong_message():
    wrong = store.Tree(children=[store.Tree()])
    with pytest.raises(AssertionError, match="children"):
        check_service(Generated, examples={"others": [((store.Event(), None, ledger.Folder()), wrong)]}, generated=0)


@pytest.mark.medium
@pytest.mark.parametrize("cls", [store.Product, store.Event, store.Tree, ledger.Entry, depot.Product])
def test_generated_messages_are_valid_and_use_every_field(cls):
    seen = set()

    def note(message):
        assert message.IsInitialized()
        seen.update(field.name for field, _ in message.ListFields())

    for_all("here", Maker({}).of(cls), note, 50)
    assert seen == set(cls.DESCRIPTOR.fields_by_name)
