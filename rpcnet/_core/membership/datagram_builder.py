"""Builds the datagrams of the membership protocol, and divides their room between everything that waits to be sent.

A datagram has a *head*, which is its own purpose, such as a ping or an answer. The rest of its room is filled with:

* *news*: updates of member records, which spread by gossip (``gossip.py``);
* *refreshes* and *loads*: short reports that a node is still alive, and how busy it is;
* *user data*: the application's events and queries, as byte strings.

The rules of this file:

* The head comes first, then news, then refreshes and loads. Refreshes and loads are only added to pings and their
  answers. A datagram never has more than ``MAX_PAYLOAD_BYTES``.
* Waiting user data is entitled to a quarter of every datagram, so that news cannot starve it. If the next string is
  larger than a quarter, the unused quarters accumulate as a *claim*, until the string fits into one of the next
  datagrams. While no news waits, user data may use all the room.
* If more user data waits than fits into its share, a gossip round sends it in separate datagrams, a bounded number per
  receiver. So events spread as fast as they are published, and do not delay news.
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

_USER_SHARE = 4  # User data is entitled to one part in four.
_MOST_USER_DATAGRAMS = 12  # per receiver and round: each node sends at most 42 KB per round with a fanout of 3
_COUNTS = 3  # One byte each for the number of updates, of refreshes and of strings.
_LENGTH_BYTES = 2  # The length that precedes each string.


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
        """Like :meth:`take`, for several datagrams to one receiver; no string is in two of them."""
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
        """The bytes to which user data is entitled: the quarters of recent datagrams that it has left unused."""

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
        """Build a datagram, and return the effect that sends it.

        Args:
            address: the receiver.
            head: the request or answer.
            now: Trio time.
            about: the receiver's id; news about the receiver goes first, so that it can refute a suspicion.
            first: updates that must be included.
            private: strings of user data for this receiver only, which must be included.
        """
        # First comes what must be included.
        start = encode_head(head)
        room = MAX_PAYLOAD_BYTES - len(start) - _COUNTS
        updates: list[bytes] = []
        included: list[str] = []  # The ids of the nodes in `first`, whose news must not be added a second time.
        for update in first:
            updates.append(encode_age(update.age) + encode_update(update.record, update.accusations))
            included.append(update.record.id)
            room -= len(updates[-1])
        for text in private:
            room -= len(text) + _LENGTH_BYTES

        # Then user data takes its share, news takes the rest, and refreshes and loads fill what is still free.
        user, used = self._take_user(room, now)
        room -= used
        if self._queue:
            news = self._queue.take(room, self._roster.n_present, about, now=now, without=included)
            room -= sum(map(len, news))
            updates += news
        is_ping_or_ack = isinstance(head, (ShortPing, ShortAck, Ping, Ack))
        if not is_ping_or_ack:
            return SendDatagram(address, encode_datagram(start, updates, (), [*private, *user]))
        refreshes = self._refreshes.take(room, now)
        # The loads travel as one further string among the user data, so they need room for its length.
        loads = self._loads.take(room - len(refreshes) * REFRESH_BYTES - _LENGTH_BYTES, now)
        return SendDatagram(address, encode_datagram(start, updates, refreshes, [*private, *user, *loads]))

    def gossip(self, address: str, about: str, now: float) -> list[SendDatagram]:
        """Build one gossip round's datagrams for one node: news, and user data in as many datagrams as needed."""
        user = self._user
        start = encode_head(None)
        room = MAX_PAYLOAD_BYTES - len(start) - _COUNTS
        # One datagram is enough if the user data fits into its share, which is all the room while no news waits.
        if user is None or user.waiting_bytes <= (room // _USER_SHARE if len(self._queue) else room):
            return [self.send(address, None, now, about=about)]
        # Otherwise the news gets a datagram to itself, and the user data gets further ones.
        news = self._queue.take(room, self._roster.n_present, about, now=now)
        # The number of datagrams that the user data needs, rounded up.
        n_datagrams = min(-(-user.waiting_bytes // room), _MOST_USER_DATAGRAMS)
        strings = user.take_many((room,) * n_datagrams, self._roster.n_present, now)
        payloads = [encode_datagram(start, news, (), ())] if news else []
        payloads += [encode_datagram(start, (), (), texts) for texts in strings if texts]
        return [SendDatagram(address, payload) for payload in payloads]

    def private(self, address: str, texts: Sequence[bytes]) -> list[SendDatagram]:
        """Pack strings of user data for one node into as few datagrams as possible, without anything else."""
        start = encode_head(None)
        sent = list[SendDatagram]()
        together: list[bytes] = []  # The strings of the datagram that is being filled.
        room = budget = MAX_PAYLOAD_BYTES - len(start) - _COUNTS
        for text in texts:
            if len(text) + _LENGTH_BYTES > room:
                sent.append(SendDatagram(address, encode_datagram(start, (), (), together)))
                together = []
                room = budget
            together.append(text)
            room -= len(text) + _LENGTH_BYTES
        if together:
            sent.append(SendDatagram(address, encode_datagram(start, (), (), together)))
        return sent

    def _take_user(self, room: int, now: float) -> tuple[list[bytes], int]:
        """Return the user data for a datagram with ``room`` free bytes, and the number of bytes that it takes.

        For example, news is waiting, each datagram has 1,000 bytes of room, and the next string has 600. The claim
        grows to 250 and 500 in two datagrams that only carry news. In the third it is 750, and the string is sent.
        """
        if self._user is None or not len(self._user):
            self._claim = 0  # Shares are only saved up while user data waits.
            return [], 0
        self._claim = min(self._claim + room // _USER_SHARE, MAX_PAYLOAD_BYTES)
        budget = min(self._claim, room) if len(self._queue) else room
        if self._user.next_bytes > budget:
            return [], 0
        strings = self._user.take(budget, self._roster.n_present, now)
        used = sum(len(text) + _LENGTH_BYTES for text in strings)
        self._claim = max(self._claim - used, 0)
        return strings, used
