"""A service that says where it runs."""

import trio

import rpcnet


@rpcnet.service
class Zoned:
    @rpcnet.rpc
    async def where(self) -> str:
        return rpcnet.current_node().name

    @rpcnet.rpc
    async def ask(self) -> str:
        return await rpcnet.current_node().stub(Zoned).where()

    @rpcnet.rpc(idempotent=True)
    async def read(self) -> None:
        if rpcnet.current_node().name == "b":
            raise OSError("no space left on device")

    @rpcnet.rpc(idempotent=True)
    async def look_up(self, hangs_on: str) -> str:
        if (name := rpcnet.current_node().name) == hangs_on:
            await trio.sleep_forever()
        return name
