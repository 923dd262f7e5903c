"""The auction in a simulated cluster, and as its README starts it, with real processes and a browser."""

import os
import re
import secrets
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

import pytest
import trio

import rpcnet
import rpcnet.ext.sync
from examples.auction.auctions import Auctions, Refused

ROOT = Path(__file__).resolve().parents[2]


async def follow_until_sold(auctions, name):
    """Subscribe again whenever the stream fails, as the page does."""
    while True:
        with suppress(rpcnet.Unavailable, rpcnet.NoWorkers):
            async with auctions.follow(name) as rooms:
                async for room in rooms:
                    if room.winner is not None:
                        return room
        await trio.sleep(0.5)


@pytest.mark.medium
@pytest.mark.rpcnet(strict=True)
async def test_an_auction_keeps_its_bids_and_ends_on_time_when_two_nodes_crash(simulated_cluster):
    nodes = await simulated_cluster.start(3, services=lambda _: [Auctions(seconds=60)])
    await simulated_cluster.converged()
    owner, second, survivor = (
        next(node for node in nodes if node.node.id == member.id)
        for member in nodes[0].node.workers.owners(Auctions, "lamp")
    )
    auctions = survivor.node.stub(Auctions)
    await auctions.bid("lamp", "ann", 10)
    await simulated_cluster.crash(owner)
    await trio.sleep(50)

    with pytest.raises(Refused) as refusal:
        await auctions.bid("lamp", "bob", 10)
    assert refusal.value.highest == 10
    await auctions.bid("lamp", "bob", 20)  # This extends the auction.
    bid_at = datetime.now(UTC)
    await simulated_cluster.crash(second)

    room = await follow_until_sold(auctions, "lamp")
    assert (room.winner, room.highest) == ("bob", 20)
    assert (datetime.now(UTC) - bid_at).total_seconds() == pytest.approx(30, abs=0.5)
    with pytest.raises(Refused):
        await auctions.bid("lamp", "ann", 30)


@contextmanager
def running_example(*options):
    """Yield the address of the page, and the process id and the address of each node, by its name."""
    command = [sys.executable, "-m", "examples.auction", "--port=0", *options]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        try:
            output = ""
            while not (served := re.search(r"the page serves at (\S+)\n", output)):
                line = process.stdout.readline()
                assert line, output
                output += line
            ready = re.findall(r"\[(\d+)\] ready: (\w+) at ([\d.:]+)", output)
            yield served[1], {name: (int(pid), address) for pid, name, address in ready}
        finally:
            process.send_signal(signal.SIGINT)
            process.communicate()
    assert process.returncode == 0


def bid(page, user, amount):
    page.get_by_label("Your name").fill(user)
    page.get_by_label("Amount").fill(str(amount))
    page.get_by_role("button", name="Bid").click()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="needs SIGKILL")
def test_a_page_follows_the_bids_through_a_crash_and_a_restart(tmp_path, monkeypatch):
    from playwright.sync_api import expect  # noqa: PLC0415 - the simulated test needs no browser

    from _browser import opened, require_chromium  # noqa: PLC0415

    chromium = require_chromium()
    monkeypatch.setenv("RPCNET_SECRET", secrets.token_urlsafe(32))
    store = f"--store={tmp_path / 'auction.db'}"
    with (
        running_example(store, "--seconds=3600") as (url, nodes),
        opened(chromium, url, statuses="4..|5..") as page,
        rpcnet.ext.sync.connect_cluster([address for _, address in nodes.values()]) as cluster,
    ):
        bid(page, "<b>ann</b>", 10)
        expect(page.locator("#price")).to_have_text("10 from <b>ann</b>")
        bid(page, "bob", 5)
        expect(page.locator("#answer")).to_have_text("Your bid is too low or too late.")

        owner, next_owner, *_ = cluster.workers.owners(Auctions, "lamp")
        os.kill(nodes[owner.name][0], signal.SIGKILL)
        cluster.stub(Auctions, node=next_owner.id, timeout=90).bid("lamp", "bob", 20)
        expect(page.locator("#price")).to_have_text("20 from bob")

    with running_example(store, "--seconds=2") as (url, _), opened(chromium, url) as page:
        expect(page.locator("#price")).to_have_text("20 from bob")
        page.goto(f"{url}?room=vase")
        bid(page, "ann", 1)
        expect(page.locator("#time")).to_have_text("Sold to ann.")
        expect(page.get_by_role("button", name="Bid")).to_be_disabled()
