"""A traceback can lead into a thread that has since worked for another user, such as that of a pooled connection."""

import json
import os
import subprocess
import sys

import pytest

from _telemetry import collecting

PROGRAM = """
import asyncio, aiosqlite, sentry_sdk
from rpcnet.ext.sentry import RpcNetIntegration

async def fail(connection, user):
    try:
        await connection.execute("select missing, ?", [user])
    except Exception as error:
        raise RuntimeError("as SQLAlchemy wraps it") from error

async def main():
    async with aiosqlite.connect(":memory:") as connection:
        try:
            await fail(connection, f"user-{1}")
        except RuntimeError:
            await connection.execute("select ?", [f"user-{2}"])
            sentry_sdk.capture_exception()

sentry_sdk.init(integrations=[RpcNetIntegration()], auto_enabling_integrations=False)
asyncio.run(main())
sentry_sdk.flush(60)
"""


@pytest.mark.slow
def test_an_event_has_no_variables_of_a_thread_that_has_moved_on():
    with collecting() as collected:
        subprocess.run([sys.executable, "-c", PROGRAM], env=os.environ | collected.environment, check=True)
    [event] = map(json.dumps, collected.events)
    assert ("user-1" in event, "user-2" in event) == (True, False)
