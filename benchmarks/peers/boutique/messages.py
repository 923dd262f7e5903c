"""The messages of ``boutique.proto`` as dataclasses."""

# ruff: noqa: D101 - the names of the fields say it all

from dataclasses import dataclass


@dataclass(slots=True)
class Nothing:
    pass


@dataclass(slots=True)
class Amount:
    currency: str
    units: int
    nanos: int


@dataclass(slots=True)
class Address:
    street: str
    city: str
    state: str
    country: str
    zip_code: int


@dataclass(slots=True)
class Card:
    number: str
    check: int
    year: int
    month: int


@dataclass(slots=True)
class Sku:
    sku: str


@dataclass(slots=True)
class Skus:
    skus: list[str]


@dataclass(slots=True)
class Customer:
    user: str


@dataclass(slots=True)
class Product:
    sku: str
    name: str
    description: str
    picture: str
    price: Amount
    categories: list[str]


@dataclass(slots=True)
class Shelf:
    products: list[Product]


@dataclass(slots=True)
class Currencies:
    codes: list[str]


@dataclass(slots=True)
class Exchange:
    amount: Amount
    currency: str


@dataclass(slots=True)
class Item:
    sku: str
    quantity: int


@dataclass(slots=True)
class Addition:
    user: str
    item: Item


@dataclass(slots=True)
class Basket:
    user: str
    items: list[Item]


@dataclass(slots=True)
class Parcel:
    address: Address
    items: list[Item]


@dataclass(slots=True)
class Bill:
    amount: Amount
    card: Card


@dataclass(slots=True)
class Receipt:
    reference: str


@dataclass(slots=True)
class Line:
    item: Item
    price: Amount


@dataclass(slots=True)
class Order:
    payment: str
    tracking: str
    postage: Amount
    address: Address
    lines: list[Line]


@dataclass(slots=True)
class Mail:
    email: str
    order: Order


@dataclass(slots=True)
class Topics:
    topics: list[str]


@dataclass(slots=True)
class Banner:
    link: str
    text: str


@dataclass(slots=True)
class Banners:
    banners: list[Banner]


@dataclass(slots=True)
class Purchase:
    user: str
    currency: str
    address: Address
    email: str
    card: Card
