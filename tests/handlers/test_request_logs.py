"""The access log of a server, and the fields of a call on its log records."""

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

import rpcnet
from rpcnet._util.default_log import standard_error_handler
from rpcnet._util.log_text import field_text

CONFIG = rpcnet.RpcConfig(access_log=True, log_metadata=["x-request-id"], max_metadata_bytes=500)
log = logging.getLogger("shop")


@rpcnet.service
class Shop:
    @rpcnet.rpc
    def fail(self, text: str) -> None:
        log.warning("%s", text)
        raise ValueError(text)

    @rpcnet.rpc(allow="role=admin")
    async def guarded(self) -> None:
        pass

    @rpcnet.rpc
    async def watch(self) -> AsyncIterator[int]:
        yield 1
        await trio.sleep_forever()


@pytest.fixture
def records(caplog, monkeypatch):
    monkeypatch.setattr(caplog.handler, "filters", [rpcnet.LogFields()])
    return lambda name: [record for record in caplog.records if record.name == name]


@asynccontextmanager
async def shop(name="web", config=CONFIG, **options):
    async with (
        rpcnet.Server([Shop()], config=config, **options) as server,
        rpcnet.connect(server.address, name=name) as client,
    ):
        await client.stub(rpcnet.Health).check()
        yield lambda request_id, **more: client.stub(Shop, metadata={"x-request-id": request_id, **more})


async def failing(method, *arguments):
    with pytest.raises(rpcnet.StatusError):
        await method(*arguments)


@pytest.mark.medium
async def test_each_call_has_one_access_record_however_it_ends(records):
    async with shop() as stub:
        await failing(stub("r1").fail, "")
        await failing(stub("r2").guarded)
        await failing(stub("r" * 600).fail, "")
        async with stub("r4").watch() as values:
            await anext(values)
    assert [(each.peer, each.method, each.status, each.x_request_id) for each in records("rpcnet.access")] == [
        ("web", "Shop.fail", "INTERNAL", "r1"),
        ("web", "Shop.guarded", "PERMISSION_DENIED", "r2"),
        *[("web", "Shop.fail", "RESOURCE_EXHAUSTED", "")] * 3,  # the client retries
        ("web", "Shop.watch", "CANCELLED", "r4"),
    ]


@pytest.mark.slow
async def test_the_records_of_concurrent_calls_have_their_own_ids_and_no_token(records):
    ids = [f"{number:032x}" for number in range(1, 101)]
    async with shop() as stub, trio.open_nursery() as nursery:
        for each in ids:
            nursery.start_soon(failing, stub(each, traceparent=f"00-{each}-{'1' * 16}-01", token="sesame").fail, each)
    failures = [each for each in records("rpcnet.rpc") if each.exc_info]
    for found in (records("shop"), failures, records("rpcnet.access")):
        assert sorted((each.x_request_id, each.trace_id) for each in found) == list(zip(ids, ids, strict=True))
        assert "sesame" not in repr([vars(each) for each in found])
    assert all(each.message == each.x_request_id for each in records("shop"))
    assert all(str(each.exc_info[1]) == each.x_request_id for each in failures)


async def test_a_trace_that_begins_in_the_server_is_on_all_records(records):
    sdk, ours = pytest.importorskip("opentelemetry.sdk.trace"), pytest.importorskip("rpcnet.ext.opentelemetry")
    async with shop(middleware=[ours.Tracing(sdk.TracerProvider())]) as stub:
        await failing(stub("r1").fail, "")
    [trace_id] = {records(name)[-1].trace_id for name in ("shop", "rpcnet.rpc", "rpcnet.access")}
    assert len(trace_id) == 32


async def test_the_text_of_a_caller_cannot_begin_a_line(records):
    text = "a\nFORGED\rFORGED\u2028FORGED\x1b[1G"
    async with shop(name="a\nFORGED") as stub:
        await failing(stub(text).fail, text)
    for record in (records(name)[-1] for name in ("shop", "rpcnet.rpc", "rpcnet.access")):
        first, *rest = standard_error_handler().format(record).splitlines()
        assert "[x_request_id=a%0AFORGED" in first
        assert all(line.startswith("  ") and line.isprintable() for line in rest)
        assert record.peer.isprintable()
        assert record.name == "shop" or record.message.isprintable()  # in the application's own format, too


@pytest.mark.medium
async def test_a_failing_filter_of_the_access_log_does_not_disturb_the_server(monkeypatch, capsys, records):
    monkeypatch.setattr(logging.getLogger("rpcnet.access"), "filters", [lambda _: 1 / 0])
    async with shop() as stub:
        await failing(stub("r1").guarded)
    assert "ZeroDivisionError" in capsys.readouterr().err
    assert not records("rpcnet.node")


@pytest.mark.parametrize("key", ["Authorization", "x-api-key", "cookie", "id_token", "name", "trace-id", "getMessage"])
def test_credentials_and_the_attributes_of_records_cannot_be_chosen(key):
    with pytest.raises(rpcnet.ConfigError, match=f"log_metadata: '{key}'"):
        rpcnet.RpcConfig(log_metadata=[key])


def test_values_are_hidden_if_they_look_like_tokens_and_truncated():
    assert field_text("Bearer sesame-open") == field_text("eyJhbGciOiJIUzI1NiJ9.e30.abc") == "<hidden>"
    assert field_text("a" * 5000) == "a" * 200 + "..."
