"""The rules of calls hold for `start_workers(hosts=...)`, whose calls go through the pipes of a command.

A host takes seconds to start. So these cases have every value but not every pair, and each row shares one host.
"""

import contextlib
import dataclasses
import itertools
import os
import signal

import pytest

from . import endings, rules
from .choosing import covering_all_values
from .endings import ENDINGS
from .handlers import service_name
from .middleware import kind_of
from .scene import Scene
from .stage import NodeStage, Stage, is_running
from .table import WITHOUT_FRAMES, Case
from .test_combinations import HAS_NATIVE

pytestmark = [pytest.mark.medium, pytest.mark.untraced]

NATIVE = "native" if HAS_NATIVE else "aioquic"
OF_A_CLUSTER = ["late_call", "drain", "moved_key", "periodic_run", "stopped_node", "failed_service"]
"""Endings that need a second node, or that end the node in a way that the script cannot ask for."""
PLAIN = [name for name, each in ENDINGS.items() if not each.needs and name not in OF_A_CLUSTER]
USUAL = WITHOUT_FRAMES | {
    "caller": ["blocking"],
    "client_middleware": ["passes", "waits", "reads", "times_out"],
    "server_middleware": ["none"],  # `start_workers` takes none
    "handler": ["def", "def_around", "trio", "batched_def"],
    "place": ["worker"],
    "settings": ["custom"],
    "engine": [NATIVE],
}
FEW = USUAL | {"client_middleware": ["none"], "handler": ["def"], "value": ["plain", "shared"]}
SCATTER = {"caller": ["blocking_scatter"], "shape": ["unary"]}
ROWS = {
    "slots": FEW | {"ending": ["no_free_slot"]},
    "calls": USUAL | {"ending": PLAIN},
    "scatter": FEW | SCATTER | {"ending": PLAIN, "settings": ["default"], "client_middleware": ["hook"]},
    "scatter with slots": FEW | SCATTER | {"ending": ["no_shared_slot"]},
    "aioquic": FEW | {"ending": ["result", "cancelled_in_stream", "deadline"], "engine": ["aioquic"]},
    "denied": FEW | {"ending": ["denied"]},
    "method_timeout": FEW | {"ending": ["method_timeout"]},
    "over_limit": FEW | {"ending": ["over_limit"]},
    "one_thread": FEW | {"ending": ["one_thread"], "settings": ["default"]},
    "queue_timeout": FEW | {"ending": ["queue_timeout"]},
}
MARKS = {"slots": (), "calls": pytest.mark.slow, "scatter": pytest.mark.slow, "scatter with slots": pytest.mark.slow}


class HostStage(NodeStage):
    """A script, and the node of its host."""

    def __init__(self, launcher, ledger_path, cases):
        Stage.__init__(self, launcher, ledger_path)
        case, services = cases[0], sorted({service_name(each.handler, each.value) for each in cases})
        self.setup = dataclasses.replace(case.setup, services=tuple(services), has_tracebacks=True)
        self.killed, self.state = [], "serving"
        client = {"name": "script", "seed": "", "services": services, "middleware": kind_of(case.client_middleware)}
        settings = {"caller": case.caller, "client": client, "setup": dataclasses.asdict(self.setup)}
        self.script = self.start("script", case.engine, **settings)

    @property
    def pid(self):
        return self.wait_for("the node serves", lambda: self.ledger.find("serving"))[-1].pid


class HostScene(Scene):
    """A case whose caller outlasts it, because the host belongs to that."""

    def begin(self):
        self._caller, self._caller_pids, self.wants_tracebacks = "script", [self.stage.script], {"script": True}
        self.expect(self.probe(), "OK")
        self.plans.clear()
        super().begin()

    def connect(self, *, wants_tracebacks):
        self.expect(self.probe(), "OK")
        self.watchers = self.stage.report().active

    def disconnect(self):
        pass


def lost_host(scene):
    """A call that may not run twice fails, and an idempotent job runs again when the host has returned."""
    scene.begin()
    stage, once, repeatable = scene.stage, scene.hold(stops_at=scene.middle), scene.hold_probes(1)
    stage.killed += (workers := stage.report().workers)
    stage.state = "ended"  # the counters of the next node do not cover all calls
    os.kill(stage.pid, signal.SIGKILL)
    scene.expect(once, "UNAVAILABLE")
    scene.wait_for("the worker processes have ended", lambda: not any(map(is_running, workers)))
    scene.finish(repeatable)
    assert len(scene.ledger.find("start", repeatable.group)) == 2
    scene.expect(scene.start(), "OK")
    scene.wait_until_freed()


def play(stage, case, ending, scene_class=HostScene):
    with scene_class(stage, case) as scene:
        try:
            ending(scene)
            rules.check(scene)
        except BaseException as error:
            error.add_note(f"The case is {case}, and the ledger is {stage.ledger.path}")
            raise


def test_each_ending_has_a_row_or_needs_a_cluster():
    played = (case.ending for row in ROWS.values() for case in covering_all_values(row))
    assert set(itertools.chain(played, OF_A_CLUSTER)) == set(ENDINGS)


@pytest.mark.parametrize("row", [pytest.param(row, marks=MARKS.get(row, pytest.mark.release)) for row in ROWS])
def test_the_rules_hold_through_a_tunnel(launcher, tmp_path, row):
    cases = covering_all_values(ROWS[row])
    with contextlib.closing(HostStage(launcher, tmp_path / "ledger.jsonl", cases)) as stage:
        for case in cases:
            play(stage, case, endings.play)


@pytest.mark.slow
def test_the_rules_hold_when_the_host_is_lost(launcher, tmp_path):
    case = Case.parse(f"blocking-reads-none-def-worker-unary-shared-no_shared_slot-default-{NATIVE}")
    with contextlib.closing(HostStage(launcher, tmp_path / "ledger.jsonl", [case])) as stage:
        play(stage, case, lost_host)
