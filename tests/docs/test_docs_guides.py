"""Every page can be found, and every guide has an example that runs."""

from __future__ import annotations

import re

import pytest
from _examples import ROOT, read_sections

pytestmark = pytest.mark.quick

DOCS = ROOT / "docs"
NAVIGATION = (ROOT / "mkdocs.yml").read_text(encoding="utf-8").partition("\nnav:\n")[2].partition("\n\n")[0]
PAGE = re.compile(r"(?<= )(?!source/)\S+\.md$", re.MULTILINE)
GUIDES = PAGE.findall(NAVIGATION[: NAVIGATION.index("  - Reference:")])


def test_the_navigation_lists_every_page_once() -> None:
    assert sorted(PAGE.findall(NAVIGATION)) == sorted(page.relative_to(DOCS).as_posix() for page in DOCS.rglob("*.md"))


def test_the_index_lists_every_guide() -> None:
    linked = re.findall(r"\]\(([^)\s#]+\.md)[)#]", (DOCS / "index.md").read_text(encoding="utf-8"))
    assert set(GUIDES) - set(linked) <= {"index.md"}


def test_every_guide_has_a_tested_example() -> None:
    for_looking_up = {"install.md", "comparison.md", "troubleshooting.md"}
    assert {guide for guide in GUIDES if not read_sections(DOCS / guide)} <= for_looking_up
