"""Whether an address has a route, and the error if it has none; nothing here leaves this process."""

from __future__ import annotations

import errno
import os
from typing import Any, Self

import pytest

import rpcnet
from _machine import needs_ipv6
from rpcnet._net.udp import routes
from rpcnet._net.udp.routes import route_problem

ADVERTISE = "if a node advertises that address, give the node a reachable one with --advertise"


def test_loopback_reaches_only_loopback_of_the_same_family() -> None:
    assert route_problem("127.0.0.1", "127.0.0.1") == ""
    assert route_problem("127.0.0.1", "127.0.0.2") == ""
    assert route_problem("127.0.0.1", "::1").endswith("bound to the IPv4 address 127.0.0.1; bind it to [::1]:0")
    assert route_problem("::", "10.0.0.1").endswith("bound to the IPv6 address ::; bind it to 0.0.0.0:7946")


@pytest.mark.parametrize(
    ("bound", "ip", "code", "problem"),
    [
        ("127.0.0.1", "10.0.0.1", errno.EINVAL, "from where only this machine can be reached; bind it to 0.0.0.0:7946"),
        ("::1", "fd00::1", errno.EADDRNOTAVAIL, "from where only this machine can be reached; bind it to [::]:7946"),
        ("0.0.0.0", "10.0.0.1", errno.ENETUNREACH, f"this machine has no route to 10.0.0.1; {ADVERTISE}"),
        ("10.0.0.9", "10.0.0.1", errno.EHOSTUNREACH, f"has no route to 10.0.0.1 from 10.0.0.9; {ADVERTISE}"),
        ("10.0.0.9", "10.0.0.1", errno.EACCES, "cannot send to 10.0.0.1 from 10.0.0.9: Permission denied"),
        ("fd00::9", "fe80::1", errno.EINVAL, "needs the name of the interface: write [fe80::1%eth0]"),
    ],
)
def test_kernel_errors_are_translated_into_reasons(
    monkeypatch: pytest.MonkeyPatch, bound: str, ip: str, code: int, problem: str
) -> None:
    class Socket:
        """Has no route."""

        def __init__(self, *_: Any) -> None:
            pass

        def __enter__(self) -> Self:
            return self

        def __exit__(self, *_: object) -> None:
            pass

        def bind(self, address: tuple[str, int]) -> None:
            assert address == (bound, 0)

        def connect(self, address: tuple[str, int]) -> None:
            raise OSError(code, os.strerror(code))

    monkeypatch.setattr(routes.socket, "socket", Socket)
    assert route_problem(bound, ip).endswith(problem)


@needs_ipv6
async def test_a_node_reports_immediately_that_its_seed_has_another_address_family() -> None:
    security = rpcnet.Security.shared_secret("kh2OhM8AnJ0b7vIfVxyDzqEEJ3n5pJ5C")
    async with rpcnet.Node("a", bind="[::1]:0", security=security) as a:
        with pytest.raises(rpcnet.JoinError, match=r"no seed could be joined: .* bind it to \[::1\]:0"):
            await rpcnet.Node("b", seeds=[a.address], security=security).__aenter__()
