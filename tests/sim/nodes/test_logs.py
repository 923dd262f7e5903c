"""The log identifies nodes and calls, reports slow calls, and contains no secrets."""

from __future__ import annotations

import base64
import logging
import math
import re
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
import trio

import rpcnet
from rpcnet._core.keys.keyring import GossipKey
from rpcnet._net.quic.engines import engine_name
from rpcnet._util.logs import LOGGERS
from rpcnet.testing import SimulatedCluster, run

ROOT = Path(__file__).resolve().parents[3]
FIELDS = ("node", "peer", "method", "call_id")
log = logging.getLogger("application")


@rpcnet.service(name="desk")
class Desk:
    @rpcnet.rpc
    async def work(self, what: str) -> str:
        log.warning("at work")
        if what == "fail":
            raise KeyError("nothing")
        await trio.sleep(2)
        return what

    @rpcnet.rpc
    async def feed(self, word: str) -> AsyncIterator[str]:
        yield word
        await trio.sleep(10)
        yield word


def fields_of(record: logging.LogRecord) -> tuple[str, ...]:
    return tuple(getattr(record, name) for name in FIELDS)


@pytest.fixture
def handler(caplog: pytest.LogCaptureFixture) -> Iterator[logging.Handler]:
    fields = rpcnet.LogFields()
    caplog.handler.addFilter(fields)
    yield caplog.handler
    caplog.handler.removeFilter(fields)


def test_log_lines_about_a_call_identify_the_call(handler: logging.Handler, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        caplog.clear()  # of an earlier run, where runs are made twice
        async with (
            rpcnet.Node("desk-1", services=[Desk()], security=cluster.security) as desk,
            rpcnet.connect(desk.address, name="ann", security=cluster.security) as connection,
        ):
            with pytest.raises(rpcnet.Internal) as failure:
                await connection.stub(Desk).work("fail")
            call_ids.append(failure.value.call_id)
        log.warning("at home")

    call_ids = list[str | None]()
    run(scenario)
    of_handler, of_failure, outside = caplog.records
    assert fields_of(of_handler) == ("desk-1", "ann", "desk.work", "")
    assert fields_of(of_failure) == ("desk-1", "ann", "desk.work", call_ids[0])
    assert fields_of(outside) == ("", "", "", "")


@pytest.mark.slow
def test_slow_calls_are_logged_on_both_sides_with_separate_thresholds(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        caplog.clear()  # of an earlier run, where runs are made twice
        slow = rpcnet.LogSlowCalls(1.0, {"desk.feed": math.inf})
        patient = rpcnet.LogSlowCalls(3.0)
        desk = rpcnet.Node("desk-1", services=[Desk()], middleware=[slow, patient], security=cluster.security)
        async with desk:
            asking = rpcnet.Node("asking", seeds=[desk.address], client_middleware=[slow], security=cluster.security)
            async with asking:
                stub = asking.stub(Desk, wait_for_worker=5)
                assert await stub.work("hard") == "hard"
                async with stub.feed("news") as news:
                    assert [word async for word in news] == ["news"] * 2

    run(scenario)
    slow = [record for record in caplog.records if record.name == "rpcnet.rpc"]
    assert [re.sub(r"2\.0\d\d", "2", record.getMessage()) for record in slow] == [
        "desk.work took 2 s for asking",
        "desk.work took 2 s on desk-1",
        "desk.feed took 10.000 s for asking",
    ]
    assert [fields_of(record)[:3] for record in slow[:2]] == [
        ("desk-1", "asking", "desk.work"),
        ("asking", "desk-1", "desk.work"),
    ]
    assert all(2 <= record.__dict__["seconds"] < 2.1 for record in slow[:2])


@pytest.mark.parametrize(("arguments", "name"), [((-1,), "after"), (("1",), "after"), ((1, {"a.b": None}), r"a\.b")])
def test_an_invalid_threshold_is_rejected(arguments: tuple[float], name: str) -> None:
    with pytest.raises(rpcnet.ConfigError, match=rf"^{name} = .*number of seconds"):
        rpcnet.LogSlowCalls(*arguments)


def test_every_rpcnet_logger_provides_the_fields() -> None:
    source = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "rpcnet").rglob("*.py"))
    assert set(re.findall(r'getLogger\("(rpcnet[^"]*)"\)(?!\.(?:add|remove)Handler)', source)) == set(LOGGERS)


SECRET = "correct-horse-battery-staple-0123456789"
MARKER = "private-payload"


@pytest.mark.slow
def test_secrets_are_never_logged(caplog: pytest.LogCaptureFixture) -> None:
    new_key = bytes(range(100, 132))

    async def scenario(cluster: SimulatedCluster) -> None:
        security = rpcnet.Security.shared_secret(SECRET)
        config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(max_message_bytes=16 << 10, tracebacks=True))
        slow = rpcnet.LogSlowCalls(0.0)
        first = rpcnet.Node("first", services=[Desk()], middleware=[slow], security=security, config=config)
        async with first, rpcnet.Node("second", seeds=[first.address], security=security, config=config) as second:
            stub = second.stub(Desk, wait_for_worker=5, metadata={"token": MARKER})
            await stub.work(MARKER)
            async with stub.feed(MARKER) as feed:
                assert await anext(feed) == MARKER
            for wrong in (MARKER * 2000, [MARKER]):
                with pytest.raises(rpcnet.StatusError):
                    await second.client.call_worker("desk.work", wrong)
            with pytest.raises(rpcnet.Internal):
                await stub.work("fail")
            await second.publish("news", MARKER.encode())
            await second.update_tags({"token": MARKER})
            keys.extend(key.secret for key in security.gossip_keys)
            await first.keys.install(new_key)
            await first.keys.use(GossipKey.of(new_key).key_id)
            stranger = rpcnet.Security.shared_secret("another-" + SECRET)
            with pytest.raises(rpcnet.RpcNetError):
                await rpcnet.connect(first.address, security=stranger).__aenter__()
            await trio.sleep(5)

    keys = [new_key]
    engine = logging.getLogger("quic")
    before = engine.level
    with caplog.at_level(logging.DEBUG):
        engine.setLevel(logging.DEBUG)
        try:
            run(scenario)
        finally:
            engine.setLevel(before)
    told = logging.Formatter("%(message)s %(args)s")
    text = "\n".join(f"{told.format(record)} {record.__dict__}" for record in caplog.records)
    assert "desk.work failed for second" in text
    names = {record.name.partition(".")[0] for record in caplog.records}
    assert ("quic" in names) == (engine_name("aioquic") == "aioquic")  # the native engine logs nothing
    secrets = [SECRET, MARKER, MARKER.encode().hex()]
    for key in keys:
        secrets += [key.hex(), base64.b64encode(key).decode().rstrip("="), repr(key)[2:-1]]
    assert [secret for secret in secrets if secret in text] == []
