"""``check_service`` with classes from ``register_type``."""

from __future__ import annotations

import pytest

import rpcnet
from rpcnet.testing import check_service

pytestmark = pytest.mark.medium


class Even:
    def __init__(self, number):
        if number % 2:
            raise ValueError("odd")
        self.number = number


class Drifting:
    def __init__(self, number):
        self.number = number + 1


for kind in (Even, Drifting):
    rpcnet.register_type(kind, sent_as=int, encode=lambda value: value.number, decode=kind)


@rpcnet.service
class Faithful:
    @rpcnet.rpc
    async def take(self, value: Even | None) -> None: ...


@rpcnet.service
class Lossy:
    @rpcnet.rpc
    async def take(self, value: Drifting) -> None: ...


def test_objects_are_generated_and_compared_by_what_is_sent():
    check_service(Faithful, generated=5)
    with pytest.raises(AssertionError, match="arrived as"):
        check_service(Lossy, generated=5)
