"""The whole stack keeps its promises under random faults; see ``soak.py``."""

import contextlib
import os

import pytest

from .soak import Soak
from .test_combinations import HAS_NATIVE, SEED

pytestmark = [pytest.mark.untraced, pytest.mark.release]

SECONDS = float(os.environ.get("COMBINATIONS_SOAK_SECONDS", "20"))


def test_calls_keep_the_rules_under_random_faults(launcher, tmp_path):
    engines = ["native", "aioquic"] if HAS_NATIVE else ["aioquic"]
    with contextlib.closing(Soak(launcher, tmp_path, SEED, engines)) as soak:
        print(f"The seed is {SEED}, and the ledger is {soak.ledger.path}")
        soak.run(SECONDS)
    print(dict(soak.statuses))
    assert soak.statuses.keys() >= {"OK", "GAVE_UP", "FAILED_PRECONDITION", "INTERNAL"}
