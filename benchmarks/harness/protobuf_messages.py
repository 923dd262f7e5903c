"""The ordinary calls with protobuf messages, for gRPC and for rpcnet.

The message classes come from a descriptor, as in generated code, so that no compiler is needed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

from google.protobuf import descriptor_pb2, message_factory

from harness.ordinary_calls import ROWS, Classes, OrderValues, read_order, value_of

_SCHEMA = {
    "Key": ["string key", "int64 version"],
    "Value": ["string value"],
    "Item": ["string sku", "int64 quantity", "double price"],
    "Order": ["int64 number", "string customer", "Item items", "Order.LabelsEntry labels"],
    "Count": ["int64 count"],
    "Row": ["int64 number", "string name", "string email", "double score", "bool is_active", "int64 visits"],
    "Rows": ["Row rows"],
}
"""The fields of each message. A field that holds messages is repeated."""


def _add_fields(message: Any, fields: Sequence[str]) -> None:
    for number, (kind, name) in enumerate(map(str.split, fields), 1):
        if kind.islower():
            message.field.add(name=name, number=number, type=f"TYPE_{kind.upper()}", label="LABEL_OPTIONAL")
        else:
            message.field.add(name=name, number=number, type_name=f".{kind}", label="LABEL_REPEATED")


def _message_classes() -> SimpleNamespace:
    file = descriptor_pb2.FileDescriptorProto(name="store.proto", syntax="proto3")
    for name, fields in _SCHEMA.items():
        message = file.message_type.add(name=name)
        _add_fields(message, fields)
        if name == "Order":
            entry = message.nested_type.add(name="LabelsEntry", options={"map_entry": True})
            _add_fields(entry, ["string key", "string value"])
    return SimpleNamespace(**message_factory.GetMessages([file]))


pb = _message_classes()


class Messages(Classes):
    """Builds repeated fields in place, which is faster than passing lists."""

    def build_order(self, values: OrderValues) -> Any:
        """Return an order."""
        number, customer, lines, labels = values
        order = self.order(number=number, customer=customer, labels=labels)
        add = order.items.add
        for sku, quantity, price in lines:
            add(sku=sku, quantity=quantity, price=price)
        return order

    def build_rows(self, count: int) -> Any:
        """Return a message with so many rows."""
        message = pb.Rows()
        add = message.rows.add
        for number, name, email, score, is_active, visits in ROWS[:count]:
            add(number=number, name=name, email=email, score=score, is_active=is_active, visits=visits)
        return message


MESSAGES = Messages(pb.Item, pb.Order, pb.Row)
METHODS: dict[str, tuple[Any, Any, Callable[[Any, Any], Any]]] = {
    "get": (pb.Key, pb.Value, lambda request, _: pb.Value(value=value_of(request.key, request.version))),
    "order": (pb.Order, pb.Order, lambda request, _: MESSAGES.build_order(read_order(request))),
    "rows": (pb.Count, pb.Rows, lambda request, _: MESSAGES.build_rows(request.count)),
}
"""The request, the response and the handler of each method."""
REQUESTS: dict[str, Callable[..., Any]] = {
    "get": lambda key, version: pb.Key(key=key, version=version),
    "order": lambda order: order,
    "rows": lambda count: pb.Count(count=count),
}
ANSWERS: dict[str, Callable[[Any], Any]] = {
    "get": lambda response: response.value,
    "order": lambda response: response,
    "rows": lambda response: response.rows,
}
