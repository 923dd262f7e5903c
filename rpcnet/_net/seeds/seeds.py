"""Asks all seeds of one node for addresses, concurrently, so that a failing seed does not affect the others.

A *seed* tells a node where to find its cluster: a plain address, a DNS name, a file or an object of the application
(``seed_sources.py``). The node asks its :class:`SeedBook` when it joins, and periodically afterwards. Each seed has a
*label*, which is its name in errors and in the log. A *source* (:class:`_Source`) is a seed together with its last
result. The attribute ``seed.source`` is something else: the application's object, if the seed wraps such an object.

The rules of this file:

* Each source has a timeout and a limit of addresses. It gets one query at a time.
* If a source fails, its last addresses stay in use. The failure is logged only when it is new.
* The node's own address is left out of the combined addresses. It stays in the result of each source, though, because a
  source that names only this node may mean that this node is the first of its cluster.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Iterator
from itertools import zip_longest
from random import Random

import msgspec
import trio
from trio.lowlevel import enable_ki_protection

from rpcnet._net.addresses import is_literal, parse_address
from rpcnet._net.ports import Environment

from .seed_sources import MAX_ADDRESSES, AddressSeed, EmptyFile, NameSeed, Seed, SeedSource, ServiceSeed, check_seed

__all__ = ["Seed", "SeedBook", "SeedResult", "SeedSource", "check_seed"]

log = logging.getLogger("rpcnet.membership")
_SOURCE_TIMEOUT = 15.0
_MAX_TOTAL = 256
"""The most addresses of all sources together. The same limit applies to the node's own addresses."""
_MAX_TEXT = 500
"""The most characters of an error's description."""
_NOT_QUERIED = "no answer"
_TOO_MANY = f"names more than {MAX_ADDRESSES} addresses; the first {MAX_ADDRESSES} are used"


class SeedResult(msgspec.Struct, frozen=True):
    """The last result of one source.

    A query that has failed or timed out keeps the previous ``addresses``, and only changes the other two fields.
    """

    addresses: tuple[str, ...] = ()
    """The addresses in use, including this node's own."""
    answer: str = _NOT_QUERIED
    """A description for people: the number of addresses, or the error."""
    is_answer: bool = False
    """Whether the last query succeeded."""


class _Source(msgspec.Struct, eq=False):
    """The state of one source."""

    seed: Seed
    last: SeedResult = msgspec.field(default_factory=SeedResult)
    lock: trio.Lock = msgspec.field(default_factory=trio.Lock)


class SeedBook:
    """The seeds of one node, and their last results.

    Args:
        seeds: the results of :func:`check_seed`.
        environment: queries DNS and reads files.
        rng: for the order of equal records.
        own: addresses of this node, to be left out.
        is_ipv6: the address family that this node can reach; None for both.
    """

    def __init__(
        self,
        seeds: Iterable[Seed],
        *,
        environment: Environment,
        rng: Random,
        own: Iterable[str] = (),
        is_ipv6: bool | None = None,
    ) -> None:
        self._sources = _by_label(seeds, {})
        self._environment = environment
        self._rng = rng
        self._own = dict.fromkeys(own)
        self._is_ipv6 = is_ipv6
        self._has_too_many = False  # Whether the last `addresses` exceeded the limit, which is logged only when new.

    def __bool__(self) -> bool:
        """Return whether any seed may name another node.

        A *static* seed is a plain address, which is also its label. Any other seed may name anything.
        """
        return any(not source.seed.is_static or label not in self._own for label, source in self._sources.items())

    def __iter__(self) -> Iterator[Seed]:
        """Yield the seeds, including this node's own address if it is among them."""
        return iter([source.seed for source in self._sources.values()])

    @property
    def labels(self) -> tuple[str, ...]:
        """The names of the seeds, without duplicates."""
        return tuple(self._sources)

    @property
    def is_static(self) -> bool:
        """Whether all seeds are plain addresses, so that one query is enough."""
        return all(source.seed.is_static for source in self._sources.values())

    def is_address(self, label: str) -> bool:
        """Return whether a seed is a plain address."""
        return self._sources[label].seed.is_static

    def is_in_dns(self, label: str) -> bool:
        """Return whether DNS provides the addresses of a seed."""
        return isinstance(self._sources[label].seed, (NameSeed, ServiceSeed))

    def last(self, label: str) -> SeedResult:
        """Return the last result of a source."""
        return self._sources[label].last

    def is_own(self, address: str) -> bool:
        """Return whether an address is known to be this node's own."""
        return address in self._own

    def note_own(self, address: str) -> None:
        """Remember an address that has turned out to be this node's own."""
        if len(self._own) < _MAX_TOTAL:
            self._own[address] = None

    def others(self, seeds: Iterable[Seed | str]) -> SeedBook:
        """Return a book with different seeds for the same node. A seed that is in both books shares its state.

        Args:
            seeds: seeds, and addresses that were checked.
        """
        book = SeedBook((), environment=self._environment, rng=self._rng, is_ipv6=self._is_ipv6)
        known = {(label, _identity(source.seed)): source for label, source in self._sources.items()}
        book._sources = _by_label((AddressSeed(seed) if isinstance(seed, str) else seed for seed in seeds), known)
        book._own = self._own  # The books share this set, so an own address that one book notes counts for both.
        return book

    @enable_ki_protection
    async def ask(self, label: str) -> SeedResult:
        """Query one source, with a timeout, and return the result that is now in use. A checkpoint if it waits.

        Errors are in the result and in the log.
        """
        source = self._sources[label]
        if source.seed.is_static:
            source.last = SeedResult((label,), "1 address", is_answer=True)
            return source.last
        result = await self._ask_source(source)
        has_changed = result.answer != source.last.answer
        if has_changed and not result.is_answer:
            log.warning("no seeds from %s: %s", label, result.answer)
        elif has_changed and result.answer == _TOO_MANY:
            log.warning("the seed %s %s", label, result.answer)
        source.last = result
        return result

    async def _ask_source(self, source: _Source) -> SeedResult:
        """Query a source. If it fails or times out, the result has its previous addresses, and says why."""
        result = None  # This stays None if the query times out.
        with trio.move_on_after(_SOURCE_TIMEOUT):
            try:
                async with source.lock:
                    found = await source.seed.find(self._environment, self._rng)
                addresses = tuple(dict.fromkeys(found))
                result = SeedResult(addresses[:MAX_ADDRESSES], _count(len(addresses)), is_answer=True)
            except* EmptyFile as error:  # That is an answer, without addresses.
                result = SeedResult((), _why(error), is_answer=True)
            except* Exception as error:  # noqa: BLE001 - a source may raise anything, also when it is cancelled
                result = SeedResult(source.last.addresses, _why(error))
        return result or SeedResult(source.last.addresses, f"no answer within {_SOURCE_TIMEOUT:g} s")

    async def addresses(self, *, within: float = math.inf, needs_one: bool = False) -> list[str]:
        """Query all sources concurrently, and return their addresses. A checkpoint; cancelling abandons the queries.

        This node's own addresses, and IP addresses of the other family, are left out. The number of addresses is
        limited, so the sources take turns: the first address of each source, then the second of each, and so on.

        Args:
            within: seconds after which unanswered queries are abandoned.
            needs_one: whether to wait beyond ``within`` until some source has named an address, or all have ended.
        """
        deadline = trio.current_time() + within

        async def ask(label: str) -> None:
            if (await self.ask(label)).addresses:
                limit.deadline = deadline  # There is an address now, so the deadline applies even with `needs_one`.

        with trio.move_on_at(math.inf if needs_one else deadline) as limit:
            async with trio.open_nursery() as nursery:
                for label in self._sources:
                    nursery.start_soon(ask, label, name=f"rpcnet seeds of {label}")
        # Take the last result of each source, which is an earlier one if its query was abandoned. For the results
        # (a1, a2, a3) and (b1,), `mixed` is a1, b1, a2, a3.
        rows = zip_longest(*(source.last.addresses for source in self._sources.values()))
        mixed = dict.fromkeys(address for row in rows for address in row if address is not None)
        wanted = list(filter(self._is_wanted, mixed))
        if len(wanted) > _MAX_TOTAL and not self._has_too_many:
            log.warning("the seeds name %d addresses; the first %d are used", len(wanted), _MAX_TOTAL)
        self._has_too_many = len(wanted) > _MAX_TOTAL
        return wanted[:_MAX_TOTAL]

    def answers(self) -> dict[str, str]:
        """Return a description of each source's last result, by label. Plain addresses are left out."""
        return {label: source.last.answer for label, source in self._sources.items() if not source.seed.is_static}

    def _is_wanted(self, address: str) -> bool:
        """Return whether an address may lead to another node: it is not this node's own, nor of the wrong IP family."""
        host, _ = parse_address(address)
        is_wrong_family = self._is_ipv6 is not None and is_literal(host) and (":" in host) != self._is_ipv6
        return not is_wrong_family and address not in self._own


_Known = dict[tuple[str, int], _Source]
"""The sources of another book, by their label and the ``_identity`` of their seed."""


def _by_label(seeds: Iterable[Seed], known: _Known) -> dict[str, _Source]:
    """Return a source for each seed, by label.

    Equal strings share one source. Different objects of the application with the same label get numbered labels, such
    as ``Registry()`` and ``Registry() (2)``.

    Args:
        seeds: the seeds.
        known: existing sources, which are reused.
    """
    sources: dict[str, _Source] = {}
    for seed in seeds:
        label = seed.label
        number = 1
        # Count up while the label belongs to another object of the application. Seeds that were given as strings have
        # no such object, so both sides are None, and equal strings never get a number.
        while label in sources and _source(sources[label].seed) is not _source(seed):
            number += 1
            label = f"{seed.label} ({number})"
        if label not in sources:
            sources[label] = known.get((label, _identity(seed))) or _Source(seed)
    return sources


def _identity(seed: Seed) -> int:
    """Return a number that identifies the application's object behind a seed. The object need not be hashable.

    All seeds without such an object have the same number, so only their labels tell them apart.
    """
    return id(_source(seed))


def _source(seed: Seed) -> object:
    """Return the application's object behind a seed; None for any other kind of seed."""
    return getattr(seed, "source", None)


def _why(error: Exception) -> str:
    """Return an error as one line, without the groups that nurseries wrap around it."""
    while isinstance(error, ExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    text = str(error) if isinstance(error, OSError) else f"{type(error).__name__}: {error}"
    return " ".join(text.split())[:_MAX_TEXT]


def _count(number: int) -> str:
    """Describe how many addresses a source has named, for ``SeedResult.answer``."""
    if number > MAX_ADDRESSES:
        return _TOO_MANY
    if number == 0:
        return "names no address"
    return "names 1 address" if number == 1 else f"names {number} addresses"
