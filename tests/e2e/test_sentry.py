"""What the real sentry-sdk reports from handlers."""

import json
import os
from importlib.util import find_spec
from pathlib import Path

import pytest
from _commands import SECRET, module_serving

import rpcnet
from rpcnet.ext.sync import connect_cluster

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not find_spec("sentry_sdk"), reason="needs sentry-sdk")]

HANDLERS = ["Shop.plain", "Shop.trio", "Stall.asyncio"]
COMMANDS = {
    "command": ["rpcnet", "run", "_sentry_app:services"],
    "worker process": ["rpcnet", "run", "_sentry_app:services", "--workers", "1"],
    "program": ["_sentry_app"],
}


@pytest.fixture(scope="module", params=COMMANDS)
def place(request):
    return request.param


@pytest.fixture(scope="module")
def cluster(place):
    path = os.pathsep.join(filter(None, [str(Path(__file__).parent), os.environ.get("PYTHONPATH")]))
    with (
        module_serving(*COMMANDS[place], PYTHONPATH=path) as (_, address),
        connect_cluster([address], security=rpcnet.Security.shared_secret(SECRET)) as client,
    ):
        yield client


@pytest.mark.parametrize("method", HANDLERS)
def test_the_stack_of_a_message_has_no_secret(cluster, method):
    cluster.call(method, "ada")
    text = cluster.call("Shop.take_events")
    assert json.loads(text)[0]["threads"]["values"][0]["stacktrace"]["frames"][-1]["vars"] == {"user": "'ada'"}
    assert SECRET not in text
