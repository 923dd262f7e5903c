"""``check_datagram_port``, with which users test a replacement for rpcnet's UDP socket.

The check sends datagrams between several of the user's ports. It tests the rules of :class:`DatagramPort`, and what a
node's loop of reading and writing relies on. A failed check raises an AssertionError that names the call (``where``),
the observation (``what``) and the ``rule``. The helpers of ``common.py``, such as ``require``, take these three texts.

The rules of this file:

* Each ``_check_*`` function tests one group of rules, with fresh ports that it gets from a ``_Bench``.
* Calls go through :class:`_Port`, which checks the types of results, and that nothing raises or blocks.
* The path between the ports must not lose datagrams, because a missing datagram counts as a fault of the port.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import attrs
import trio
from trio.testing import assert_checkpoints, wait_all_tasks_blocked

from rpcnet._net.addresses import Address, format_address, is_literal, parse_address
from rpcnet._net.ports import SAFE_DATAGRAM_BYTES, DatagramPort, Environment, PortStatistics
from rpcnet.errors import ConfigError
from rpcnet.testing._cancelling import must_end

from .common import broken, checked_call, must_not_raise, must_raise, require, shown

Bind = Callable[[str], Awaitable[DatagramPort]]
"""Opens a port at an address, as :meth:`Environment.bind` does."""

_TOO_LARGE = 70_000
"""More bytes than a UDP datagram can have (RFC 768: the length has 16 bits)."""
_QUIET = 0.2
"""Seconds of silence after which no more datagrams are expected."""
_FLOOD = 12_000
"""A number of full datagrams that no receive buffer should hold."""
_CHUNK = 100
"""How many datagrams of the flood are sent in one call."""
_MAX_REFUSED = 1024
"""How many addresses of closed ports a port may remember for ``refused()``."""
_MANY_CLOSED = _MAX_REFUSED + 76
"""A number of closed ports that is somewhat above that limit."""
_MAX_WAKES = 1000
"""How often in a row ``wait_readable()`` may return although nothing has arrived."""
# Two rules that several error messages state.
_GONE = "a closed port sends and receives nothing, and only wait_readable() raises"
_ARRIVES = "a datagram arrives whole, once and with the address of its sender, on a path without faults"


async def check_datagram_port(
    environment: Environment | Bind, *, address: str = "127.0.0.1:0", within: float = 5.0
) -> None:
    """Check that ports follow the rules of :class:`DatagramPort`, by sending datagrams between several of them.

    Use it to test your own port. Run it in real time for real ports, and in virtual time for simulated ones: a virtual
    clock skips the time that a datagram needs in the kernel. A checkpoint; cancelling ends it immediately.

    It checks addresses; that datagrams arrive whole, once and with their source; sizes; that ``wait_readable`` is a
    checkpoint, waits, returns as long as datagrams are queued, and loses nothing when cancelled; closing, also twice
    and while a task reads; binding again; that unread datagrams are eventually dropped and block nothing; the counters;
    and refusals.

    Args:
        environment: an environment, or an async function that opens a port at an address.
        address: the address to bind. Several ports must be able to bind it at once, so its port is 0.
        within: seconds after which a datagram counts as lost. The path must not lose any.

    Raises:
        AssertionError: a rule is broken; the message says where, what was observed, and the rule.
    """
    bind: Any = getattr(environment, "bind", environment)
    if isinstance(environment, type) or not callable(bind):
        raise ConfigError(f"check_datagram_port: {environment!r}: must be an environment or an async function")
    checks = (
        _check_addresses,
        _check_cancelling,
        _check_arrival,
        _check_sizes,
        _check_waiting,
        _check_loss,
        _check_closing,
        _check_binding,
        _check_statistics,
        _check_refusals,
        _check_overflow,
    )
    for check in checks:
        bench = _Bench(bind, address, within)
        try:
            await check(bench)
        finally:
            for port in bench.opened:
                with suppress(Exception):  # `_check_closing` reports the errors of close().
                    port.close()


class _Port:
    """Wraps a user's port and checks every call. ``text`` is the port's address as a string, ``address`` as a pair.

    ``checked_call(method, is_right, rule, *arguments)`` calls a method of the port, and returns its result. It reports
    a broken rule if the method blocks or raises, or if ``is_right`` rejects the result.
    """

    def __init__(self, inner: DatagramPort) -> None:
        self.inner = inner
        with must_not_raise("local_address", "it is always known"):
            self.text = inner.local_address
        rule = "it is 'host:port' with an IP address and the real port number"
        try:
            host, port = self.address = parse_address(self.text)
        except ConfigError:
            raise broken("local_address", shown(self.text), rule) from None
        require(is_literal(host) and port, "local_address", shown(self.text), rule)

    def receive(self) -> Any:
        return checked_call(self.inner.receive, _is_received, "it returns a pair of bytes and (host, port), or None")

    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> Any:
        counts = range(len(datagrams) + 1)
        rule = "it returns how many of the datagrams were taken"
        return checked_call(self.inner.send, lambda taken: type(taken) is int and taken in counts, rule, datagrams)

    async def wait_readable(self) -> None:
        with must_not_raise("wait_readable()", "it raises nothing while the port is open"):
            await self.inner.wait_readable()

    def refused(self) -> Any:
        return checked_call(self.inner.refused, _are_addresses, "it returns a list of (host, port), each once")

    def max_datagram_bytes(self, host: str) -> Any:
        rule = f"it is a number of bytes, at least the {SAFE_DATAGRAM_BYTES} that every path carries (RFC 9000, 14)"
        sizes = range(SAFE_DATAGRAM_BYTES, _TOO_LARGE)
        return checked_call(self.inner.max_datagram_bytes, lambda size: size in sizes, rule, host)

    def close(self) -> None:
        checked_call(self.inner.close, lambda _: True, "")  # Any result is right, so there is no rule to state.

    def statistics(self) -> Any:
        return checked_call(self.inner.statistics, _is_counted, "it returns PortStatistics with numbers from 0")


def _is_received(value: Any) -> bool:
    """Return whether a value is a valid result of ``receive()``."""
    is_pair = isinstance(value, tuple) and len(value) == 2
    return value is None or (is_pair and isinstance(value[0], bytes) and _is_address(value[1]))


def _is_address(value: Any) -> bool:
    return isinstance(value, tuple) and [type(part) for part in value] == [str, int]


def _are_addresses(value: Any) -> bool:
    return isinstance(value, list) and all(map(_is_address, value)) and len(set(value)) == len(value)


def _is_counted(value: Any) -> bool:
    """Return whether a value is a valid result of ``statistics()``."""
    return isinstance(value, PortStatistics) and all(type(count) is int and count >= 0 for count in _numbers(value))


def _numbers(statistics: PortStatistics) -> tuple[int, ...]:
    """Return the counters of the statistics, in the order of their fields."""
    return attrs.astuple(statistics, filter=lambda field, _: field.name != "segmentation_offload")


@attrs.define(eq=False)
class _Bench:
    """The test bench of one check: it opens ports, and reads them as a node does."""

    _bind: Bind
    address: str
    """The address that ports bind by default."""
    within: float
    """The seconds after which a datagram counts as lost."""
    opened: list[DatagramPort] = attrs.field(factory=list)
    """The ports to close after the check."""

    async def bind(self, address: str) -> DatagramPort:
        """Open a port without any checks."""
        port = await self._bind(address)
        self.opened.append(port)
        return port

    async def port(self, address: str = "") -> _Port:
        """Open a port that must be available, and wrap it."""
        with must_not_raise(f"bind({address or self.address!r})", "a free address can be bound"):
            port = await self.bind(address or self.address)
        return _Port(port)

    async def ports(self) -> tuple[_Port, _Port]:
        return await self.port(), await self.port()

    async def read(self, port: _Port, count: int | None = None) -> list[tuple[bytes, Address]]:
        """Read until ``count`` datagrams have arrived, or until no more arrive.

        The two checks inside keep a faulty port from making these loops run forever.
        """
        got: list[tuple[bytes, Address]] = []
        empty_wakeups = 0
        while count is None or len(got) < count:
            with trio.move_on_after(_QUIET if count is None else self.within) as scope:
                await port.wait_readable()
            if scope.cancelled_caught:
                break
            empty_wakeups += 1
            while (datagram := port.receive()) is not None:
                got.append(datagram)
                empty_wakeups = 0
                require(len(got) <= 2 * _FLOOD, "receive()", f"returned {len(got)} datagrams", "each is returned once")
            what = f"returned {empty_wakeups} times although nothing had arrived"
            require(empty_wakeups < _MAX_WAKES, "wait_readable()", what, "it waits until receive() may have something")
        return got

    async def carry(self, source: _Port, destination: _Port, *sent: bytes, why: str = "") -> None:
        """Send datagrams, and require that exactly these arrive. ``why`` adds the circumstances to error messages."""
        taken = source.send([(data, destination.address) for data in sent])
        require(
            taken == len(sent),
            "send()",
            f"took {taken} of {len(sent)} datagrams{why}",
            "it takes all datagrams that fit",
        )
        wanted = Counter((data, source.address) for data in sent)
        got = Counter(await self.read(destination, len(sent)))
        what = f"returned {_listed(got - wanted)} instead of {_listed(wanted - got)}{why}, within {self.within:g} s"
        require(got == wanted, "receive()", what, _ARRIVES)

    async def expect_nothing(self, port: _Port) -> None:
        got = await self.read(port)
        require(not got, "receive()", f"returned {_listed(got)}", "it returns only datagrams that were sent, each once")


def _listed(datagrams: Counter[tuple[bytes, Address]] | Sequence[tuple[bytes, Address]]) -> str:
    """Describe the first few datagrams, for an error message."""
    texts = [f"{len(data)} bytes from {format_address(source)}" for data, source in datagrams]
    if len(texts) > 3:
        texts[3:] = ["..."]
    return ", ".join(texts) or "nothing"


# --- the rules


async def _check_addresses(bench: _Bench) -> None:
    """Check that each port has an address of its own, which does not change."""
    a, b = await bench.ports()
    rule = "with port number 0 every port has an address of its own"
    require(a.address != b.address, "bind()", f"gave two ports the address {a.text}", rule)
    again = a.inner.local_address
    require(again == a.text, "local_address", f"was {a.text} and is {again}", "it does not change")


async def _check_cancelling(bench: _Bench) -> None:
    """Check cancellation. This comes before all checks that use timeouts, since these cancel too."""
    port = await bench.port()
    # Cancel a call that is already waiting, and then a call that is cancelled from its start.
    for at_once in (False, True):
        await must_end("wait_readable()", port.inner.wait_readable, bench.within, at_once=at_once)


async def _check_loss(bench: _Bench) -> None:
    """Check that cancelling ``wait_readable()`` does not lose a datagram."""
    a, b = await bench.ports()
    a.send([(b"kept", b.address)])
    await b.wait_readable()
    await must_end("wait_readable()", b.inner.wait_readable, bench.within)
    got = b.receive()
    what = f"the waiting datagram became {shown(got)}"
    require(got == (b"kept", a.address), "wait_readable(), cancelled", what, "cancelling loses nothing")


async def _check_arrival(bench: _Bench) -> None:
    """Check that datagrams of various sizes arrive whole, once, and with the address of their sender."""
    a, b = await bench.ports()
    c = await bench.port()
    sent = [bytes([index]) * size for index, size in enumerate((1, 2, 3, 100, 500, 1199, SAFE_DATAGRAM_BYTES))]
    for source, destination in ((a, b), (b, a), (c, b)):
        await bench.carry(source, destination, *sent, bytes(range(256)))
    for port in (a, b, c):
        await bench.expect_nothing(port)
    require(a.send([]) == 0, "send() of no datagrams", "did not return 0", "it returns how many were taken")
    a.send([(b"", b.address), (b"behind an empty one", b.address)])
    got = [data for data, _ in await bench.read(b)]  # A port may deliver the empty datagram or drop it.
    what = "did not return the datagram that followed an empty one"
    require(b"behind an empty one" in got, "receive()", what, "an empty datagram does not end the reading")


async def _check_sizes(bench: _Bench) -> None:
    """Check that the largest allowed datagram arrives, and that a larger one does not affect its neighbours."""
    a, b = await bench.ports()
    size = a.max_datagram_bytes(b.address[0])
    await bench.carry(a, b, (bytes(range(251)) * size)[:size], why=", as large as max_datagram_bytes() says")
    taken = a.send([(b"before", b.address), (bytes(_TOO_LARGE), b.address), (b"behind", b.address)])
    got = sorted(data for data, _ in await bench.read(b, 2))
    what = f"took {taken} of three datagrams, of which the second has {_TOO_LARGE} bytes, and delivered {shown(got)}"
    rule = "only the datagram that is too large is lost"
    require(taken == 2 and got == [b"before", b"behind"], "send()", what, rule)


async def _check_waiting(bench: _Bench) -> None:
    """Check that ``wait_readable()`` waits while the port is empty, and returns while any datagram is unread."""
    a, b = await bench.ports()
    await bench.expect_nothing(b)
    a.send([(text, b.address) for text in (b"one", b"two", b"three")])
    for left in (3, 2, 1):
        with trio.move_on_after(bench.within) as scope:
            await b.wait_readable()
        what = f"waited although {left} of 3 datagrams had not been read"
        rule = "it returns while any datagram is unread, because a reader may read only some"
        require(not scope.cancelled_caught and b.receive() is not None, "wait_readable()", what, rule)
    a.send([(b"ready", b.address)])
    await b.wait_readable()
    await _must_be_checkpoint(b, "while a datagram waits")


async def _must_be_checkpoint(port: _Port, when: str) -> None:
    try:
        with assert_checkpoints(), suppress(trio.ClosedResourceError):
            await port.inner.wait_readable()
    except AssertionError:
        rule = "it is a checkpoint, also when it need not wait"
        raise broken(f"wait_readable() {when}", "ran no checkpoint", rule) from None


async def _check_closing(bench: _Bench) -> None:
    """Check that closing a port wakes its reader, can be repeated, and does not affect other ports."""
    a, b = await bench.ports()

    async def close() -> None:
        await wait_all_tasks_blocked()
        b.close()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(close)
        error = await _error_of_reader(bench, b)
    # The first iteration checks the error of the reader above. It then closes the port a second time, and reads from
    # the closed port. The second iteration checks the error of that read.
    for when in ("while another task calls close()", "of a closed port"):
        what = f"raised {shown(error)}" if error else "did not raise"
        is_right = isinstance(error, trio.ClosedResourceError)
        require(is_right, f"wait_readable() {when}", what, "it raises trio.ClosedResourceError")
        b.close()
        error = await _error_of_reader(bench, b)
    await _must_be_checkpoint(b, "of a closed port")
    a.send([(b"nobody", b.address)])
    require(b.receive() is None, "receive() of a closed port", "returned a datagram", _GONE)
    taken = b.send([(b"from nobody", a.address)])
    require(taken == 0, "send() of a closed port", f"took {taken} datagram", _GONE)
    require(not b.refused(), "refused() of a closed port", "returned an address", _GONE)
    b.statistics()  # The wrapper checks that this still works.
    await bench.carry(a, a, b"alive", why=" by a port to itself after another was closed")


async def _error_of_reader(bench: _Bench, port: _Port) -> Exception | None:
    """Wait on a port until that raises, and return the error; None if it does not raise."""
    try:
        with trio.move_on_after(bench.within):
            for _ in range(_MAX_WAKES):
                await port.inner.wait_readable()
    except Exception as error:  # noqa: BLE001 - checked by the caller
        return error
    return None


async def _check_binding(bench: _Bench) -> None:
    """Check the errors of ``bind``, and that the address of a closed port can be bound again."""
    a, old = await bench.ports()
    for address, why in ((old.text, "an address in use"), ("nowhere", "an invalid address")):
        where = f"bind({address!r}) of {why}"
        rule = "it raises ConfigError, whose message names the address"
        error = await must_raise(ConfigError, where, partial(bench.bind, address), rule)
        require(address in str(error), where, f"said {str(error)!r}", rule)
    old.close()
    new = await bench.port(old.text)
    require(new.address == old.address, f"bind({old.text!r})", f"bound {new.text}", "it binds the given address")
    await bench.carry(a, new, b"first", why=" to an address that was closed and bound again")
    # A faulty port might close the same file descriptor or address again, which now belongs to the new port.
    old.close()
    try:
        await bench.carry(a, new, b"second")
    except AssertionError as error:
        where = "close(), a second time, when another port has the address"
        raise broken(where, f"that port is broken: {error}", "the second time it does nothing") from error


async def _check_overflow(bench: _Bench) -> None:
    """Check that a port that nobody reads drops datagrams, and works again afterwards."""
    a, b = await bench.ports()
    chunk = [(bytes(SAFE_DATAGRAM_BYTES), b.address)] * _CHUNK
    taken = sum(a.send(chunk) for _ in range(_FLOOD // _CHUNK))
    await trio.sleep(_QUIET)
    got = len(await bench.read(b))
    what = f"kept {got} of {_FLOOD} datagrams of {SAFE_DATAGRAM_BYTES} bytes that nobody read"
    rule = "its buffer is limited, and the rest is lost"
    require(got < _FLOOD, "a port that is not read", what, rule)
    reported = b.statistics().datagrams_overflowed
    what = f"counts {reported} overflowed datagrams of {taken - got} that were lost"
    rule = "it counts only datagrams that were lost because the buffer was full"
    require(reported <= taken - got, "statistics()", what, rule)
    await bench.carry(a, b, b"after the flood", why=" after the buffer was full")


async def _check_statistics(bench: _Bench) -> None:
    """Check the counters after three datagrams of together 60 bytes, and one datagram that is too large to send."""
    a, b = await bench.ports()
    a.send([(bytes(size), b.address) for size in (10, 20, 30)])
    with trio.move_on_after(bench.within):
        await b.wait_readable()
    early = b.statistics().datagrams_received
    what = f"counts {early} datagrams received before receive() was called"
    require(early == 0, "statistics()", what, "datagrams count as received when the reader has them")
    await bench.read(b, 3)
    a.send([(bytes(_TOO_LARGE), b.address)])
    # The counters are: datagrams received, bytes received, datagrams sent, bytes sent, datagrams refused.
    for which, port, wanted in (("sender", a, (0, 0, 3, 60, 1)), ("receiver", b, (3, 60, 0, 0, 0))):
        reported = _numbers(port.statistics())[: len(wanted)]
        what = f"returned {reported} for the {which} instead of {wanted}"
        rule = "it counts datagrams and bytes received, datagrams and bytes sent, and datagrams that were not taken"
        require(reported == wanted, "statistics()", what, rule)


async def _check_refusals(bench: _Bench) -> None:
    """Check ``refused()``, which reports closed ports to which datagrams were sent, and that its memory is bounded."""
    closed = [await bench.port() for _ in range(_MANY_CLOSED)]
    for port in closed:
        port.close()
    a, b = await bench.ports()
    # `a` and `b` may have got the addresses of closed ports, so their addresses are left out.
    addresses = {port.address: None for port in closed if port.address not in (a.address, b.address)}
    for address in addresses:
        a.send([(b"anybody", address)])
    await bench.carry(a, b, b"somebody", why=" after sending to closed ports")
    await bench.expect_nothing(a)
    reported = a.refused()
    what = f"returned {len(reported)} of {len(addresses)} closed ports"
    require(len(reported) <= _MAX_REFUSED, "refused()", what, f"at most {_MAX_REFUSED} addresses are kept")
    strange = [format_address(address) for address in reported if address not in addresses]
    what = f"returned {', '.join(strange[:3])}, which is open or was sent nothing"
    require(not strange, "refused()", what, "it returns only closed addresses to which datagrams were sent")
    again = [address for address in a.refused() if address in reported]
    rule = "each is returned once, unless it refuses again"
    require(not again, "refused()", f"returned {shown(again[:1])} again", rule)
    await bench.carry(a, b, b"still here", why=" after sending to closed ports")
