"""Both machines of late binding in virtual time, joined by ordered messages and nothing else."""

import heapq
import itertools
import math
from collections import Counter
from functools import partial
from random import Random

import attrs

from rpcnet._core.calls.bodies import SlotKind, SlotRule
from rpcnet._core.calls.queue_policy import QueuePolicy
from rpcnet._core.scheduling.backlog import REVIEW_INTERVAL, Backlog, Reach, RemoteSlots
from rpcnet._core.scheduling.job import Job as Record
from rpcnet._core.scheduling.job import JobState
from rpcnet._core.scheduling.slots import Capacity, SlotScheduler, Verdict
from rpcnet._core.scheduling.transfers import Distance, Path, Throughput
from rpcnet.events import NodeInfo, NodeState


def info(name):
    return NodeInfo(id=name, name=name, address="127.0.0.1:1", boot_id=1, incarnation=0, state=NodeState.ALIVE)


def record(order, body=b"", deadline=math.inf):
    made = Record()
    made.order, made.body, made.deadline = order, body, deadline
    return made


@attrs.define(eq=False)
class Job:
    made_at: float
    seconds: float
    order: int
    deadline: float = math.inf
    link: object = None
    record: object = None
    starts: int = 0
    ended_at: float = math.inf
    outcome: str = ""


class Process:
    """Something that can be paused: what it should do meanwhile happens afterwards, in order."""

    paused_until = 0.0
    is_alive = True


class Farm:
    def __init__(self, seed=0, round_trip=0.001):
        self.rng, self.round_trip, self.now, self.messages = Random(seed), round_trip, 0.0, 0
        self.workers, self.usable, self.jobs = {}, (), []
        self._events, self._numbers = [], itertools.count()

    def after(self, seconds, process, function, *arguments):
        heapq.heappush(self._events, (self.now + seconds, next(self._numbers), process, partial(function, *arguments)))

    def send(self, process, function, *arguments):
        self.messages += 1
        self.after(self.round_trip / 2, process, function, *arguments)

    def run(self, until=math.inf):
        while self._events and self._events[0][0] <= until:
            self.now, _, process, function = heapq.heappop(self._events)
            if process.paused_until > self.now:
                heapq.heappush(self._events, (process.paused_until, next(self._numbers), process, function))
            elif process.is_alive:
                function()

    def join(self, slots, slowness=1.0):
        worker = Worker(self, info(str(len(self.workers))), slots, slowness)
        self.workers[worker.info.id] = worker
        self.usable += (worker.info,)
        return worker

    def leave(self, worker):
        self.usable = tuple(each for each in self.usable if each is not worker.info)

    def submit(self, caller, seconds, at=0.0, timeout=math.inf):
        job = Job(at, seconds, len(self.jobs), at + timeout)
        self.jobs.append(job)
        self.after(at - self.now, caller, caller.call, job)
        return job


@attrs.define(eq=False)
class Link:
    caller: object
    worker: object
    round_trip: float
    slots: object = None
    is_uploading: bool = False
    calls_in_flight: int = 0
    throughput: Throughput = attrs.Factory(Throughput)
    path: Path = attrs.Factory(Path)
    distance: Distance = attrs.Factory(Distance)
    results: dict = attrs.Factory(dict)
    bytes_to_send = staticmethod(len)


def remote_slots(rule, send, link=None):
    return RemoteSlots(rule, send, link or Link(None, None, 0.001))


class Worker(Process):
    def __init__(self, farm, node, slots, slowness):
        self.farm, self.info, self.slots, self.slowness = farm, node, slots, slowness
        self.scheduler, self.running, self.has_timer = SlotScheduler(), 0, False

    @property
    def capacity(self):
        return Capacity(self.slots, self.slots - self.running, self.slots - self.running)

    def on_call(self, job):
        verdict = self.scheduler.on_loose_call(job, job.link, 0, self.capacity, self.farm.now)
        if verdict is Verdict.START:
            self.start(job)
        elif verdict is Verdict.RETURN:
            self.give_back(job)
        self.watch()

    def on_demand(self, link, demand):
        self.scheduler.on_demand(link, 0, demand, self.farm.now)
        self.perform(self.scheduler.advance(self.capacity, self.farm.now))

    def give_back(self, job):
        self.farm.send(job.link.caller, job.link.caller.on_return, job)

    def start(self, job):
        self.running += 1
        job.starts += 1
        assert self.running <= self.slots
        self.farm.after(job.seconds * self.slowness, self, self.end, job)

    def end(self, job):
        self.running -= 1
        self.farm.send(job.link.caller, job.link.caller.on_result, job)
        self.scheduler.record(0, job.seconds * self.slowness, self.farm.now)
        self.perform(self.scheduler.advance(self.capacity, self.farm.now, has_ended=True))

    def perform(self, actions):
        for job in actions.start:
            self.scheduler.on_started(0)
            self.start(job)
        for job in actions.give_back:
            self.give_back(job)
        for link, _, offer in actions.offers:
            self.farm.send(link.caller, link.slots.on_offer, offer)
        self.watch()

    def watch(self):
        if self.scheduler.is_contended and not self.has_timer:
            self.has_timer = True
            self.farm.after(0.25, self, self.on_timer)

    def on_timer(self):
        self.has_timer = False
        self.perform(self.scheduler.expire(self.capacity, self.farm.now))


class Caller(Process):
    def __init__(self, farm, limit=math.inf):
        self.farm, self.limit, self.links, self.active, self.unreachable = farm, limit, {}, Counter(), set()
        self.policy, self.has_timer = QueuePolicy(1), False
        self.backlog = Backlog(self, farm.rng, self.policy)

    def usable(self):
        return self.farm.usable

    def reach(self, node):
        return Reach.UNREACHABLE if node.id in self.unreachable else self.link(node).slots

    def in_flight(self, node):
        return self.active[node.id]

    def is_at_limit(self, node):
        return self.active[node.id] >= self.limit

    def slots_under_repair(self):
        return 0

    def admits(self, record, node):
        return True

    def link(self, node):
        if node.id not in self.links:
            worker = self.farm.workers[node.id]
            link = self.links[node.id] = Link(self, worker, self.farm.round_trip)
            send = partial(self.farm.send, worker, worker.on_demand, link)
            link.slots = RemoteSlots(SlotRule(SlotKind.CONCURRENCY, worker.slots), send, link)
        return self.links[node.id]

    def choose(self):
        return None if self.backlog or not self.usable() else self.farm.rng.choice(self.usable())

    def call(self, job):
        node, job.record = self.choose(), record(job.order, deadline=job.deadline)
        if node is not None and self.link(node).slots.has_room and not self.is_at_limit(node):
            self.link(node).slots.take(job.record, is_large=False)
            self.wake(job.record, node)
        else:
            self.wait(job)

    def wait(self, job):
        if not self.backlog:
            self.policy.on_empty(self.farm.now)
        self.backlog.add(job.record, self.farm.now, self.choose())
        self.backlog.refuse_late(self.farm.now)
        if not self.has_timer:
            self.has_timer = True
            self.farm.after(REVIEW_INTERVAL, self, self.on_timer)

    def cancel(self, job):
        if job.record is not None and job.record.state is JobState.WAITING:
            self.backlog.remove(job.record)
            job.outcome = "cancelled"

    def wake(self, record, node):
        job = self.farm.jobs[record.order]
        if not isinstance(node, NodeInfo):
            job.outcome, job.ended_at = "refused", self.farm.now
            return
        job.link = self.link(node)
        record.move(JobState.RUNNING, record.slots)
        self.active[node.id] += 1
        assert self.active[node.id] <= self.limit
        self.farm.send(job.link.worker, job.link.worker.on_call, job)

    def release(self, job):
        job.record.move(JobState.DONE)
        self.active[job.link.worker.info.id] -= 1
        self.backlog.on_worker(job.link.worker.info)

    def on_return(self, job):
        self.release(job)
        self.wait(job)

    def on_result(self, job):
        job.outcome, job.ended_at = "done", self.farm.now
        self.release(job)

    def on_timer(self):
        pause = self.backlog.review(self.farm.now)
        self.has_timer = bool(self.backlog)
        if self.has_timer:
            self.farm.after(pause, self, self.on_timer)


def central_latencies(jobs, slots):
    """Return the latency of each job with one queue that has no delay, on equal slots."""
    free_at, latencies = [0.0] * slots, []
    for job in jobs:
        end = max(free_at[0], job.made_at) + job.seconds
        heapq.heapreplace(free_at, end)
        latencies.append(end - job.made_at)
    return latencies
