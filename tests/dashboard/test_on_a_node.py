"""The dashboard of a real node, and the behaviour of the node when its dashboard cannot start."""

from __future__ import annotations

import subprocess
import sys

import httpx
import pytest
import trio
from _listening import listening
from click.testing import CliRunner

import rpcnet
from rpcnet._dashboard.server import TOKEN_VARIABLE
from rpcnet.cli.app import app
from rpcnet.testing import local_cluster


@pytest.fixture(autouse=True)
def _secret(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RPCNET_SECRET", "kh2OhM8AnJ0b7vIfVxyDzqEEJ3n5pJ5C")
    monkeypatch.delenv(TOKEN_VARIABLE, raising=False)


@rpcnet.service(name="shop")
class Shop:
    @rpcnet.rpc
    async def order(self, item: str) -> str:
        return item


@pytest.mark.slow
async def test_a_node_shows_its_cluster_and_the_calls_of_its_workers() -> None:
    with trio.fail_after(60):
        async with (
            rpcnet.Node("a", dashboard="127.0.0.1:0") as a,
            rpcnet.Node("b", seeds=[a.address], services=[Shop()]) as b,
        ):
            url = httpx.URL(a.dashboard or "")
            async with listening(url.port) as page:
                names: set[str] = set()
                while names != {"a", "b"}:
                    names |= {record["name"] for record in await page.wait_for("members")}
                while not (sample := (await page.wait_for("samples"))[-1])["services"]:
                    await a.stub(Shop).order("tea")
                assert (list(sample["services"]), sample["all"][0] > 0, sample["all"][3]) == (["shop"], True, 0)
                summary = await page.wait_for("services")  # it changes when the calls have stopped, at the latest
                assert [(row["name"], row["ready"], row["waiting"]) for row in summary["rows"]] == [("shop", 1, 0)]
            async with httpx.AsyncClient(base_url=url, trust_env=False) as client:
                report = (await client.get(f"api/members/{b.id}")).json()
            assert report["statistics"]["served"]["shop.order"]["statuses"]["0"] >= 1


@pytest.mark.slow
async def test_the_dashboard_of_a_node_finds_a_hung_call(monkeypatch: pytest.MonkeyPatch) -> None:
    @rpcnet.service
    class Stuck:
        @rpcnet.rpc
        async def hang(self) -> None:
            await trio.sleep_forever()

    for module in ("services", "watcher"):
        monkeypatch.setattr(f"rpcnet._dashboard.{module}.LONG_CALL", 0.0)
    with trio.fail_after(60):
        async with rpcnet.Node("a", dashboard="127.0.0.1:0", services=[Stuck()]) as a, trio.open_nursery() as nursery:
            nursery.start_soon(a.stub(Stuck).hang)
            async with listening(httpx.URL(a.dashboard or "").port) as page:
                while not (hung := (await page.wait_for("services"))["hung"]):
                    pass
            assert hung["method"] == "Stuck.hang"
            nursery.cancel_scope.cancel()


async def test_a_node_does_not_start_if_its_dashboard_cannot() -> None:
    with pytest.raises(rpcnet.ConfigError, match=TOKEN_VARIABLE):
        rpcnet.Node("a", dashboard="0.0.0.0:8400")
    async with rpcnet.Node("a", dashboard="127.0.0.1:0") as a:
        taken = str(httpx.URL(a.dashboard or "").netloc, "ascii")
        with pytest.raises(rpcnet.ConfigError, match=f"dashboard = '{taken}'"):
            async with rpcnet.Node("b", dashboard=taken):
                raise AssertionError


def test_the_command_checks_the_token_before_it_connects() -> None:
    told = CliRunner().invoke(app, ["dashboard", "--bind", "0.0.0.0:8400"])
    assert (told.exit_code, TOKEN_VARIABLE in told.stderr) == (2, True)


@pytest.mark.medium
def test_the_command_does_not_wait_for_a_node_that_rejects_its_secret() -> None:
    with local_cluster(1, security=rpcnet.Security.shared_secret(bytes(range(32)).hex())) as cluster:
        told = CliRunner().invoke(app, ["dashboard", "--bind=127.0.0.1:0", f"--node={cluster.addresses[0]}"])
    assert told.exit_code != 0
    assert "both sides need the same RPCNET_SECRET" in told.stderr


@pytest.mark.slow
def test_without_a_dashboard_its_packages_are_not_imported() -> None:
    program = (
        "import sys, rpcnet\n"
        "assert not {'starlette', 'h11'} & set(sys.modules)\n"
        "sys.modules['h11'] = None\n"
        "try: rpcnet.Node('a', dashboard='127.0.0.1:0')\n"
        "except rpcnet.ConfigError as error: print(error)\n"
    )
    told = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert "pip install h11 starlette" in told.stdout
