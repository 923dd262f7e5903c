"""What the real sentry-sdk reports from handlers."""

import json
import os
from concurrent.futures import ThreadPoolExecutor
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


@pytest.mark.parametrize("method", [*HANDLERS, "Shop.batch", "Shop.load"])
def test_a_call_has_scopes_of_its_own(cluster, place, method):
    cluster.call(method, "grace")
    cluster.call(method, "linus")
    first, second = json.loads(cluster.call("Shop.take_events"))
    assert "user" not in second
    assert "pays" not in json.dumps(second.get("breadcrumbs"))
    assert second["tags"] == {"service": "shop"} | ({} if place == "program" else {"shift": "early"})
    assert first["contexts"]["trace"]["trace_id"] != second["contexts"]["trace"]["trace_id"]


@pytest.mark.parametrize("method", HANDLERS)
def test_a_failure_is_reported_once_with_the_user_of_its_call(cluster, method):
    with pytest.raises(rpcnet.Internal) as raised:
        cluster.call(method, "mallory")
    visit, failure = json.loads(cluster.call("Shop.take_events"))
    assert failure["exception"]["values"][-1]["type"] == "KeyError"
    assert (failure["user"], failure["extra"]["method"]) == ({"id": "mallory"}, method)
    assert failure["exception"]["values"][-1]["mechanism"].items() >= {"type": "rpcnet", "handled": False}.items()
    assert (failure["transaction"], failure["tags"]["rpcnet.call_id"]) == (method, raised.value.call_id)
    assert visit["transaction"] == method


def failures(cluster):
    return [event for event in json.loads(cluster.call("Shop.take_events")) if "exception" in event]


@pytest.mark.parametrize("how", ["nested", "captured", "unlogged"])
def test_a_failure_is_reported_once_whatever_the_application_does(cluster, how):
    with pytest.raises(rpcnet.Internal):
        cluster.call(f"Shop.{how}", "mallory")
    assert [event["user"] for event in failures(cluster)] == [{"id": "mallory"}]


def test_a_status_is_not_reported(cluster):
    with pytest.raises(rpcnet.NotFound):
        cluster.call("Shop.missing")
    assert failures(cluster) == []


def test_each_call_of_a_failed_batch_is_reported(cluster):
    with ThreadPoolExecutor(2) as threads:
        calls = [threads.submit(cluster.call, "Shop.pair", item) for item in ("tea", "milk")]
    reported = [event["tags"]["rpcnet.call_id"] for event in failures(cluster)]
    assert sorted(reported) == sorted(call.exception().call_id for call in calls)
