"""The dashboard server on a real port: its data, its access rules and its limits."""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import pairwise
from pathlib import Path
from random import Random

import httpx
import pytest
import trio
import trio.testing
from _fake_cluster import World
from _listening import listening

from rpcnet import ConfigError, Unavailable
from rpcnet._builtin.admin_contract import Admin, EventReport, MethodReport, NodeReport
from rpcnet._dashboard import ClusterSource, web
from rpcnet._dashboard.server import TOKEN_VARIABLE, check_dashboard, serve_dashboard
from rpcnet._dashboard.watcher import Watcher
from rpcnet._net import http as _http
from rpcnet._util.hidden import Hidden
from rpcnet.services import rpc

TOKEN = "correct-horse-battery"


@pytest.fixture(autouse=True)
def _haste(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(web, "_PACE", 0.01)


@asynccontextmanager
async def dashboard(source: ClusterSource, token: str | None = None) -> AsyncGenerator[httpx.AsyncClient, None]:
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            url = await nursery.start(serve_dashboard, "127.0.0.1:0", Hidden(token), source)
            async with httpx.AsyncClient(base_url=url, trust_env=False) as client:
                yield client
            nursery.cancel_scope.cancel()


@pytest.mark.medium
async def test_a_page_is_notified_of_a_failed_member() -> None:
    world = World(["a", "b", "c"], Random(1))
    async with dashboard(world.source) as client, listening(client.base_url.port) as page:
        assert [record["state"] for record in await page.wait_for("members")] == ["alive"] * 3
        world.become("b", "NodeFailed", ": silent")
        assert [(record["name"], record["state"]) for record in await page.wait_for("members")] == [("b", "failed")]


@pytest.mark.medium
async def test_members_are_selected_by_tags_and_show_their_counters() -> None:
    world = World(["a", "b", "c"], Random(1))
    async with dashboard(world.source) as client:
        async with listening(client.base_url.port) as page:
            await page.wait_for("members")
        found = await client.get("api/select", params={"where": "zone=eu"})
        assert found.json() == [world.id_of("a"), world.id_of("c")]
        wrong = await client.get("api/select", params={"where": "zone=("})
        assert (wrong.status_code, "column 6" in wrong.json()["error"]) == (400, True)

        report = (await client.get(f"api/members/{world.id_of('b')}")).json()
        assert (report["name"], report["cluster"]["partition"]) == ("b", "whole")
        assert report["statistics"]["gossip_queue"] == 0
        assert (await client.get("api/members/nobody")).status_code == 404


REFUSES: bool = True


class Silent(Admin):
    """A node that cannot be reached."""

    @rpc
    async def info(self) -> NodeReport:
        raise Unavailable("nobody listens there")

    @rpc
    async def served(self) -> dict[str, MethodReport]:
        raise Unavailable("nobody listens there")

    @rpc
    async def events(self) -> AsyncIterator[EventReport]:
        if REFUSES:
            raise Unavailable("nobody listens there")
        yield EventReport("", 0.0, "", {})  # this makes it a stream


async def test_an_unreachable_member_is_not_an_error_of_the_dashboard() -> None:
    world = World(["a"], Random(1))
    async with dashboard(ClusterSource(world.source.here, lambda _: Silent())) as client:
        async with listening(client.base_url.port) as page:
            await page.wait_for("members")
        answer = await client.get(f"api/members/{world.id_of('a')}")
        assert (answer.status_code, answer.json()) == (504, {"error": "nobody listens there"})


@pytest.mark.medium
async def test_a_page_shows_why_there_is_no_data() -> None:
    async with dashboard(ClusterSource(Silent, lambda _: Silent())) as client, listening(client.base_url.port) as page:
        assert await page.wait_for("cluster") == {"problem": "nobody listens there"}


@pytest.mark.medium
async def test_only_pages_of_this_server_get_data_and_requests_are_read_only() -> None:
    async with dashboard(World(["a"], Random(1)).source) as client:
        page = await client.get("")
        assert (page.status_code, page.headers["content-type"]) == (200, "text/html; charset=utf-8")
        policy = page.headers["content-security-policy"]
        assert "default-src 'none'" in policy
        assert "unsafe" not in policy
        for host, status in {
            "localhost:8400": 200,
            "[::1]": 200,
            "10.0.0.1:80": 200,
            "evil.example:8400": 421,
            "": 421,
        }.items():
            assert (await client.get("", headers={"host": host})).status_code == status, host
        for method in ("POST", "PUT", "DELETE", "PATCH", "OPTIONS"):
            answer = await client.request(method, "api/select")
            assert (answer.status_code, "access-control-allow-origin" in answer.headers) == (405, False)
        assert (await client.get("..%2f..%2fnode.py")).status_code == 404
        upgrade = {
            "connection": "upgrade",
            "upgrade": "websocket",
            "sec-websocket-version": "13",
            "sec-websocket-key": "AAAAAAAAAAAAAAAAAAAAAA==",
        }
        assert (await client.get("api/select", headers=upgrade)).status_code == 200  # and not 101


@pytest.mark.medium
async def test_with_a_token_configured_only_requests_that_contain_it_get_data(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(0)
    async with dashboard(World(["a"], Random(1)).source, TOKEN) as client:
        assert (await client.get("", headers={"host": "cluster.example"})).status_code == 200  # the page itself
        for given in (None, f"Bearer {TOKEN}x", f"Bearer {TOKEN[:-1]}", TOKEN, "Bearer", "Bearer \xe4"):
            headers = {} if given is None else {"authorization": given.encode("latin-1")}
            for path in ("api/select", "api/feed", "api/members/x"):
                answer = await client.get(path, headers=headers)  # type: ignore[arg-type]
                assert (answer.status_code, "a" * 32 in answer.text) == (401, False)
        known = {"authorization": f"Bearer {TOKEN}", "host": "cluster.example"}
        assert (await client.get("api/select", headers=known)).status_code == 200
    assert TOKEN not in caplog.text


def test_a_public_address_requires_a_token(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(TOKEN_VARIABLE, raising=False)
    assert check_dashboard("127.0.0.1:8400").reveal() is None
    assert check_dashboard("[::1]:8400").reveal() is None
    for bind in ("0.0.0.0:8400", "192.0.2.1:8400", "cluster.example:8400"):
        with pytest.raises(ConfigError, match=TOKEN_VARIABLE):
            check_dashboard(bind)
    with pytest.raises(ConfigError, match="dashboard: address '8400'"):
        check_dashboard("8400")
    monkeypatch.setenv(TOKEN_VARIABLE, TOKEN)
    assert check_dashboard("0.0.0.0:8400").reveal() == TOKEN
    monkeypatch.setenv(TOKEN_VARIABLE, "sesame")
    with pytest.raises(ConfigError, match="at least 16") as refused:
        check_dashboard("127.0.0.1:8400")
    assert "sesame" not in str(refused.value)


@pytest.mark.medium
async def test_an_address_in_use_is_reported() -> None:
    source = World(["a"], Random(1)).source
    async with dashboard(source) as client:
        bind = f"127.0.0.1:{client.base_url.port}"
        with pytest.raises(ConfigError, match=f"dashboard = '{bind}': "):
            await serve_dashboard(bind, Hidden(None), source)


@pytest.mark.slow
async def test_shutdown_does_not_wait_for_readers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_http, "_BUFFER_BYTES", 4096)
    world = World([f"worker-{number}" for number in range(900)], Random(1))  # more than the buffers can hold
    async with AsyncExitStack() as stack, dashboard(world.source) as client:
        await stack.enter_async_context(listening(client.base_url.port))
        async with listening(client.base_url.port) as other:
            await other.wait_for("members")


@pytest.mark.medium
async def test_the_number_of_connections_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_http, "_MOST_CONNECTIONS", 1)
    async with dashboard(World(["a"], Random(1)).source) as client, listening(client.base_url.port) as page:
        with pytest.raises(httpx.TransportError):
            await client.get("")
        await page.wait_for("members")


async def test_an_idle_feed_sends_something_well_before_the_page_calls_it_silent(autojump_clock: object) -> None:
    script = (Path(web.__file__).parent / "assets/feed.js").read_text("utf-8")
    patience = int(re.findall(r"SILENT_SECONDS = (\d+)", script)[0])
    sent_at: list[float] = []

    async def send(_: object) -> None:
        sent_at.append(trio.current_time())

    with trio.move_on_after(30):
        await web._Feed(Watcher(World(["a"], Random(1)).source))({}, trio.sleep_forever, send)
    assert max(later - earlier for earlier, later in pairwise(sent_at)) < patience / 2
