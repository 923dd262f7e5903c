"""``use_environment`` and ``check_environment``, with which users install and test an ``Environment`` of their own.

An environment is everything that a node gets from outside: ports, DNS, files, randomness, the wall clock and threads.
A failed check raises an AssertionError that names the call (``where``), the observation (``what``) and the ``rule``.
The helpers of ``common.py`` take these three texts. ``must_end`` requires that a call ends when it is cancelled.
``checked_call(method, is_right, rule, *args)`` calls a synchronous method, tests its result, and returns that result.

The rules of this file:

* The check looks up only names that do not exist, so no real host is involved.
* The check writes files only at the path that the user gives.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from random import Random
from typing import Any

from trio.testing import assert_checkpoints

from rpcnet._net.addresses import is_literal
from rpcnet._net.environment import current_environment, set_environment_here
from rpcnet._net.ports import Environment
from rpcnet._util.concurrency.threads import set_thread_runner
from rpcnet.errors import ConfigError
from rpcnet.testing._cancelling import must_end

from .common import broken, checked_call, must_not_raise, must_raise, require, shown
from .port import check_datagram_port

_METHODS = (
    *("bind", "resolve", "lookup", "lookup_service", "read_head", "read_file", "write_file"),
    *("rng", "token_bytes", "wall_clock", "hostname", "run_in_thread"),
)
_NOWHERE = f"{'a' * 64}.invalid"
"""An invalid name (RFC 1035, 2.3.4: a label has at most 63 octets)."""
_UNKNOWN = "rpcnet.invalid"
"""A valid name that is guaranteed not to exist (RFC 6761, 6.4), for lookups that have to wait for an answer."""
_EARLIEST_TIME = 1e9
"""A wall clock must show a later time than this moment in 2001, in seconds since 1970."""


@contextmanager
def use_environment(environment: Environment) -> Iterator[None]:
    """Use another environment for nodes, servers and connections that are entered inside the block.

    This applies to the current task and to tasks started from it inside the block. A node keeps the environment in
    which it was entered. The way in which synchronous handlers run is set for the whole Trio run while the block lasts.
    Nodes of a :class:`SimulatedCluster` always use simulated hosts.

    To write an environment, derive from :class:`RealEnvironment`, or delegate unchanged methods to
    :func:`current_environment`. Test it with :func:`check_environment`.

    Args:
        environment: an object with the methods of :class:`Environment`.

    Raises:
        ConfigError: a method is missing.
        RuntimeError: called outside a Trio run.
    """
    missing = [name for name in _METHODS if not callable(getattr(environment, name, None))]
    if isinstance(environment, type) or missing:
        what = "is a class" if isinstance(environment, type) else f"has no method {missing[0]}()"
        raise ConfigError(f"use_environment: {environment!r} {what}; it must have the methods of Environment")
    before = current_environment()
    _install(environment)
    try:
        yield
    finally:
        _install(before)


def _install(environment: Environment) -> None:
    set_environment_here(environment)
    set_thread_runner(environment.run_in_thread)


async def check_environment(
    environment: Environment, *, address: str = "127.0.0.1:0", path: str | None = None, within: float = 5.0
) -> None:
    """Check that an environment follows the rules of :class:`Environment`, including its ports.

    Use it to test your own environment. The notes on clocks in :func:`check_datagram_port` apply here, too. A
    checkpoint; cancelling ends it immediately.

    Besides ports, it checks that IP addresses resolve to themselves and unknown names raise OSError; that every async
    method is a checkpoint and can be cancelled; that random generators and tokens are fresh; the clock and the host
    name; how synchronous functions run; and, if a path is given, that files are replaced atomically.

    Args:
        environment: the environment.
        address: the address to bind; its port is 0.
        path: a path for a test file, in an existing directory; without it, files are not checked. The file is not
            removed.
        within: seconds after which a datagram counts as lost, and within which a cancelled call must end.

    Raises:
        AssertionError: a rule is broken; the message says where, what was observed, and the rule.
    """
    if isinstance(environment, type) or not callable(getattr(environment, "bind", None)):
        raise ConfigError(f"check_environment: {environment!r}: must be an environment")
    _check_values(environment)
    await _check_names(environment, within)
    await _check_threads(environment, within)
    if path is not None:
        await _check_files(environment, path, within)
    await check_datagram_port(environment, address=address, within=within)


def _check_values(environment: Environment) -> None:
    """Check the synchronous methods: randomness, the wall clock, the host name and the outward address."""

    def is_token(size: int, value: object) -> bool:
        return isinstance(value, bytes) and len(value) == size

    def is_address(is_ipv6: bool, ip: object) -> bool:  # noqa: FBT001 - for partial()
        return ip is None or (isinstance(ip, str) and is_literal(ip) and (":" in ip) == is_ipv6)

    rule = "it returns a random.Random"
    first = checked_call(environment.rng, lambda rng: isinstance(rng, Random), rule)
    second = checked_call(environment.rng, lambda rng: isinstance(rng, Random), rule)
    is_fresh = first is not second and first.getrandbits(64) != second.getrandbits(64)
    require(is_fresh, "rng()", "gave two nodes the same numbers", "every node has a generator of its own")
    for size in (0, 1, 32):
        checked_call(environment.token_bytes, partial(is_token, size), "it returns that many bytes", size)
    tokens = {environment.token_bytes(32) for _ in range(8)}
    require(len(tokens) == 8, "token_bytes()", "returned the same bytes twice", "they are unpredictable")
    rule = "it returns seconds since 1970"
    checked_call(
        environment.wall_clock, lambda now: isinstance(now, (int, float)) and _EARLIEST_TIME < now < math.inf, rule
    )
    checked_call(environment.hostname, lambda name: isinstance(name, str) and name, "it returns a name")
    for is_ipv6 in (False, True):
        outward_address = partial(environment.outward_address, is_ipv6=is_ipv6)
        checked_call(outward_address, partial(is_address, is_ipv6), "it returns an IP address of the family, or None")


async def _check_names(environment: Environment, within: float) -> None:
    """Check the methods that use DNS."""
    for literal in ("127.0.0.1", "::1"):
        rule = "an IP address is returned as it is, in a list"
        await _must_return([literal], f"resolve({literal!r})", partial(environment.resolve, literal), rule)
    await must_end("resolve()", partial(environment.resolve, "127.0.0.1"), within)
    for method in ("resolve", "lookup", "lookup_service"):
        where = f"{method}() of a name that cannot exist"
        look_up = getattr(environment, method)
        error = await must_raise((OSError, ConfigError), where, partial(look_up, _NOWHERE), "it raises OSError")
        if isinstance(error, OSError):  # The method is available, so also check that a real lookup can be cancelled.
            await must_end(f"{method}()", partial(look_up, _UNKNOWN), within)
        elif "has to be installed" not in str(error):  # A ConfigError is only allowed for a missing optional package.
            raise broken(where, f"raised {shown(error)}", "it raises OSError") from error


async def _check_threads(environment: Environment, within: float) -> None:
    """Check that ``run_in_thread`` runs a function once, passes on its result or error, and can be cancelled."""
    where = "run_in_thread()"
    rule = "it runs the function once, and returns its result or raises its error"
    runs: list[int] = []

    def invert(number: int) -> float:
        runs.append(number)
        return 1 / number

    await _must_return(0.5, where, partial(environment.run_in_thread, invert, 2), rule)
    await must_raise(ZeroDivisionError, where, partial(environment.run_in_thread, invert, 0), rule)
    await must_end(where, partial(environment.run_in_thread, list), within)  # `list` is just a harmless function.
    require(runs == [2, 0], where, f"ran the function {len(runs)} times in two calls", rule)


async def _check_files(environment: Environment, path: str, within: float) -> None:
    """Check writing and reading of files, and that a cancelled write leaves a complete file."""
    read = partial(environment.read_file, path)
    missing = f"{path}-that-is-missing"
    for data in (b"one" * 1000, b"", b"three"):
        await _must_return(None, "write_file()", partial(environment.write_file, path, data), "it returns nothing")
        await _must_return(data, "read_file()", read, "it returns all that was written last")
    rule = "it returns None"
    await _must_return(None, "read_file() of a missing file", partial(environment.read_file, missing), rule)
    read_missing = partial(environment.read_head, missing, 10)
    await must_raise(OSError, "read_head() of a missing file", read_missing, "it raises OSError")
    # An environment may give each node a disk of its own for `write_file()`, on which `read_head()` does not look. So
    # the file may be missing here, but if it is found, its head must be right.
    with suppress(OSError):
        head = await environment.read_head(path, 2)
        require(
            head == b"th",
            "read_head()",
            f"returned {shown(head)} from a file with b'three'",
            "it returns the first bytes",
        )
    await must_end("read_head()", partial(environment.read_head, path, 2), within)
    await must_end("read_file()", read, within)
    await must_end("write_file()", partial(environment.write_file, path, b"four"), within)
    content = await read()
    what = f"left {shown(content)} in the file, while replacing b'three' with b'four'"
    require(content in (b"three", b"four"), "write_file(), cancelled", what, "the file is the old one or the new one")


async def _must_return(wanted: object, where: str, call: Callable[[], Awaitable[object]], rule: str) -> None:
    """Require that an async call runs a checkpoint and returns a value."""
    with must_not_raise(where, rule):
        try:
            with assert_checkpoints():
                result: Any = await call()
        except AssertionError:
            raise broken(where, "ran no checkpoint", "it is a checkpoint") from None
    require(result == wanted, where, f"returned {shown(result)} instead of {shown(wanted)}", rule)
