"""Links between documents are valid, including their headings."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest
from _examples import ROOT

pytestmark = [pytest.mark.medium, pytest.mark.quick]

DOCUMENTS = sorted(
    [
        *ROOT.glob("*.md"),
        *(ROOT / "docs").rglob("*.md"),
        *(ROOT / "examples").rglob("*.md"),
        *(ROOT / "benchmarks").glob("*.md"),
        ROOT / "tests" / "README.md",
        ROOT / "rpcnet" / "README.md",
    ]
)


def prose_of(document: Path) -> str:
    return re.sub(r"^```.*?^```", "", document.read_text(encoding="utf-8"), flags=re.DOTALL | re.MULTILINE)


def anchors_of(document: Path) -> set[str]:
    titles = re.findall(r"^#+ (.*)$", prose_of(document), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", title).lower().replace(" ", "-") for title in titles}


def api_pages() -> set[Path]:
    """Return the pages that the site generates from docstrings. The build of the site checks links to their names."""
    hooks = ast.parse((ROOT / "docs" / "_site" / "hooks.py").read_text(encoding="utf-8"))
    assignments = (statement for statement in hooks.body if isinstance(statement, ast.Assign))
    (table,) = (each.value for each in assignments if ast.unparse(each.targets[0]) == "API")
    core = (key.value for key in table.keys)
    extensions = (f"ext.{path.stem}" for path in (ROOT / "rpcnet" / "ext").glob("[a-z]*"))
    return {ROOT / "docs" / "api" / f"{name}.md" for name in (*core, "testing", *extensions)}


API_PAGES = api_pages()


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda document: str(document.relative_to(ROOT)))
def test_every_link_leads_somewhere(document: Path) -> None:
    for link in re.findall(r"\]\(([^)\s]+)\)", prose_of(document)):
        if "://" in link:
            continue
        where, _, anchor = link.partition("#")
        target = document.parent / where if where else document
        if target.resolve() in API_PAGES:
            continue
        assert target.exists(), link
        assert not anchor or anchor in anchors_of(target), link


def test_the_pages_that_the_source_names_exist() -> None:
    sources = (path.read_text(encoding="utf-8") for path in (ROOT / "rpcnet").rglob("*.py"))
    pages = {page for source in sources for page in re.findall(r"\bdocs/[\w/-]+\.md", source)}
    assert {page for page in pages if not (ROOT / page).exists()} == set()
