"""Stubs are cheap, and still behave like ordinary objects with all methods of their service."""

from __future__ import annotations

import copy
import gc
import inspect
import pickle
import sys
import weakref
from collections.abc import AsyncIterator
from typing import Protocol, runtime_checkable
from unittest import mock

import pytest

import rpcnet
from rpcnet._clients import stubs
from rpcnet._core.schemas.contracts import contract_of, use_description
from rpcnet.ext import sync
from rpcnet.services import definition_of
from rpcnet.testing import run

OPTIONS = {
    "none": lambda _: {},
    "key": lambda number: {"key": f"user {number}"},
    "metadata": lambda number: {"metadata": {"token": str(number)}},
    "timeout": lambda number: {"timeout": 1.0 + number},
    "where": lambda _: {"where": "!retired"},
}


@rpcnet.service
class Store:
    @rpcnet.rpc
    async def token(self) -> str:
        return rpcnet.current_call().metadata.get("token", "")

    @rpcnet.rpc
    async def rows(self) -> AsyncIterator[int]:
        yield 1


@runtime_checkable
class HasToken(Protocol):
    async def token(self) -> str: ...


def service_with(count):
    def method(name):
        async def function(self) -> None: ...

        function.__name__ = name
        return rpcnet.rpc(function)

    return rpcnet.service(type(f"With{count}", (), {f"m{number}": method(f"m{number}") for number in range(count)}))


def count_frames(function, *args):
    events = []
    gc.disable()  # finalizers would be counted
    sys.setprofile(lambda _frame, event, _value: events.append(event))
    try:
        function(*args)
    finally:
        sys.setprofile(None)
        gc.enable()
    return events.count("call")


def costs_of(get_method):
    """Return, for each kind of options, the frames that a method of a new stub costs with 1 and with 30 methods."""
    costs = {name: [] for name in OPTIONS}
    for service in (service_with(1), service_with(30)):
        for name, options in OPTIONS.items():
            get_method(service, options(0))
            costs[name].append(count_frames(get_method, service, options(1)))
    return costs


@rpcnet.service
class TrioFront:
    @rpcnet.rpc
    async def costs(self) -> dict[str, list[int]]:
        return costs_of(lambda service, options: rpcnet.current_node().stub(service, **options).m0)


@rpcnet.service(asyncio=True)
class AsyncioFront:
    @rpcnet.rpc
    async def costs(self) -> dict[str, list[int]]:
        return costs_of(lambda service, options: rpcnet.current_node().stub(service, **options).m0)


@rpcnet.service
class PlainFront:
    @rpcnet.rpc
    def costs(self) -> dict[str, list[int]]:
        return costs_of(lambda service, options: sync.current_node().stub(service, **options).m0.bind())


def on_a_node(check, service=Store):
    async def scenario(cluster):
        (host,) = await cluster.start(1, services=lambda _: [service()])
        await check(host.node)

    run(scenario)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("front", "most", "most_with_options"), [(TrioFront, 14, 22), (AsyncioFront, 34, 42), (PlainFront, 24, 48)]
)
def test_a_new_stub_costs_few_function_calls_whatever_the_number_of_methods(front, most, most_with_options):
    async def check(node):
        costs = await node.stub(front).costs()
        assert costs["none"][0] <= most
        for with_one, with_thirty in costs.values():
            assert with_one == with_thirty <= most_with_options

    on_a_node(check, front)


def test_options_and_patches_stay_with_their_stub():
    async def check(node):
        metadata = {"token": "a"}
        stub = node.stub(Store, metadata=metadata)
        metadata["token"] = "b"
        assert await node.stub(Store, metadata=metadata).token() == "b"
        assert await stub.token() == "a"
        patched = node.stub(Store)
        with mock.patch.object(patched, "token", return_value="patched"):
            assert await patched.token() == "patched"
            assert await node.stub(Store).token() == ""
        assert await patched.token() == ""

    on_a_node(check)


def test_inspection_sees_the_methods_that_have_not_been_used():
    async def check(node):
        for names in (vars, dir, lambda stub: vars(copy.copy(stub)), lambda stub: vars(copy.deepcopy(stub))):
            assert {name for name in names(node.stub(Store)) if not name.startswith("_")} == {"token", "rows"}
        assert repr(node.stub(Store)) == repr(copy.copy(node.stub(Store))) == "<rpcnet stub of Store>"
        assert isinstance(node.stub(Store), HasToken)
        assert inspect.iscoroutinefunction(node.stub(Store, key="a").token)
        specified = mock.Mock(spec=node.stub(Store))
        assert isinstance(specified.token, mock.AsyncMock)
        assert not isinstance(specified.rows, mock.AsyncMock)
        automatic = mock.create_autospec(node.stub(Store))
        assert callable(automatic.token)
        assert not hasattr(automatic, "missing")

    on_a_node(check)


def test_wrong_options_fail_in_stub_also_for_a_known_service():
    async def check(node):
        await node.stub(Store, timeout=1, key=1).token()
        for options in ({"timeout": 0}, {"timeout": True}, {"key": 1.0}, {"where": "a in ("}, {"where": {}}):
            with pytest.raises(rpcnet.ConfigError):
                node.stub(Store, **options)
        with pytest.raises(rpcnet.InvalidArgument):
            node.stub(Store, metadata={"token": 1})

    on_a_node(check)


def test_a_stub_and_its_options_are_freed_without_the_garbage_collector():
    async def check(node):
        gc.disable()
        try:
            stub = node.stub(Store, key="a", metadata={"token": "a"})
            references = [weakref.ref(part) for part in (stub, stub.token.target, stub.rows.target)]
            del stub
            assert [reference() for reference in references] == [None] * 3
        finally:
            gc.enable()

    on_a_node(check)


def test_a_client_keeps_the_methods_of_a_limited_number_of_services(monkeypatch):
    async def check(node):
        methods = [weakref.ref(node.stub(service_with(1)).m0) for _ in range(6)]
        assert 1 <= sum(method() is not None for method in methods) <= 2

    monkeypatch.setattr(stubs, "MAX_SERVICES", 2)
    on_a_node(check)


def test_a_blocking_client_keeps_a_limited_number_of_methods_and_no_token(monkeypatch):
    monkeypatch.setattr("rpcnet.ext.sync._clients.MAX_SERVICES", 2)
    client = sync.connect_cluster(["127.0.0.1:1"])  # it never connects
    for options in ({"metadata": {"token": "a"}}, {"key": 0}, {"node": "a"}, {"where": "a"}, {"wait_for_worker": 1}):
        method = weakref.ref(client.stub(Store, **options).token)
        assert method() is None
    methods = [weakref.ref(client.stub(Store, timeout=seconds).token) for seconds in range(1, 7)]
    assert [method().timeout for method in methods if method()] == [5, 6]
    assert pickle.loads(pickle.dumps(client)).stub(Store, timeout=6).token.timeout == 6
    del client
    assert not any(method() for method in methods)


def test_a_new_stub_uses_a_contract_that_has_been_replaced():
    async def check(node):
        service = service_with(1)
        former = node.stub(service).m0.target.contract
        use_description(definition_of(service), former.descriptions)
        assert node.stub(service).m0.target.contract is contract_of(definition_of(service)) is not former

    on_a_node(check)
