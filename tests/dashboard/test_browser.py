"""The page in a real browser: calls fail; members join, are suspected and fail; a partition starts and heals.

The browser is the Chromium that CHROME_PATH names, one on the PATH, or one that Playwright has installed. Without a
browser these tests are skipped. A thread drives the browser, while the cluster runs in the event loop of the test.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from random import Random

import attrs
import pytest
import trio
from _fake_cluster import PROCESSES, World, WorldAdmin
from playwright.sync_api import Locator, Page, ViewportSize, expect

from _browser import DESK, PHONE, find_chromium, opened, require_chromium
from rpcnet import PartitionStatus, Status
from rpcnet._dashboard import watcher
from rpcnet._dashboard.server import serve_dashboard
from rpcnet._util.hidden import Hidden

pytestmark = [pytest.mark.medium, pytest.mark.untraced]

NAMES = ["lead", *(f"worker-{number}" for number in range(1, 9))]
LOST = NAMES[6:]
TOKEN = "correct-horse-battery"


@pytest.fixture(scope="module")
def chromium() -> str:
    return require_chromium()


def test_a_browser_is_found_in_the_usual_places(tmp_path: Path) -> None:
    def install(name: str) -> str:
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch(mode=0o755)
        return str(path)

    environment = {"PATH": str(tmp_path / "bin"), "HOME": str(tmp_path)}
    assert find_chromium(environment) is None
    install(".cache/ms-playwright/chromium-998/chrome-linux/chrome")
    newest = install(".cache/ms-playwright/chromium_headless_shell-1259/chrome-linux/headless_shell")
    assert find_chromium(environment) == newest
    elsewhere = install("browsers/chromium-1/chrome-linux64/chrome")
    assert find_chromium({**environment, "PLAYWRIGHT_BROWSERS_PATH": str(tmp_path / "browsers")}) == elsewhere
    assert find_chromium(environment) == newest
    packaged = install("bin/chromium")
    assert find_chromium(environment) == packaged
    assert find_chromium({**environment, "CHROME_PATH": "/opt/chrome"}) == "/opt/chrome"


def browse(chromium: str, url: str, see: Callable[[Page], None], size: ViewportSize) -> None:
    with opened(chromium, url, size) as page:
        see(page)


async def show(
    chromium: str, world: World, see: Callable[[Page], None], size: ViewportSize, token: str | None = None
) -> None:
    async with trio.open_nursery() as nursery:
        url = await nursery.start(serve_dashboard, "127.0.0.1:0", Hidden(token), world.source)
        await trio.to_thread.run_sync(browse, chromium, url, see, size)
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_the_page_shows_joining_suspected_and_failed_members(chromium: str) -> None:
    world = World(NAMES, Random(1))

    def see(page: Page) -> None:
        verdict, table, events = page.locator("#detail"), page.locator("#table"), page.locator("#events")
        expect(verdict).to_have_text("All 9 members answer.")
        expect(events.locator("li p")).to_have_text(["The dashboard began to watchEarlier events are unknown"])
        trio.from_thread.run_sync(world.hold_call, "lead", "search.find", 12)
        cells = ["search.find", "running", "12 s", "48 s", "<b>web</b>", "lead", "4242 (worker 0)", "lead-0"]
        expect(page.locator("#oldest tbody tr > *")).to_have_text(cells)
        trio.from_thread.run_sync(world.add, "newcomer", "us")
        expect(verdict).to_have_text("All 10 members answer.")
        expect(events.locator("li").first).to_contain_text("newcomer joined")

        trio.from_thread.run_sync(world.become, "newcomer", "NodeSuspected", ": phi 4.2, missed by 3")
        expect(verdict).to_have_text("9 of 10 members answer: newcomer suspected.")
        row = table.get_by_role("row", name="newcomer")
        expect(row).to_contain_text("suspect")  # in words, in addition to shape and colour
        trio.from_thread.run_sync(world.become, "newcomer", "NodeFailed", ": not refuted")
        expect(row).to_contain_text("failed")
        expect(events.locator("li").first).to_contain_text("newcomer failed")
        # The first event was delayed in the network, and the others at the node, which reports that as their age.
        for text, age in (("ping", 0.0), ("pong", 9.0), ("ping", 8.0)):
            trio.from_thread.run_sync(world.tell, "UserEvent", None, text, age)
        expect(events.locator("li:nth-child(-n+4) p > :first-child")).to_have_text(["ping", "pong", "ping", "newcomer"])

        page.keyboard.press("/")
        page.keyboard.type("zone=us")
        expect(page.locator("#found")).to_have_text("5 members found")
        expect(table.get_by_role("row", name="lead")).to_have_count(0)
        trio.from_thread.run_sync(world.add, "latecomer", "us")
        expect(table.get_by_role("row", name="latecomer")).to_be_visible()
        page.keyboard.type(",=")
        expect(page.locator("#found")).to_contain_text("column 9")
        page.locator("#events a", has_text="newcomer").first.click()
        expect(page.locator("#member h1")).to_have_text("newcomer")
        workers = ["ready, pid 4242, 1 call in progress, 0 restarts", "down, 0 calls in progress, 2 restarts"]
        expect(page.locator("#member-processes dd")).to_have_text(workers)
        expect(page.locator("#state")).to_contain_text("failed")
        expect(page.locator(".counters")).to_contain_text("104,233")
        page.keyboard.press("Escape")
        expect(verdict).to_be_visible()

        page.locator("#map").focus()
        page.keyboard.press("ArrowRight")
        expect(page.locator("#tip")).to_contain_text("lead · alive")
        page.keyboard.press("Enter")
        expect(page.locator("#member h1")).to_have_text("lead")
        page.evaluate("location.hash = '#/members/100%'")
        page.reload()
        expect(page.locator("#state")).to_contain_text("No such member")

    await show(chromium, world, see, DESK)


@pytest.mark.slow
async def test_the_first_screen_shows_the_problems_of_services(chromium: str, monkeypatch: pytest.MonkeyPatch) -> None:
    world, markup = World(NAMES[:4], Random(1)), "<img src=x>"
    world.statistics["worker-1"] = {
        "waiting_calls": {"search": 7},
        "avoided": [[markup, "slow"]],
        "running_calls": {"search": 3},
        "slots": {"search": 4},
        "processes": [{**process, "pool": markup} for process in PROCESSES],
    }
    info = WorldAdmin.info

    async def info_with_failures(admin: WorldAdmin) -> object:
        world.fail_calls("worker-2", f"thumbnails.{markup}", Status.INTERNAL)
        world.fail_calls("worker-2", "thumbnails.find", Status.NOT_FOUND)
        return await info(admin)

    def see(page: Page) -> None:
        verdict, services = page.locator("#verdict"), page.locator("#services")
        expect(verdict).to_have_text("50% of the calls to thumbnails fail.")  # NotFound is a response
        expect(services.locator("tbody th")).to_have_text(
            ["All services", "billing", "printing", "search", "thumbnails"]
        )
        cells = ["2", "0", "0", "7", "3 of 4", *"–" * 4]  # noqa: RUF001 - the dash for a missing figure
        expect(services.get_by_role("row", name="search").locator("td")).to_have_text(cells)
        errors = [re.compile(rf"thumbnails\.{markup}Internal\d+"), re.compile(r"thumbnails\.findNotFound\d+")]
        expect(page.locator("#errors tbody tr")).to_have_text(errors)
        expect(page.locator("#pools tbody tr > *")).to_have_text([markup, "1 of 2 ready, 1 down", "2"])
        expect(page.locator("#avoided tbody tr > *")).to_have_text(["worker-1", markup, "slow"])
        for table in ("#services", "#errors", "#pools"):
            expect(page.locator(table)).to_be_in_viewport(ratio=1)
        trio.from_thread.run_sync(world.become, "worker-3", "NodeFailed")
        expect(verdict).to_have_text("No node answers for billing.")
        expect(services.get_by_role("row", name="billing")).to_contain_text("0 of 1")

    monkeypatch.setattr(WorldAdmin, "info", info_with_failures)
    monkeypatch.setattr(watcher, "_CALLS_INTERVAL", 0.2)
    await show(chromium, world, see, DESK)


@pytest.mark.slow
async def test_the_headline_names_a_single_failure_a_hung_call_and_failed_members(
    chromium: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = World(NAMES[:3], Random(1))
    for node_id, member in world.members.items():
        world.members[node_id] = attrs.evolve(member, services=["search"])

    def see(page: Page) -> None:
        verdict = page.locator("#verdict")
        trio.from_thread.run_sync(world.hold_call, "lead", "search.watch", 7200)
        expect(page.locator("#oldest")).to_contain_text("search.watch")
        expect(page.locator("#services").get_by_role("row", name="search").locator("td").nth(1)).to_have_text("0")
        expect(verdict).to_have_text("The service is available.")
        trio.from_thread.run_sync(world.become, "worker-1", "NodeFailed")
        expect(verdict).to_have_text("1 of 3 members has failed.")
        trio.from_thread.run_sync(world.fail_calls, "lead", "search.find", Status.INTERNAL, 1)
        expect(verdict).to_have_text("1 call to search failed in the last minute.")
        trio.from_thread.run_sync(world.hold_call, "lead", "search.<b>find</b>", 180)
        expect(verdict).to_have_text("A call to search.<b>find</b> on lead has not ended after 3 min.")
        trio.from_thread.run_sync(world.become, "worker-2", "NodeFailed")
        expect(verdict).to_have_text("2 of 3 members have failed.")
        expect(page.locator("#detail")).to_have_text("1 of 3 members answers: worker-1, worker-2 failed.")

    monkeypatch.setattr(watcher, "_CALLS_INTERVAL", 0.2)
    await show(chromium, world, see, DESK)


@pytest.mark.slow
async def test_the_page_claims_nothing_before_and_after_it_gets_news(
    chromium: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    world, may_answer, info = World(NAMES, Random(1)), trio.Event(), WorldAdmin.info

    async def late_info(admin: WorldAdmin) -> object:
        with trio.CancelScope(shield=True):
            await may_answer.wait()
        return await info(admin)

    def see(page: Page) -> None:
        verdict = page.locator("#verdict")
        try:
            expect(verdict).to_have_text("Waiting for the members.")
        finally:
            trio.from_thread.run_sync(may_answer.set)
        expect(verdict).to_have_text("All 4 services are available.")
        page.route("**/api/feed", lambda route: route.fulfill(body=""))
        page.reload()
        expect(verdict).to_have_text("The dashboard does not answer.")

    monkeypatch.setattr(WorldAdmin, "info", late_info)
    monkeypatch.setattr(watcher, "_SHARE", 0)  # the slow answer would delay the next question
    await show(chromium, world, see, DESK)


@pytest.mark.slow
async def test_a_click_works_even_if_the_page_changes_meanwhile(chromium: str) -> None:
    world = World(NAMES, Random(1))

    def see(page: Page) -> None:
        def click(what: Locator) -> None:
            what.hover()
            page.mouse.down()
            before = load.inner_text()
            while load.inner_text() == before:
                trio.from_thread.run_sync(world.breathe, 0.05)
                page.evaluate("new Promise(requestAnimationFrame)")
            page.mouse.up()

        load = page.locator("#table tbody td.in-progress").first
        service = page.get_by_role("button", name="printing", exact=True)
        trio.from_thread.run_sync(world.breathe, 0.05)
        expect(service).to_have_attribute("aria-pressed", "false")
        click(service)
        expect(service).to_have_attribute("aria-pressed", "true")
        trio.from_thread.run_sync(world.add, "newcomer")
        click(page.locator("#events").get_by_role("link", name="newcomer"))
        expect(page.locator("#member h1")).to_have_text("newcomer")

    await show(chromium, world, see, DESK)


@pytest.mark.slow
async def test_a_phone_with_the_token_shows_a_partition_and_its_end(chromium: str) -> None:
    world = World(NAMES, Random(1))

    def turn(kind: str, partition: PartitionStatus) -> None:
        for name in LOST:
            world.become(name, kind)
        world.partition = partition
        is_over = partition is PartitionStatus.WHOLE
        world.tell("PartitionHealed" if is_over else "PartitionDetected", None, f"Partition: {', '.join(LOST)}")

    def see(page: Page) -> None:
        for wrong in ("sesame", f"\u201c{TOKEN}\u201d"):  # Curly quotes cannot be sent in a header.
            page.locator("#token").fill(wrong)
            page.keyboard.press("Enter")
            expect(page.locator("#door-problem")).to_have_text("That token is wrong.")
            page.reload()
        page.locator("#token").fill(TOKEN)
        page.keyboard.press("Enter")
        verdict, overview = page.locator("#verdict"), page.locator("#overview")
        expect(verdict).to_have_text("All 4 services are available.")
        trio.from_thread.run_sync(turn, "NodeFailed", PartitionStatus.MINORITY)
        expect(verdict).to_have_text("The cluster is split.")
        expect(page.locator("#detail")).to_contain_text("3 of 9 members are out of reach. The others have the majority")
        expect(overview).to_have_class(re.compile("is-split"))
        trio.from_thread.run_sync(turn, "NodeRecovered", PartitionStatus.WHOLE)
        expect(verdict).to_have_text("All 4 services are available.")
        expect(page.locator("#events li").first).to_contain_text("The cluster is whole again")
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")  # nothing exceeds the page

    await show(chromium, world, see, PHONE, TOKEN)


@pytest.mark.slow
async def test_a_thousand_members_can_be_shown_and_searched_and_fail_visibly(chromium: str) -> None:
    world = World(["lead", *(f"worker-{number}" for number in range(1, 1000))], Random(1))

    def see(page: Page) -> None:
        verdict, table = page.locator("#detail"), page.locator("#table")
        expect(verdict).to_have_text("All 1,000 members answer.")
        trio.from_thread.run_sync(world.breathe, 0.05)  # updates of all of them at once
        trio.from_thread.run_sync(world.become, "worker-777", "NodeFailed", ": not refuted")
        expect(verdict).to_have_text("999 of 1,000 members answer: worker-777 failed.")
        page.keyboard.press("/")
        page.keyboard.type("worker-777")
        expect(table.get_by_role("row", name="worker-777")).to_contain_text("failed")
        expect(page.locator("#found")).to_have_text("1 member found")

    await show(chromium, world, see, DESK)


@pytest.mark.slow
async def test_a_page_that_loses_its_dashboard_removes_the_figures(chromium: str) -> None:
    world = World(NAMES[:2], Random(1))
    world.statistics["lead"] = {"waiting_calls": {"search": 77}}

    def see(page: Page) -> None:
        expect(page.locator("#services")).to_contain_text("77")
        page.route("**/api/feed", lambda route: route.fulfill(body=""))
        page.evaluate("window.stop()")  # This ends the feed.
        expect(page.locator("#verdict")).to_have_text("The dashboard does not answer.")
        expect(page.locator("#counts li:visible")).to_have_text(["2 unknown"])
        expect(page.locator("#services")).not_to_contain_text("77")

    await show(chromium, world, see, DESK)
