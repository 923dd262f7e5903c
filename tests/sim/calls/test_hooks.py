"""Hooks surround calls of every shape on both sides, and a wrong one never lets a call through."""

from __future__ import annotations

import contextlib
import functools
import pickle

import pytest
import trio
from _printer import SHAPES, OutOfPaper, simulate

import rpcnet

sides = pytest.mark.parametrize("side", ["client", "server"])


async def passes(call, proceed):
    return await proceed()


places = pytest.mark.parametrize("outer", [[], [passes]], ids=["first", "behind middleware"])


def simulate_with(scenario, side, *middleware):
    async def main(pair):
        await scenario(pair.stub(*middleware) if side == "client" else pair.stub(), pair.printer)

    simulate(main, middleware=middleware if side == "server" else ())


class Recorder:
    def __init__(self, name, log):
        self.name, self.log = name, log

    @rpcnet.hook
    def note(self, call):
        self.log.append(self.name)
        try:
            yield
        except rpcnet.StatusError as error:
            self.log.append((self.name, type(error)))
        else:
            self.log.append((self.name, None))


@pytest.mark.slow
@sides
@places
def test_hooks_nest_and_see_each_outcome_once_without_suppressing_it(side, outer):
    log = []

    async def expect(kind):
        await trio.sleep(1)
        assert log == ["a", "b", ("b", kind), ("a", kind)]
        log.clear()

    async def scenario(stub, _):
        for call in SHAPES.values():
            await call(stub, ["word"], [])
            await expect(None)
            with pytest.raises(OutOfPaper):
                await call(stub, ["empty"], [])
            await expect(OutOfPaper)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(call, stub, ["wait"], [])
                await trio.sleep(1)
                nursery.cancel_scope.cancel()
            await expect(rpcnet.CallCancelled)

    simulate_with(scenario, side, Recorder("a", log).note, *outer, Recorder("b", log).note)


def returns_false_before_yield(call):
    return False
    yield


def yields_false(call):
    yield False


def yields_in_scope(call):
    with trio.move_on_after(5):
        yield


async def waits(call):
    pass


async def waits_around(call):
    yield


def yields_twice(call):
    yield
    yield


def returns_false_late(call):
    yield
    return False


def fails_late(call):
    yield
    raise RuntimeError("late")


EARLY = [lambda _: False, returns_false_before_yield, yields_false, yields_in_scope, waits, waits_around]
EARLY += [contextlib.nullcontext, passes]
LATE = [yields_twice, returns_false_late, fails_late]


@pytest.mark.medium
@sides
@places
def test_a_wrong_hook_fails_only_its_call(side, outer):
    due = []

    async def scenario(stub, printer):
        for wrong in EARLY + LATE:
            due.append(wrong)
            printer.printed.clear()
            with pytest.raises(rpcnet.Internal if side == "server" else (TypeError, RuntimeError)):
                await stub.one("word")
            assert bool(printer.printed) == (wrong in LATE)
            assert await stub.one("word") == "WORD"

    simulate_with(scenario, side, *outer, rpcnet.hook(lambda call: due.pop()(call) if due else None))


@pytest.mark.medium
@sides
@places
def test_a_hook_changes_or_replaces_an_error_but_not_a_cancellation(side, outer):
    @rpcnet.hook
    def redact(call):
        try:
            yield
        except OutOfPaper as error:
            error.sizes.clear()
            raise
        except rpcnet.StatusError:
            raise rpcnet.Aborted("replaced") from None

    async def scenario(stub, _):
        with pytest.raises(OutOfPaper) as raised:
            await stub.one("empty")
        assert raised.value.sizes == []
        with pytest.raises(rpcnet.Aborted):
            await stub.one("missing")
        with pytest.raises(trio.TooSlowError), trio.fail_after(1):
            await stub.one("wait")

    simulate_with(scenario, side, *outer, redact)


@pytest.mark.medium
@sides
def test_a_subclass_of_a_built_in_hook_keeps_its_own_check(side):
    class Guarded(rpcnet.LogSlowCalls):
        async def __call__(self, call, proceed):
            if call.arguments["word"] == "forbidden":
                raise rpcnet.PermissionDenied("no")
            return await super().__call__(call, proceed)

    async def scenario(stub, _):
        assert await stub.one("word") == "WORD"
        with pytest.raises(rpcnet.PermissionDenied):
            await stub.one("forbidden")

    simulate_with(scenario, side, Guarded(1))


def test_leaving_scatter_ends_the_hooks_of_its_calls():
    log = []

    async def scenario(stub, _):
        for _ in range(2):  # without and with a connection
            log.clear()
            async with rpcnet.scatter(stub.one, ["word", "wait", "wait"]) as results:
                await anext(results)
            assert log == ["a"] * 3 + [("a", None)] + [("a", rpcnet.CallCancelled)] * 2

    simulate_with(scenario, "client", Recorder("a", log).note)


def test_an_async_function_is_not_a_hook():
    class Waits:
        async def __call__(self, call):
            pass

    for wrong in (waits, waits_around, functools.partial(waits), Waits(), "check"):
        with pytest.raises(rpcnet.ConfigError, match="must be a plain def"):
            rpcnet.hook(wrong)


@rpcnet.hook
def decorated(call):
    pass


def test_hooks_can_be_pickled():
    hooks = [decorated, rpcnet.hook(fails_late), Recorder("a", []).note]
    names = ["decorated", "fails_late", "Recorder.note"]
    assert list(map(repr, pickle.loads(pickle.dumps(hooks)))) == [f"<rpcnet hook {name}>" for name in names]


def test_a_node_refuses_client_middleware_that_would_skip_worker_processes():
    rpcnet.Node(services=[rpcnet.ProcessPool("shop:Orders")])
    rpcnet.Node(services=[rpcnet.ProcessPool("shop:Orders", client_middleware="shop:sign")], client_middleware=[passes])
    rpcnet.Node(services=[rpcnet.ProcessPool("shop:Orders", client_middleware=[])], client_middleware=[passes])
    with pytest.raises(rpcnet.ConfigError, match=r'ProcessPool\("shop:Orders", client_middleware='):
        rpcnet.Node(services=[rpcnet.ProcessPool("shop:Orders")], client_middleware=[passes])
