"""``@rpc(asyncio=False)`` cannot take a method out of an asyncio service, and says so."""

import pytest

import rpcnet


@pytest.mark.parametrize("in_asyncio", [False, True])
def test_only_an_explicit_flag_without_effect_logs_a_warning(caplog, in_asyncio):
    @rpcnet.service(asyncio=in_asyncio)
    class Shop:
        @rpcnet.rpc(asyncio=False)
        async def explicit(self) -> None: ...

        @rpcnet.rpc(idempotent=True)
        async def default(self) -> None: ...

        @rpcnet.rpc(asyncio=False)
        def plain(self) -> None: ...

    class Branch(Shop):
        @rpcnet.rpc(idempotent=True, asyncio=False)
        async def default(self) -> None: ...

    rpcnet.Server([Branch()])
    warned = [message.partition(" runs in asyncio")[0] for message in caplog.messages]
    assert warned == ["Shop.explicit", "Shop.default"] * in_asyncio
