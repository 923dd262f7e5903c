"""The first calls of a new member run exactly once under ``allow=``, from each kind of caller to each kind of handler.

The gateway here calls through the client of a node. ``rpcnet gateway`` and the clients of ``connect_cluster`` are left
out: they are not members, so ``allow=`` always refuses them.
"""

import asyncio
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import trio

import rpcnet
import rpcnet.ext.asyncio
import rpcnet.ext.sync
from rpcnet.call import CallHost
from rpcnet.testing import local_cluster

from .node_process import PATIENT

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="Windows has no worker processes")]
CONFIG = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(**PATIENT))
METHODS = ["InNode.alone", "InNode.in_batch", "InWorker.alone", "InWorker.in_batch"]
N_CALLS = 2
"""How many calls a new member makes to each method, and how many attempts each method refuses as unknown."""
CALLS = [(method, number) for method in METHODS for number in range(N_CALLS)]


class Office:
    def __init__(self) -> None:
        self.runs: list[tuple[str, int]] = []

    @rpcnet.rpc(allow="role=staff")
    async def alone(self, number: int) -> int:
        self.runs.append(("alone", number))
        return number

    @rpcnet.rpc(allow="role=staff")
    @rpcnet.batched(max_size=N_CALLS)
    def in_batch(self, number: list[int]) -> list[int]:
        self.runs.extend(("in_batch", item) for item in number)
        return number

    @rpcnet.rpc
    async def take_runs(self) -> list[tuple[str, int]]:
        runs = self.runs
        self.runs = []
        return runs


@rpcnet.service
class InNode(Office):
    pass


@rpcnet.service
class InWorker(Office):
    pass


SERVICES = {"InNode": InNode, "InWorker": InWorker}


def stub_method(client, full_name):
    service, method = full_name.split(".")
    return getattr(client.stub(SERVICES[service]), method)


# An *outcome* is the result of a call as a string, or the message of its refusal.


async def outcome_of(client, method, number):
    try:
        return str(await stub_method(client, method)(number))
    except rpcnet.PermissionDenied as error:
        return error.message


def blocking_outcome_of(client, method, number):
    try:
        return str(stub_method(client, method)(number))
    except rpcnet.PermissionDenied as error:
        return error.message


async def outcomes_in_trio(client):
    outcomes = {}

    async def record(call):
        outcomes[call] = await outcome_of(client, *call)

    async with trio.open_nursery() as nursery:
        for call in CALLS:
            nursery.start_soon(record, call)
    return [outcomes[call] for call in CALLS]


async def outcomes_in_asyncio(client):
    return await asyncio.gather(*[outcome_of(client, *call) for call in CALLS])


async def outcomes_over_http(client):
    import httpx  # noqa: PLC0415 - each worker process imports this file, and would start later

    from rpcnet.ext.gateway import Gateway  # noqa: PLC0415 - as above

    gateway = Gateway(list(SERVICES))
    http = httpx.AsyncClient(transport=httpx.ASGITransport(gateway), base_url="http://127.0.0.1")
    async with gateway.serving(client), http:
        posts = [http.post("/" + method.replace(".", "/"), json={"number": number}) for method, number in CALLS]
        responses = await asyncio.gather(*posts)
    assert {response.status_code for response in responses} <= {200, 403}
    return [response.text if response.is_success else response.json()["message"] for response in responses]


@rpcnet.service
class Caller:
    """Makes the calls from a handler of the new member."""

    @rpcnet.rpc
    async def in_task(self) -> list[str]:
        return await outcomes_in_trio(rpcnet.current_node().client)

    @rpcnet.rpc
    def in_thread(self) -> list[str]:
        client = rpcnet.ext.sync.current_node()
        with ThreadPoolExecutor(len(CALLS)) as threads:
            return list(threads.map(lambda call: blocking_outcome_of(client, *call), CALLS))


def from_handler(method, options, *, in_worker=False):
    async def join_and_call():
        service = rpcnet.ProcessPool(f"{__name__}:Caller", workers=1) if in_worker else Caller()
        async with rpcnet.Node(services=[service], **options) as node:
            return await getattr(node.stub(Caller), method)()

    return trio.run(join_and_call)


def from_asyncio(make_calls, options):
    async def join_and_call():
        async with rpcnet.ext.asyncio.Node(**options) as node:
            return await make_calls(node.client)

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        return runner.run(join_and_call())


CALLERS = {
    "trio": partial(from_handler, "in_task"),
    "blocking": partial(from_handler, "in_thread"),
    "trio_in_worker": partial(from_handler, "in_task", in_worker=True),
    "blocking_in_worker": partial(from_handler, "in_thread", in_worker=True),
    "asyncio": partial(from_asyncio, outcomes_in_asyncio),
    "gateway": partial(from_asyncio, outcomes_over_http),
}


@pytest.fixture(scope="module")
def cluster():
    pool = rpcnet.ProcessPool(f"{__name__}:InWorker", workers=1)
    with local_cluster(1, services=lambda _: [InNode(), pool], config=CONFIG) as cluster:
        yield cluster


@pytest.fixture
def refusals(monkeypatch):
    """Hide the caller's tags from the first attempts at each method, and count these refusals by method number.

    The server learns the tags after a number of attempts, not after a time, so the machine's speed does not matter.
    """
    refusals = Counter()
    tags_of = CallHost.tags_of

    def late_tags_of(host, call):
        if refusals[call.number] < N_CALLS:
            refusals[call.number] += 1
            return None
        return tags_of(host, call)

    monkeypatch.setattr(CallHost, "tags_of", late_tags_of)
    return refusals


def call_as_new_member(cluster, caller, role):
    """Join the cluster and make all ``CALLS``. Return their outcomes, and the calls that the handlers have run."""
    options = {"name": f"{role}-{caller}", "bind": "127.0.0.1:0", "seeds": cluster.addresses, "config": CONFIG}
    outcomes = CALLERS[caller](options | {"tags": {"role": role}})
    runs = []
    for service in SERVICES:
        runs += [(f"{service}.{method}", number) for method, number in cluster.call(f"{service}.take_runs")]
    return outcomes, runs


@pytest.mark.parametrize("caller", CALLERS)
def test_the_first_calls_of_a_new_member_run_once(cluster, refusals, caller):
    outcomes, runs = call_as_new_member(cluster, caller, "staff")
    assert outcomes == [str(number) for _, number in CALLS]
    assert Counter(runs) == Counter(CALLS)
    assert refusals.total() == len(CALLS)


@pytest.mark.parametrize("caller", ["blocking", "trio_in_worker", "asyncio", "gateway"])
def test_a_new_member_with_other_tags_is_refused(cluster, refusals, caller):
    outcomes, runs = call_as_new_member(cluster, caller, "guest")
    reason = f"requires callers to match 'role=staff', and the tags of guest-{caller} do not"
    if caller == "gateway":  # The gateway does not show the reason to its clients.
        assert outcomes == ["permission denied"] * len(CALLS)
    else:
        assert outcomes == [f"{method} {reason}" for method, _ in CALLS]
    assert not runs
    assert refusals.total() == len(CALLS)
