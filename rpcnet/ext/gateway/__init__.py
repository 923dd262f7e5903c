"""An HTTP gateway to a cluster, as an ASGI application (extra ``gateway``). ``rpcnet gateway`` runs the same one.

For example::

    gateway = Gateway(expose=["Embedder"], token=os.environ["API_TOKEN"])


    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncIterator[None]:
        async with rpcnet.ext.asyncio.connect_cluster(["10.0.0.1:7946"]) as cluster, gateway.serving(cluster):
            yield


    app = FastAPI(lifespan=lifespan)
    app.mount("/rpc", gateway)
"""

from __future__ import annotations

from ._app import Gateway
from ._limits import GatewayLimits
from ._statistics import GatewayStatistics

__all__ = ["Gateway", "GatewayLimits", "GatewayStatistics"]
