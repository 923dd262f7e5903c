"""``benchmarks/clusters/periodic_handover.py`` counts a dead node as one that runs nothing."""

import runpy
from pathlib import Path

import pytest


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["its process is killed", "its machine is lost"])
def test_no_node_runs_the_method_for_some_seconds_after_a_death(fault):
    program = runpy.run_path(str(Path(__file__).parents[2] / "benchmarks/clusters/periodic_handover.py"))
    without_a_node, with_two = program["measure"](program["FAULTS"][fault], seed=0)
    assert 1 < without_a_node < 10
    assert with_two == 0
