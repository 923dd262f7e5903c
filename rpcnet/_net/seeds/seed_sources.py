"""The kinds of seeds: an address, a DNS name, a DNS service, a file, and an object of the application.

A *seed* tells a starting node or client where to find its cluster. :func:`check_seed` turns each entry of the setting
``seeds`` into one of the classes here, and ``seeds.py`` asks them for addresses.

The rules of this file:

* A string is checked as soon as it is given, and the error names the setting, the string and the rule.
* A seed returns its current addresses each time it is asked, or raises an error. The caller limits its time and the
  number of addresses (:mod:`rpcnet._net.seeds.seeds`).
* A DNS name gets the machine's search domains, unless it ends with a dot. SRV records are used by priority and weight.
* In a file, lines or commas separate the addresses, and ``#`` starts a comment.
* A file that cannot be read counts as empty, because it may be about to be written. The problem is logged only when it
  is new.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Sequence
from itertools import islice
from random import Random
from typing import Any, Protocol
from urllib.parse import unquote

import msgspec
import trio
from trio.lowlevel import enable_ki_protection

from rpcnet._net.addresses import check_setting, format_address, is_literal, is_relay, parse_address
from rpcnet._net.ports import Environment, ServiceRecord
from rpcnet._net.udp.dns_resolver import require_dnspython
from rpcnet._util.text import decode_text, split_words
from rpcnet.errors import ConfigError

log = logging.getLogger("rpcnet.membership")
MAX_ADDRESSES = 64
"""The limit of addresses used from one source; exceeding it is logged."""

_MAX_FOUND = MAX_ADDRESSES + 1  # one more, so that the :class:`SeedBook` notices an excess
_MAX_FILE_BYTES = 64 << 10
"""The limit for reading a file; only whole lines are used."""
_MAX_LINES_LOGGED = 10
"""The limit of invalid lines of a file, or answers of a source, that are logged individually."""
_MAX_LABEL = 200
_FORMS = "'host:port', 'dns://name:port', 'dns+srv://_service._udp.domain' or 'file:///path'"


class SeedSource(Protocol):
    """Finds other nodes when no list, DNS record or file can: for example, with the API of a cloud, or a registry.

    Pass an object with this method in ``seeds``, like any address.
    """

    async def addresses(self) -> Sequence[str]:
        """Return the addresses of nodes, ``"host:port"``; this node's own may be among them.

        It is called when the node joins, with every retry, and periodically after that, so that a node that was cut off
        finds the others at their current addresses. Each node makes one call at a time, and cancels it after 15
        seconds. The first 64 addresses are used. If there are more, or some are invalid, that is logged.

        It may raise any exception, which is logged and appears in ``JoinError`` under the source's ``repr``; the last
        addresses stay in use.
        """
        ...


class Seed(Protocol):
    """One entry of ``seeds``."""

    @property
    def label(self) -> str:
        """The name of the seed in errors and in the log."""
        ...

    @property
    def is_static(self) -> bool:
        """Whether the seed is a plain address, which never changes."""
        ...

    async def find(self, environment: Environment, rng: Random) -> Sequence[str]:
        """Return the current addresses of the seed. A checkpoint unless it is an address."""
        ...


class AddressSeed(msgspec.Struct, frozen=True):
    """The address of a node."""

    label: str
    is_static: bool = True

    async def find(self, environment: Environment, rng: Random) -> Sequence[str]:
        return (self.label,)


class NameSeed(msgspec.Struct, frozen=True):
    """A DNS name; each of its addresses is a seed."""

    label: str
    name: str
    port: int
    is_static: bool = False

    async def find(self, environment: Environment, rng: Random) -> Sequence[str]:
        """Return the addresses of the name. A checkpoint.

        Raises:
            OSError: the lookup failed.
        """
        return [format_address((ip, self.port)) for ip in await environment.lookup(self.name)]


class ServiceSeed(msgspec.Struct, frozen=True):
    """A DNS service: each address of the targets in its SRV records is a seed."""

    label: str
    name: str
    is_static: bool = False

    async def find(self, environment: Environment, rng: Random) -> Sequence[str]:
        """Return the addresses of the targets, in the order of their records. A checkpoint.

        Raises:
            OSError: the lookup failed, or no target has an address.
        """
        records = in_order(await environment.lookup_service(self.name), rng)
        ips: dict[str, list[str]] = {}
        errors: dict[str, OSError] = {}

        @enable_ki_protection
        async def look_up(target: str) -> None:
            try:
                ips[target] = await environment.lookup(target)
            except OSError as error:
                errors[target] = error

        async with trio.open_nursery() as nursery:
            for target in dict.fromkeys(record.target for record in records):
                nursery.start_soon(look_up, target, name=f"rpcnet lookup of {target}")
        if errors and not ips:
            # All lookups have failed. Raise the error of the first record, whichever lookup has ended first.
            raise next(errors[record.target] for record in records)
        return [format_address((ip, record.port)) for record in records for ip in ips.get(record.target, ())]


def in_order(records: Sequence[ServiceRecord], rng: Random) -> list[ServiceRecord]:
    """Return SRV records in the order in which to try them (RFC 2782, "Usage rules").

    The lowest priority comes first; among equal priorities, the next record is drawn with a probability proportional to
    its weight. Returns at most one record more than the limit of addresses.
    """
    ordered: list[ServiceRecord] = []
    # Sorting by all fields makes the result independent of the order of the DNS answer. It also puts the records with
    # the weight 0 first, as the RFC requires.
    left = sorted(records, key=lambda record: (record.priority, record.weight, record.target, record.port))
    while left and len(ordered) < _MAX_FOUND:
        equals = [record for record in left if record.priority == left[0].priority]
        # Draw a point on the sum of the weights, and find the record on whose weight it falls.
        drawn = rng.randint(0, sum(record.weight for record in equals))
        for record in equals:
            drawn -= record.weight
            if drawn <= 0:
                break
        ordered.append(record)
        left.remove(record)
    return ordered


class FileSeed(msgspec.Struct, eq=False):
    """A file with addresses, one or more per line; a ``#`` starts a comment."""

    label: str
    path: str
    is_static: bool = False
    _logged: bytes | str | None = None
    """What was logged last: the content with invalid lines, or an error."""

    async def find(self, environment: Environment, rng: Random) -> Sequence[str]:
        """Return the addresses in the file. A checkpoint.

        Raises:
            EmptyFile: the file cannot be read, or has lines but no valid address.
        """
        try:
            content = await environment.read_head(self.path, _MAX_FILE_BYTES + 1)  # One more byte reveals a long file.
        except OSError as error:
            raise self._empty(f"cannot be read: {error.strerror or error}") from error
        is_cut = len(content) > _MAX_FILE_BYTES
        text = decode_text(content[:_MAX_FILE_BYTES], errors="replace")
        if is_cut:  # The incomplete last line is dropped, because a part of an address may look valid.
            text = text.rpartition("\n")[0]
        addresses, problems = _addresses_in(self.path, text)
        if is_cut:
            problems = [
                f"the seed file {self.path} is larger than {_MAX_FILE_BYTES} bytes; the rest is ignored",
                *problems,
            ]
        self._log_once(content, problems)
        if problems and not addresses:
            raise EmptyFile(f"none of its lines is an address: {problems[0]}")
        return addresses

    def _empty(self, why: str) -> EmptyFile:
        """Log why the file is unusable, unless that was logged last, and return the error to raise."""
        self._log_once(why, [f"the seed file {self.path} {why}"])
        return EmptyFile(why)

    def _log_once(self, what: bytes | str, lines: Sequence[str]) -> None:
        """Log some lines, unless they were already logged for the same content or error (``what``)."""
        if what != self._logged:
            self._logged = what
            _log_some(lines)


class EmptyFile(OSError):
    """A file without addresses; the message says why."""


def _addresses_in(path: str, text: str) -> tuple[list[str], list[str]]:
    """Return the addresses in a file, and an error message for each invalid word."""
    addresses = []
    problems = []
    for number, line in enumerate(text.split("\n"), 1):
        for address in split_words(line.partition("#")[0]):
            try:
                check_setting(f"{path}, line {number}, is skipped", address, is_dialled=True)
            except ConfigError as error:
                problems.append(str(error))
            else:
                addresses.append(address)
    return addresses, problems


class CustomSeed(msgspec.Struct, eq=False):
    """A source from the application."""

    label: str
    source: SeedSource
    is_static: bool = False
    _logged: tuple[str, ...] = ()  # The problems of the last answer, which are not logged again.

    async def find(self, environment: Environment, rng: Random) -> Sequence[str]:
        """Return the valid addresses from the source. A checkpoint if the source has one.

        Raises:
            Exception: what the source raises, or a TypeError if it does not return a sequence of addresses.
        """
        answer: Any = await self.source.addresses()
        if isinstance(answer, (str, bytes)):
            raise TypeError(f"answered with {type(answer).__name__}, not with a sequence of addresses")
        addresses = []
        problems = []
        for address in islice(answer, _MAX_FOUND):
            try:
                check_setting(f"{self.label} returned an invalid address, which is skipped", address, is_dialled=True)
            except ConfigError as error:
                problems.append(str(error))
            else:
                addresses.append(address)
        if tuple(problems) != self._logged:
            self._logged = tuple(problems)
            _log_some(problems)
        return addresses


def _log_some(lines: Sequence[str]) -> None:
    """Log each line; if there are very many, only the first ones."""
    for line in lines[:_MAX_LINES_LOGGED]:
        log.warning("%s", line)
    if len(lines) > _MAX_LINES_LOGGED:
        log.warning("and %d more", len(lines) - _MAX_LINES_LOGGED)


def check_seed(setting: str, seed: object) -> Seed:
    """Validate one entry of the setting ``seeds``, and return the seed that it describes.

    Args:
        setting: the setting that contains it, for errors.
        seed: a string or a source.

    Raises:
        ConfigError: the entry is neither, or is invalid; the message names the setting, the value and the rule.
    """
    if not isinstance(seed, str):
        if isinstance(seed, type) or not callable(getattr(seed, "addresses", None)):
            raise ConfigError(
                f"{setting}: address {seed!r}: must be a string like 'host:port' or a rpcnet.SeedSource, "
                "an object with an async method addresses()"
            )
        return CustomSeed(repr(seed)[:_MAX_LABEL], seed)  # type: ignore[arg-type] # the signature is checked by the first call
    scheme, mark, rest = seed.partition("://")
    if not mark or is_relay(seed):  # The URL of a relay is not valid here, and `check_setting` explains why.
        check_setting(setting, seed, is_dialled=True)
        return AddressSeed(seed)
    where = f"{setting} = {seed!r}"
    match scheme.lower():
        case "dns":
            return _name_seed(where, seed, rest)
        case "dns+srv":
            return _service_seed(where, seed, rest)
        case "file":
            return _file_seed(where, seed, rest)
    raise ConfigError(f"{where}: has an unknown scheme; write {_FORMS}")


def _name_seed(where: str, seed: str, rest: str) -> Seed:
    """Validate a ``dns://`` seed. ``rest`` is the text after the scheme, and ``where`` begins each error message."""
    if ":" not in rest:
        raise ConfigError(f"{where}: has no port; write 'dns://name:port'")
    check_setting(where, rest, is_dialled=True)
    name, port = parse_address(rest)
    if is_literal(name):
        raise ConfigError(f"{where}: {name} is an IP address; write '{rest}' without a scheme")
    require_dnspython(where)
    return NameSeed(seed, name, port)


def _service_seed(where: str, seed: str, rest: str) -> Seed:
    if ":" in rest:
        raise ConfigError(f"{where}: must have no port, because the records have one; write 'dns+srv://name'")
    try:
        name, _ = parse_address(f"{rest}:1")  # With any port, in order to validate the name.
    except ConfigError:
        name = ""
    if not name or is_literal(name):
        raise ConfigError(f"{where}: has no usable name; write 'dns+srv://_service._udp.domain'")
    require_dnspython(where)
    return ServiceSeed(seed, name)


def _file_seed(where: str, seed: str, rest: str) -> Seed:
    path = unquote(rest)
    if not path.startswith("/"):
        raise ConfigError(f"{where}: the path must be absolute, with three slashes before it; write 'file:///path'")
    if "\0" in path or path.endswith("/"):
        raise ConfigError(f"{where}: the path must be that of a file; write 'file:///path'")
    if sys.platform == "win32" and path[2:3] == ":":  # file:///C:/seeds
        path = path[1:]
    return FileSeed(seed, path)
