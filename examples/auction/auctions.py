"""The service: each room is a stored value, with an alarm for its end and watchers for its bidders."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import rpcnet


@dataclass
class Room:
    """One auction."""

    ends_at: datetime
    highest: int = 0
    bidder: str | None = None
    winner: str | None = None


class Refused(rpcnet.ApplicationError):
    """The bid is too low, or too late."""

    highest: int


@rpcnet.service
class Auctions:
    """An auction begins with its first bid. It lasts at least ``seconds``, and half of that after the last bid."""

    def __init__(self, seconds: float = 60) -> None:
        self._duration = timedelta(seconds=seconds)

    @rpcnet.stored("rooms")
    def room(self, name: str) -> Room:
        """Return a room before its first bid."""
        return Room(ends_at=datetime.now(UTC) + self._duration)

    @rpcnet.rpc(key="name", raises=[Refused])
    async def bid(self, name: str, user: str, amount: int) -> None:
        """Offer an amount. When this returns, the bid is in the store."""
        async with self.room(name) as room:
            now = datetime.now(UTC)
            if now >= room.ends_at or amount <= room.highest:
                raise Refused(highest=room.highest)
            room.highest = amount
            room.bidder = user
            room.ends_at = max(room.ends_at, now + self._duration / 2)

    @rpcnet.alarm(room, at=lambda room: room.ends_at)
    async def close(self, name: str, room: Room) -> None:
        """Name the winner."""
        room.winner = room.bidder

    @rpcnet.rpc(key="name", end_if_moved=True)
    async def follow(self, name: str) -> AsyncIterator[Room]:
        """Send the room now and after each change."""
        async for room in self.room(name).watch():
            yield room
