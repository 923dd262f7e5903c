"""Threads that use their first contracts at the same moment never see each other's half-built conversions."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import rpcnet
from rpcnet._core.codec.conversion import Conversions
from rpcnet._core.schemas import schema
from rpcnet.services import definition_of


@rpcnet.service
class Shop:
    @rpcnet.rpc
    async def buy(self, sizes: tuple[int, ...] = (1, 2)) -> None: ...


def read():
    return schema.read_description(schema.describe_method(definition_of(Shop).methods["buy"]))


def test_a_thread_reads_a_description_while_another_one_prepares_that(monkeypatch):
    expected, make, meanwhile = read(), Conversions._make, []

    def make_after_another_thread(self, described):
        if described.type is schema.MethodSchema and not meanwhile:
            meanwhile.append(None)
            with ThreadPoolExecutor(1) as pool:
                meanwhile.append(pool.submit(read).result())
        return make(self, described)

    schema._description_conversion.cache_clear()
    monkeypatch.setattr(Conversions, "_make", make_after_another_thread)
    assert read() == meanwhile[1] == expected
