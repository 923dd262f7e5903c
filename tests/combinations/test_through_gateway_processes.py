"""The rules of calls hold for a gateway with several processes, which get their connections from a parent.

They take seconds to start. So these cases have every value but not every pair, and they share one gateway.
"""

import contextlib
import dataclasses
import sys

import pytest

from . import endings
from .choosing import covering_all_values
from .handlers import service_name
from .scene import Scene
from .stage import NodeStage
from .test_through_hosts import FEW, PLAIN, play

pytestmark = [pytest.mark.untraced, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")]

ROW = FEW | {"caller": ["gateway"], "value": ["plain", "large_array"], "settings": ["default"], "ending": PLAIN}


class SharedGatewayScene(Scene):
    """A case whose caller outlasts it."""

    def connect(self, *, wants_tracebacks):
        self._caller = "gateway"
        self.wants_tracebacks = {"gateway": False}
        self.expect(self.probe(), "OK")
        self._caller_pids = [entry.pid for entry in self.ledger.find("gateway_child")]
        assert len(self._caller_pids) == 2
        self.watchers = self.stage.report().active

    def disconnect(self):
        pass


@pytest.mark.slow
def test_the_rules_hold_through_several_gateway_processes(launcher, tmp_path):
    cases = covering_all_values(ROW)
    services = sorted({service_name(case.handler, case.value) for case in cases})
    setup = dataclasses.replace(cases[0].setup, services=tuple(services))
    with contextlib.closing(NodeStage(launcher, tmp_path / "ledger.jsonl", setup)) as stage:
        stage.start("gateway", setup.engine, client={"name": "gateway", "seed": stage.address, "services": services})
        for case in cases:
            play(stage, case, endings.play, SharedGatewayScene)
