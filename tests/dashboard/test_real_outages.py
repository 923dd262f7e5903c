"""What a browser shows while real nodes die, hang, drain and return."""

import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress

import pytest
from playwright.sync_api import expect

import rpcnet
import rpcnet.ext.sync
from _browser import opened, require_chromium
from _dashboard_site import SECRET, Site, check_layout
from _ports import free_address
from _shop_app import Shop
from test_released_api import RELEASES, unpack_release

pytestmark = [pytest.mark.slow, pytest.mark.untraced]

DASH = "–"  # noqa: RUF001 - the dash for a missing figure
ALIVE = re.compile("alive|slow")  # A live node counts as slow on a busy machine.
POSITIVE = re.compile(r"[1-9]")


@pytest.fixture
def site(monkeypatch):
    require_chromium()
    monkeypatch.setenv("RPCNET_SECRET", SECRET)
    with Site() as site:
        yield site


def look_at(site, *options):
    return site.enter_context(opened(require_chromium(), site.dashboard(*options)))


def cells(page, table, name):
    return page.locator(table).get_by_role("row", name=name).locator("td")


def states(page):
    """Return the state and the name of each member."""
    return page.locator("#table tbody :is(.state, .name)")


def test_a_total_outage_shows_no_old_figures_and_ends_with_the_return_of_other_nodes(site):
    addresses = {name: free_address() for name in "abc"}
    first = addresses["a"]
    nodes = [site.node(name, address, [] if name == "a" else [first]) for name, address in addresses.items()]
    site.caller(first, "price")
    page = look_at(site, f"--node={first}")
    expect(page.locator("#detail")).to_have_text("All 3 members answer.")
    expect(cells(page, "#services", "Shop").nth(1)).to_have_text(POSITIVE)
    expect(page.locator("#link")).to_have_text("live")
    check_layout(page, "healthy")

    for node in nodes:
        node.kill()
    for _ in ("this tab", "a new tab"):
        expect(page.locator("#verdict")).to_have_text("No node can be reached.")
        expect(page.locator("#detail")).to_contain_text(re.compile(r"last seen \d+ (s|min) ago"))
        expect(page.locator("#link")).to_contain_text("no data for")
        expect(page.locator("#counts li:visible")).to_have_text(["3 unknown"])
        expect(cells(page, "#services", "Shop")).to_have_text([DASH] * 9)
        expect(cells(page, "#table", "unknown b").nth(1)).to_have_text(DASH)
        expect(page.locator("#methods")).to_be_hidden()
        page.reload()
    expect(page.locator("#verdict")).to_have_text("No node can be reached.")
    check_layout(page, "outage")

    site.node("b", addresses["b"])
    site.node("c", addresses["c"], [addresses["b"]])
    expect(states(page)).to_have_text([ALIVE, "b", ALIVE, "c"])
    expect(page.locator("#link")).to_have_text("live")
    for event in ("lost contact", "has contact again", "b joined|joinedb", "failed or left"):
        expect(page.locator("#events")).to_contain_text(re.compile(event))
    check_layout(page, "returned")


@pytest.mark.release
def test_the_cluster_is_found_through_a_member_that_had_left_and_a_seed_that_was_never_a_member(site):
    first, second, third = (free_address() for _ in range(3))
    a = site.node("a", first)
    b = site.node("b", second, [first])
    page = look_at(site, "--node=a", f"--seed={first}", f"--seed={third}")
    expect(states(page)).to_have_text([ALIVE, "a", ALIVE, "b"])
    b.terminate()
    expect(states(page)).to_have_text([ALIVE, "a", "left", "b"])
    a.terminate()
    a.wait()
    expect(page.locator("#verdict")).to_have_text("The last member, a, has left.")
    expect(states(page)).to_have_text(["left", "a", "left", "b"])
    expect(page.locator("#events")).not_to_contain_text("does not answer")
    other = site.node("d", second)
    expect(states(page)).to_have_text([ALIVE, "d"])
    other.terminate()
    other.wait()
    site.node("e", third)
    expect(states(page)).to_have_text([ALIVE, "e"])


def test_calls_that_time_out_are_shown_as_failing_and_cancelled_streams_are_not(site):
    address = free_address()
    site.node("a", address)
    page = look_at(site, f"--node={address}")
    site.caller(address, "hang", timeout=0.1)
    expect(page.locator("#verdict")).to_have_text("100% of the calls to Shop fail.")
    expect(page.locator("#errors")).to_contain_text("Shop.hangDeadlineExceeded")
    check_layout(page, "timeouts")

    with rpcnet.ext.sync.connect(address) as connection:
        connection.stub(Shop).fast_price()
        with connection.stub(Shop).watch() as stream:
            next(stream)
        page.locator("#table").get_by_role("link", name="a").click()
        counters = page.locator(".counters")
        for row in (
            r"Shop\.fast_price1 finished call, mean [\d.]+ m?s",
            r"Shop\.fast_price0 of 4 in use",
            r"Shop\.watch1 finished call, mean [\d.]+ m?s, 1 cancelled",
            r"Shop\.hang\d+ finished calls, .* \d+ failed",
            "blocked_bynone",
        ):
            expect(counters.locator("dl > div").filter(has_text=re.compile(f"^{row}$"))).to_have_count(1)
    expect(counters.locator("dd", has_text=re.compile("null|undefined|NaN|object|true|false|^$"))).to_have_count(0)
    check_layout(page, "member")


def test_the_slow_method_comes_first_and_its_history_is_one_click_away(site):
    first = free_address()
    site.node("a", first)
    site.node("b", free_address(), [first])
    page = look_at(site, f"--node={first}")
    site.caller(first, "price,order")
    site.caller(first, "search", interval=5)
    expect(page.locator("#methods tbody th")).to_have_count(3)
    expect(page.locator("#methods tbody th").first).to_have_text("Shop.search")
    expect(cells(page, "#methods", "Shop.price")).to_have_text([POSITIVE, "0", *[re.compile(r"^[\d.]{1,5} ms")] * 2])
    expect(cells(page, "#methods", "Shop.order").nth(1)).to_have_text(POSITIVE)
    expect(page.locator("#errors tbody tr")).to_have_text([re.compile(r"Shop\.orderSoldOut\d+")])

    page.get_by_role("button", name="Shop.search").click()
    expect(page.locator("#history-title")).to_have_text("History of Shop.search")
    # Between the rare calls, the table has the duration of the last one with its age, and the chart has points.
    earlier = page.locator("#methods tr:has-text('Shop.search') [data-age$=' s ago']")
    expect(earlier).to_have_text([re.compile(r"\d{3} ms|[\d.]+ s")] * 2)
    page.wait_for_function(HAS_DURATIONS)
    check_layout(page, "methods")


HAS_DURATIONS = """() => {
  const canvas = document.querySelectorAll("#charts canvas")[1];
  const { data } = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height);
  return data.some((red, at) => at % 4 === 0 && data[at + 1] - red > 60);  // The grid and the labels are grey.
}"""


@pytest.mark.parametrize("release", [None, pytest.param(RELEASES[-1], marks=pytest.mark.release)])
def test_a_hung_call_stays_visible_behind_many_streams_and_while_its_node_drains(site, release, tmp_path):
    if release is not None:
        unpack_release(release, tmp_path)
    code = None if release is None else tmp_path
    first, second = free_address(), free_address()
    assert site.start("-m", "rpcnet", "agent", "--name=a", f"--bind={first}", code=code).stdout.readline()
    worker = site.node("b", second, [first], "--drain-timeout=300", code=code)
    page = look_at(site, f"--node={first}")
    with rpcnet.ext.sync.connect(second) as connection, ExitStack() as streams:
        for _ in range(12):
            next(streams.enter_context(connection.stub(Shop).watch()))
        site.caller(first, "hang", interval=600)
        site.caller(first, "price", interval=0.5)
        hung = page.locator("#oldest").get_by_role("row", name="Shop.hang")
        expect(hung).to_contain_text("running")
        expect(page.locator("#methods")).to_contain_text("Shop.price")
        expect(page.locator("#oldest tbody tr")).to_have_count(10)
        if release is not None:  # This takes a minute. The streams are older, but are meant to stay open.
            expect(page.locator("#verdict")).to_contain_text("A call to Shop.hang on b has not ended", timeout=180_000)
    worker.terminate()
    expect(page.locator("#verdict")).to_have_text("No node answers for Shop.")
    age = hung.locator("td").nth(1)
    for _ in range(2):  # The node still reports the call.
        expect(age).not_to_have_text(age.inner_text())
    expect(hung).to_contain_text("running")
    expect(states(page)).to_have_text(["draining", "b", ALIVE, "a"])
    expect(page.locator("#detail")).to_have_text("All 2 members answer. b is draining.")
    expect(page.locator("#events")).to_contain_text("b began to drain")
    check_layout(page, "draining")

    worker.kill()
    expect(page.locator("#counts")).to_contain_text("1 alive")
    expect(page.locator("#verdict")).to_have_text("No node answers for Shop.")
    expect(cells(page, "#services", "Shop").first).to_have_text("0")


@pytest.mark.release
def test_a_method_that_has_blocked_its_node_is_named_when_the_node_is_back(site):
    first, second = free_address(), free_address()
    site.node("a", first)
    site.node("b", second, [first])
    page = look_at(site, f"--node={first}")
    expect(page.locator("#detail")).to_have_text("All 2 members answer.")
    with rpcnet.ext.sync.connect(second) as connection, suppress(rpcnet.Unavailable):
        connection.stub(Shop).block(8)
    expect(page.locator("#verdict")).to_have_text(re.compile(r"Shop\.block has blocked b for [\d.]+ s\."))
    expect(page.locator("#events")).to_contain_text("b was blockedby Shop.block")
    check_layout(page, "blocked")


@pytest.mark.release
@pytest.mark.skipif(sys.platform == "win32", reason="worker processes need POSIX")
def test_a_killed_worker_process_is_an_event_and_a_blocked_one_is_not_ready(site):
    address = free_address()
    site.node("a", address, [], "--workers=2")
    page = look_at(site, f"--node={address}")
    expect(page.locator("#pools")).to_contain_text("2 of 2 ready")
    with rpcnet.ext.sync.connect(address) as connection:
        os.kill(connection.stub(rpcnet.Admin).info().statistics["processes"][1]["pid"], signal.SIGKILL)
    expect(page.locator("#events")).to_contain_text("a restarted a worker processprocess 1 of _shop_app:Shop had ended")
    expect(page.locator("#pools")).to_contain_text("2 of 2 ready")
    site.caller(address, "block", interval=600)
    expect(page.locator("#pools")).to_contain_text("1 of 2 ready, 1 blocked")
    expect(page.locator("#verdict")).to_have_text("Worker processes of _shop_app:Shop: 1 blocked.")
    check_layout(page, "worker")


@pytest.mark.release
def test_the_dashboard_starts_while_its_node_is_down(site):
    first, second = free_address(), free_address()
    waiting = site.dashboard_process(f"--node={first}", stderr=subprocess.PIPE)
    url, _, problem = waiting.stderr.readline().partition(" waits: ")
    assert first in problem
    page = site.enter_context(opened(require_chromium(), url))
    expect(page.locator("#verdict")).to_have_text("No node can be reached.")
    expect(page.locator("#reason")).to_contain_text(first)
    a = site.node("a", first)
    assert waiting.stdout.readline() == f"{url} shows the cluster as a sees it\n"
    expect(page.locator("#detail")).to_have_text("The only member answers.")

    site.node("b", second, [first])
    a.terminate()
    a.wait()
    for node in (first, "a", "forgotten"):
        with_seed = site.dashboard_process(f"--node={node}", f"--seed={second}", stderr=subprocess.STDOUT)
        assert with_seed.stdout.readline().endswith(" shows the cluster as b sees it\n")
        with_seed.kill()


@pytest.mark.release
def test_the_page_of_the_gateway_keeps_its_token_and_waits_for_a_node_with_an_exposed_method(site, monkeypatch):
    pytest.importorskip("httptools")
    token = "correct-horse-battery"
    monkeypatch.setenv("RPCNET_GATEWAY_TOKEN", token)
    seed = free_address()
    options = (f"--seed={seed}", "--bind=127.0.0.1:0", "--expose=Shop")
    gateway = site.start("-m", "rpcnet", "gateway", *options, stderr=subprocess.STDOUT)
    url = next(line for line in gateway.stdout if " waits: " in line).split()[0]
    page = site.enter_context(opened(require_chromium(), url, statuses="401|503", path="/docs"))
    page.get_by_label("Token").fill(token)
    page.keyboard.press("Enter")
    heading = page.get_by_role("heading", name="Waiting for the API")
    expect(heading).to_be_visible()
    expect(page.get_by_role("alert")).to_have_text("the service is unavailable")
    site.start("-m", "rpcnet", "agent", "--name=a", f"--bind={seed}")
    expect(page.get_by_role("alert")).to_have_text("no node serves an exposed method")
    site.node("b", free_address(), [seed])
    expect(page.get_by_text("/Shop/price")).to_be_visible()
    expect(heading).to_be_hidden()


@pytest.mark.release
def test_a_dashboard_that_starts_after_three_departures_shows_them(site):
    first = free_address()
    site.node("a", first)
    b, c, d = (site.node(name, free_address(), [first]) for name in "bcd")
    with opened(require_chromium(), site.dashboard(f"--node={first}")) as page:
        expect(page.locator("#detail")).to_have_text("All 4 members answer.")
        b.terminate()
        b.wait()
        c.kill()
        d.kill()
        expect(states(page)).to_have_text(["failed", "c", "failed", "d", ALIVE, "a", "left", "b"])

    page = look_at(site, f"--node={first}")
    lines = page.locator("#events li p")
    expect(page.locator("#events")).to_contain_text("Earlier events are unknown, except for departures")
    expect(lines.last).to_have_text("b left")
    for name in "cd":
        expect(lines.filter(has_text="failed").get_by_role("link", name=name)).to_have_count(1)
    expect(page.locator("#events")).not_to_contain_text("joined")


@pytest.mark.release
@pytest.mark.skipif(sys.platform == "win32", reason="needs SIGSTOP")
def test_a_page_notices_within_seconds_that_its_dashboard_is_paused(site):
    address = free_address()
    site.node("a", address)
    dashboard = site.dashboard_process(f"--node={address}")
    page = site.enter_context(opened(require_chromium(), dashboard.stdout.readline().split()[0]))
    page.clock.install()
    page.reload()
    expect(page.locator("#link")).to_have_text("live")
    dashboard.send_signal(signal.SIGSTOP)
    os.waitpid(dashboard.pid, os.WUNTRACED)
    # The seconds are those of the page's clock, which the test moves. A last message may still be on its way.
    for _ in range(2):
        page.clock.run_for(3500)
    assert page.locator("#verdict").inner_text() == "The dashboard does not answer."
    assert page.locator("#link").inner_text() != "live"
    expect(page.locator("#counts li:visible")).to_have_text(["1 unknown"])
    dashboard.send_signal(signal.SIGCONT)
    expect(page.locator("#link")).to_have_text("live")
    expect(page.locator("#verdict")).to_have_text("The service is available.")
