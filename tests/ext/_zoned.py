"""A service that says where it runs."""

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
