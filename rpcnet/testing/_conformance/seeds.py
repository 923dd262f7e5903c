"""``check_seed_source``, with which users test a :class:`rpcnet.SeedSource` of their own.

A seed source tells a node the addresses through which it can join its cluster. The check uses the source as a node
does: it asks repeatedly, and cancels. ``require(condition, where, what, rule)`` raises an AssertionError if the
condition is false. Its message names the call that was checked, what was observed, and the rule that is broken.

A source may fail, but only with an ordinary ``Exception``, which a node survives. The user says with ``fails`` whether
the source is configured to fail or to answer, and the source must then do that every time.
"""

from __future__ import annotations

import inspect
import time
from collections.abc import Awaitable, Sequence
from typing import Any

import trio

from rpcnet._net.addresses import check_setting
from rpcnet._net.seeds.seed_sources import SeedSource
from rpcnet.errors import ConfigError
from rpcnet.testing._cancelling import Cancellation, call_and_cancel

from .common import broken, must_not_raise, require, shown

_WHERE = "addresses()"
_TIMES = 3
"""How often the source is asked before it is cancelled."""
_MAX_HELD = 1.0
"""Real seconds for which a source may block the event loop. A busy machine can cause one long step, so the check only
fails if every call exceeds this.
"""
_now = time.monotonic
"""The real clock; tests replace it."""


async def check_seed_source(source: SeedSource, *, fails: bool = False, within: float = 15.0) -> None:
    """Check that a seed source follows the rules of :class:`rpcnet.SeedSource`.

    Use it to test your own source. A checkpoint; cancelling ends it immediately.

    It checks that the source returns a sequence of addresses that a node can dial, within the time that a node allows,
    and repeatedly; that it does not block the event loop; that it ends when cancelled, before it begins and while it
    waits, and still answers afterwards; and that it has a name for messages.

    Args:
        source: the source, configured so that it can answer here.
        fails: whether it is configured to fail: then it must raise an Exception each time.
        within: seconds in which it must answer, or end when cancelled. A node allows 15.

    Raises:
        AssertionError: a rule is broken; the message says where, what was observed, and the rule.
    """
    if isinstance(source, type) or not callable(getattr(source, "addresses", None)):
        raise ConfigError(f"check_seed_source: {source!r}: must be an object with an async method addresses()")
    _check_name(source)
    blocked_seconds = [await _ask(source, fails, within) for _ in range(_TIMES)]
    what = f"blocked the event loop for {min(blocked_seconds):.1f} s each time, in which the node does nothing else"
    require(min(blocked_seconds) <= _MAX_HELD, _WHERE, what, "it waits in Trio, or in a thread of trio.to_thread")
    for at_once in (True, False):  # Cancel one call before it begins, and one while it waits.
        cancellation = await call_and_cancel(source.addresses, within=within, at_once=at_once)
        _check_cancelled(cancellation, within, fails=fails)
    await _ask(source, fails, within)  # The source must still work after it was cancelled.


def _check_name(source: SeedSource) -> None:
    rule = "logs and JoinError use it as the name of the source"
    with must_not_raise("repr()", rule):
        name = repr(source)
    require(name, "repr()", "is empty", rule)


async def _ask(source: SeedSource, fails: bool, within: float) -> float:  # noqa: FBT001 - private
    """Ask once, check the answer, and return the longest time for which the event loop was blocked."""
    awaitable: Any = _call(source)
    stopwatch = _Stopwatch()
    answer: object = None
    error: BaseException | None = None
    with trio.move_on_after(within) as scope:
        trio.lowlevel.add_instrument(stopwatch)
        try:
            answer = await awaitable
        except trio.Cancelled, KeyboardInterrupt:
            raise
        except BaseException as raised:  # noqa: BLE001 - checked below
            error = raised
        finally:
            trio.lowlevel.remove_instrument(stopwatch)
            stopwatch.stop()
    require(not scope.cancelled_caught, _WHERE, f"had no answer within {within:g} s", "a node does not wait longer")
    if error is not None:
        _check_error(error, fails=fails)
    else:
        require(not fails, _WHERE, f"answered {shown(answer)}", "with `fails=True`, it must raise an Exception")
        _check_answer(answer)
    return stopwatch.longest


def _call(source: SeedSource) -> Awaitable[object]:
    rule = "it is an async method without arguments"
    with must_not_raise(_WHERE, rule):
        awaitable = source.addresses()
    require(inspect.isawaitable(awaitable), _WHERE, f"returned {shown(awaitable)}, which cannot be awaited", rule)
    return awaitable


def _check_error(error: BaseException, *, fails: bool) -> None:
    rule = "it raises an Exception, which a node survives; other errors end the node"
    require(isinstance(error, Exception), _WHERE, f"raised {shown(error)}", rule)
    if not fails:
        rule = "the source must answer, unless `fails` is True"
        raise broken(_WHERE, f"raised {shown(error)}", rule) from error


def _check_answer(answer: object) -> None:
    rule = "it returns a sequence of addresses, 'host:port'"
    is_sequence = isinstance(answer, Sequence) and not isinstance(answer, (str, bytes))
    require(is_sequence, _WHERE, f"returned {shown(answer)}", rule)
    for address in answer:  # type: ignore[attr-defined] # a sequence, see above
        try:
            check_setting(_WHERE, address, is_dialled=True)
        except ConfigError as error:
            raise broken(_WHERE, f"returned {shown(address)}", f"{rule}: {error}") from None


def _check_cancelled(cancellation: Cancellation, within: float, *, fails: bool) -> None:
    where = f"{_WHERE}, cancelled"
    require(
        not cancellation.is_late, where, f"did not end within {within:g} s", "cancelling ends it: a node must not hang"
    )
    rule = "trio.Cancelled is not caught, or is raised again"
    require(not cancellation.is_swallowed, where, f"returned {shown(cancellation.value)}", rule)
    if cancellation.error is not None:
        what = f"raised {shown(cancellation.error)}"
        # A source that is configured to fail may do so before the cancellation reaches it.
        is_expected = fails and isinstance(cancellation.error, Exception) and not cancellation.delivered
        require(is_expected, where, what, rule)


class _Stopwatch(trio.abc.Instrument):
    """Measures the longest real time for which a task runs without returning to the event loop."""

    def __init__(self) -> None:
        self.longest = 0.0
        self._since = _now()

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._since = _now()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        self.stop()

    def stop(self) -> None:
        self.longest = max(self.longest, _now() - self._since)
        self._since = _now()
