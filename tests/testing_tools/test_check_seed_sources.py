"""The check of seed sources passes for correct ones, and fails for one broken source per rule."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import attrs
import pytest
import trio
from trio.testing import MockClock

from rpcnet import ConfigError
from rpcnet.testing import check_seed_source

pytestmark = pytest.mark.quick

ADDRESSES = ["10.0.0.1:7946", "[::1]:7946", "node-a.example:7946"]


class Source:
    """A correct source, which takes a second to answer."""

    async def addresses(self) -> Any:
        await trio.sleep(1)
        return list(ADDRESSES)


@attrs.define
class Says:
    """A source that answers at once."""

    said: Any

    async def addresses(self) -> Any:
        return self.said


async def test_a_correct_source_passes(autojump_clock: MockClock) -> None:
    await check_seed_source(Source())


@pytest.mark.parametrize("said", [[], ADDRESSES, tuple(ADDRESSES), ["a:1"] * 100])
async def test_a_source_that_need_not_wait_keeps_the_rules(said: Sequence[str], autojump_clock: MockClock) -> None:
    await check_seed_source(Says(said))


async def test_a_source_with_tasks_and_timeouts_of_its_own_keeps_the_rules(autojump_clock: MockClock) -> None:
    class Several(Source):
        async def addresses(self) -> Any:
            found: list[str] = []

            async def ask(address: str) -> None:
                with trio.move_on_after(0.5):
                    await trio.sleep(1 if address == "slow:1" else 0)
                    found.append(address)

            async with trio.open_nursery() as nursery:
                for address in ("a:1", "slow:1"):
                    nursery.start_soon(ask, address)
            return found

    await check_seed_source(Several())


async def test_a_source_that_is_expected_to_fail_must_fail(autojump_clock: MockClock) -> None:
    class Down(Source):
        async def addresses(self) -> Any:
            await trio.sleep(1)
            raise OSError("the registry is down")

    await check_seed_source(Down(), fails=True)
    with pytest.raises(AssertionError, match=r"raised OSError: the registry is down; .* unless `fails` is True"):
        await check_seed_source(Down())
    with pytest.raises(AssertionError, match=r"answered \['a:1'\]; the rule: with `fails=True`, it must raise an Exc"):
        await check_seed_source(Says(["a:1"]), fails=True)


# --- one broken source per rule


@pytest.mark.parametrize(
    ("said", "told"),
    [
        ("a:1", r"returned 'a:1'; the rule: it returns a sequence of addresses"),
        (None, r"returned None; the rule: it returns a sequence"),
        ({"a:1"}, r"returned \{'a:1'\}; the rule: it returns a sequence"),
        (iter(["a:1"]), r"returned <list_iterator.*; the rule: it returns a sequence"),
        (["a:1", "b"], r"returned 'b'; .* address 'b': has no port"),
        (["a:0"], r"returned 'a:0'; .* cannot be dialled"),
        (["0.0.0.0:1"], r"returned '0.0.0.0:1'; .* cannot be dialled"),
        ([("a", 1)], r"returned \('a', 1\); .* must be a string"),
        (["::1:7946"], r"returned '::1:7946'; .* an IPv6 host in brackets"),
    ],
)
async def test_an_answer_that_is_not_a_sequence_of_addresses_is_reported(
    said: object, told: str, autojump_clock: MockClock
) -> None:
    with pytest.raises(AssertionError, match=told):
        await check_seed_source(Says(said))


class IsNoCoroutine(Source):
    def addresses(self) -> Any:
        return list(ADDRESSES)


class WantsAnArgument(Source):
    async def addresses(self, zone: str) -> Any:  # type: ignore[override]
        return [f"{zone}:1"]


class TakesTooLong(Source):
    async def addresses(self) -> Any:
        await trio.sleep(20)
        return await super().addresses()


class AnswersOnce(Source):
    def __init__(self) -> None:
        self.answers: Iterator[list[str]] = iter([ADDRESSES])

    async def addresses(self) -> Any:
        await trio.lowlevel.checkpoint()
        return next(self.answers, None)


class BreaksWhenCancelled(Source):
    """Leaves its connection in use."""

    busy = False

    async def addresses(self) -> Any:
        if self.busy:
            raise trio.BusyResourceError("the connection is in use")
        self.busy = True
        found = await super().addresses()
        self.busy = False
        return found


class SwallowsCancelled(Source):
    async def addresses(self) -> Any:
        try:
            return await super().addresses()
        except trio.Cancelled:
            return []


class TriesAgainWhenCancelled(Source):
    async def addresses(self) -> Any:
        while True:
            try:
                return await super().addresses()
            except BaseException as error:
                if not isinstance(error, trio.Cancelled):
                    raise


class TurnsCancelledIntoAnother(Source):
    async def addresses(self) -> Any:
        try:
            return await super().addresses()
        except trio.Cancelled:
            raise TimeoutError("no answer") from None


class CannotBeCancelled(Source):
    asked = 0

    async def addresses(self) -> Any:
        self.asked += 1
        with trio.CancelScope(shield=True):
            await trio.sleep(1 if self.asked <= 3 else 3600)
        return list(ADDRESSES)


class CannotBeCancelledFarBelow(CannotBeCancelled):
    """Waits behind shields in tasks of its own."""

    async def addresses(self) -> Any:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(super().addresses)
        return list(ADDRESSES)


class EndsTheProcess(Source):
    async def addresses(self) -> Any:
        await trio.lowlevel.checkpoint()
        raise SystemExit(3)


class HasNoName(Source):
    def __repr__(self) -> str:
        return ""


class CannotBeNamed(Source):
    def __repr__(self) -> str:
        return f"<{self.url}>"  # type: ignore[attr-defined]


BROKEN: dict[type[Source], str] = {
    IsNoCoroutine: r"addresses\(\): returned \[.*, which cannot be awaited; the rule: it is an async method",
    WantsAnArgument: r"addresses\(\): raised TypeError: .* missing 1 required positional argument: 'zone'",
    TakesTooLong: r"addresses\(\): had no answer within 15 s; the rule: a node does not wait longer",
    AnswersOnce: r"addresses\(\): returned None",
    BreaksWhenCancelled: r"raised BusyResourceError: the connection is in use",
    SwallowsCancelled: r"addresses\(\), cancelled: returned \[\]; the rule: trio.Cancelled is not caught, or is raised",
    TriesAgainWhenCancelled: r"addresses\(\), cancelled: did not end within 15 s; the rule: cancelling ends it",
    TurnsCancelledIntoAnother: r"addresses\(\), cancelled: raised TimeoutError: no answer",
    CannotBeCancelled: r"addresses\(\), cancelled: did not end within 15 s; the rule: cancelling ends it",
    CannotBeCancelledFarBelow: r"addresses\(\), cancelled: did not end within 15 s; the rule: cancelling ends it",
    EndsTheProcess: r"addresses\(\): raised SystemExit: 3; .* other errors end the node",
    HasNoName: r"repr\(\): is empty; the rule: logs and JoinError use it as the name of the source",
    CannotBeNamed: r"repr\(\): raised AttributeError",
}


@pytest.mark.parametrize("kind", BROKEN, ids=lambda kind: kind.__name__)
async def test_a_broken_source_is_reported_with_its_rule(kind: type[Source], autojump_clock: MockClock) -> None:
    with pytest.raises(AssertionError, match=BROKEN[kind]):
        await check_seed_source(kind())


async def test_a_source_that_blocks_the_loop_each_time_is_reported(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    seconds = [0.0]
    monkeypatch.setattr("rpcnet.testing._conformance.seeds._now", lambda: seconds[0])

    class AsksTheOldWay(Source):
        async def addresses(self) -> Any:
            await trio.lowlevel.checkpoint()
            seconds[0] += 3.0  # as requests.get() would
            return list(ADDRESSES)

    with pytest.raises(AssertionError, match=r"addresses\(\): blocked the event loop for 3.0 s each time"):
        await check_seed_source(AsksTheOldWay())


async def test_a_source_that_holds_the_loop_once_had_bad_luck(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    seconds = [0.0]
    monkeypatch.setattr("rpcnet.testing._conformance.seeds._now", lambda: seconds[0])

    class Unlucky(Source):
        asked = 0

        async def addresses(self) -> Any:
            self.asked += 1
            seconds[0] += 3.0 if self.asked == 2 else 0.0
            return await super().addresses()

    await check_seed_source(Unlucky())


@pytest.mark.parametrize("source", [Source, 7, "a:1"])
async def test_an_object_that_is_not_a_source_is_rejected(source: Any) -> None:
    with pytest.raises(ConfigError, match=r"must be an object with an async method addresses\(\)"):
        await check_seed_source(source)
