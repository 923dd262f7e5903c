"""A private network for one test: a thread in a new network namespace that has only the loopback interface."""

from __future__ import annotations

import ctypes
import fcntl
import os
import socket
import struct
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from unittest import mock

import outcome
import pytest
import trio
from trio._core import _thread_cache

IPV6_ADDRESSES = ("fd00::1", "fd00::2")
_CLONE_NEWNET = 0x40000000
_SIOCSIFFLAGS, _SIOCSIFADDR = 0x8914, 0x8916
_IFF_UP = 1
_TENTATIVE = 0x40
_IPV6 = Path("/proc/thread-self/net/if_inet6")


def run_in_own_network(function: Callable[[], Awaitable[None]]) -> None:
    """Run an async function where a port bound to all addresses cannot be reached from outside."""
    if sys.platform != "linux":
        pytest.skip("only Linux has network namespaces")
    results: list[outcome.Outcome[None]] = []

    def work() -> None:
        if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):
            why = os.strerror(ctypes.get_errno())
            results.append(outcome.Error(pytest.skip.Exception(f"no network namespace can be made: {why}")))
            return
        _set_up_loopback()
        results.append(outcome.capture(trio.run, function))

    # Trio reuses idle worker threads across runs, and a thread stays in the namespace in which it was started. With a
    # cache of its own, this run leaves no thread to a later test, whose sockets would be in the wrong network.
    with mock.patch.object(_thread_cache, "THREAD_CACHE", _thread_cache.ThreadCache()):
        thread = threading.Thread(target=work)
        thread.start()
        thread.join()
    results[0].unwrap()


def _set_up_loopback() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        fcntl.ioctl(any_socket, _SIOCSIFFLAGS, struct.pack("16sH14x", b"lo", _IFF_UP))
    if _IPV6.exists() and _IPV6.read_text():  # it is empty where IPv6 is turned off
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as any_socket:
            for address in IPV6_ADDRESSES:
                request = struct.pack("=16sIi", socket.inet_pton(socket.AF_INET6, address), 128, 1)
                fcntl.ioctl(any_socket, _SIOCSIFADDR, request)
        while any(int(line.split()[4], 16) & _TENTATIVE for line in _IPV6.read_text().splitlines()):
            time.sleep(0.001)
