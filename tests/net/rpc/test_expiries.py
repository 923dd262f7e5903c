"""The timer of a port's calls, in a task of Trio and in the callbacks of its host."""

from __future__ import annotations

import sys

import pytest
import trio

from rpcnet._net.callback_loop import run_with_callbacks
from rpcnet._net.rpc.expiries import Expiries, withdraw

in_each_loop = pytest.mark.parametrize("run", [trio.run, run_with_callbacks])


def served_in(nursery: trio.Nursery) -> Expiries:
    nursery.start_soon(trio.sleep_forever)  # A nursery without tasks counts as a closed port.
    expiries = Expiries()
    expiries.serve_in(nursery)
    return expiries


@in_each_loop
def test_functions_run_in_order_and_never_early_unless_they_are_withdrawn(run):
    async def main():
        fired = []
        done = trio.Event()

        def add(delay):
            return expiries.add(start + delay, lambda: fired.append((delay, trio.current_time() >= start + delay)))

        async with trio.open_nursery() as nursery:
            expiries = served_in(nursery)
            start = trio.current_time()
            add(1e18)
            await trio.sleep(0.001)  # The loop now waits with that time.
            start = trio.current_time()
            for delay in (0.004, 0.0041, 0.002):
                add(delay)
            withdraw(add(0.001))
            expiries.add(start + 0.003, lambda: expiries.add(start + 0.006, done.set))
            with trio.fail_after(60):
                await done.wait()
            nursery.cancel_scope.cancel()
        assert fired == [(0.002, True), (0.004, True), (0.0041, True)]

    run(main)


@in_each_loop
def test_no_function_runs_after_the_port_has_closed(run):
    async def main():
        fired = []
        async with trio.open_nursery() as nursery:
            expiries = served_in(nursery)
            at = trio.current_time() + 0.01
            expiries.add(at, lambda: fired.append("added before"))
            nursery.cancel_scope.cancel()
        fired.clear()  # On a busy machine, its time may have come first.
        expiries.add(at - 1, lambda: fired.append("added after"))
        await trio.sleep_until(at + 0.01)
        assert fired == []

    run(main)


@pytest.mark.skipif(sys.platform != "linux", reason="the loop needs epoll")
def test_a_host_runs_the_functions_without_waking_a_task():
    async def main():
        names = []
        async with trio.open_nursery() as nursery:
            expiries = served_in(nursery)
            expiries.add(trio.current_time(), lambda: names.append(trio.lowlevel.current_task().name))
            expiries.add(trio.current_time(), nursery.cancel_scope.cancel)
        assert names == ["rpcnet callbacks"]

    run_with_callbacks(main)
