"""What differs between the machines that run the tests: IPv6, the version of curl, and environment variables."""

from __future__ import annotations

import functools
import os
import re
import shutil
import socket
import subprocess

import pytest

from rpcnet._net.variables import ALIASES, VARIABLES

FOR_TESTS = {"RPCNET_ENGINE", "RPCNET_BUILD_ENGINE", "RPCNET_CHECK_DETERMINISM", "RPCNET_TRACE_DIR"}
"""Settings of rpcnet that choose how the tests run."""
TERMINAL = {
    *("COLUMNS", "LINES", "TERMINAL_WIDTH", "TTY_COMPATIBLE", "TTY_INTERACTIVE"),
    *("FORCE_COLOR", "NO_COLOR", "PY_COLORS", "PYTHON_COLORS", "GITHUB_ACTIONS"),
}
"""click, Rich and Python choose colours and line lengths by these."""
SYSTEMD = {"NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"}


def clean_environment() -> None:
    """Remove the variables that change what tests see. A proxy stays, for downloads, but is not used for loopback."""
    unwanted = {*VARIABLES, *ALIASES, *TERMINAL, *SYSTEMD} - FOR_TESTS
    for name in list(os.environ):
        if name in unwanted or name.startswith("OTEL_"):
            del os.environ[name]
    direct = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
    if direct != "*":
        hosts = ",".join(filter(None, (direct, "127.0.0.1", "localhost")))
        os.environ.update(no_proxy=hosts, NO_PROXY=hosts)


def has_ipv6() -> bool:
    """Return whether loopback has an IPv6 address; ``socket.has_ipv6`` only tells how Python was built."""
    try:
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True


needs_ipv6 = pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6 loopback address")
LOOPBACKS = ("127.0.0.1:0", pytest.param("[::1]:0", marks=needs_ipv6))
"""Parameters for an address to bind, one of each family."""


@functools.cache
def has_curl() -> bool:
    """Return whether curl is installed and has the option ``--json``, which came with 7.82."""
    if shutil.which("curl") is None:
        return False
    said = subprocess.run(["curl", "--version"], capture_output=True, text=True, check=True).stdout
    return [int(number) for number in re.findall(r"\d+", said)[:2]] >= [7, 82]
