"""The errors of clients whose server has reached its limit of connections or handshakes."""

from __future__ import annotations

import pytest
import trio
from _quic_engines import pytest_generate_tests, quic_engine  # noqa: F401

import rpcnet
from rpcnet._net.quic.admission import Verdict

pytestmark = pytest.mark.medium


@rpcnet.service
class Echo:
    @rpcnet.rpc
    async def echo(self, value: int) -> int:
        return value


@pytest.mark.parametrize("setting", ["max_connections", "max_connections_per_address"])
async def test_a_full_server_is_not_considered_dead(setting: str) -> None:
    config = rpcnet.RpcConfig(**{setting: 1})
    async with rpcnet.Server([Echo()], config=config) as server:
        async with rpcnet.connect(server.address) as one:
            assert await one.stub(Echo).echo(1) == 1
            with trio.fail_after(30), pytest.raises(rpcnet.ResourceExhausted, match=rf"RpcConfig\.{setting} = 1 is"):
                async with rpcnet.connect(server.address, config=rpcnet.RpcConfig(connect_timeout=100.0)):
                    raise AssertionError("there is no room for it")
            assert await one.stub(Echo).echo(3) == 3
        async with rpcnet.connect(server.address) as three:
            assert await three.stub(Echo).echo(4) == 4


@pytest.mark.slow
async def test_a_server_with_too_many_handshakes_is_retried_and_then_reported_by_name(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with rpcnet.Server([Echo()], config=rpcnet.RpcConfig(max_unauthenticated=7)) as server:
        admission = server._running.endpoint._quic._admission
        admission.handshaking += 7
        with pytest.raises(rpcnet.ResourceExhausted, match=r"RpcConfig\.max_unauthenticated = 7 is reached"):
            async with rpcnet.connect(server.address, config=rpcnet.RpcConfig(connect_timeout=2.0)):
                raise AssertionError("there is no room for it")

        def turn_away(source: object, now: float, *, is_proved: bool) -> Verdict:
            monkeypatch.undo()
            admission.handshaking -= 7
            return Verdict.REFUSE

        monkeypatch.setattr(admission, "judge", turn_away)
        async with rpcnet.connect(server.address) as client:
            assert await client.stub(Echo).echo(2) == 2
