"""Models as real applications write them, and the servers of ``calls/real_models.py``, given a role and their names."""

# ruff: noqa: D101 - the names of the cases say what is special about each model

import asyncio
import contextlib
import dataclasses
import datetime as dt
import enum
import json
import pkgutil
import socket
import struct
import sys
import uuid
from collections.abc import Callable
from decimal import Decimal
from typing import Annotated, Any, Literal, Self

import uvloop
from harness.program import announce
from harness.published_classes import DOCUMENTS
from pydantic import (
    BaseModel,
    ConfigDict,
    EmailStr,
    Field,
    HttpUrl,
    TypeAdapter,
    computed_field,
    field_validator,
    model_validator,
)
from pydantic.alias_generators import to_camel

import rpcnet.ext.asyncio

SIZES = (20, 1000)
HEAD = struct.Struct("!HHI")
"""On the bare stream: the number of the case, the size of the wanted result or 0, and the length of the JSON."""


class Row(BaseModel):
    id: int
    name: str
    price: float
    in_stock: bool
    category: str


class Status(enum.StrEnum):
    DRAFT = "draft"
    SENT = "sent"
    PAID = "paid"


class Address(BaseModel):
    street: str
    city: str
    postcode: str = Field(max_length=10)


class Invoice(BaseModel):
    id: uuid.UUID
    number: str = Field(min_length=1, max_length=20)
    issued_at: dt.datetime
    due_at: dt.datetime
    total: Decimal = Field(ge=0)
    currency: str
    status: Status
    quantity: int = Field(gt=0)
    address: Address


class AfterInvoice(Invoice):
    @field_validator("currency")
    @classmethod
    def is_known(cls, value: str) -> str:
        if value.upper() not in {"EUR", "USD"}:
            raise ValueError("unknown currency")
        return value.upper()


class BeforeInvoice(Invoice):
    @field_validator("number", mode="before")
    @classmethod
    def as_text(cls, value: Any) -> Any:
        return str(value) if isinstance(value, int) else value


class CheckedInvoice(Invoice):
    @model_validator(mode="after")
    def is_due_later(self) -> Self:
        if self.due_at < self.issued_at:
            raise ValueError("due before it was issued")
        return self


class Profile(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, populate_by_name=True, from_attributes=True)

    user_id: int
    first_name: str
    last_name: str
    is_active: bool
    created_at: dt.datetime


class Line(BaseModel):
    sku: str
    unit_price: float
    quantity: int

    @computed_field
    @property
    def total(self) -> float:
        return self.unit_price * self.quantity


class Contact(BaseModel):
    id: int
    name: str
    email: EmailStr
    website: HttpUrl


class Card(BaseModel):
    kind: Literal["card"]
    amount: int
    last_digits: str


class Transfer(BaseModel):
    kind: Literal["transfer"]
    amount: int
    iban: str


class Payment(BaseModel):
    id: int
    method: Annotated[Card | Transfer, Field(discriminator="kind")]


class Event(BaseModel):
    id: int
    name: str
    properties: dict[str, Any]


class Update(BaseModel):
    id: int
    name: str | None = None
    description: str | None = None
    price: float | None = None
    stock: int | None = None
    is_active: bool | None = None
    published_at: dt.datetime | None = None
    tags: list[str] = Field(default_factory=list)


@dataclasses.dataclass
class Reading:
    sensor: str
    value: float
    unit: str
    taken_at: dt.datetime

    def __post_init__(self) -> None:
        if self.value < -273.15:
            raise ValueError("below absolute zero")


def moment(n: int, day: int = 1) -> str:
    return f"2026-03-{day:02}T10:{n // 60 % 60:02}:{n % 60:02}Z"


def invoice(n: int) -> dict[str, Any]:
    return {
        "id": str(uuid.uuid5(uuid.NAMESPACE_OID, str(n))),
        "number": f"INV-{n:06}",
        "issued_at": moment(n),
        "due_at": moment(n, 15),
        "total": f"{100 + n}.50",
        "currency": "EUR",
        "status": list(Status)[n % 3].value,
        "quantity": 1 + n % 9,
        "address": {"street": f"{n} High Street", "city": "Leeds", "postcode": f"LS{n % 30} 4AB"},
    }


def row(n: int) -> dict[str, Any]:
    return {"id": n, "name": f"Product {n}", "price": n + 0.25, "in_stock": n % 2 == 0, "category": "hardware"}


def profile(n: int) -> dict[str, Any]:
    return {"userId": n, "firstName": f"Ann {n}", "lastName": "Miller", "isActive": True, "createdAt": moment(n)}


def contact(n: int) -> dict[str, Any]:
    return {"id": n, "name": f"Ann {n}", "email": f"ann{n}@example.com", "website": f"https://example.com/people/{n}"}


def payment(n: int) -> dict[str, Any]:
    details = {"kind": "card", "last_digits": "4242"} if n % 2 else {"kind": "transfer", "iban": f"DE89{n:018}"}
    return {"id": n, "method": {"amount": 100 + n, **details}}


def event(n: int) -> dict[str, Any]:
    properties = {
        "path": f"/items/{n}",
        "seconds": n / 8,
        "tags": ["new", "sale"],
        "device": {"os": "ios", "major": 19},
    }
    return {"id": n, "name": "page_view", "properties": properties}


OWN_MODELS: dict[str, tuple[Any, Callable[[int], Any]]] = {
    "rows": (Row, row),
    "invoices": (Invoice, invoice),
    "after_validator": (AfterInvoice, invoice),
    "before_validator": (BeforeInvoice, invoice),
    "model_validator": (CheckedInvoice, invoice),
    "aliases": (Profile, profile),
    "computed_field": (Line, lambda n: {"sku": f"sku-{n}", "unit_price": n + 0.25, "quantity": 1 + n % 9}),
    "email_and_url": (Contact, contact),
    "tagged_union": (Payment, payment),
    "dict_of_any": (Event, event),
    "unset_fields": (Update, lambda n: {"id": n, "name": f"Product {n}", "price": n + 0.25}),
    "post_init": (Reading, lambda n: {"sensor": f"s-{n}", "value": n / 8, "unit": "C", "taken_at": moment(n)}),
}

"""For each name, a class and a function that returns the JSON data of its object with a number."""
PUBLIC_MODELS = {
    "openai": "openai.types.responses:Response",
    "anthropic": "anthropic.types:Message",
    "mcp": "mcp.types:CallToolRequest",
    "langchain-core": "langchain_core.messages:AIMessage",
    "geojson-pydantic": "geojson_pydantic:FeatureCollection",
}
"""The classes of published packages, whose documents are in ``harness/published_classes.py``."""


class Case:
    """One model, with its objects in each size."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.service_name = "".join(filter(str.isalpha, name.title()))
        if name in OWN_MODELS:
            self.model, data_of = OWN_MODELS[name]
            self.data = {size: [data_of(number) for number in range(size)] for size in SIZES}
        else:
            self.model = pkgutil.resolve_name(PUBLIC_MODELS[name])
            self.data = {size: [DOCUMENTS[name][PUBLIC_MODELS[name]]] * size for size in SIZES}
        self.adapter = TypeAdapter(list[self.model])
        self.objects = {size: self.adapter.validate_json(json.dumps(data)) for size, data in self.data.items()}
        # rpcnet keeps unset fields unset, so the baseline does too. It only pays for the option where that matters.
        few = self.objects[SIZES[0]]
        self._has_unset = self.adapter.dump_json(few) != self.adapter.dump_json(few, exclude_unset=True)

    def dump(self, objects: list[Any]) -> bytes:
        return self.adapter.dump_json(objects, by_alias=True, exclude_unset=self._has_unset)

    def service(self) -> type:
        model = self.model
        objects = self.objects

        @rpcnet.service(name=self.service_name, asyncio=True)
        class Service:
            @rpcnet.rpc
            async def argument(self, items: list[model]) -> int:
                return len(items)

            @rpcnet.rpc
            async def result(self, size: int) -> list[model]:
                return objects[size]

        return Service

    def add_routes(self, app: Any) -> None:
        from fastapi import Body  # noqa: PLC0415 - the other servers do without

        model = self.model

        @app.post(f"/{self.service_name}/argument")
        async def argument(items: Annotated[list[model], Body(embed=True)]) -> int:
            return len(items)

        @app.post(f"/{self.service_name}/result")
        async def result(size: Annotated[int, Body(embed=True)]) -> list[model]:
            return self.objects[size]


async def serve_node(cases: list[Case]) -> None:
    async with rpcnet.ext.asyncio.Node("node", services=[case.service()() for case in cases]) as node:
        announce(node.address)
        await asyncio.Event().wait()


async def serve_stream(cases: list[Case]) -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(asyncio.IncompleteReadError), contextlib.closing(writer):
            while True:
                number, size, length = HEAD.unpack(await reader.readexactly(HEAD.size))
                case = cases[number]
                if size:
                    body = case.dump(case.objects[size])
                else:
                    body = b"%d" % len(case.adapter.validate_json(await reader.readexactly(length)))
                writer.write(HEAD.pack(number, size, len(body)) + body)

    server = await asyncio.start_server(answer, "127.0.0.1", 0, limit=1 << 22)
    announce(f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
    await server.serve_forever()


async def serve_fastapi(cases: list[Case]) -> None:
    import fastapi  # noqa: PLC0415 - the other servers do without
    import uvicorn  # noqa: PLC0415

    app = fastapi.FastAPI()
    for case in cases:
        case.add_routes(app)
    listener = socket.create_server(("127.0.0.1", 0))
    announce(f"127.0.0.1:{listener.getsockname()[1]}")
    config = uvicorn.Config(app, http="httptools", log_level="warning", timeout_keep_alive=3600)
    await uvicorn.Server(config).serve([listener])


if __name__ == "__main__":
    role, *names = sys.argv[1:]
    serve = {"node": serve_node, "stream": serve_stream, "fastapi": serve_fastapi}[role]
    uvloop.run(serve([Case(name) for name in names]))
