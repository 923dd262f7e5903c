"""The pages of the shop, and the users who open them.

The frontend prints ``ready``. For each line of JSON that it reads, it then runs a load, and prints the result.
A wrong response or a failed call ends it.
"""

import asyncio
import gc
import json
import random
import statistics
import sys
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from peers.boutique.services import POSTAGE, PRODUCTS, RATES, Call, converted, total_nanos, without_loop
from peers.boutique.settings import messages as m

CURRENCY = "EUR"
ADDRESS = m.Address(street="1 Main Street", city="Town", state="ST", country="US", zip_code=12345)
CARD = m.Card(number="4111111111111111", check=123, year=2040, month=1)

# The frontend shares the cores with the servers, so it builds the responses that it expects only once.
_SHELF = m.Shelf(products=list(PRODUCTS.values()))
_CURRENCIES = m.Currencies(codes=list(RATES))
_BANNERS = m.Banners(banners=[m.Banner(link="/home", text="Offers in home")])
_PRICES = {sku: converted(product.price, CURRENCY) for sku, product in PRODUCTS.items()}
_POSTAGE = converted(POSTAGE, CURRENCY)
_NOTHING = m.Nothing()


class User:
    """Opens pages, and knows what each call must return."""

    def __init__(self, name: str, call: Call) -> None:
        self._name = name
        self._call = call
        self._random = random.Random(name)
        self._items: list[Any] = []

    def visit(self) -> list[Callable[[], Awaitable[None]]]:
        """Return the 19 pages of one visit, which begins and ends with an empty cart."""
        return [*[self.home] * 3, *[self.product] * 10, *[self.add_to_cart] * 2, *[self.cart] * 3, self.order]

    async def home(self) -> None:
        await self._show_header()
        await self._ask("Catalog", "All", m.Nothing(), _SHELF)
        for sku in PRODUCTS:
            await self._show_price(sku)
        await self._ask("Ads", "Choose", m.Topics(topics=["home"]), _BANNERS)

    async def product(self) -> None:
        sku = self._random.choice(list(PRODUCTS))
        await self._find(sku)
        await self._show_header()
        await self._show_price(sku)
        await self._recommend([sku])
        await self._ask("Ads", "Choose", m.Topics(topics=PRODUCTS[sku].categories), _BANNERS)

    async def add_to_cart(self) -> None:
        item = m.Item(sku=self._random.choice(list(PRODUCTS)), quantity=2)
        await self._find(item.sku)
        await self._ask("Cart", "Add", m.Addition(user=self._name, item=item), _NOTHING)
        self._items.append(item)

    async def cart(self) -> None:
        await self._show_header()
        await self._recommend([item.sku for item in self._items])
        await self._ask("Shipping", "Estimate", m.Parcel(address=ADDRESS, items=self._items), POSTAGE)
        await self._ask("Currency", "Convert", m.Exchange(amount=POSTAGE, currency=CURRENCY), _POSTAGE)
        for item in self._items:
            await self._find(item.sku)
            await self._show_price(item.sku)

    async def order(self) -> None:
        lines = [m.Line(item=item, price=_PRICES[item.sku]) for item in self._items]
        order = m.Order(
            payment=f"{total_nanos(lines, _POSTAGE)} from {CARD.number}",
            tracking=f"{len(lines)} items to {ADDRESS.zip_code}",
            postage=_POSTAGE,
            address=ADDRESS,
            lines=lines,
        )
        purchase = m.Purchase(user=self._name, currency=CURRENCY, address=ADDRESS, email="a@example.com", card=CARD)
        await self._ask("Checkout", "Buy", purchase, order)
        self._items = []
        await self._recommend([])
        await self._ask("Currency", "Offered", m.Nothing(), _CURRENCIES)

    async def _ask(self, service: str, method: str, request: Any, expected: Any) -> None:
        response = await self._call(service, method, request)
        if response != expected:
            raise AssertionError(f"the response of {service}.{method} is wrong: {response}")

    async def _show_header(self) -> None:
        await self._ask("Currency", "Offered", m.Nothing(), _CURRENCIES)
        await self._ask("Cart", "Read", m.Customer(user=self._name), m.Basket(user=self._name, items=self._items))

    async def _find(self, sku: str) -> None:
        await self._ask("Catalog", "Find", m.Sku(sku=sku), PRODUCTS[sku])

    async def _show_price(self, sku: str) -> None:
        await self._ask("Currency", "Convert", m.Exchange(amount=PRODUCTS[sku].price, currency=CURRENCY), _PRICES[sku])

    async def _recommend(self, seen: list[str]) -> None:
        unseen = [sku for sku in PRODUCTS if sku not in seen]
        await self._ask("Recommendation", "Suggest", m.Skus(skus=seen), m.Skus(skus=unseen[:5]))
        for sku in unseen[:4]:
            await self._find(sku)


class Load:
    """Users who browse concurrently.

    All users make the same number of whole visits. So every load has the same mix of pages, and no user goes on alone.

    Args:
        users: their number.
        seconds: for how long they begin visits.
        rate: the pages per second of all users; None if they never pause.
    """

    def __init__(self, users: int, seconds: float, rate: float | None) -> None:
        self.users = range(users)
        self._interval = 0.0 if rate is None else 1 / rate
        self._began = time.perf_counter()
        self._end = self._began + seconds
        self._visits = 1
        """The number of visits that the fastest user has begun."""
        self._latencies: list[float] = []

    async def browse(self, call: Call, sleep: Callable[[float], Awaitable[None]], number: int) -> None:
        """Be the user with a number."""
        user = User(f"user {number}", call)
        due = self._began + number * self._interval  # The users take turns.
        visits = 0
        while visits < self._visits:
            for open_page in user.visit():
                if (pause := due - time.perf_counter()) > 0:
                    await sleep(pause)
                opened = time.perf_counter()
                await open_page()
                self._latencies.append(time.perf_counter() - opened)
                due += len(self.users) * self._interval
            visits += 1
            has_time_left = max(due, time.perf_counter()) < self._end
            if has_time_left:
                self._visits = max(self._visits, visits + 1)

    def report(self) -> None:
        seconds = time.perf_counter() - self._began
        result = {"pages": len(self._latencies), "seconds": seconds, "latency": statistics.median(self._latencies)}
        print(json.dumps(result), flush=True)


def _announce() -> None:
    gc.freeze()  # A full collection in the frontend would look like latency of the servers.
    print("ready", flush=True)


async def run_in_tasks(call: Call) -> None:
    """Run each load with an asyncio task for each user."""
    _announce()
    while line := await asyncio.to_thread(sys.stdin.readline):
        load = Load(**json.loads(line))
        await asyncio.gather(*(load.browse(call, asyncio.sleep, number) for number in load.users))
        load.report()


def run_in_threads(call: Call) -> None:
    """Run each load with a thread for each user, given a function whose calls block."""

    async def sleep(seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251 - no event loop runs

    _announce()
    for line in sys.stdin:
        load = Load(**json.loads(line))
        with ThreadPoolExecutor(len(load.users)) as threads:
            list(threads.map(without_loop, [load.browse(call, sleep, number) for number in load.users]))
        load.report()
