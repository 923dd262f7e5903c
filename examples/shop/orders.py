"""An asyncio service with one SQLAlchemy session for each call."""

import logging
import os
from collections.abc import AsyncIterator
from contextvars import ContextVar
from typing import Self

from sqlalchemy import CheckConstraint, delete, func, select
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from sqlalchemy.schema import CreateTable

import rpcnet

from .contracts import Line, Orders
from .glue import user

log = logging.getLogger("shop.orders")
session: ContextVar[AsyncSession] = ContextVar("session")


class Base(DeclarativeBase):
    """The tables of the shop."""


class Order(Base):
    """One line that a user has bought."""

    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    owner: Mapped[str]
    item: Mapped[str]
    count: Mapped[int] = mapped_column(CheckConstraint("count > 0"))
    cents: Mapped[int]


@rpcnet.service(name="Orders", asyncio=True)
class SqlOrders(Orders):
    """Keeps the orders in the database at ``SHOP_DATABASE_URL``."""

    async def __aenter__(self) -> Self:
        self.engine = create_async_engine(os.environ["SHOP_DATABASE_URL"])
        async with self.engine.begin() as connection:
            for table in Base.metadata.sorted_tables:  # with create_all(), the worker processes would race
                await connection.execute(CreateTable(table, if_not_exists=True))
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.engine.dispose()

    @rpcnet.around_calls
    async def transaction(self) -> AsyncIterator[None]:
        """Commit before the response is sent, or roll back if the handler fails."""
        async with AsyncSession(self.engine) as opened, opened.begin():
            session.set(opened)
            yield

    async def create(self, line: Line, cents: int) -> int:
        """Insert a row."""
        order = Order(owner=user.get(), item=line.item, count=line.count, cents=cents)
        session.get().add(order)
        await session.get().flush()
        log.info("order of %s", line.item)
        return order.id

    async def refund(self, order: int) -> int:
        """Delete a row. Another user's order looks like a missing one."""
        mine = delete(Order).where(Order.id == order, Order.owner == user.get())
        cents: int | None = await session.get().scalar(mine.returning(Order.cents))
        if cents is None:
            raise rpcnet.NotFound(f"there is no order {order}")
        return cents

    async def sold(self, items: list[str]) -> dict[str, int]:
        """Sum the rows of each item."""
        query = select(Order.item, func.sum(Order.count)).where(Order.item.in_(items)).group_by(Order.item)
        return {row[0]: row[1] for row in await session.get().execute(query)}
