"""The releases that the tests of mixed clusters run."""

import pytest

from test_released_api import RELEASES

EACH_RELEASE = [
    pytest.param(RELEASES[0], marks=pytest.mark.release),
    *(pytest.param(release, marks=pytest.mark.exhaustive) for release in RELEASES[1:-1]),
    RELEASES[-1],
]
"""The last one runs on every commit, the oldest before a release, and the others on request."""
