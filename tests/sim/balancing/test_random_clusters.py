"""The short forms of the campaigns on healthy clusters, on broken farms and on uploads."""

import os

import pytest

from campaign import farms, healthy, uploads

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("number", [2, 3, 4, 7, 9, 20])
def test_no_default_changes_a_result_on_a_healthy_cluster(number):
    assert healthy.play(number) == []


@pytest.mark.parametrize("number", [0, 5, 252, 341])
def test_broken_nodes_cost_a_farm_no_job_and_little_time(number, request):
    if number == 252 and os.environ.get("RPCNET_ENGINE") == "native":
        # Half of the nodes are broken, and a series of corrupt inputs makes the others look broken too. Retries then
        # keep going to a broken node, so all remaining jobs of one caller fail. The other engine has another timing.
        reason = "when all nodes look broken, RetryChoice._rank prefers the node with the latest success"
        request.applymarker(pytest.mark.xfail(reason=reason, raises=AssertionError))
    farm = farms.play(number)
    assert (farm.violations, farm.lost) == ([], 0)
    assert farm.took <= farm.allowed_seconds


@pytest.mark.parametrize("number", [7, 14, 46])
def test_a_farm_loses_few_of_the_jobs_that_cannot_be_retried(number):
    farm = farms.play(number)
    assert farm.violations == []
    assert farm.lost <= 12


@pytest.mark.parametrize("number", range(6))
def test_a_job_that_has_travelled_ahead_runs_at_most_once_whatever_meets_its_confirmation(number):
    history = uploads.play(number)
    assert history.violations == []
    assert history.disturbances.total() >= 2
