"""What a caller gets if several tasks of a handler fail."""

from __future__ import annotations

import pytest

import rpcnet
from rpcnet.testing import SimulatedCluster, run

pytestmark = pytest.mark.medium


class NoSuchPage(rpcnet.ApplicationError):
    page: int


@rpcnet.service
class Book:
    def __init__(self) -> None:
        self.errors: list[Exception] = []

    @rpcnet.rpc(raises=[NoSuchPage])
    async def fail(self) -> None:
        raise ExceptionGroup("tasks", self.errors)

    @rpcnet.rpc
    async def page(self, number: int) -> None:
        raise rpcnet.NotFound("no such book")

    @rpcnet.rpc
    async def pages(self) -> None:
        async with rpcnet.current_node().open_nursery() as nursery:
            for number in range(8):
                nursery.start_soon(Book.page, number)


async def passing(_: rpcnet.ServerCall, proceed: rpcnet.Proceed) -> object:
    return await proceed()


@pytest.mark.parametrize("middleware", [[], [passing]])
def test_a_group_of_errors_with_one_status_keeps_it(middleware) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        book = Book()
        async with rpcnet.Node(services=[book], middleware=middleware, security=cluster.security) as node:
            await check(book, node.stub(Book))

    async def check(book: Book, stub: Book) -> None:
        async def error_for(*errors: Exception) -> rpcnet.StatusError:
            book.errors = list(errors)
            with pytest.raises(rpcnet.StatusError) as caught:
                await stub.fail()
            return caught.value

        with pytest.raises(rpcnet.NotFound, match="no such book"):
            await stub.pages()
        nested = await error_for(ExceptionGroup("", [rpcnet.NotFound("a"), rpcnet.NotFound("b")]), rpcnet.NotFound("c"))
        assert (type(nested), nested.message) == (rpcnet.NotFound, "a")
        assert (await error_for(NoSuchPage(page=1), NoSuchPage(page=2))).page == 1
        unavailable = await error_for(rpcnet.Unavailable("a", never_ran=True), rpcnet.NoWorkers("b"))
        assert (type(unavailable), unavailable.never_ran) == (rpcnet.Unavailable, False)
        assert type(await error_for(rpcnet.NotFound("a"), rpcnet.InvalidArgument("b"))) is rpcnet.Internal
        mixed = await error_for(rpcnet.NotFound("a"), KeyError("b"))
        assert (type(mixed), mixed.message) == (rpcnet.Internal, "Book.fail failed with ExceptionGroup")

    run(scenario)
