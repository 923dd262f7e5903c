"""A service that says whose token has reached it, and middleware for its node and its gateway."""

import asyncio
import logging
from contextvars import ContextVar

import sentry_sdk

import rpcnet
import rpcnet.ext.asyncio
import rpcnet.ext.sync

visitor = ContextVar("visitor", default="")


class Nowhere(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        pass


sentry_sdk.init("http://key@127.0.0.1/1", transport=Nowhere, default_integrations=False)
sentry_sdk.set_tag("shift", "early")  # creates the scope that all tasks inherit


def user_of(call) -> str:
    return call.metadata.get("authorization", "").removeprefix("Bearer sesame-")


@rpcnet.ext.asyncio.middleware
async def remember(call, proceed):
    """Tell the node what earlier requests have left in the context of this one."""
    if call.method.startswith("Users."):
        scope = sentry_sdk.get_isolation_scope()
        call.metadata["left"] = visitor.get() + (scope._user or {}).get("id", "")
        visitor.set(f"variable of {user_of(call)} ")
        scope.set_user({"id": f"scope of {user_of(call)}"})
    return await proceed()


@rpcnet.hook
def authenticate(call):
    if user_of(call).startswith("expired"):
        raise rpcnet.Unauthenticated("the token has expired")


@rpcnet.service(asyncio=True)
class Users:
    @rpcnet.rpc
    async def outer(self, seconds: float, padding: str = "") -> str:
        await asyncio.sleep(seconds)
        return await rpcnet.current_node().stub(Users).middle()

    @rpcnet.rpc
    def middle(self) -> str:
        return rpcnet.ext.sync.current_node().stub(Users).inner()

    @rpcnet.rpc
    async def inner(self) -> str:
        logging.getLogger("users").warning("serving <%s>", user := user_of(rpcnet.current_call()))
        return user

    @rpcnet.rpc
    async def left(self, padding: str = "") -> str:
        return rpcnet.current_call().metadata["left"]
