"""The callers that use the blocking client. They cancel a call as people do, with Ctrl-C in the main thread."""

import contextlib
import functools
import queue
import signal
import sys
import threading
import time

import rpcnet.ext.sync

from .calls import calls_of, keywords_of, scattered
from .ledger import POLL_INTERVAL, shared
from .runtimes import Thread


def wait_until(condition):
    Thread.until(condition, is_stubborn=True)


def start_thread(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()


@contextlib.contextmanager
def _ctrl_c_as_planned(plan):
    """Press Ctrl-C when the test says so, unless the block has ended by then."""
    if plan.interrupted_by != "caller":
        yield
        return
    may_raise = is_pressed = False  # not an Event, whose lock a signal handler must not take

    def interrupt(*_):
        nonlocal may_raise
        if may_raise and is_pressed:
            may_raise = False
            raise KeyboardInterrupt

    def on_dropped(failure):
        nonlocal may_raise
        if failure.exc_type is KeyboardInterrupt:
            may_raise = True
        else:
            usual_hook(failure)

    def press():
        """Press it again and again: Python drops it in a finalizer, and misses it just before it waits for a lock."""
        nonlocal is_pressed
        wait_until(plan.is_interrupted)
        is_pressed = True
        while not shared().find("answer", plan.group):
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
            time.sleep(POLL_INTERVAL)

    signal.signal(signal.SIGINT, interrupt)
    usual_hook, sys.unraisablehook = sys.unraisablehook, on_dropped
    start_thread(press)
    try:
        may_raise = True
        yield
    finally:
        may_raise = False
        sys.unraisablehook = usual_hook


def _serve(client, jobs_of):
    for_main_thread = queue.SimpleQueue()

    def follow(cluster):
        for plan in client.plans():
            for job in jobs_of(client.method(cluster, plan, timeout=plan.timeout), plan):
                (for_main_thread.put if plan.interrupted_by == "caller" else start_thread)(job)
            del job
        for_main_thread.put(None)

    with client.connect(rpcnet.ext.sync.connect_cluster) as cluster:
        start_thread(follow, cluster)
        while job := for_main_thread.get():
            job()
            del job


def from_threads(client):
    def requests(call):
        for index, number in call.request_numbers():
            wait_until(functools.partial(call.may_send, index))
            yield call.hand_over(Thread, number)

    def make(method, call):
        shape = call.plan.shape
        with call.recorded(), _ctrl_c_as_planned(call.plan):
            streams = [requests(call)] if shape.streams_requests else []
            outcome = method(call.argument(Thread), *streams, **keywords_of(call.plan))
            if not shape.streams_results:
                call.take(outcome)
                return
            with outcome as results:
                for result in results:
                    call.take(result)
                call.end_results()

    _serve(client, lambda method, plan: [functools.partial(make, method, call) for call in calls_of(plan)])


def from_blocking_scatter(client):
    def scatter(method, plan):
        method = functools.partial(method, **keywords_of(plan)) if plan.has_trap else method
        with scattered(plan) as (calls, take):
            items = (call.hand_over(Thread, call.number) for call in calls)
            with _ctrl_c_as_planned(plan), rpcnet.ext.sync.scatter(method, items, return_errors=True) as results:
                outcomes = list(results)
            for outcome in outcomes:
                take(outcome)

    _serve(client, lambda method, plan: [functools.partial(scatter, method, plan)])
