"""Builds datagrams, and divides their room between news, refreshes, loads and user data.

The rules of this file:

* The datagram's own purpose comes first, then news, then refreshes and loads (on probes and answers only), never more
  than ``MAX_PAYLOAD_BYTES`` in total.
* Waiting user data is entitled to a quarter of every datagram. A larger string accumulates these shares, so it goes
  with one of the next datagrams. Without news, it may use all the room.
* If more user data waits than that, a gossip round sends it in separate datagrams, a bounded number per receiver. So
  events spread as fast as they are published, and do not delay news.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from .effects import SendDatagram
from .gossip import GossipQueue, RefreshQueue
from .load_gossip import LoadGossip
from .message_codec import MAX_PAYLOAD_BYTES, REFRESH_BYTES, encode_age, encode_datagram, encode_head, encode_update
from .messages import Ack, Head, Ping, ShortAck, ShortPing, Update
from .roster import Roster

_USER_SHARE = 4
_MOST_USER_DATAGRAMS = 12  # per receiver and round: each node sends at most 42 KB per round with a fanout of 3
_COUNTS = 3
_LENGTH_BYTES = 2


class UserData(Protocol):
    """Strings of user data that wait to be sent."""

    def __len__(self) -> int:
        """Return how many strings wait."""
        ...

    @property
    def next_bytes(self) -> int:
        """The size of the next string; 0 if there is none."""
        ...

    @property
    def waiting_bytes(self) -> int:
        """The total size of all strings."""
        ...

    def take(self, budget_bytes: int, n_members: int, now: float) -> list[bytes]:
        """Return strings of at most ``budget_bytes`` in total, with two extra bytes each, and count them as sent."""
        ...

    def take_many(self, budgets: Sequence[int], n_members: int, now: float) -> list[list[bytes]]:
        """Do the same for several datagrams to one receiver, without repeating a string."""
        ...


class DatagramBuilder:
    """Builds the datagrams of one node."""

    def __init__(
        self, roster: Roster, queue: GossipQueue, refreshes: RefreshQueue, loads: LoadGossip, user: UserData | None
    ) -> None:
        self._roster = roster
        self._queue = queue
        self._refreshes = refreshes
        self._loads = loads
        self._user = user
        self._claim = 0

    @property
    def has_news(self) -> bool:
        """Whether updates or user data wait for a gossip round."""
        return bool(len(self._queue) or (self._user is not None and len(self._user)))

    def send(
        self,
        address: str,
        head: Head | None,
        now: float,
        *,
        about: str | None = None,
        first: Sequence[Update] = (),
        private: Sequence[bytes] = (),
    ) -> SendDatagram:
        """Build a datagram.

        Args:
            address: the receiver.
            head: the request or answer.
            now: Trio time.
            about: the receiver's id; news about it goes first, so that it can refute.
            first: updates that must be included.
            private: strings of user data for this receiver only, which must be included.
        """
        start = encode_head(head)
        room = MAX_PAYLOAD_BYTES - len(start) - _COUNTS
        updates: list[bytes] = []
        included: list[str] = []
        for update in first:
            updates.append(encode_age(update.age) + encode_update(update.record, update.accusations))
            included.append(update.record.id)
            room -= len(updates[-1])
        for text in private:
            room -= len(text) + _LENGTH_BYTES
        user, used = self._take_user(room, now)
        room -= used
        if self._queue:
            news = self._queue.take(room, self._roster.n_present, about, now=now, without=included)
            room -= sum(map(len, news))
            updates += news
        if not isinstance(head, (ShortPing, ShortAck, Ping, Ack)):
            return SendDatagram(address, encode_datagram(start, updates, (), [*private, *user]))
        refreshes = self._refreshes.take(room, now)
        loads = self._loads.take(room - len(refreshes) * REFRESH_BYTES - _LENGTH_BYTES, now)
        return SendDatagram(address, encode_datagram(start, updates, refreshes, [*private, *user, *loads]))

    def gossip(self, address: str, about: str, now: float) -> list[SendDatagram]:
        """Build one gossip round's datagrams for one node: news, and user data in as many datagrams as needed."""
        user = self._user
        start = encode_head(None)
        room = MAX_PAYLOAD_BYTES - len(start) - _COUNTS
        if user is None or user.waiting_bytes <= (room // _USER_SHARE if len(self._queue) else room):
            return [self.send(address, None, now, about=about)]
        news = self._queue.take(room, self._roster.n_present, about, now=now)
        n_datagrams = min(-(-user.waiting_bytes // room), _MOST_USER_DATAGRAMS)
        strings = user.take_many((room,) * n_datagrams, self._roster.n_present, now)
        payloads = [encode_datagram(start, news, (), ())] if news else []
        payloads += [encode_datagram(start, (), (), texts) for texts in strings if texts]
        return [SendDatagram(address, payload) for payload in payloads]

    def private(self, address: str, texts: Sequence[bytes]) -> list[SendDatagram]:
        """Pack strings of user data for one node into as few datagrams as possible, without anything else."""
        start = encode_head(None)
        sent = list[SendDatagram]()
        together: list[bytes] = []
        room = budget = MAX_PAYLOAD_BYTES - len(start) - _COUNTS
        for text in texts:
            if len(text) + _LENGTH_BYTES > room:
                sent.append(SendDatagram(address, encode_datagram(start, (), (), together)))
                together = []
                room = budget
            together.append(text)
            room -= len(text) + _LENGTH_BYTES
        return [*sent, SendDatagram(address, encode_datagram(start, (), (), together))] if together else sent

    def _take_user(self, room: int, now: float) -> tuple[list[bytes], int]:
        if self._user is None or not len(self._user):
            self._claim = 0
            return [], 0
        self._claim = min(self._claim + room // _USER_SHARE, MAX_PAYLOAD_BYTES)
        budget = min(self._claim, room) if len(self._queue) else room
        if self._user.next_bytes > budget:
            return [], 0
        strings = self._user.take(budget, self._roster.n_present, now)
        used = sum(len(text) + 2 for text in strings)
        self._claim = max(self._claim - used, 0)
        return strings, used
