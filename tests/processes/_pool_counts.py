"""Compares the counts that a pool keeps with a recount from its processes, and with those of the slot keeper."""

from collections import Counter

import pytest

from rpcnet._processes.jobs.takers import PoolTakers
from rpcnet._processes.process import State


def jobs_in(processes, key):
    """Return the number of jobs of a method, given its number, or of a service, given its name."""
    return sum(key in (job.route.number, job.route.service) for each in processes for job in each.jobs.values())


def check_takers(pool, takers):
    route, method, everyone = takers.route, takers.route.method, pool.processes
    ready = [each for each in everyone if each.state is State.READY]
    running = [each for each in ready if each.stalled_since is None] or ready
    able = [each for each in running if route.service not in each.not_ready] or running
    assert takers.processes == able
    assert takers.threads == sum(each.busy_threads(route) for each in able)
    assert takers.vacant == sum(not each.calls for each in able)
    if pool._draining.is_set() and any(each.needs_successor for each in able):
        return  # the pool learns of a drain in the next iteration of the scheduler

    def left(process, key, slots):
        worn = [each for each in everyone if each.needs_successor and each.state is State.STOPPING]
        sharing = [process, *[each for each in worn if each.index == process.index][-1:]]
        return 0 if slots is None or pool._is_spent(process) else max(slots - jobs_in(sharing, key), 0)

    free = {each: left(each, route.number, method.concurrency) for each in able}
    if method.service_concurrency is not None:
        shared = {each: left(each, route.service, method.service_concurrency) for each in able}
        assert takers.places_of_service == jobs_in(everyone, route.service) + sum(shared.values())
        free = {each: min(free[each], shared[each]) for each in able}
    assert takers.free == {each: count for each, count in free.items() if count}
    assert takers.places == jobs_in(everyone, route.number) + sum(free.values())
    order = [each for each in able if free[each] or not method.concurrency]
    order = [each for each in order if not (each.calls and pool._takers.is_exclusive)]
    order.sort(key=lambda each: (len(each.jobs) if method.concurrency else 0, len(each.calls), each.last_call))
    assert [able[rank[-1]] for rank in takers.order] == order


def check_counts(node):
    """Check all counts of a node with pools; return how many jobs have a slot, but neither run nor wait in a pool."""
    table, pools = node._assembly.table, node._assembly._processes._supervisors
    for pool in pools:
        for takers in list(pool._takers._by_number.values()):
            check_takers(pool, pool._takers.of(takers.route))
    sent = Counter(
        job.route.method.full_name for pool in pools for each in pool.processes for job in each.jobs.values()
    )
    running = {name: slots.running for name, slots in table.slots.items() if slots.concurrency is not None}
    assert all(count <= running[name] for name, count in sent.items())
    for scheduler in {slots.scheduler for slots in table.slots.values()}:
        assert sum(scheduler._offered.values()) == sum(len(each.offers) for each in scheduler._waiters.values())
        assert sum(scheduler._held.values()) == sum(
            each.consent.name != "REQUESTED" for each in scheduler.held.values()
        )
    return sum(running.values()) - sent.total() - sum(pool._waiting.total() for pool in pools)


@pytest.fixture(autouse=True)
def checked_counts():
    """Check the counts of a pool whenever they are read."""
    failures = []

    def checked(self, route, of=PoolTakers.of):
        takers = of(self, route)
        try:
            check_takers(self.is_spent.__self__, takers)
        except AssertionError as error:
            failures.append(error)
        return takers

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(PoolTakers, "of", checked)
        yield patch
    if failures:
        raise failures[0]
