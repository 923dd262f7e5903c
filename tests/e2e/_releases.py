"""The releases that the tests of mixed clusters run."""

import pytest

from test_released_api import RELEASES

EACH_RELEASE = [*(pytest.param(release, marks=pytest.mark.release) for release in RELEASES[:-1]), RELEASES[-1]]
"""The last one runs on every commit, and the others before a release."""
