"""Serves one stored name, so that a test can enter its blocks directly."""

from contextlib import asynccontextmanager

import rpcnet


def service_with(value_type, first_value=None, *, key_type=str, **options):
    """Return a service object with the stored method `value`."""

    def value(self, key):
        return (first_value or value_type)()

    value.__annotations__ = {"key": key_type, "return": value_type}

    @rpcnet.rpc
    async def ping(self) -> None:
        pass

    members = {"value": rpcnet.stored("values", **options)(value), "ping": ping}
    return rpcnet.service(type("Keeper", (), members))()


@asynccontextmanager
async def served(store, value_type, first_value=None, **options):
    """Yield the stored method of a server. A server reads each row afresh."""
    service = service_with(value_type, first_value, **options)
    async with rpcnet.Server([service], store=store):
        yield service.value


async def assign(block, **fields):
    """Set fields of a stored value, in one block."""
    async with block as value:
        for name, inner in fields.items():
            setattr(value, name, inner)
