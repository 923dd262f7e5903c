"""The advertised address of a port that is bound to all addresses of a machine."""

from __future__ import annotations

import pytest

import rpcnet
from rpcnet._assembly.common import advertised
from rpcnet._net.udp.udp import RealEnvironment


class Machine(RealEnvironment):
    """A machine whose host name has some addresses or none, with or without a route to other networks."""

    def __init__(self, named: list[str], outward: str | None) -> None:
        super().__init__()
        self.named = named
        self.outward = outward

    async def resolve(self, host: str) -> list[str]:
        if not self.named:
            raise OSError("nobody knows it")
        return self.named

    def outward_address(self, *, is_ipv6: bool) -> str | None:
        return self.outward


@pytest.mark.parametrize(
    ("named", "outward", "dialled"),
    [
        (["10.0.0.5"], "192.0.2.2", "10.0.0.5:7946"),
        (["127.0.1.1"], "192.0.2.2", "192.0.2.2:7946"),  # as Debian writes the host name into /etc/hosts
        (["127.0.1.1"], None, "127.0.1.1:7946"),
        ([], "192.0.2.2", "192.0.2.2:7946"),
        (["::1"], "192.0.2.2", "192.0.2.2:7946"),
    ],
)
async def test_an_externally_reachable_address_is_preferred(
    named: list[str], outward: str | None, dialled: str, caplog: pytest.LogCaptureFixture
) -> None:
    assert await advertised("0.0.0.0:7946", Machine(named, outward)) == dialled
    assert await advertised("127.0.0.1:7946", Machine(named, outward)) == "127.0.0.1:7946"
    assert caplog.text.count("--advertise") == dialled.startswith("127.")


@pytest.mark.parametrize(("named", "words"), [([], "host name does not resolve"), (["::1"], "resolves to ::1")])
async def test_the_error_names_the_setting_if_there_is_no_address(named: list[str], words: str) -> None:
    with pytest.raises(rpcnet.ConfigError, match=rf"{words}.*: set advertise= to the address that others should use"):
        await advertised("0.0.0.0:7946", Machine(named, None))
