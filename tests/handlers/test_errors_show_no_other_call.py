"""The stack variables of a failure, which error trackers send, have neither a token nor the data of another call."""

import logging
import traceback

import pydantic
import pytest
import trio

import rpcnet


@rpcnet.service
class Shop:
    @rpcnet.rpc
    @rpcnet.batched(max_size=2, max_wait=600)
    async def pair(self, kind: list[str]) -> list[int]:
        if kind[0] == "of an extension":
            pydantic.TypeAdapter(int).validate_python("many")
        raise ExceptionGroup("of a nursery", [KeyError()]) if kind[0] == "grouped" else KeyError()

    @rpcnet.rpc
    async def nested(self, size: int) -> None:
        try:
            await rpcnet.current_node().stub(Shop, metadata={"more": "x" * size}).nested(0)
        except rpcnet.ResourceExhausted as error:
            raise KeyError from error


def plain_variables(error):
    values = [value for frame, _ in traceback.walk_tb(error.__traceback__) for value in frame.f_locals.values()]
    return [value for value in values if isinstance(value, (str, bytes, dict))]


@pytest.fixture
def reports(monkeypatch):
    def report(record):
        if record.exc_info:
            errors = filter(None, [record.exc_info[1], record.exc_info[1].__cause__])
            found.append(repr([(error, plain_variables(error)) for error in errors]))

    found = []
    monkeypatch.setattr(logging.getLogger("rpcnet.rpc"), "filters", [report])
    return found


async def failing(method, argument):
    with pytest.raises(rpcnet.Internal):
        await method(argument)


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["plain", "grouped", "of an extension"])
async def test_each_call_of_a_failed_batch_has_only_the_frames_of_its_own_middleware(reports, kind):
    failed = {"user-a": trio.Event(), "user-b": trio.Event()}

    async def rolling_back(call, proceed):
        user = call.metadata["user"]
        try:
            return await proceed()
        finally:
            await roll_back(user)

    async def roll_back(user):
        failed[user].set()
        for event in failed.values():
            await event.wait()

    async with rpcnet.Node(services=[Shop()], middleware=[rolling_back] * 2) as node, trio.open_nursery() as nursery:
        for user in failed:
            nursery.start_soon(failing, node.stub(Shop, metadata={"user": user}).pair, kind)
    assert sorted([user for user in failed if user in text] for text in reports) == [["user-a"], ["user-b"]]


async def test_a_propagated_token_is_not_shown_if_the_metadata_becomes_too_large(reports):
    config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(propagate_metadata=["authorization"], max_metadata_bytes=100))
    async with rpcnet.Node(services=[Shop()], config=config) as node:
        await failing(node.stub(Shop, metadata={"authorization": "sesame"}).nested, 90)
    [text] = reports
    assert "max_metadata_bytes" in text
    assert "sesame" not in text
