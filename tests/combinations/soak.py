"""A soak: random calls from every kind of caller to two nodes of ``rpcnet run``, under random faults.

It runs in rounds. Each round has one fault, and ends when the cluster has recovered and all its calls are answered. So
the fault of its round decides exactly how a call may end, however slow the machine is.
"""

import os
import signal
import time
from collections import Counter
from random import Random

import rpcnet
import rpcnet.ext.sync
from _ports import free_address

from . import rules
from .caller_process import CALLERS
from .handlers import HANDLERS, Inner, service_class, service_name
from .ledger import shared
from .node_process import PATIENT
from .plans import SHAPES, Plan
from .stage import Stage, paused
from .table import exists

VALUE_NAMES = ["plain", "small_array", "large_array"]
SERVICES = [service_name(handler, value) for handler in HANDLERS for value in VALUE_NAMES]
SETTINGS = "\n".join(
    [
        *("drain_timeout = 300", "join_timeout = 300", "[tags]", 'role = "server"'),
        *("[detector]", "pause_tolerance = 120"),  # a slow machine must not add faults
        *("[rpc]", "queue_timeout = 300", "refuse_late_calls = false"),
        *(f"{name} = {value}" for name, value in PATIENT.items()),
    ]
)


def application():
    shared().note("loaded", node=os.getppid())
    return [*(service_class(name)() for name in SERVICES), Inner()]


class Node:
    """A process of ``rpcnet run`` with one worker process."""

    def __init__(self, soak, name, seed=None):
        self.address = free_address()
        self._soak = soak
        self._words = ["run", f"{__name__}:application", "--workers", "1", "--kill-after", "300", "--name", name]
        self._words += ["--bind", self.address, "--config", str(soak.settings), *(["--seed", seed] if seed else [])]
        self.start()

    def start(self):
        self.pid = self._soak.start("command", self._soak.engine(), words=self._words)

    @property
    def worker(self):
        """The id of its newest worker process."""
        return next((entry.pid for entry in reversed(self._soak.ledger.find("loaded", node=self.pid))), None)


class Soak(Stage):
    def __init__(self, launcher, folder, seed, engines):
        super().__init__(launcher, folder / "ledger.jsonl")
        self.settings = folder / "settings.toml"
        self.settings.write_text(SETTINGS)
        self.plans, self.statuses = {}, Counter()
        self._engines = engines
        self._for_faults, self._for_calls = Random(seed), Random(seed + 1)
        self._held, self._callers, self._nodes = [], {}, []

    def engine(self):
        return self._for_faults.choice(self._engines)

    def run(self, seconds):
        """Play each fault once, and more until the time is over."""
        first = Node(self, "first")
        self._nodes = [first, Node(self, "second", first.address)]
        self.wait_for("the nodes have worker processes", lambda: all(node.worker for node in self._nodes))
        for kind in CALLERS:
            self._start_caller(kind)
        for node in self._nodes:
            self._wait_until_called(node)
        self.plans.clear()
        end, rounds = time.monotonic() + seconds, 0
        while rounds < len(FAULTS) or time.monotonic() < end:
            if not rounds % len(FAULTS):
                deck = self._for_faults.sample(list(FAULTS), len(FAULTS))
            self._play_round(deck.pop())
            rounds += 1
        self._end()

    def _start_caller(self, kind):
        name = f"{kind}-{next(self.numbers)}"
        client = {"name": name, "seed": self._nodes[0].address, "services": SERVICES, "max_attempts": 3}
        self._callers[name] = (kind, self.start("caller", self.engine(), caller=kind, client=client))

    def _play_round(self, fault):
        self.ledger.note("fault", name=fault.__name__)
        self._call_for(0.2, may_hold=True)
        fault(self)
        self._let_go()
        for plan in self.plans:
            self._wait_for_answers(plan)
        for plan in self.plans:
            for number in plan.calls:
                self._judge(rules.Record(self, plan, number), fault)
        self.plans.clear()

    def _judge(self, call, fault):
        plan, answer = call.plan, call.answer
        allowed = {"INVALID_ARGUMENT" if plan.has_trap else rules.STATUS_OF.get(plan.raises, "OK")}
        allowed |= {"GAVE_UP"} if plan.interrupted_by else set()
        allowed |= {"UNAVAILABLE"} if FAULTS[fault] == "crash" and plan.method != "probe" else set()
        try:
            assert answer.status in allowed
            rules.values_arrive_as_they_were_handed_over(self, call)
            rules.streams_end_only_if_their_sender_ends_them(self, call)
            rules.calls_run_at_most_once(self, call)
        except AssertionError as error:
            error.add_note(f"during {fault.__name__}, from {call.caller}:\n{plan}\n{answer}")
            raise
        self.statuses[answer.status] += 1

    def _end(self):
        for name in self._callers:
            self.ledger.note("order", to=name)
        self.wait_for("the callers have closed", lambda: len(self.ledger.find("closed")) == len(self._callers))
        for node in self._nodes:
            with rpcnet.ext.sync.connect(node.address, config=rpcnet.RpcConfig(**PATIENT)) as connection:
                info = connection.stub(rpcnet.Admin).info
                self.wait_for("no call is counted", lambda info=info: _is_idle(info().statistics), 0.1)
        for node in reversed(self._nodes):  # a call that is still counted would hold up the drain
            os.kill(node.pid, signal.SIGTERM)
            self._wait_for_exit(node)
        for entry in self.ledger.find("log"):
            assert "Traceback" not in entry.text or rules.SECRET in entry.text, entry.text

    # --- calls

    def _call(self, *, may_hold=False):
        rng = self._for_calls
        caller, handler, shape = rng.choice(list(self._callers)), rng.choice(list(HANDLERS)), rng.choice(list(SHAPES))
        value, fields = rng.choices(VALUE_NAMES, [5, 5, 1])[0], {}
        if not exists({"caller": self._callers[caller][0], "handler": handler, "shape": shape}):
            shape = "unary"
        if may_hold and rng.random() < 0.7:
            fields = {"stops_at": rng.randrange(2) if shape != "unary" else 0}
            fields["interrupted_by"] = rng.choice([None, None, "caller"])
        elif rng.random() < 0.3:
            raises = rng.choice(["declared", "other", *([] if HANDLERS[handler].is_batched else ["nested"])])
            fields = rng.choice([{"raises": raises}, {"raises": raises}, {"has_trap": True}])
        service = service_name(handler, value)
        if rng.random() < 0.2 and not {"raises", "has_trap"} & fields.keys():
            shape, value, fields = "probe", "number", fields | {"stops_at": 0 if fields else None}
        count = 1 if fields.get("interrupted_by") else rng.randint(1, 2)
        self._order(caller, Plan(next(self.numbers), count, service, shape, value, **fields))

    def _order(self, caller, plan):
        self.plans[plan] = caller
        self._held += [plan] * (plan.stops_at is not None)
        self.order(caller, plan)
        return plan

    def _call_for(self, seconds, *, may_hold=False):
        for _ in range(round(seconds / 0.02)):
            self._call(may_hold=may_hold)
            time.sleep(0.02)

    def _call_until(self, what, condition):
        """Make calls while waiting, but no more than the machine answers."""

        def step():
            if sum(not self.ledger.find("answer", plan.group) for plan in self.plans) < len(self._held) + 8:
                self._call()
            return condition()

        self.wait_for(what, step, 0.1)

    def _let_go(self):
        """Cancel the calls that have stopped, or release them."""
        for plan in self._held:
            self.ledger.note("interrupt" if plan.interrupted_by else "release", plan.group)
        self._held.clear()

    def _wait_for_answers(self, plan):
        self.wait_for(f"{plan} is answered", lambda: len(self.ledger.find("answer", plan.group)) >= plan.count)

    def _wait_until_called(self, node):
        """Wait until each caller has reached the node's newest worker process."""

        def reaches(caller):
            plan = self._order(caller, Plan(next(self.numbers), 4, SERVICES[0], "probe", "number"))
            self._wait_for_answers(plan)
            return self.ledger.find("start", plan.group, pid=node.worker)

        for caller in self._callers:
            self.wait_for(f"{caller} calls the node", lambda caller=caller: reaches(caller), 0.15)

    def _wait_for_exit(self, node):
        [entry] = self.wait_for("the node has drained", lambda: self.ledger.find("exit", pid=node.pid))
        assert not entry.code
        self.kill(node.pid)

    # --- faults. The first node is never stopped, so that one always serves.

    def _replace_worker(self, node, pid, number):
        old = node.worker
        os.kill(pid, number)
        self._call_for(0.2)
        self._let_go()
        self._call_until("there is a new worker process", lambda: node.worker != old)
        self._wait_until_called(node)

    def _restart(self, node):
        node.start()
        self._call_until("the node has a worker process", lambda: node.worker)
        self._wait_until_called(node)

    def kill_worker(self):
        node = self._for_faults.choice(self._nodes)
        self._replace_worker(node, node.worker, signal.SIGKILL)

    def reload(self):
        node = self._for_faults.choice(self._nodes)
        self._replace_worker(node, node.pid, signal.SIGHUP)

    def kill_node(self):
        self.kill(self._nodes[1].pid)
        self._call_for(0.2)
        self._let_go()
        self._restart(self._nodes[1])

    def drain_node(self):
        os.kill(self._nodes[1].pid, signal.SIGTERM)
        self._call_for(0.2)
        self._let_go()
        self._wait_for_exit(self._nodes[1])
        self._restart(self._nodes[1])

    def pause(self):
        """Stop a node, a worker process or a caller for a moment."""
        node, (_, caller) = self._for_faults.choice(self._nodes), self._for_faults.choice(list(self._callers.values()))
        with paused(self._for_faults.choice([node.pid, node.worker, caller])):
            self._call_for(0.2, may_hold=True)
            self._let_go()
            self._call_for(0.2)


FAULTS = {
    Soak.kill_worker: "crash",
    Soak.kill_node: "crash",
    Soak.reload: "graceful",
    Soak.drain_node: "graceful",
    Soak.pause: "graceful",
}
"""A crash may fail calls that are not idempotent. A graceful fault may fail none."""


def _is_idle(statistics):
    return not any(statistics["waiting_calls"].values()) and not any(one["calls"] for one in statistics["processes"])
