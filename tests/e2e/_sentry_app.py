"""An application with the setup of Sentry that the manual shows. Its events stay in memory."""

import asyncio
import functools
import json
import logging
from collections.abc import AsyncIterator
from pathlib import Path

import sentry_sdk
from sentry_sdk.transport import Transport

import rpcnet
import rpcnet.ext.asyncio

EVENTS = []


class Sink(Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            EVENTS.append(event)


sentry_sdk.init = functools.partial(
    sentry_sdk.init,
    "http://key@127.0.0.1/1",
    transport=Sink,
    attach_stacktrace=True,
    auto_enabling_integrations=False,  # they import every library that is installed
)
PAGE = (Path(__file__).parents[2] / "docs/observability.md").read_text("utf-8")
exec(PAGE.partition("## Sentry")[2].split("```")[1].removeprefix("py"))
sentry_sdk.get_global_scope().set_tag("service", "shop")
sentry_sdk.set_tag("shift", "early")


def visit(user: str) -> None:
    """Report what the scopes have, and then leave traces of a user in both."""
    sentry_sdk.capture_message("visit")
    sentry_sdk.set_user({"id": user})
    sentry_sdk.add_breadcrumb(message=f"{user} pays")
    sentry_sdk.Scope.get_current_scope().set_tag("buyer", user)
    if user == "mallory":
        raise KeyError("cart")


@rpcnet.service
class Shop:
    @rpcnet.rpc
    def plain(self, user: str) -> None:
        visit(user)

    @rpcnet.rpc
    async def trio(self, user: str) -> None:
        visit(user)

    @rpcnet.rpc
    @rpcnet.batched(max_size=1, max_wait=1)
    def batch(self, user: list[str]) -> list[int]:
        visit(user[0])
        return [0]

    @rpcnet.loaded(max_items=2)
    async def cart(self, user: str) -> AsyncIterator[str]:
        visit(user)
        yield user

    @rpcnet.rpc
    async def load(self, user: str) -> None:
        async with self.cart(user):
            pass

    @rpcnet.rpc
    async def nested(self, user: str) -> None:
        await rpcnet.current_node().stub(Shop).plain(user)

    @rpcnet.rpc
    def captured(self, user: str) -> None:
        try:
            visit(user)
        except KeyError:
            sentry_sdk.capture_exception()
            raise

    @rpcnet.rpc
    def unlogged(self, user: str) -> None:
        logging.getLogger("rpcnet.rpc").disabled = True
        visit(user)

    @rpcnet.rpc
    def missing(self) -> None:
        raise rpcnet.NotFound("there is no cart")

    @rpcnet.rpc
    @rpcnet.batched(max_size=2, max_wait=60)
    def pair(self, item: list[str]) -> list[int]:
        raise KeyError("cart")

    @rpcnet.rpc
    def take_events(self) -> str:
        logging.getLogger("rpcnet.rpc").disabled = False
        text = json.dumps(EVENTS, default=repr)
        EVENTS.clear()
        return text


@rpcnet.service(asyncio=True)
class Stall:
    @rpcnet.rpc
    async def asyncio(self, user: str) -> None:
        visit(user)


services = [Shop, Stall]


async def main():
    async with rpcnet.ext.asyncio.Node(services=[Shop(), Stall()]) as node:
        print(node.address, flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main())
