"""The workloads of ``clients.py``, for all libraries. Each call of one handles many items, or a whole file."""

from __future__ import annotations

from collections.abc import AsyncIterable, AsyncIterator
from typing import Any

from harness.ordinary_calls import Workload

ITEMS = 5000
"""The items of one ``scatter``."""
REQUESTS = 1000
"""The requests of one stream."""
FILE_BYTES = 200_000_000
SOURCE = "source"
"""The name of the file that is sent. The server saves its copies beside it."""

LINES = [(f"sku-{number}", number, number * 1.25) for number in range(REQUESTS)]
PAYLOADS = [number.to_bytes(64, "big") for number in range(ITEMS)]


def answered_with(expected: object) -> Workload:
    """Return a workload whose calls get no arguments."""
    return Workload(lambda _, __: (), lambda answer, _: answer == expected)


async def items_of(item_class: Any) -> AsyncIterator[Any]:
    """Yield the requests of a stream."""
    for sku, quantity, price in LINES:
        yield item_class(sku=sku, quantity=quantity, price=price)


async def are_right(items: AsyncIterable[Any]) -> bool:
    """Read every field of the requests, and return whether they are those that were sent."""
    return [(item.sku, item.quantity, item.price) async for item in items] == LINES
