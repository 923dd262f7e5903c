"""The messages of ordinary calls. ``stable.py`` sends them too, so a change here needs a new baseline."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass
class Item:
    """A line of an order."""

    sku: str
    quantity: int
    price: float


@dataclass
class Order:
    """An object with a list of objects and a small dictionary."""

    number: int
    customer: str
    items: list[Item]
    labels: dict[str, str]


@dataclass
class Row:
    """An object with six fields."""

    number: int
    name: str
    email: str
    score: float
    is_active: bool
    visits: int
