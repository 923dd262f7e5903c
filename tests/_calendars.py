"""A service that takes and returns datetimes in every place that a call has for a value."""

from __future__ import annotations

import datetime as dt
from collections.abc import AsyncIterator
from zoneinfo import ZoneInfo

import rpcnet

BERLIN = ZoneInfo("Europe/Berlin")
MOMENTS = [
    dt.datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=BERLIN),
    dt.datetime.fromisoformat("2030-10-27T02:30:00+01:00"),
    dt.datetime(2030, 3, 30, 12, tzinfo=ZoneInfo("Europe/Paris")),
]


class Taken(rpcnet.ApplicationError):
    until: dt.datetime


@rpcnet.service
class Calendar:
    @rpcnet.rpc
    async def echo(self, moments: list[dt.datetime], attachment: bytes = b"") -> list[dt.datetime]:
        return moments

    @rpcnet.rpc
    async def echo_each(self, moments: AsyncIterator[dt.datetime]) -> AsyncIterator[dt.datetime]:
        async for moment in moments:
            yield moment

    @rpcnet.rpc(raises=[Taken])
    async def book(self, start: dt.datetime) -> None:
        raise Taken(start)


async def check_that_zones_arrive(calendar) -> None:
    for size in (0, 2 << 20):
        assert repr(await calendar.echo(MOMENTS, bytes(size))) == repr(MOMENTS)
    async with calendar.echo_each(MOMENTS) as moments:
        assert repr([moment async for moment in moments]) == repr(MOMENTS)
    try:
        refusal = await calendar.book(MOMENTS[0])
    except Taken as error:  # not pytest.raises: workers import this file too
        refusal = error
    assert repr(refusal.until) == repr(MOMENTS[0])
