"""The ways in which a call ends. Each function directs the calls of a case, and checks their statuses.

``rules.py`` checks the rest afterwards. The functions wait for events, so their outcome does not depend on timing.
"""

import contextlib
import dataclasses
import time
from collections import Counter
from collections.abc import Callable

from .caller_process import CALLERS
from .handlers import service_name
from .node_process import LIMIT
from .scene import Scene
from .stage import paused
from .values import VALUES


def result(scene):
    is_light = not (VALUES[scene.case.value].is_heavy or scene.stage.setup.has_method_limits)
    scene.expect(scene.start(16 if is_light else scene.crowd + 1), "OK")
    scene.wait_until_idle()
    scene.finish(scene.start(scene.crowd, stops_at=0))  # handlers that have waited take another way


def _fail_beside_others(scene, status, **fields):
    """Let calls fail while others run, and return the plan of the failed ones."""
    others = scene.start(LIMIT - scene.crowd, stops_at=0)
    if not scene.handler.is_batched:
        scene.expect_listed(scene.wait_until_stopped(others))
    failing = scene.start(scene.crowd, **fields)
    if scene.handler.is_batched:  # one batch runs at a time
        scene.release(others)
    scene.expect(failing, status)
    scene.finish(others)
    return failing


def declared_error(scene):
    _fail_beside_others(scene, "FAILED_PRECONDITION", raises="declared")


def other_error(scene):
    _fail_beside_others(scene, "INTERNAL", raises="other")
    scene.expect(scene.start(raises="exit"), "INTERNAL")
    scene.expect(scene.start(returns_junk=True), "INTERNAL")
    if scene.stage.setup.has_tracebacks:
        scene.wait_until_idle()
        scene.connect(wants_tracebacks=False)
        scene.expect(scene.start(raises="other"), "INTERNAL")


def nested_error(scene):
    _fail_beside_others(scene, "NOT_FOUND", raises="nested")


def bad_arguments(scene):
    scene.expect_refusal(_fail_beside_others(scene, "INVALID_ARGUMENT", has_trap=True), "INVALID_ARGUMENT")


def broken_requests(scene):
    _fail_beside_others(scene, "INVALID_ARGUMENT", breaks_requests=True)


def denied(scene):
    others = scene.hold_probes(1)
    scene.expect_refusal(scene.start(scene.crowd), "PERMISSION_DENIED")
    scene.finish(others)


def cancelled_at_once(scene):
    """The caller gives up as soon as it has begun."""
    others = scene.hold_probes(1)
    for _ in range(scene.crowd):
        scene.expect(scene.start(stops_at=0, interrupted_by="caller", is_interrupted=True), "GAVE_UP")
    scene.finish(others)


def cancelled_on_arrival(scene):
    """The node finds the cancellation together with the call, or with the acceptance by its worker process."""
    stage = scene.stage
    for _ in range(scene.crowd):
        with contextlib.ExitStack() as pauses:
            if scene.case.place == "worker":
                with paused(stage.worker()):
                    plan = scene.start(stops_at=0, interrupted_by="caller")
                    scene.wait_for("the node has passed the call on", lambda: stage.report().forwarded)
                    pauses.enter_context(paused(stage.pid))
            else:
                pauses.enter_context(paused(stage.pid))
                plan = scene.start(stops_at=0, interrupted_by="caller")
            time.sleep(0.05)  # nothing tells that a datagram has arrived; if it is late, the case is only an easier one
            scene.interrupt(plan)
            scene.expect(plan, "GAVE_UP")
            time.sleep(0.02)
        scene.wait_until_idle()


def _interrupt_beside_others(scene, by, stops_at):
    plan = scene.hold(stops_at=stops_at, interrupted_by=by)
    scene.expect_listed(plan)
    others = scene.hold_bystanders()
    scene.interrupt(plan)
    scene.expect(plan, "GAVE_UP" if by == "caller" else "ABORTED")
    scene.wait_until_ended(plan)
    scene.finish(others)


def cancelled_in_handler(scene):
    _interrupt_beside_others(scene, "caller", stops_at=0)


def cancelled_in_stream(scene):
    _interrupt_beside_others(scene, "caller", stops_at=1)


def cancelled_at_answer(scene):
    """The cancellation and the answer cross."""
    for _ in range(scene.crowd):
        plan = scene.hold(interrupted_by="caller")
        scene.release(plan)
        scene.interrupt(plan)
        scene.expect(plan, "OK", "GAVE_UP")
        scene.wait_until_ended(plan)


def deadline(scene):
    """The deadline passes in the handler. If it passes earlier, the next call gets more time."""
    others = scene.hold_probes(1)
    for timeout in (0.15 * 2**doublings for doublings in range(9)):
        plan = scene.start(stops_at=scene.middle, timeout=timeout)
        [answer] = scene.expect(plan, "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED")
        scene.wait_until_ended(plan)
        if scene.ledger.find("stopped", plan.group):
            assert answer.status == "DEADLINE_EXCEEDED"
            scene.finish(others)
            return
    raise AssertionError("no call has reached its handler in time")


def late_call(scene):
    """An idempotent call takes far longer than usual beside an idle node, and gets no second attempt."""
    answered = Counter()

    def both_are_known():
        scene.expect(plan := scene.probe(LIMIT), "OK")
        answered.update(start.pid for start in scene.ledger.find("start", plan.group))
        return sum(count >= 2 * LIMIT for count in answered.values()) == 2

    scene.stage.start_twin()
    scene.wait_for("both nodes have answered", both_are_known, 0.02)
    late = scene.hold_probes(1, timeout=3000)
    time.sleep(0.5)  # no event shows that nothing happens
    scene.finish(late)


def method_timeout(scene):
    """`@rpc(timeout=)` cancels a handler, and its caller does not wait for one that goes on."""
    others = scene.hold_probes(1)
    plans = [scene.start(stops_at=scene.middle, is_stubborn=False)]
    if scene.handler.is_batched:  # so that they do not share a batch
        scene.answers(plans[0])
    plans.append(scene.start(stops_at=0, is_stubborn=True))
    for plan in plans:
        [answer] = scene.expect(plan, "DEADLINE_EXCEEDED")
        assert CALLERS[scene.case.caller].is_http or "@rpc(timeout=0.1)" in answer.text
    scene.wait_until_ended(plans[0])
    scene.release(plans[1])
    scene.finish(others)


def over_limit(scene):
    """`method_limits` is reached, and stays so while a handler goes on whose call has ended."""
    by = next(iter(scene.case.sides_that_time_out), "caller")
    stubborn = scene.hold(is_stubborn=True, interrupted_by=by)
    others = scene.hold_probes(LIMIT - 1)
    scene.expect_refusal(scene.start(), "RESOURCE_EXHAUSTED")
    scene.interrupt(stubborn)
    event = "answer" if by == "caller" else "timed_out"
    scene.wait_for("the call is interrupted", lambda: scene.ledger.find(event, stubborn.group))
    for _ in range(2):
        scene.expect_refusal(scene.probe(), "RESOURCE_EXHAUSTED")
    scene.release(stubborn)
    scene.expect(stubborn, *(["GAVE_UP"] if by == "caller" else ["ABORTED", "OK"]))
    scene.finish(others)


def no_free_slot(scene, other=None):
    """Calls wait for a slot of `concurrency`, which a handler keeps although its call has ended."""
    stubborn, other = scene.hold(is_stubborn=True, interrupted_by="caller"), other or scene.hold()
    scene.interrupt(stubborn)
    scene.expect(stubborn, "GAVE_UP")
    leaving, waiting = scene.start(stops_at=0, interrupted_by="caller"), scene.start()
    scene.wait_for("the node counts both", lambda: scene.stage.report().waiting == 2, 0.02)
    scene.interrupt(leaving)
    scene.expect(leaving, "GAVE_UP")
    scene.wait_for("the node counts one", lambda: scene.stage.report().waiting == 1, 0.02)
    assert not scene.ledger.find("start", waiting.group)
    scene.release(stubborn)
    scene.expect(waiting, "OK")
    scene.finish(other)
    assert not scene.ledger.find("start", leaving.group)


def no_shared_slot(scene):
    """The same with the `concurrency` of a service, whose other slots another method has."""
    no_free_slot(scene, scene.hold_probes(LIMIT - 1))


def one_thread(scene):
    """A service with `concurrency=1` keeps its thread, also for a call that waits behind a cancelled handler."""
    stubborn = scene.hold(is_stubborn=True, interrupted_by="caller")
    scene.interrupt(stubborn)
    scene.expect(stubborn, "GAVE_UP")
    waiting = scene.start()
    scene.wait_for("the node counts the next call", lambda: scene.stage.report().waiting == 1, 0.02)
    scene.release(stubborn)
    scene.expect(waiting, "OK")
    nesting = scene.start(raises="nested")
    scene.expect(nesting, "NOT_FOUND")
    starts = [start for plan in (stubborn, waiting, nesting) for start in scene.ledger.find("start", plan.group)]
    assert {start.thread for start in starts} == {f"rpcnet {service_name(scene.case.handler, scene.case.value)}"}


def queue_timeout(scene):
    """A call waits too long for a batch, for a thread, or for a handler to end."""
    scene.wait_until_idle()
    running = [scene.hold()]
    if not scene.handler.is_batched and scene.handler.runtime != "thread":
        running.append(scene.hold_probes(LIMIT - 1))
    scene.expect_refusal(scene.start(), "RESOURCE_EXHAUSTED")
    scene.finish(*running)


def drain(scene):
    """Running calls finish, even if they still call their own node, and new ones are refused."""
    nesting = scene.hold(raises="nested")
    others = scene.hold_bystanders()
    scene.stage.drain()
    refusals = ("UNAVAILABLE", "RESOURCE_EXHAUSTED")  # the limit may be reached before the drain begins
    scene.wait_for("the node drains", lambda: scene.expect(scene.probe(), "OK", *refusals)[0].status == refusals[0])
    scene.expect_refusal(scene.start(), "UNAVAILABLE")
    assert not scene.ledger.find("drained"), "the drain has ended before the running calls"
    scene.release(nesting)
    scene.expect(nesting, "NOT_FOUND")
    scene.finish(others)
    scene.wait_for("the drain ends", lambda: scene.ledger.find("drained"))


def moved_key(scene):
    """With `end_if_moved`, a node that gives up its keys ends their calls, even if a handler goes on."""
    others = scene.hold_probes(1)
    stubborn = scene.hold(is_stubborn=True)
    if scene.handler.is_batched:
        ordinary = scene.start(stops_at=0)
        scene.wait_for("the call waits for a batch", lambda: scene.stage.report().waiting == 1)
    else:
        ordinary = scene.hold(stops_at=scene.middle)
    scene.stage.drain()
    for plan in (stubborn, ordinary):
        [answer] = scene.expect(plan, "UNAVAILABLE")
        assert CALLERS[scene.case.caller].is_http or "has moved" in answer.text
    scene.wait_until_ended(ordinary)
    scene.finish(others)
    assert not scene.ledger.find("drained"), "the drain has ended before a cancelled handler"
    scene.release(stubborn)
    scene.wait_for("the drain ends", lambda: scene.ledger.find("drained"))


def periodic_run(scene):
    """Beside other calls, a failed run is followed by the next one, which lasts until the node drains."""
    find = scene.ledger.find
    scene.finish(scene.hold())
    scene.stage.drain()
    scene.wait_for("the node drains", lambda: scene.stage.report().draining)
    scene.ledger.note("draining")  # if the run ended earlier, a third one could begin
    scene.wait_for("the drain ends", lambda: find("drained"))
    assert [(run.peer, run.tags["role"], run.is_periodic) for run in find("run")] == [("server", "server", True)] * 2
    assert [ended.at < find("drained")[0].at for ended in find("run_ended")] == [True, True]


def killed_worker(scene):
    plans = [scene.hold(stops_at=scene.middle), scene.hold_bystanders()]
    killed = scene.stage.kill_worker()
    scene.watchers += 1  # the node counts that of the killed process until its connection has timed out
    scene.wait_for("another worker process is ready", lambda: scene.stage.worker() != killed)
    scene.release(*plans)
    scene.expect(plans[0], "UNAVAILABLE")
    scene.expect(plans[1], "UNAVAILABLE", *(["OK"] if scene.handler.is_batched else []))  # if it had not got them yet
    scene.wait_for("the caller knows of the worker", lambda: scene.answers(scene.probe())[0].status == "OK", 0.05)


def _cut_off(scene, end_the_node):
    plans = [scene.hold(stops_at=scene.middle), scene.hold_bystanders()]
    end_the_node()
    for plan in plans:
        scene.expect(plan, "UNAVAILABLE")


def stopped_node(scene):
    """The node's block ends, and its drain times out."""
    _cut_off(scene, scene.stage.stop)


def failed_service(scene):
    """A task of another service fails, and with it the node or the worker process."""
    _cut_off(scene, scene.stage.fail_service)


@dataclasses.dataclass(frozen=True)
class Ending:
    play: Callable[[Scene], None]
    needs: dict = dataclasses.field(default_factory=dict)
    """Fields of the node's `Setup`."""


ENDINGS = {
    each.play.__name__: each
    for each in [
        Ending(result),
        Ending(declared_error),
        Ending(other_error),
        Ending(nested_error),
        Ending(bad_arguments),
        Ending(broken_requests),
        Ending(denied, {"allow": "role=admin"}),
        Ending(cancelled_at_once),
        Ending(cancelled_on_arrival),
        Ending(cancelled_in_handler),
        Ending(cancelled_in_stream),
        Ending(cancelled_at_answer),
        Ending(deadline),
        Ending(late_call),
        Ending(method_timeout, {"timeout": 0.1}),
        Ending(over_limit, {"workers": 2}),  # a single worker process would keep the limit itself
        Ending(no_free_slot, {"concurrency": 2}),
        Ending(no_shared_slot, {"service_concurrency": LIMIT}),
        Ending(one_thread, {"service_concurrency": 1}),
        Ending(queue_timeout, {"has_short_queues": True}),
        Ending(drain),
        Ending(moved_key, {"key": "room", "end_if_moved": True}),
        Ending(periodic_run, {"is_periodic": True}),
        Ending(stopped_node, {"drain_timeout": 0}),
        Ending(failed_service, {"drain_timeout": 0, "is_fragile": True}),
        Ending(killed_worker),
    ]
}


def play(scene):
    """Play a case: the timeouts of its middleware, its ending, and calls that show that the node is as before."""
    if scene.stage.setup.is_periodic:  # so that the number of active calls is steady
        scene.wait_for("the second run has begun", lambda: len(scene.ledger.find("run")) == 2)
    scene.begin()
    for side in scene.case.sides_that_time_out:
        if scene.case.ending in ("denied", "method_timeout"):
            plan = scene.hold_probes(1, interrupted_by=side)
        else:
            plan = scene.hold(stops_at=scene.middle, interrupted_by=side)
        scene.interrupt(plan)
        scene.expect(plan, "ABORTED")
        scene.wait_until_ended(plan)
        scene.wait_until_idle()
    ENDINGS[scene.case.ending].play(scene)
    setup, state = scene.stage.setup, scene.stage.state
    if state != "ended":
        scene.wait_until_idle()
    scene.wait_until_freed()
    if state == "serving" and setup.has_method_limits and not setup.has_short_queues:
        scene.wait_for("the limit is free", scene.can_fill_the_limit)  # a cancelled call may still be on its way
    elif state == "serving":
        scene.finish(scene.hold_probes(1))
    scene.disconnect()
    if state != "ended":
        scene.wait_until_idle()
