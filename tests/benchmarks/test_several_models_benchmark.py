"""Four models settle in four worker processes."""

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.skipif(sys.platform == "win32", reason="needs worker processes")
def test_loading_stops_in_every_row():
    script = Path(__file__).parents[2] / "benchmarks/models/several_models.py"
    subprocess.run([sys.executable, script, "--patience", "60"], check=True, timeout=500)
