"""What the benchmarks share: workloads, processes, networks, counters and reports."""

import os
import sys
from pathlib import Path

BENCHMARKS = Path(__file__).resolve().parents[1]
CHECKOUT = BENCHMARKS.parent

sys.path.insert(0, str(CHECKOUT / "tests" / "realnet"))  # its hosts and its processes with nodes


def peer_environment(**more: str) -> dict[str, str]:
    """Return the environment of a program in ``peers/``, in which it can import this package."""
    path = os.pathsep.join(filter(None, [str(BENCHMARKS), os.environ.get("PYTHONPATH")]))
    return {**os.environ, "PYTHONPATH": path, **more}
