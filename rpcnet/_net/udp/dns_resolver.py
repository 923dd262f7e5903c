"""DNS queries for records that the system's resolver does not provide.

A *seed* is a setting that tells a node where to find its cluster. The seeds ``dns://`` and ``dns+srv://`` need all A
and AAAA records of a name, or its SRV records. ``RealEnvironment`` gets them from :class:`DnsResolver`.

The rules of this file:

* dnspython sends and decodes the queries. It is an optional dependency, so it is imported only here, and only when
  needed.
* A relative name is completed as the system's resolver does it (``search`` and ``ndots`` in resolv.conf(5), res_search
  in glibc). The first completed name with records wins. If a name does not exist or has no records, or if all servers
  answer with an error, the next name is tried. A name with a final dot is looked up unchanged.
* Silence does not lead to the next name: dnspython repeats an unanswered query, with one server after another, until
  the lookup times out. That timeout is on Trio's clock, and covers all names together.
* A failure is an ``OSError`` with a readable message.
* If no name has records and a server has failed, the result is an error and not an empty list. A seed then keeps its
  last addresses.
* The system's list of servers is read again for each lookup, so a machine that changes networks needs no restart.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import msgspec
import trio
from trio.lowlevel import enable_ki_protection

from rpcnet._net.ports import ServiceRecord
from rpcnet.errors import ConfigError

if TYPE_CHECKING:
    import dns.asyncresolver
    import dns.name

_TIMEOUT = 14.0
"""Seconds for one lookup; just below the time that ``seeds/seeds.py`` allows a seed.

By default, dnspython waits 2 seconds for a server before it asks the next server, and each name begins with the first
server again. So if the first server is dead, each name that is tried takes that long.
"""
_PORT = 53
_KINDS = ("A", "AAAA")


def require_dnspython(setting: str) -> None:
    """Make sure that dnspython is installed.

    Args:
        setting: the setting that needs it, for the error.

    Raises:
        ConfigError: dnspython is not installed.
    """
    try:
        import dns.asyncresolver  # noqa: F401, PLC0415 - an extra
    except ImportError as error:
        raise ConfigError(f"{setting}: queries DNS, which needs dnspython: pip install dnspython") from error


class DnsResolver:
    """Queries DNS servers for the addresses of names and for SRV records.

    Args:
        nameservers: IP addresses of the servers; empty for those of the system.
        port: the port of those servers.
        timeout: seconds within which a lookup must finish.
    """

    def __init__(self, nameservers: Sequence[str] = (), *, port: int = _PORT, timeout: float = _TIMEOUT) -> None:
        self._nameservers = list(nameservers)
        self._port = port
        self._timeout = timeout

    async def addresses(self, name: str) -> list[str]:
        """Return the addresses of a name, from its A records first, then from its AAAA records. A checkpoint.

        Both kinds are queried concurrently. If one query fails, the records from the other query are returned. If one
        query gets no answer at all, that only happens at the timeout.

        Raises:
            OSError: the name does not exist, or no server answered in time.
        """
        return list(dict.fromkeys(record.address for record in await self._search(name, _KINDS)))

    async def services(self, name: str) -> list[ServiceRecord]:
        """Return the SRV records of a name in any order. A checkpoint.

        Their targets end with a dot: they are absolute names, without a search domain (RFC 2782).

        Raises:
            OSError: the name does not exist, or no server answered in time.
        """
        records = [
            ServiceRecord(entry.priority, entry.weight, entry.port, entry.target.to_text())
            for entry in await self._search(name, ("SRV",))
        ]
        # The target "." means that the service is not available in this domain (RFC 2782).
        return [record for record in records if record.port and record.target != "."]

    async def _search(self, name: str, kinds: Sequence[str]) -> list[Any]:
        """Return the records of the first name in the search list that has any of these kinds."""
        import dns.exception  # noqa: PLC0415 - an extra

        what = f"no {kinds[0]} records of {name}"
        try:
            resolver = self._resolver()
            candidates = _candidates(resolver, name)
        except (dns.exception.DNSException, ValueError) as error:
            await trio.lowlevel.checkpoint()  # A lookup is a checkpoint even if it fails before any query.
            raise OSError(f"{what}: {error}") from error

        # Try one candidate after another, and ask for all kinds of its records concurrently.
        answers = _Answers()
        with trio.move_on_after(self._timeout) as limit:
            for candidate in candidates:
                async with trio.open_nursery() as nursery:
                    for kind in kinds:
                        question = f"rpcnet lookup of {kind} {candidate}"
                        nursery.start_soon(_ask, resolver, candidate, kind, answers, name=question)
                if any(answers.records.values()):
                    break

        # Return the records, or explain why there are none. A name that exists without records gives an empty list.
        records = [record for kind in kinds for record in answers.records.get(kind, ())]
        if not records and limit.cancelled_caught:
            raise TimeoutError(f"{what}: no server answered within {self._timeout:g} s")
        if not records and answers.failure is not None:
            raise OSError(f"{what}: {answers.failure}") from answers.failure
        if not answers.records:  # There is not even an empty list, so none of the candidates exists.
            raise OSError(f"{what}: does not exist, asked for {', '.join(map(str, candidates))}")
        return records

    def _resolver(self) -> dns.asyncresolver.Resolver:
        import dns.asyncresolver  # noqa: PLC0415 - an extra

        resolver = dns.asyncresolver.Resolver(configure=not self._nameservers)
        if self._nameservers:
            resolver.nameservers = self._nameservers
            resolver.port = self._port
        return resolver


class _Answers(msgspec.Struct, eq=False):
    """The servers' answers to the queries of one lookup."""

    records: dict[str, list[Any]] = msgspec.field(default_factory=dict)
    """The records by kind. The list is empty if a name exists but has none; there is no entry if no name exists."""
    failure: Exception | None = None
    """The last failure of a query. That a name does not exist is not a failure."""


def _candidates(resolver: dns.asyncresolver.Resolver, text: str) -> list[dns.name.Name]:
    """Return the absolute names that a name may stand for, in the order in which to try them."""
    import dns.name  # noqa: PLC0415 - an extra

    name = dns.name.from_text(text, None)
    if name.is_absolute():
        return [name]
    domains = resolver.search
    # Without a search list, the machine's own domain completes the name.
    if not domains and resolver.domain and resolver.domain != dns.name.root:
        domains = [resolver.domain]
    completed = []
    for domain in domains:
        with contextlib.suppress(dns.name.NameTooLong):
            completed.append(name.concatenate(domain))
    absolute = name.concatenate(dns.name.root)
    dots = len(name) - 1  # The length of a name is its number of labels.
    ndots = 1 if resolver.ndots is None else resolver.ndots
    # A name with enough dots is probably complete, so it is tried as it is before the search list.
    return list(dict.fromkeys([absolute, *completed] if dots >= ndots else [*completed, absolute]))


@enable_ki_protection
async def _ask(resolver: dns.asyncresolver.Resolver, name: dns.name.Name, kind: str, answers: _Answers) -> None:
    """Query the records of an absolute name, without a timeout, and put the outcome into ``answers``."""
    import dns.asyncbackend  # noqa: PLC0415 - an extra
    import dns.resolver  # noqa: PLC0415

    try:
        answer = await resolver.resolve(
            name,
            kind,
            raise_on_no_answer=False,
            lifetime=math.inf,  # Repeat the query until a server answers, or the timeout in `_search` cancels it.
            search=False,  # `_candidates` has applied the search list already.
            backend=dns.asyncbackend.get_backend("trio"),
        )
    except dns.resolver.NXDOMAIN:
        return
    except (dns.exception.DNSException, ValueError) as error:
        answers.failure = error
    else:
        answers.records[kind] = list(answer.rrset or ())
