"""The bridge and the recipes of docs/grpc.md work with grpcio, proto-plus and betterproto."""

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest


@pytest.mark.slow
@pytest.mark.skipif(not (find_spec("proto") and find_spec("betterproto")), reason="needs the extra 'interop'")
def test_the_bridge_and_the_recipes_work():
    # These tests get a process of their own, because gRPC's threads and fork handlers would outlast them.
    tests = Path(__file__).with_name("_grpc_guide.py")
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", str(tests)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
