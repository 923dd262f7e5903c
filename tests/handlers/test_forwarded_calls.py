"""Calls that wait for a worker process without a task still end at their deadlines, and with their dispatcher."""

from __future__ import annotations

from types import SimpleNamespace

import attrs
import pytest
import trio
import trio.testing
from _dispatching import counts_of, open_harness, slow

import rpcnet
from rpcnet._handlers.handlers import Start


def forward_to_nobody(harness):
    """Make ``slow`` a method of a worker that never answers, and return when the calls got their tasks."""
    got_task = []

    async def wait():
        got_task.append(trio.current_time())
        await trio.sleep_forever()

    def offload(_call, _arguments):
        return SimpleNamespace(watch=lambda _: None, wait=wait)

    number = harness.table.add(slow)
    handler = harness.table.get(number)
    start = Start(handler.invoke, decode=None).offloading(offload)
    harness.table._handlers[number] = attrs.evolve(handler, is_forwarded=True, start=start)
    return got_task


async def test_each_call_ends_at_its_own_deadline(autojump_clock):
    async with open_harness() as harness:
        got_task, begun = forward_to_nobody(harness), trio.current_time()
        for timeout_ms in (3000, 1000, 1010):
            harness.submit(slow, timeout_ms=timeout_ms)
        await trio.sleep(1.005)
        assert list(harness.session.answers) == [2]
        await harness.queue.wait_idle()
        assert list(harness.session.answers) == [2, 3, 1]
        assert {type(answer) for answer in harness.session.answers.values()} == {rpcnet.DeadlineExceeded}
        assert [at - begun for at in got_task] == pytest.approx([1, 1, 3])


async def test_the_end_of_the_dispatcher_answers_them(autojump_clock):
    async with open_harness() as harness:
        got_task = forward_to_nobody(harness)
        harness.submit(slow, slow)
        await trio.testing.wait_all_tasks_blocked()
        assert (counts_of(harness.dispatcher).running, got_task) == (2, [])
        with trio.CancelScope(shield=True):
            await harness.dispatcher.end()
    assert [type(answer) for answer in harness.session.answers.values()] == [rpcnet.Unavailable] * 2
    assert (counts_of(harness.dispatcher).running, harness.queue.active) == (0, 0)
