"""The imitation of macOS hides what it should, so that ``.ci/macos`` does not just test Linux again.

This file must not be in the directory of the imitation. pytest would put that directory on ``sys.path``, and a pool
that finds a ``sitecustomize`` there does not use its fork server.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.medium, pytest.mark.skipif(sys.platform != "linux", reason="it only runs on Linux")]

PROBE = """
import os, select, socket, sys

def is_refused(action):
    try:
        action()
    except OSError:
        return True
    return False

print(sys.platform, hasattr(os, "eventfd"), hasattr(select, "epoll"), hasattr(os, "fork"))
print(is_refused(lambda: os.listdir("/proc")), is_refused(lambda: socket.socket().bind(("127.0.0.2", 0))))
"""


@pytest.mark.parametrize(
    ("module", "seen"), [("rpcnet.node", "darwin False False True"), ("trio", "linux True True True")]
)
def test_the_project_sees_macos_and_libraries_see_linux(module, seen):
    command = [sys.executable, "-c", f"exec({PROBE!r}, {{'__name__': {module!r}}})"]
    variables = os.environ | {"PYTHONPATH": str(Path(__file__).with_name("like_macos"))}
    assert subprocess.check_output(command, env=variables, text=True).splitlines() == [seen, "True True"]
