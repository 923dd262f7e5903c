"""When retries wait because all places fail."""

import pytest

from rpcnet._core.balancing.cooldown import Cooldown


def until(cooldown, now, failing_since, retries=4, job_seconds=1):
    cooldown.consider(failing_since, retries, job_seconds, now)
    return cooldown.until


@pytest.mark.parametrize(
    ("failing_since", "retries", "job_seconds", "expected"),
    [(9, 4, 1, 13), (9, 4, 60, 15), (9, 3, 1, None)],
)
def test_several_retries_wait_for_a_few_jobs_or_seconds(failing_since, retries, job_seconds, expected):
    assert until(Cooldown(), 10, failing_since, retries, job_seconds) == expected


@pytest.mark.parametrize(("now", "failing_since", "expected"), [(1000, 0, None), (4, 3, 7)])
def test_the_next_one_needs_new_failures(now, failing_since, expected):
    cooldown = Cooldown()
    until(cooldown, 0, 0)
    cooldown.end()
    assert until(cooldown, now, failing_since) == expected
