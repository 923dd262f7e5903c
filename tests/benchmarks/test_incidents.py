"""The incidents of ``benchmarks/failures/incidents.py`` stay within their targets."""

from __future__ import annotations

import dataclasses
import sys
from pathlib import Path
from statistics import median

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks"))

from harness.incident_cases import INCIDENTS, ONE, missed
from harness.incident_world import Shape, play

BY_NAME = {each.name: each for each in INCIDENTS}
ZONES = Shape(1, "outside", 6, 1)
pytestmark = [pytest.mark.slow, pytest.mark.untraced]


@pytest.mark.parametrize(
    ("name", "shape", "settings"),
    [
        ("broken", Shape(5, "outside", 3, 1), "default"),
        ("broken", ONE, "all"),
        ("broken-streams", ONE, "default"),
        ("power-keys", ONE, "default"),
        ("power-keys", ONE, "hedge"),
        ("zone-lost", ZONES, "default"),
        ("zone-small", ZONES, "default"),
        ("guard-poison-one-key", ONE, "default"),
    ],
    ids=str,
)
def test_a_short_incident_stays_within_its_targets(name, shape, settings):
    incident = dataclasses.replace(BY_NAME[name], seconds=3)
    assert missed(name, shape, play(incident, shape, 0, settings), settings) == []


@pytest.mark.release
@pytest.mark.parametrize("name", [name for name in BY_NAME if name.startswith("guard")])
def test_no_remedy_harms_a_healthy_cluster(name):
    [shape] = BY_NAME[name].shapes
    runs = [play(BY_NAME[name], shape, seed) for seed in range(3)]
    assert missed(name, shape, {key: median(run[key] for run in runs) for key in runs[0]}) == []
