"""Workers that crash, hang, cannot start or are reloaded."""

from __future__ import annotations

import math
import os
import signal

import pytest
import trio
from _pools import PATIENCE, config, gil_held, is_running, needs_workers, pids, pool_of, serving, sign, states, until
from _worker_apps import Limited, Work

import rpcnet
from rpcnet._processes import supervisor
from rpcnet._processes.process import WorkerProcess
from rpcnet._processes.process_socket import Message

pytestmark = [needs_workers, pytest.mark.slow]


def restarts(node):
    return sum(process.restarts for process in node.statistics().processes)


@pytest.mark.parametrize("method", ["block", "block_in_thread"])
async def test_a_handler_that_holds_the_gil_delays_no_later_call(signs, method):
    async with serving(pool_of(2)) as (node, work), trio.open_nursery() as nursery:
        with gil_held():
            nursery.start_soon(getattr(work, method), "held")
            await sign("held")
            for number in range(6):  # so many that the blocked worker is the less busy one
                nursery.start_soon(work.wait, f"call {number}")
            for number in range(6):
                await sign(f"call {number}")
            by_state = {process.state: process.calls for process in node.statistics().processes}
            assert by_state == {"stalled": 1, "ready": 6}
        await until(lambda: states(node) == ["ready", "ready"])
        (signs / "go").touch()
        assert restarts(node) == 0


@pytest.mark.slow
async def test_a_worker_is_shown_as_stalled_even_if_no_call_waits_for_it(signs):
    async with serving(pool_of(2)) as (node, work), trio.open_nursery() as nursery:
        await until(lambda: states(node) == ["ready", "ready"])
        nursery.start_soon(work.wait, "patient")
        await sign("patient")
        with gil_held():
            nursery.start_soon(work.block_and_wait, "held")
            await until(lambda: sorted(states(node)) == ["ready", "stalled"])
        await until(lambda: states(node) == ["ready", "ready"])
        (signs / "go").touch()


async def test_the_traceback_of_a_worker_that_fails_is_only_for_the_log(monkeypatch, caplog):
    def start_and_fail(process, *arguments):
        sent = start_call(process, *arguments)
        nursery.start_soon(fail, process)
        return sent

    async def fail(process):
        await sign("running")
        process._take_message(Message.FAILED, (False, "has failed:\nTraceback: the password is sesame"))
        os.kill(process.pid, signal.SIGKILL)

    start_call = WorkerProcess.start_call
    monkeypatch.setattr(WorkerProcess, "start_call", start_and_fail)
    async with serving(pool_of(1)) as (_, work), trio.open_nursery() as nursery:
        with pytest.raises(rpcnet.Unavailable, match=r"\(pid \d+\) has failed \(on front\)$"):
            await work.wait("running")
        await until(lambda: "sesame" in caplog.text)


async def test_a_crash_fails_the_other_calls_that_its_worker_has_started():
    async def bystander():
        with pytest.raises(rpcnet.Unavailable, match="exited with code 3") as failure:
            await work.wait("bystander")
        assert not failure.value.never_ran

    async with serving(pool_of(1)) as (_, work), trio.open_nursery() as nursery:
        nursery.start_soon(bystander)
        await sign("bystander")
        with pytest.raises(rpcnet.Unavailable, match="exited with code 3"):
            await work.crash(3)


async def test_a_call_that_middleware_gives_up_keeps_its_limit_until_its_handler_has_ended():
    async def give_up(call, proceed):
        if call.arguments["name"] != "first":
            return await proceed()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel_when_held, nursery.cancel_scope)
            await proceed()
        raise rpcnet.DeadlineExceeded("too slow")

    async def cancel_when_held(scope):
        await sign("first")
        scope.cancel()

    limited = config(method_limits={"Work.block": 1})
    async with serving(pool_of(2), config=limited, middleware=[give_up]) as (node, work):
        with gil_held():
            with pytest.raises(rpcnet.DeadlineExceeded, match="too slow"):
                await work.block("first")
            with pytest.raises(rpcnet.ResourceExhausted, match="method_limits"):
                await work.block("second")
        await until(lambda: not any(process.calls for process in node.statistics().processes))
        await work.block("third")


async def test_a_limit_of_one_handler_per_worker_keeps_other_calls_in_the_node(signs):
    limited = config(max_running_handlers=3)
    async with serving(pool_of(3), config=limited) as (node, work), trio.open_nursery() as nursery:
        for number in range(5):
            nursery.start_soon(work.wait, f"call {number}")
        await until(lambda: len(list(signs.glob("call *"))) == 3 and node.statistics().waiting_calls["Work"] == 2)
        assert [process.calls for process in node.statistics().processes] == [1, 1, 1]
        (signs / "go").touch()


async def test_calls_that_a_dead_worker_has_not_started_wait_for_the_next_one():
    answers = []

    async def blocked():
        with pytest.raises(rpcnet.Unavailable, match="was killed by SIGKILL"):
            await work.block("held")

    async def behind():
        answers.append(await once.who())

    async with serving(pool_of(1)) as (node, work):
        once = rpcnet.ClusterClient(node, retry=rpcnet.RetryPolicy(max_attempts=1)).stub(Work)
        [pid], helper = pids(node), await work.start_helper()
        with gil_held():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(blocked)
                await sign("held")
                nursery.start_soon(behind)
                await until(lambda: node.statistics().processes[0].calls == 2)
                assert node.statistics().waiting_calls == {"Work": 1}
                os.kill(pid, signal.SIGKILL)
                await until(lambda: not node.health.status("Work").ready)
        assert answers == [(0, *pids(node))]
        assert node.health.status("Work").ready
        await until(lambda: not is_running(helper))


async def test_a_worker_whose_cancelled_handler_goes_on_is_replaced_after_its_other_calls(signs, caplog):
    async with serving(pool_of(1, kill_after=0.1)) as (node, work):
        [old] = pids(node)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(work.wait, "other")
            await sign("other")
            async with trio.open_nursery() as stuck:
                stuck.start_soon(work.never_return, "stuck")
                await sign("stuck")
                stuck.cancel_scope.cancel()
            await until(lambda: states(node) == ["stopping", "ready"])
            assert (await work.who())[1] != old
            (signs / "go").touch()
        await until(lambda: states(node) == ["ready"])
        assert restarts(node) == 1
    assert "was killed, because a cancelled handler did not end within 0.1 s" in caplog.text


async def test_a_handler_that_holds_the_gil_beyond_its_timeout_is_answered_and_killed(caplog):
    async with serving(pool_of(1, "Limited", kill_after=0.1)) as (node, _):
        with gil_held():
            with pytest.raises(rpcnet.DeadlineExceeded, match=r"@rpc\(timeout=0.2\)"):
                await node.stub(Limited).hang()
            await until(lambda: restarts(node) == 1 and states(node) == ["ready"])
        assert node.statistics().running_calls == {"Limited": 0}
    assert "was killed, because a cancelled handler did not end within 0.1 s" in caplog.text


async def test_the_wait_inside_a_worker_process_is_not_measured_as_run_time():
    async with serving(pool_of(1, "Limited")) as (node, _):
        node.measure_calls()
        await node.stub(Limited).nap(0.1)
        served = node.statistics().served["Limited.nap"]
        assert 0.1 <= served.run_seconds <= served.seconds - 0.19


async def test_the_node_keeps_a_deadline_and_warns_while_its_worker_is_blocked(caplog, monkeypatch):
    def cancel(process, call_id, original=WorkerProcess.cancel):
        cancelled.append(call_id)
        original(process, call_id)

    cancelled = []
    monkeypatch.setattr(WorkerProcess, "cancel", cancel)
    async with serving(pool_of(1)) as (node, work), trio.open_nursery() as nursery:
        usual = node.statistics().active_calls  # the worker follows the cluster
        with gil_held():
            nursery.start_soon(work.block, "held")
            await sign("held")
            caller, target = work.who.caller, work.who.target
            body = target.codec.encode_arguments((), {})
            caller.start_attempt(target, body, math.inf)  # waits for as long as the worker is blocked
            for seconds in (3, 2):  # this caller does not cancel, like one that was cut off
                caller.start_attempt(target, body, trio.current_time() + seconds)
            await until(lambda: len(cancelled) == 2 and "starts no calls" in caplog.text)
        await until(lambda: node.statistics().active_calls <= usual)
    assert caplog.text.count("starts no calls: a handler holds the GIL") == 1


async def test_a_cancelled_call_that_has_not_started_does_not_cost_the_call_before_it():
    async with serving(pool_of(1, kill_after=0.1)) as (node, work), trio.open_nursery() as nursery:
        with gil_held():
            nursery.start_soon(work.block, "held")
            await sign("held")
            async with trio.open_nursery() as waiting:
                waiting.start_soon(work.who)
                await until(lambda: node.statistics().processes[0].calls == 2)
                waiting.cancel_scope.cancel()
            await until(lambda: node.statistics().processes[0].calls == 1)
        await work.who()
        assert restarts(node) == 0


async def test_a_cancelled_call_costs_its_worker_only_when_nobody_waits_for_its_batch():
    kill_after = 0.1
    async with serving(pool_of(1, kill_after=kill_after)) as (node, work), trio.open_nursery() as second:
        async with trio.open_nursery() as first:
            first.start_soon(work.endless_batch, 1)
            await until(lambda: node.statistics().waiting_calls["Work"] == 1)
            await until(lambda: node.statistics().batches)  # a call also waits before its process has seen it
            second.start_soon(work.endless_batch, 1)
            await until(lambda: node.statistics().batches["Work.endless_batch"].calls == 2)
            first.cancel_scope.cancel()
        await trio.sleep(10 * kill_after)
        assert states(node) == ["ready"]
        second.cancel_scope.cancel()
        with trio.CancelScope(shield=True):
            await until(lambda: restarts(node) == 1 and states(node) == ["ready"])


async def test_a_worker_that_runs_again_is_not_stalled_even_if_it_has_answered_nothing(signs):
    async with serving(pool_of(1)) as (node, work), trio.open_nursery() as nursery:
        with gil_held():
            nursery.start_soon(work.block_and_wait, "held")
            await sign("held")
            nursery.start_soon(work.wait, "behind")
            await until(lambda: states(node) == ["stalled"])
        await until(lambda: states(node) == ["ready"])
        (signs / "go").touch()


async def test_a_worker_that_starts_while_its_node_drains_is_no_error(signs, caplog):
    @rpcnet.service
    class Lingering:
        @rpcnet.rpc
        async def stay(self) -> None:
            has_begun.set()
            await rpcnet.current_call().draining.wait()
            (signs / "slow").unlink()
            await until(lambda: states(node) == ["down"])

    has_begun = trio.Event()
    async with (
        trio.open_nursery() as nursery,
        rpcnet.Node(services=[pool_of(1), Lingering()], config=config()) as node,
    ):
        (signs / "slow").touch()
        os.kill(pids(node)[0], signal.SIGKILL)
        await until(lambda: states(node) == ["starting"])
        nursery.start_soon(node.stub(Lingering).stay)
        await has_begun.wait()
    assert "has failed" not in caplog.text


async def test_the_end_of_a_node_does_not_wait_for_a_blocked_worker():
    async def blocked(work):
        with pytest.raises(rpcnet.Unavailable):
            await work.block("held")

    async def serve(nursery):
        async with serving(pool_of(1), config=config(0.2)) as (node, work):
            started.extend(pids(node))
            nursery.start_soon(blocked, work)
            await sign("held")

    started = []
    with gil_held():
        async with trio.open_nursery() as nursery:
            with pytest.raises(rpcnet.NodeCrashed, match="the exit of the worker processes was cut off"):
                await serve(nursery)
        [pid] = started
        assert not is_running(pid)


async def test_a_reload_replaces_every_worker_without_a_failed_call(signs):
    pool, seen = pool_of(2), set()

    async def traffic():
        while True:
            seen.add((await once.who())[1])

    async with serving(pool, config=config(0.5)) as (node, work), trio.open_nursery() as nursery:
        once = rpcnet.ClusterClient(node, retry=rpcnet.RetryPolicy(max_attempts=1)).stub(Work)
        old = set(pids(node))
        nursery.start_soon(traffic)
        async with trio.open_nursery() as long_calls, work.until_draining() as values:
            await anext(values)
            long_calls.start_soon(once.wait, "long")
            await sign("long")
            pool.reload()
            assert [value async for value in values] == []
            await until(lambda: states(node).count("ready") == 2 and len(set(pids(node)) - old) == 2)
            await until(lambda: sorted(states(node)) == ["ready", "ready", "stopping"])
            await trio.sleep(0.6)  # longer than drain_timeout
            (signs / "go").touch()
        await until(lambda: states(node) == ["ready", "ready"] and len(seen - old) == 2)
        assert restarts(node) == 0
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("cause", "message"), [("broken", "RuntimeError: no model"), ("changed", "another contract")])
async def test_a_reload_that_fails_leaves_the_workers_running(signs, caplog, cause, message):
    pool = pool_of(1, "changing")
    async with serving(pool) as (node, work):
        old = pids(node)
        (signs / cause).touch()
        pool.reload()
        await until(lambda: "has stopped; the remaining processes keep running" in caplog.text)
        assert message in caplog.text
        assert pids(node) == old == [(await work.who())[1]]


async def test_a_second_reload_gives_up_a_start_that_hangs(signs, caplog):
    pool = pool_of(1)
    async with serving(pool) as (node, _):
        (signs / "slow").touch()
        pool.reload()
        await until(lambda: len(pids(node)) == 2 and all(pids(node)))
        earlier = set(pids(node))
        pool.reload()
        await until(lambda: set(pids(node)) - earlier)
        (signs / "slow").unlink()
        await until(lambda: states(node) == ["ready"] and not earlier & set(pids(node)))
    assert "ERROR" not in caplog.text


async def test_a_service_that_cannot_start_is_raised_with_its_traceback(signs):
    (signs / "broken").touch()
    with pytest.raises(rpcnet.NodeCrashed, match=r"has failed:\nTraceback.*\n.*in __enter__\n.*\nRuntimeError: no "):
        await rpcnet.Node(services=[pool_of(1)]).__aenter__()


@pytest.mark.parametrize(
    ("services", "limits", "message"),
    [
        (lambda: [pool_of(1, "Nothing")], None, "has no attribute 'Nothing'"),
        (lambda: [pool_of(1), Work()], None, "two services are named 'Work'"),
        (lambda: [pool_of(1)], {"Work.nothing": 1}, "'Work.nothing' is not served here"),
    ],
)
async def test_a_wrong_setting_is_raised_when_the_workers_have_started(services, limits, message):
    with pytest.raises(rpcnet.ConfigError, match=message):
        await rpcnet.Node(services=services(), config=config(method_limits=limits)).__aenter__()


async def test_a_node_runs_with_the_workers_that_can_start(signs, caplog):
    (signs / "broken 1").touch()
    async with rpcnet.Node(services=[pool_of(2)], config=config()) as node:
        assert (await node.stub(Work).who())[0] == 0
        await until(lambda: "has failed with the same traceback" in caplog.text)
        assert caplog.text.count("RuntimeError: no model") == 1
        (signs / "broken 1").unlink()
        await until(lambda: states(node) == ["ready", "ready"])


async def test_a_node_crashes_when_no_worker_can_start_any_more(signs, monkeypatch):
    monkeypatch.setattr(supervisor, "_MAX_FAILED_STARTS", 2)

    async def run():
        async with serving(pool_of(1), config=config(0.2)) as (node, _):
            (signs / "broken").touch()
            os.kill(*pids(node), signal.SIGKILL)
            await trio.sleep(PATIENCE)

    with pytest.raises(rpcnet.NodeCrashed, match="RuntimeError: no model"):
        await run()


async def test_a_call_waits_for_a_worker_only_until_the_queue_timeout(signs):
    async with serving(pool_of(1), config=config(queue_timeout=0.05)) as (node, work):
        (signs / "slow").touch()
        os.kill(*pids(node), signal.SIGKILL)
        await until(lambda: states(node) == ["starting"])
        with pytest.raises(rpcnet.Unavailable, match="no worker process of _worker_apps:Work is running") as failure:
            await work.who()
        assert failure.value.never_ran


async def test_a_node_is_live_while_its_workers_start_and_can_be_cancelled(signs):
    (signs / "slow").touch()
    node = rpcnet.Node(services=[pool_of(1)])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.__aenter__)
        await until(lambda: node.health.is_starting and any(one.pid for one in node._assembly.counters()["processes"]))
        assert node.health.status() == rpcnet.HealthStatus(live=True, ready=False, draining=False)
        pid = node._assembly.counters()["processes"][0].pid
        nursery.cancel_scope.cancel()
    assert not is_running(pid)
