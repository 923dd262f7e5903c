"""No other socket gets a port from ``_ports.py`` by accident."""

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from _ports import BLOCK, free_port


def all_ports():
    return {free_port() for _ in range(BLOCK)}


def test_ports_are_below_the_default_ephemeral_ranges():
    assert max(all_ports()) < 32_768


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM], ids=["tcp", "udp"])
def test_a_port_in_use_is_skipped(kind):
    with socket.socket(type=kind) as taken:
        taken.bind(("127.0.0.1", port := free_port()))
        assert port not in all_ports()
        assert not any(port - free_port(3) in range(3) for _ in range(BLOCK))


def test_consecutive_ports_stay_in_the_block_and_do_not_overlap():
    for _ in range(BLOCK):
        first, second = free_port(3), free_port(3)
        assert 0 < first % BLOCK <= BLOCK - 3
        assert abs(first - second) >= 3


def test_another_process_gets_other_ports():
    ours = all_ports()
    code = "from _ports import *; print(*(free_port() for _ in range(BLOCK)))"
    theirs = subprocess.check_output([sys.executable, "-c", code], cwd=Path(__file__).parent).split()
    assert len(theirs) == BLOCK
    assert ours.isdisjoint(map(int, theirs))
