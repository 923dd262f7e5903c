"""The processes of a case as the test sees them, and the node that consecutive cases share."""

import contextlib
import dataclasses
import functools
import itertools
import os
import signal
import time
from pathlib import Path

from .ledger import POLL_INTERVAL, Ledger, pause

PATIENCE = float(os.environ.get("COMBINATIONS_PATIENCE", "90"))
"""Seconds after which the test stops waiting for something that must happen."""
MAX_KILLS = 3
"""A node waits twice as long before each restart of its worker process."""


class Stage:
    """Processes that share a ledger."""

    def __init__(self, launcher, ledger_path):
        self.ledger = Ledger(ledger_path)
        self.numbers = itertools.count(1)
        self._launcher = launcher
        self._running = set()

    def start(self, program, engine, **arguments):
        pid = self._launcher.start(program, engine, self.ledger.path, **arguments)
        self._running.add(pid)
        return pid

    def kill(self, pid):
        self._running.remove(pid)
        self._launcher.kill(pid)

    def close(self):
        """Kill the processes, and check that their worker processes end too."""
        for pid in list(self._running):
            self.kill(pid)
        with contextlib.closing(self.ledger):
            workers = {entry.pid for entry in self.ledger.find("loaded")}
        _wait("the worker processes end with their node", lambda: not any(map(is_running, workers)))

    def order(self, caller, plan):
        self.ledger.note("plan", plan.group, plan=dataclasses.asdict(plan))
        self.ledger.note("order", plan.group, to=caller)

    def census(self, pids, *, explains=False):
        """Return what each process still holds of its calls."""
        tickets = {pid: next(self.numbers) for pid in pids}
        for pid, ticket in tickets.items():
            self.ledger.note("census", of=pid, ticket=ticket, explains=explains)
        answers = (functools.partial(self.ledger.find, "left", ticket=ticket) for ticket in tickets.values())
        return [each for answer in answers for each in self.wait_for("a census is answered", answer)[0].objects]

    def wait_for(self, what, condition, interval=POLL_INTERVAL):
        """Return the first true result of `condition`. Fail as soon as a process notes a violation."""

        def checked():
            for entry in self.ledger.find("violation"):
                raise AssertionError(entry.text)
            return condition()

        return _wait(what, checked, interval)


class NodeStage(Stage):
    """A stage with one node, which obeys the test."""

    def __init__(self, launcher, ledger_path, setup):
        super().__init__(launcher, ledger_path)
        self.setup = setup
        self.killed = []
        self.state = "serving"
        """Or "drained", or "ended"."""
        self.pid = self.start("node", setup.engine, setup=dataclasses.asdict(setup))

    @property
    def address(self):
        return self.wait_for("the node serves", lambda: self.ledger.find("serving"))[0].address

    @functools.cached_property
    def relay(self):
        """The address of a relay, which is started when a case first needs it."""
        self.start("relay", self.setup.engine, seed=self.address)
        return self.wait_for("the relay is ready", lambda: self.ledger.find("relaying"))[0].url

    def start_twin(self):
        """Start a second node. The counters of the first no longer cover all calls then."""
        self.state = "ended"
        self.start("node", self.setup.engine, setup=dataclasses.asdict(self.setup) | {"twin_of": self.address})

    def report(self):
        """Return the node's counters."""
        ticket = next(self.numbers)
        self.ledger.note("order", to="node", verb="report", ticket=ticket)
        return self.wait_for("the node reports", lambda: self.ledger.find("report", ticket=ticket))[0]

    def drain(self):
        self.state = "drained"
        self.ledger.note("order", to="node", verb="drain")

    def stop(self):
        self.state = "ended"
        self.ledger.note("order", to="node", verb="stop")

    def fail_service(self):
        self.state = "ended"
        self.ledger.note("order", to="fragile")

    def kill_worker(self):
        self.killed.append(pid := self.worker())
        os.kill(pid, signal.SIGKILL)
        return pid

    def can_serve(self, setup):
        return self.setup == setup and self.state == "serving" and len(self.killed) < MAX_KILLS

    def worker(self):
        return self.wait_for("a worker process is ready", lambda: self.report().workers)[0]


class Stages:
    """Keeps the latest node for the next case."""

    def __init__(self, launcher, folder):
        self._launcher = launcher
        self._paths = (folder / f"ledger-{number}.jsonl" for number in itertools.count())
        self._stage = None

    @contextlib.contextmanager
    def use(self, setup):
        if self._stage and not self._stage.can_serve(setup):
            self.close()
        self._stage = self._stage or NodeStage(self._launcher, next(self._paths), setup)
        try:
            yield self._stage
        except BaseException as error:
            error.add_note(f"The ledger is {self._stage.ledger.path}")
            self.close()
            raise

    def close(self):
        stage, self._stage = self._stage, None
        if stage:
            stage.close()


@contextlib.contextmanager
def paused(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def is_running(pid):
    """Return whether a process runs. In a container, an orphan that has ended may never be removed."""
    try:
        os.kill(pid, 0)
        return not Path("/proc/self").exists() or ") Z " not in Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return False


def _wait(what, condition, interval=POLL_INTERVAL):
    since = time.monotonic()
    while not (result := condition()):
        assert time.monotonic() < since + PATIENCE, f"waited in vain until {what}"
        pause(since, interval)
    return result
