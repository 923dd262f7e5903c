"""An application whose middleware and log are set up by options."""

import asyncio
import contextvars
import logging
import os
from pathlib import Path

import rpcnet
import rpcnet.ext.asyncio
import rpcnet.ext.sync

passed = contextvars.ContextVar("passed", default="")
log = logging.getLogger("shop")
if os.environ.get("WIRED_FORMAT"):
    logging.basicConfig(format=os.environ["WIRED_FORMAT"])
    log.warning("imported")
if os.environ.get("WIRED_TRACING"):
    from opentelemetry.sdk.trace import TracerProvider

    from rpcnet.ext.opentelemetry import RpcNetInstrumentor

    RpcNetInstrumentor().instrument(tracer_provider=TracerProvider())
if os.environ.get("WIRED_SENTRY"):
    import sentry_sdk

    from rpcnet.ext.sentry import RpcNetIntegration

    class ToFile(sentry_sdk.Transport):
        def capture_envelope(self, envelope):
            with Path(os.environ["WIRED_SENTRY"]).open("a", encoding="utf-8") as file:
                print(envelope.get_event()["logentry"], file=file)

    sentry_sdk.init(
        "http://key@127.0.0.1/1",
        transport=ToFile,
        default_integrations=False,
        integrations=[RpcNetIntegration()],
    )


@rpcnet.hook
def authenticate(call):
    if "authorization" not in call.metadata:
        raise rpcnet.Unauthenticated("no token")
    passed.set(passed.get() + "hook ")


class Marking:
    async def __call__(self, call, proceed):
        passed.set(passed.get() + "class ")
        return await proceed()


@rpcnet.ext.asyncio.middleware
async def waiting(call, proceed):
    await asyncio.sleep(0)
    passed.set(passed.get() + "asyncio")
    return await proceed()


@rpcnet.hook
def sign(call):
    call.metadata["signed"] = "yes"


rest = [Marking, waiting]


def undecorated(call):
    pass


@rpcnet.service
class Shop:
    def __init__(self, size: int = 0):
        self._size = size

    @rpcnet.rpc
    def size(self) -> int:
        return self._size

    @rpcnet.rpc
    def outer(self) -> dict[str, str]:
        log.warning("working")
        return rpcnet.ext.sync.current_node().stub(Shop).inner()

    @rpcnet.rpc
    def inner(self) -> dict[str, str]:
        return {**rpcnet.current_call().metadata, "passed": passed.get()}

    @rpcnet.rpc
    def fail(self, text: str) -> None:
        raise ValueError(text)

    @rpcnet.rpc
    def crash(self) -> None:
        os._exit(7)


def with_pool():
    return [rpcnet.ProcessPool("_wired_app:Shop", workers=1)]
