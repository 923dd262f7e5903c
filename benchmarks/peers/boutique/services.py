"""The nine services, for both libraries and both kinds of handlers.

Each method gets its request, and a function that calls other services within the request's deadline. Every response
follows from the requests, so the frontend can verify it.
"""

# ruff: noqa: N802 - the methods have the names of boutique.proto

from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any

from peers.boutique.settings import messages as m

Call = Callable[[str, str, Any], Awaitable[Any]]
"""Takes the name of a service, the name of a method and a request, and returns the response."""
NANOS_PER_UNIT = 10**9
RATES = {"EUR": 1.0, "USD": 1.13} | {f"X{number:02}": 1.5 + number for number in range(31)}
_GOODS = ("kettle", "lamp", "stool", "blanket", "vase", "basket", "clock", "tray", "bowl")


def without_loop(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine whose calls block instead of suspending it, and return its result."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise RuntimeError("the coroutine needs an event loop")


def nanos_of(amount: Any) -> int:
    return amount.units * NANOS_PER_UNIT + amount.nanos


def amount_of(currency: str, nanos: float) -> Any:
    units, rest = divmod(int(nanos), NANOS_PER_UNIT)
    return m.Amount(currency=currency, units=units, nanos=rest)


def converted(amount: Any, currency: str) -> Any:
    return amount_of(currency, nanos_of(amount) * RATES[currency] / RATES[amount.currency])


def total_nanos(lines: Iterable[Any], postage: Any) -> int:
    return nanos_of(postage) + sum(nanos_of(line.price) * line.item.quantity for line in lines)


def _product(number: int, name: str) -> Any:
    return m.Product(
        sku=f"SKU{number:07}",
        name=name,
        description=f"A sturdy {name} that suits every room of the house, and lasts for years.",
        picture=f"/pictures/products/{name}.jpg",
        price=m.Amount(currency="USD", units=5 + 11 * number, nanos=990_000_000),
        categories=["home"],
    )


PRODUCTS = {product.sku: product for product in map(_product, range(len(_GOODS)), _GOODS)}
POSTAGE = amount_of("USD", 8_990_000_000)


class Catalog:
    """Knows the products."""

    async def All(self, request: m.Nothing, call: Call) -> m.Shelf:
        return m.Shelf(products=list(PRODUCTS.values()))

    async def Find(self, request: m.Sku, call: Call) -> m.Product:
        return PRODUCTS[request.sku]


class Currency:
    """Converts prices."""

    async def Offered(self, request: m.Nothing, call: Call) -> m.Currencies:
        return m.Currencies(codes=list(RATES))

    async def Convert(self, request: m.Exchange, call: Call) -> m.Amount:
        return converted(request.amount, request.currency)


class Cart:
    """Keeps the items of each user in memory."""

    def __init__(self) -> None:
        self._items: dict[str, list[Any]] = {}

    async def Add(self, request: m.Addition, call: Call) -> m.Nothing:
        self._items.setdefault(request.user, []).append(request.item)
        return m.Nothing()

    async def Read(self, request: m.Customer, call: Call) -> m.Basket:
        return m.Basket(user=request.user, items=self._items.get(request.user, []))

    async def Clear(self, request: m.Customer, call: Call) -> m.Nothing:
        del self._items[request.user]
        return m.Nothing()


class Shipping:
    """Sends parcels at a flat rate."""

    async def Estimate(self, request: m.Parcel, call: Call) -> m.Amount:
        return POSTAGE

    async def Ship(self, request: m.Parcel, call: Call) -> m.Receipt:
        return m.Receipt(reference=f"{len(request.items)} items to {request.address.zip_code}")


class Payment:
    """Accepts every card."""

    async def Charge(self, request: m.Bill, call: Call) -> m.Receipt:
        return m.Receipt(reference=f"{nanos_of(request.amount)} from {request.card.number}")


class Email:
    """Writes confirmations, and keeps only the latest."""

    async def Send(self, request: m.Mail, call: Call) -> m.Nothing:
        skus = ", ".join(line.item.sku for line in request.order.lines)
        self.latest = f"To {request.email}: we have sent you {skus}."
        return m.Nothing()


class Ads:
    """Has a banner for every topic."""

    async def Choose(self, request: m.Topics, call: Call) -> m.Banners:
        return m.Banners(banners=[m.Banner(link=f"/{topic}", text=f"Offers in {topic}") for topic in request.topics])


class Recommendation:
    """Suggests five products that a user has not just seen."""

    async def Suggest(self, request: m.Skus, call: Call) -> m.Skus:
        shelf = await call("Catalog", "All", m.Nothing())
        unseen = [product.sku for product in shelf.products if product.sku not in request.skus]
        return m.Skus(skus=unseen[:5])


class Checkout:
    """Turns a cart into an order, with calls to six services."""

    async def Buy(self, request: m.Purchase, call: Call) -> m.Order:
        customer = m.Customer(user=request.user)
        basket = await call("Cart", "Read", customer)
        lines = []
        for item in basket.items:
            product = await call("Catalog", "Find", m.Sku(sku=item.sku))
            price = await call("Currency", "Convert", m.Exchange(amount=product.price, currency=request.currency))
            lines.append(m.Line(item=item, price=price))
        parcel = m.Parcel(address=request.address, items=basket.items)
        estimate = await call("Shipping", "Estimate", parcel)
        postage = await call("Currency", "Convert", m.Exchange(amount=estimate, currency=request.currency))
        total = amount_of(request.currency, total_nanos(lines, postage))
        paid = await call("Payment", "Charge", m.Bill(amount=total, card=request.card))
        shipped = await call("Shipping", "Ship", parcel)
        await call("Cart", "Clear", customer)
        order = m.Order(
            payment=paid.reference, tracking=shipped.reference, postage=postage, address=request.address, lines=lines
        )
        await call("Email", "Send", m.Mail(email=request.email, order=order))
        return order


SERVICES = {
    service.__name__: service
    for service in (Catalog, Currency, Cart, Shipping, Payment, Email, Ads, Recommendation, Checkout)
}
WRITES = {"Add", "Clear", "Ship", "Charge", "Send", "Buy"}
"""The methods that are not idempotent."""


def methods_of(service: str) -> dict[str, Any]:
    """Return the methods of a new object of a service, by name."""
    logic = SERVICES[service]()
    return {name: getattr(logic, name) for name in vars(SERVICES[service]) if name[0].isupper()}
