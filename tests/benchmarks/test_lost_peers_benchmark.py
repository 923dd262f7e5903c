"""``benchmarks/failures/lost_peers.py`` times the end of calls on the side that is left."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = Path(__file__).parents[2] / "benchmarks/failures/lost_peers.py"


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports closed ports")
def test_both_libraries_end_the_handlers_of_a_killed_client():
    pytest.importorskip("grpc")
    command = [sys.executable, PROGRAM, "--loopback", "--case", "client killed"]
    *_, row = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.splitlines()
    seconds = r"[0-9.]+( to [0-9.]+)? s"
    assert re.fullmatch(rf"\| client killed \|  \| {seconds} \|  \| {seconds} \|", row)
