"""The releases that the tests of mixed clusters run."""

import pytest

from test_released_api import RELEASES

EACH_RELEASE = [
    RELEASES[0],
    *(pytest.param(release, marks=pytest.mark.release) for release in RELEASES[1:-1]),
    RELEASES[-1],
]
"""The first and the last one run on every commit, and the others before a release."""
