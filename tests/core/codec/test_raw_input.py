"""A caller without the classes, such as the gateway, sends raw input, on which the code of a class runs once."""

import dataclasses

from rpcnet._core.codec.conversion import Conversions


class InputConversions(Conversions):
    takes_input = True


@dataclasses.dataclass
class Price:
    cents: int
    id: int = dataclasses.field(default=0, init=False)

    def __post_init__(self):
        self.cents *= 100


def test_a_class_converts_its_input_and_keeps_its_own_fields():
    price = InputConversions(64).of(Price).unpack({"cents": 2, "id": 7}, None)
    assert (price.cents, price.id) == (200, 0)
