"""A failed simulation explains itself: the search, the plugin's report, and the picture."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import xml.etree.ElementTree as ET
from pathlib import Path

import hypothesis
import pytest
import trio

import rpcnet
from _traces import described
from rpcnet._simulator.traces.spans import call_spans, cuts
from rpcnet._simulator.traces.timeline import Timeline
from rpcnet._simulator.traces.timeline_drawing import draw_timeline
from rpcnet.testing import FaultSchedule, Partition, SimulatedCluster, run
from rpcnet.testing.strategies import fault_schedules

RETRIED = [
    described(1.0, "a", "calls Shop.order(0), attempt 1 at b", "call", 1),
    described(1.1, "b", "serves Shop.order(0)", "call", 1),
    described(2.0, "b", "crashes"),
    described(3.0, "a", "fails Shop.order(0): Unavailable", "call", 1),
    described(3.1, "a", "calls Shop.order(0), attempt 2 at c", "call", 1),
    described(3.2, "c", "serves Shop.order(0)", "call", 1),
    described(3.3, "c", "returns None from Shop.order(0)", "call", 1),
    described(3.4, "a", "gets the result of Shop.order(0)", "call", 1),
]
CUTS = [
    described(4.0, "network", "partition ['a'] | ['b', 'c']"),
    described(6.0, "network", "repair all -> a"),
    described(8.0, "network", "repair"),
]


def test_the_picture_has_calls_crashes_and_partitions() -> None:
    spans = [(span.end, span.outcome, span.is_repeated) for span in call_spans(RETRIED)]
    assert spans == [(3, "error", False), (2, "unfinished", True), (3.4, "result", False), (3.3, "result", True)]
    assert list(cuts(CUTS, ["a", "b"])) == [(4, 6, "a", ["b"]), (4, 6, "b", ["a"]), (6, 8, "a", ["b"])]
    words = set(ET.fromstring(draw_timeline(Timeline([*RETRIED, *CUTS]))).itertext())
    assert {"down", "cut off from b, c", "Shop.order(0), served more than once"} <= words


@pytest.mark.slow
@pytest.mark.parametrize("batch", range(3))
def test_every_batch_of_schedules_cuts_off_each_node_and_has_long_partitions(batch: int) -> None:
    found: list[Partition] = []

    @hypothesis.seed(batch)
    @hypothesis.settings(max_examples=100, deadline=None, suppress_health_check=list(hypothesis.HealthCheck))
    @hypothesis.given(fault_schedules(nodes=3, seconds=30))
    def draw(schedule: FaultSchedule) -> None:
        found.extend(fault for fault in schedule.faults if isinstance(fault, Partition))

    draw()
    assert {(0,), (1,), (2,)} <= {side for fault in found for side in fault.sides}
    assert sum(fault.seconds >= 8 for fault in found) >= 3


SESSION = """
import logging
import trio
from hypothesis import given, seed
from rpcnet.testing.strategies import fault_schedules

async def test_with_a_nursery(simulated_cluster, nursery):
    pass

async def test_next(nursery):
    pass

async def program(starts):
    logging.warning("has started")
    starts.append(None)
    assert len(starts) == 1
    await trio.sleep_forever()

@seed(0)
@given(schedule=fault_schedules(nodes=1, seconds=30))
async def test_search(simulated_cluster, schedule):
    await simulated_cluster.spawn(program, [], name="a")
    await simulated_cluster.play(schedule)
"""


@pytest.mark.release
def test_pytest_reports_the_shrunk_faults_and_the_log(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(SESSION)
    variables = {name: value for name, value in os.environ.items() if name != "PYTHONHASHSEED"}
    command = [sys.executable, "-m", "pytest", "-o", "trio_mode=true", f"--basetemp={tmp_path / 'tmp'}"]
    text = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False).stdout
    assert "1 failed, 1 passed, 1 error" in text, text
    assert "only exists in a run of pytest-trio" in text
    assert "Explanation" not in text
    _, report = text.split("What happened:\n")
    assert report.count("(at=") == 1
    for words in ("starts again", "WARNING has started", "raises AssertionError", "PYTHONHASHSEED is not set"):
        assert words in report


@pytest.mark.medium
@pytest.mark.parametrize(
    "opening",
    [lambda seed: rpcnet.Node(seeds=[seed]), lambda seed: rpcnet.connect_cluster([seed]), rpcnet.connect],
    ids=["node", "client", "connection"],
)
def test_a_certificate_error_points_to_the_security_of_the_cluster(opening) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        (seed,) = await cluster.start(1)
        async with opening(seed.address):
            pass

    with pytest.raises(rpcnet.RpcNetError, match=r"security=cluster\.security"):
        run(scenario)


def test_the_error_of_a_background_task_does_not_hide_the_assertion_of_the_scenario() -> None:
    async def look_up() -> None:
        raise KeyError("in the background")

    async def program() -> None:
        task = asyncio.create_task(look_up())
        await asyncio.sleep(100)
        await task

    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.spawn(program, asyncio=True)
        await trio.sleep(1)
        raise AssertionError("out of balance")

    with pytest.raises(AssertionError, match=r"(?s)out of balance.*Another error occurred too.*in the background"):
        run(scenario)
