"""rpcnet is not on PyPI, so no page or message may tell users to install it by its name."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
FOLDERS = ("rpcnet", "docs", "examples", "deploy", "benchmarks", "tests/campaign", "tests/fuzz", ".github")
FILES = [
    ROOT / "README.md",
    ROOT / "CHANGELOG.md",
    ROOT / "CONTRIBUTING.md",
    ROOT / "engine" / "README.md",
    ROOT / "Makefile",
    *(file for folder in FOLDERS for file in (ROOT / folder).rglob("*") if file.is_file()),
]
TEXT = {"", ".md", ".py", ".js", ".html", ".yml", ".yaml", ".toml", ".txt", ".service"}
BY_NAME = re.compile(
    r"""(?: \brpcnet\[[\w, ]+\] | (?:pipx?3?\ install|uv\ add|uv\ tool\ install|uvx|poetry\ add)
        (?:\s+-[\w-]+(?<!--reinstall-package))* \s+['"]?rpcnet(?![\w\[/.]) ) (?!\ ?@)""",
    re.VERBOSE,
)


@pytest.mark.parametrize(
    ("text", "is_by_name"),
    [
        ("pip install 'rpcnet[cli]'", True),
        ("needs rpcnet[dns,mdns]", True),
        ("pip install --upgrade rpcnet", True),
        ("pip install rpcnet-engine", True),
        ("uv add rpcnet", True),
        ("pip install 'rpcnet[cli] @ git+https://example.org/rpcnet'", False),
        ("pip install '.[cli]'", False),
    ],
)
def test_the_check_recognises_an_installation_by_name(text: str, is_by_name: bool) -> None:
    assert bool(BY_NAME.search(text)) == is_by_name


@pytest.mark.slow
def test_nothing_suggests_to_install_rpcnet_by_its_name() -> None:
    found = [
        f"{file.relative_to(ROOT)}: {match[0]}"
        for file in FILES
        if file.suffix in TEXT
        for match in BY_NAME.finditer(file.read_text(encoding="utf-8", errors="replace"))
    ]
    assert found == []


def test_messages_suggest_only_packages_that_an_extra_declares() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["optional-dependencies"]
    declared = {re.split(r"[^\w-]", package)[0] for packages in extras.values() for package in packages}
    source = "".join(file.read_text(encoding="utf-8") for file in (ROOT / "rpcnet").rglob("*.py"))
    suggested = {name for names in re.findall(r"pip install ([\w -]+)", source) for name in names.split()}
    assert suggested
    assert suggested <= declared
