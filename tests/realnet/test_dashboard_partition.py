"""The dashboard and its browser on the small side of a partition."""

import re
import shlex

import pytest
from _lab import PORT, LabError, hosts
from playwright.sync_api import expect

from _browser import opened, require_chromium
from _dashboard_site import Site, check_layout

pytestmark = [pytest.mark.slow, pytest.mark.untraced]


def test_the_dashboard_changes_to_a_node_on_its_own_side_and_says_what_it_cannot_see(tmp_path):
    with Site() as site:
        try:
            near, far = site.enter_context(hosts(2))
        except LabError as error:
            pytest.skip(f"no hosts in network namespaces: {error}")
        chromium = tmp_path / "chromium"
        chromium.write_text(f'#!/bin/sh\nexec {shlex.join([*near.prefix, require_chromium()])} "$@"\n')
        chromium.chmod(0o755)
        for number, (name, host) in enumerate(zip("abcde", (far, far, far, near, near), strict=True)):
            site.node(name, f"{host.ip}:{PORT + number}", [far.address] if number else [], prefix=host.prefix)
        site.caller(far.address, "price", prefix=near.prefix)
        url = site.dashboard(f"--node={far.address}", prefix=near.prefix)
        page = site.enter_context(opened(str(chromium), url))
        expect(page.locator("#detail")).to_have_text("All 5 members answer.")
        expect(page.locator("#eyes")).to_have_text("seen from a")

        far.set_link(is_up=False)
        expect(page.locator("#verdict")).to_have_text("The cluster is split.")
        expect(page.locator("#detail")).to_contain_text("3 of 5 members are out of reach. The others have the majority")
        expect(page.locator("#eyes")).to_have_text(re.compile("^seen from [de]"))
        expect(page.locator("#services-note")).to_contain_text("only from this side")
        expect(page.locator("#services").get_by_role("row", name="Shop")).to_contain_text("2 of 5")
        expect(page.locator("#table").get_by_role("row", name="failed a")).not_to_contain_text("ms")
        expect(page.locator("#events")).to_contain_text(re.compile("(a|members) failed"))
        check_layout(page, "partition")

        far.set_link(is_up=True)
        expect(page.locator("#detail")).to_have_text("All 5 members answer.")
