"""Trio as a guest of asyncio, without a network: results, errors and cancellation, and nothing left behind."""

from __future__ import annotations

import asyncio
import contextvars
import signal
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any, TypeVar

import pytest
import trio

from _stepping import PATIENCE, cancelled_at_every_step, run_program
from rpcnet import CallCancelled, NodeCrashed
from rpcnet._asyncio import guest as _guest
from rpcnet._asyncio.guest import Guest, bridge_here
from rpcnet._asyncio.host import CallerIterator, run_in_host
from rpcnet._asyncio.managers import BridgedBlock
from rpcnet._asyncio.views import shown
from rpcnet.ext.asyncio import Node, timeout

T = TypeVar("T")
request_id: contextvars.ContextVar[str] = contextvars.ContextVar("request_id", default="none")


def play(main: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Run an asyncio program; check that nothing of Trio is left afterwards."""

    async def whole() -> T:
        async with asyncio.timeout(PATIENCE):
            return await main()

    return run_program(whole())


async def forever(_: object) -> None:
    await trio.sleep_forever()


async def nothing(_: object) -> None:
    await trio.lowlevel.checkpoint()


class Room:
    """A Trio block that records what happens to it."""

    def __init__(self) -> None:
        self.log: list[str] = []
        self.fall = trio.Event()

    @asynccontextmanager
    async def open(self, *, slowly: bool = False) -> AsyncIterator[Room]:
        self.log.append("opening")
        try:
            if slowly:
                await trio.sleep(0.001)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._collapse)
                try:
                    yield self
                except BaseException as error:
                    self.log.append(type(error).__name__)
                    raise
                finally:
                    nursery.cancel_scope.cancel()
                    with trio.CancelScope(shield=True):
                        await trio.lowlevel.checkpoint()
        except ExceptionGroup as group:
            raise group.exceptions[0] from None
        finally:
            self.log.append("left")

    async def _collapse(self) -> None:
        await self.fall.wait()
        raise OSError("the roof")

    def hosted(self, guest: Guest | None = None, *, slowly: bool = False) -> BridgedBlock[Room]:
        return BridgedBlock(lambda: self.open(slowly=slowly), guest, shown)


async def until(holds: Callable[[], bool]) -> None:
    """Run the event loop until a condition holds."""
    while not holds():  # noqa: ASYNC110 - what is waited for tells nobody
        await asyncio.sleep(0)


def in_guest(function: Callable[[Guest], Coroutine[Any, Any, T]]) -> T:
    """Run an asyncio function with a running guest."""

    async def main() -> T:
        async with Room().hosted():
            return await function(Guest.here())

    return play(main)


def ask(function: Callable[[], Awaitable[T]]) -> T:
    """Run a Trio function from asyncio, and return its result."""
    return in_guest(lambda guest: guest.run(lambda _: function()))


def test_results_and_errors_are_passed_on_unchanged() -> None:
    async def fail() -> None:
        raise KeyError("x")

    async def succeed() -> float:
        await trio.sleep(0.001)
        return 7

    assert ask(succeed) == 7
    with pytest.raises(KeyError, match="x"):
        ask(fail)


def test_cancelling_the_waiting_task_cancels_the_trio_task_and_waits_for_its_end() -> None:
    log: list[str] = []

    async def stubborn() -> None:
        try:
            await trio.sleep_forever()
        finally:
            with trio.move_on_after(0.01, shield=True):
                await trio.sleep_forever()
            log.append("cleaned up")

    async def main(guest: Guest) -> None:
        task = asyncio.create_task(guest.run(lambda _: stubborn()))
        await asyncio.sleep(0.01)
        task.cancel("enough")
        await asyncio.sleep(0)
        task.cancel("more than enough")
        with pytest.raises(asyncio.CancelledError):
            await task
        assert log == ["cleaned up"]
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.01):
                await guest.run(forever)

    in_guest(main)


def test_context_variables_are_passed_to_trio_and_changes_do_not_come_back() -> None:
    seen: list[str] = []

    async def look() -> None:
        seen.append(request_id.get())
        request_id.set("changed")
        await trio.lowlevel.checkpoint()
        seen.append(request_id.get())

    async def main(guest: Guest) -> None:
        request_id.set("r-7")
        await guest.run(lambda _: look())
        assert request_id.get() == "r-7"

    in_guest(main)
    assert seen == ["r-7", "changed"]


def test_trio_knows_only_the_deadline_of_the_task_itself() -> None:
    async def left() -> float:
        return trio.current_effective_deadline() - trio.current_time()

    async def main(guest: Guest) -> None:
        async def ask_left() -> float:
            return await guest.run(lambda _: left(), guest.deadline())

        assert await ask_left() == float("inf")
        async with timeout(60):
            assert 50 < await ask_left() < 61
            async with timeout(600):
                assert 50 < await ask_left() < 61
            async with timeout(20):
                assert 10 < await ask_left() < 21
            assert 50 < await ask_left() < 61
            later = asyncio.create_task(ask_left())
        assert await later == float("inf")
        assert await ask_left() == float("inf")
        with pytest.raises(TimeoutError):
            async with timeout(0.001):
                await guest.run(forever, guest.deadline())

    in_guest(main)


def test_blocks_share_one_trio_run_that_ends_with_the_last() -> None:
    async def main() -> None:
        first, second = Room().hosted(), Room().hosted()
        await first.__aenter__()
        guest = Guest.here()
        await second.__aenter__()
        assert Guest.here() is guest
        await first.__aexit__(None, None, None)
        await guest.run(nothing)
        ending = asyncio.create_task(second.__aexit__(None, None, None))
        await until(lambda: guest.is_ending)
        async with Room().hosted():
            assert Guest.here() is not guest
        await ending
        with pytest.raises(RuntimeError, match="has ended"):
            await guest.run(nothing)
        with pytest.raises(RuntimeError, match="no open block"):
            bridge_here()

    play(main)


def test_tasks_that_still_wait_when_the_last_block_ends_get_an_error() -> None:
    async def main() -> None:
        async with Room().hosted():
            late = asyncio.create_task(Guest.here().run(forever))
            await asyncio.sleep(0.01)
        with pytest.raises(RuntimeError, match="has ended"):
            await late

    play(main)


@pytest.mark.parametrize("error", [ValueError("x"), asyncio.CancelledError("x")], ids=repr)
def test_cancellation_and_errors_of_the_asyncio_block_reach_the_trio_block(error: BaseException) -> None:
    room = Room()

    async def main() -> None:
        with pytest.raises(type(error)) as caught:
            async with room.hosted():
                raise error
        assert caught.value is error

    play(main)
    assert room.log == ["opening", "ValueError" if isinstance(error, ValueError) else "Cancelled", "left"]


def test_a_block_may_suppress_an_error_and_may_fail_on_exit() -> None:
    @asynccontextmanager
    async def lenient() -> AsyncIterator[None]:
        try:
            yield
        except KeyError:
            await trio.lowlevel.checkpoint()

    @asynccontextmanager
    async def broken() -> AsyncIterator[None]:
        yield
        raise OSError("cannot be closed")

    async def main() -> None:
        async with BridgedBlock(lenient, None, shown):
            dict[str, int]().pop("x")
        with pytest.raises(OSError, match="cannot be closed"):
            async with BridgedBlock(broken, None, shown):
                pass

    play(main)


def test_a_block_that_cannot_be_entered_raises_the_reason_and_leaves_nothing_behind() -> None:
    @asynccontextmanager
    async def locked() -> AsyncIterator[None]:
        if await trio.to_thread.run_sync(bool, 1):
            raise PermissionError("locked")
        yield

    async def main() -> None:
        block = BridgedBlock(locked, None, shown)
        with pytest.raises(PermissionError, match="locked"):
            await block.__aenter__()
        with pytest.raises(RuntimeError, match="entered once"):
            await block.__aenter__()
        with pytest.raises(RuntimeError, match="not entered"):
            await Room().hosted().__aexit__(None, None, None)

    play(main)


@pytest.mark.parametrize("body", ["waits", "ignores it", "fails"])
def test_a_trio_block_that_ends_by_itself_interrupts_the_asyncio_block_with_the_reason(body: str) -> None:
    room = Room()

    async def stay() -> None:
        async with room.hosted():
            room.fall.set()
            try:
                await asyncio.sleep(PATIENCE)
            except asyncio.CancelledError:
                if body == "fails":
                    raise LookupError("while cleaning up") from None
                if body == "waits":
                    raise

    async def main() -> None:
        with pytest.raises(OSError, match="the roof"):
            await stay()
        task = asyncio.current_task()
        assert task is not None
        assert not task.cancelling()
        await asyncio.sleep(0)  # a remaining cancellation would arrive here

    play(main)


def test_a_trio_block_may_end_by_itself_without_a_reason() -> None:
    @asynccontextmanager
    async def brief() -> AsyncIterator[None]:
        with trio.move_on_after(0.001):
            yield

    async def main() -> None:
        async with BridgedBlock(brief, None, shown):
            await asyncio.sleep(PATIENCE)

    play(main)


def test_a_cancellation_from_elsewhere_is_not_replaced() -> None:
    async def main() -> None:
        room = Room()

        async def stay() -> None:
            async with room.hosted():
                room.fall.set()
                try:
                    await asyncio.sleep(PATIENCE)
                finally:
                    task.cancel()

        task = asyncio.create_task(stay())
        with pytest.raises(asyncio.CancelledError):
            await task

    play(main)


def test_a_failure_of_the_trio_run_is_raised_in_all_waiting_tasks_and_by_the_next_call() -> None:
    guests: list[Guest] = []

    async def fail() -> None:
        raise ValueError("a system task has failed")

    async def stay() -> None:
        async with Room().hosted(), Room().hosted():
            guests.append(Guest.here())
            waiting = asyncio.create_task(guests[0].run(forever))
            trio.lowlevel.spawn_system_task(fail)
            try:
                await asyncio.sleep(PATIENCE)
            finally:
                with pytest.raises(NodeCrashed):
                    await waiting

    async def main() -> None:
        with pytest.raises(NodeCrashed, match="has failed"):
            await stay()
        with pytest.raises(NodeCrashed):
            await guests[0].run(nothing)
        async with Room().hosted():
            await Guest.here().run(nothing)

    play(main)


def test_signal_handlers_stay_with_the_host_loop() -> None:
    async def main() -> None:
        handler = signal.getsignal(signal.SIGINT)
        before = signal.set_wakeup_fd(-1)
        signal.set_wakeup_fd(before)
        async with Room().hosted():
            await Guest.here().run(nothing)
            assert signal.getsignal(signal.SIGINT) is handler
            during = signal.set_wakeup_fd(-1)
            signal.set_wakeup_fd(during)
            assert during == before
        assert signal.getsignal(signal.SIGINT) is handler

    play(main)
    loop = asyncio.SelectorEventLoop()  # no custom handler is set
    try:
        loop.run_until_complete(main())
    finally:
        loop.close()


def test_ctrl_c_during_trio_code_ends_the_program() -> None:
    async def press() -> None:
        await trio.lowlevel.checkpoint()
        signal.raise_signal(signal.SIGINT)

    async def main() -> None:
        async with Room().hosted():
            trio.lowlevel.spawn_system_task(press)
            await asyncio.sleep(PATIENCE)

    with pytest.raises(KeyboardInterrupt):
        run_program(main())
    loop = asyncio.SelectorEventLoop()
    try:
        with pytest.raises(KeyboardInterrupt):
            loop.run_until_complete(loop.create_task(main()))
        rest = asyncio.all_tasks(loop)
        with pytest.raises(NodeCrashed):
            loop.run_until_complete(asyncio.gather(*rest))
    finally:
        loop.close()


def test_use_outside_of_asyncio_raises_an_error_with_the_right_way() -> None:
    with pytest.raises(RuntimeError, match="Trio programs use rpcnet itself"):
        Node("a")


def test_another_event_loop_or_trio_run_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    async def enter() -> None:
        async with Room().hosted():
            pass

    async def main(guest: Guest) -> None:
        async def call() -> None:
            await guest.run(nothing)

        with pytest.raises(RuntimeError, match="another asyncio loop"):
            await asyncio.to_thread(run_program, call())
        await asyncio.to_thread(run_program, enter())  # a thread has its own run

    in_guest(main)

    async def beside_another() -> None:
        loop = asyncio.get_running_loop()
        ended = loop.create_future()
        trio.lowlevel.start_guest_run(
            trio.sleep, 0.01, run_sync_soon_threadsafe=loop.call_soon_threadsafe, done_callback=ended.set_result
        )
        with pytest.raises(RuntimeError, match="Trio runs here already"):
            await enter()
        closed = asyncio.SelectorEventLoop()
        monkeypatch.setattr(_guest._here, "guest", Guest(closed))
        closed.close()
        with pytest.raises(RuntimeError, match="was closed while a block was open"):
            await enter()
        monkeypatch.undo()
        await ended

    play(beside_another)


def test_trio_can_run_and_cancel_an_asyncio_function() -> None:
    log: list[str] = []

    async def hosted(seconds: float) -> str:
        log.append(request_id.get())
        try:
            await asyncio.sleep(seconds)
        except asyncio.CancelledError:
            log.append("cancelled")
            raise
        return threading.current_thread().name

    async def give_up() -> None:
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        await asyncio.sleep(0)

    async def main(guest: Guest) -> None:
        async def visit() -> None:
            request_id.set("r-8")
            assert await run_in_host(guest, lambda: hosted(0)) == threading.current_thread().name
            with trio.move_on_after(0.01) as scope:
                await run_in_host(guest, lambda: hosted(PATIENCE))
            assert scope.cancelled_caught
            with trio.CancelScope() as scope:
                scope.cancel()  # before the asyncio task has started
                await run_in_host(guest, lambda: hosted(PATIENCE))
            assert scope.cancelled_caught
            with pytest.raises(CallCancelled):
                await run_in_host(guest, give_up)

        await guest.run(lambda _: visit())

    in_guest(main)
    assert log[:2] == ["r-8", "r-8"]
    assert log[-1] == "cancelled"


def test_trio_iterates_over_an_asyncio_generator_in_one_task() -> None:
    log: list[object] = []

    async def numbers() -> AsyncIterator[int]:
        try:
            async with asyncio.timeout(PATIENCE), asyncio.TaskGroup():
                for number in range(3):
                    log.append(asyncio.current_task())
                    yield number
        finally:
            await asyncio.sleep(0)
            log.append("closed")

    async def broken() -> AsyncIterator[int]:
        yield 1
        raise LookupError("no more")

    async def main(guest: Guest) -> None:
        async def visit() -> None:
            values = CallerIterator(guest.loop, numbers())
            assert [value async for value in values] == [0, 1, 2]
            await values.aclose()
            tasks = log[:-1]
            assert (len(tasks), len(set(tasks)), log[-1]) == (3, 1, "closed")
            early = CallerIterator(guest.loop, numbers())
            assert await anext(early) == 0
            await early.aclose()
            assert (len(log), log[-1]) == (6, "closed")
            with pytest.raises(StopAsyncIteration):
                await anext(early)
            failing = CallerIterator(guest.loop, broken())
            assert await anext(failing) == 1
            with pytest.raises(LookupError, match="no more"):
                await anext(failing)
            await CallerIterator(guest.loop, numbers()).aclose()
            late = CallerIterator(guest.loop, numbers())
            with trio.CancelScope() as scope:
                scope.cancel()  # before the asyncio task has started
                await anext(late)
            await late.aclose()

        await guest.run(lambda _: visit())

    in_guest(main)


def test_cancelling_an_asyncio_task_at_any_point_leaves_nothing_behind() -> None:
    rooms: list[Room] = []

    async def numbers() -> AsyncIterator[int]:
        for number in range(2):
            await asyncio.sleep(0)
            yield number

    async def visit(guest: Guest) -> None:
        values = CallerIterator(guest.loop, numbers())
        try:
            async for _ in values:
                await run_in_host(guest, lambda: asyncio.sleep(0))
        finally:
            with trio.move_on_after(PATIENCE, shield=True):
                await values.aclose()

    async def main() -> None:
        rooms.extend((Room(), Room()))
        async with rooms[-1].hosted(slowly=True):
            guest = Guest.here()
            async with rooms[-2].hosted(guest):
                await guest.run(lambda _: visit(guest))

    def check() -> None:
        assert all(room.log[-1:] in ([], ["left"]) for room in rooms)

    assert cancelled_at_every_step(main, check) >= 5
