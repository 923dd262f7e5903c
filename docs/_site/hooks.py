"""What the site of docs/ has besides the pages that are written there.

The rules of this file:

* The reference of the API has a page for each kind of public name. A new name is put where the module is listed that it
  comes from, or on the first page.
* A document or a file outside of docs/ that a page links to becomes a page itself, below ``source/``. So the same link
  works where the repository is read and on the site.
* A picture of docs/pictures/ is put into the page itself, so that it has the colours of the page, light or dark.
* Nothing is asked of other hosts when a page is read. Whatever would do so is a warning, and so the build fails.
* The search ranks guides first, and source files last. If Node.js is installed, a build runs the real search, and warns
  of a standard term that does not find its guide.
"""

from __future__ import annotations

import ast
import json
import logging
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parent.parent.parent
DOCS = ROOT / "docs"
API = {
    "nodes": ("Nodes, servers and clients", ()),
    "services": (
        "Services and calls",
        (
            *("services", "call", "_util.context", "_middleware", "_clients.middleware"),
            *("_util.logs", "slow_calls", "_core.builtin_contracts", "_builtin"),
        ),
    ),
    "balancing": ("Balancing and policies", ("_core",)),
    "settings": ("Settings", ("config", "quorum")),
    "events": ("Events", ("events",)),
    "errors": ("Errors", ("errors",)),
}
"""The pages about ``rpcnet``: title, and the modules that their names come from; the first one has all others."""

SEARCHES = {
    "structured concurrency": "trio",
    "service discovery": "membership",
    "graceful shutdown": "handlers",
    "throughput": "troubleshooting",
    "CORS": "gateway",
    "mTLS": "security",
    "key rotation": "security",
    "consistent hashing": "balancing",
    "schema evolution": "values",
    "zero-downtime": "operations",
    "peer-to-peer": "trio",
    "simulator": "testing",
    "JWT": "middleware",
    "request id": "middleware",
    "access log": "middleware",
    "SQLAlchemy": "middleware",
    "Sentry": "observability",
    "canary": "operations",
    "multiprocessing": "porting",
}
"""Terms that readers search for, and the guide that must be among the first three results."""

_SEARCH_BOOSTS = {"": 3, "source": 0.3}
"""By top directory of the site."""
_MODULE_OPTIONS = """\
    options:
      show_root_heading: false
      members_order: alphabetical
      inherited_members: true
"""
_LINK = re.compile(r"(?<=\]\()([^)#\s]+)(?=[)#])")
_FENCED = re.compile(r"^```.*?^```", re.DOTALL | re.MULTILINE)
_PICTURE = re.compile(r'<img alt="([^"]*)" src="([^"]*pictures/[^"]+\.svg)"\s*/?>')
_SHORT_CODE_WITH_HYPHEN = re.compile(r"<code>(?=[^<]*-)(?=[^<]{1,32}</code>)")
"""A browser breaks a line after any hyphen, even in ``--workers``, and a style sheet cannot select by text."""
_ASKS_OTHERS = re.compile(
    r'<(?:script|img|iframe|source)[^>]*\ssrc="(?:https?:)?//[^"]+"'
    r'|<link(?![^>]*\srel="(?:canonical|prev|next)")[^>]*\shref="(?:https?:)?//[^"]+"'
)
_log = logging.getLogger("mkdocs.hooks")


# --- the reference of the API


def _public_names() -> Iterator[tuple[str, str]]:
    """Yield what ``rpcnet`` exports, and the module that it comes from."""
    tree = ast.parse((ROOT / "rpcnet" / "__init__.py").read_text(encoding="utf-8"))
    # The lazy exports are under `if TYPE_CHECKING`. An import inside a function exports nothing.
    outside_functions = [statement for statement in tree.body if not isinstance(statement, ast.FunctionDef)]
    for statement in ast.walk(ast.Module(outside_functions, [])):
        if isinstance(statement, ast.ImportFrom) and statement.level:
            module = statement.module or ""
            for name in (alias.name for alias in statement.names):
                # Where a module has the name of what it exports, the name alone would be the module.
                yield (f"{name}.{name}" if name == module else name), module


def _page_of(module: str) -> str:
    for page, (_, modules) in API.items():
        if any(f"{module}.".startswith(f"{each}.") for each in modules):
            return page
    return next(iter(API))


def _reference() -> dict[str, str]:
    """Return the pages of the reference, by their places."""
    names: dict[str, list[str]] = {page: [] for page in API}
    for name, module in _public_names():
        names[_page_of(module)].append(f"rpcnet.{name}")
    pages = {f"api/{page}.md": _reference_page(title, sorted(names[page])) for page, (title, _) in API.items()}
    extensions = sorted((ROOT / "rpcnet" / "ext").glob("[a-z]*"))
    for module in ("rpcnet.testing", *(f"rpcnet.ext.{path.stem}" for path in extensions)):
        pages[f"api/{module.removeprefix('rpcnet.')}.md"] = f"# {module}\n\n::: {module}\n{_MODULE_OPTIONS}"
    return pages


def _reference_page(title: str, names: list[str]) -> str:
    return "\n\n".join([f"# {title}", *(f"::: {name}" for name in names)]) + "\n"


# --- what stands outside of docs/


def _place(target: Path) -> str:
    """Return where on the site a file of the repository is."""
    if target.is_relative_to(DOCS):
        return target.relative_to(DOCS).as_posix()
    place = "source/" + target.relative_to(ROOT).as_posix()
    return place if place.endswith(".md") else f"{place}.md"


def _outside(document: Path) -> Iterator[Path]:
    """Yield the files outside of docs/ that a document links to."""
    for link in _LINK.findall(_FENCED.sub("", document.read_text(encoding="utf-8"))):
        target = (document.parent / link).resolve()
        if "://" not in link and target.is_file() and not target.is_relative_to(DOCS):
            yield target


def _as_page(target: Path) -> str:
    text = target.read_text(encoding="utf-8")
    if target.suffix == ".md":
        return text
    return f"# {target.relative_to(ROOT)}\n\n````{target.suffix[1:]}\n{text}````\n"


# --- what mkdocs calls


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the reference, and what pages link to outside of docs/."""
    for place, text in _reference().items():
        files.append(File.generated(config, place, content=text))
    waiting = [Path(file.abs_src_path) for file in files.documentation_pages() if file.abs_src_path]
    seen = set(waiting)
    while waiting:
        for target in _outside(waiting.pop()):
            if target not in seen:
                seen.add(target)
                files.append(File.generated(config, _place(target), content=_as_page(target)))
                if target.suffix == ".md":
                    waiting.append(target)
    config.nav = _navigation(config.nav or [], files)
    return files


def _navigation(nav: list[Any], files: Files) -> list[Any]:
    reference = sorted((file.src_uri for file in files if file.src_uri.startswith("api/")), key=_in_order)
    return [{"API": reference} if "API" in section else section for section in nav]


def _in_order(place: str) -> tuple[int, str]:
    pages = [f"api/{page}.md" for page in API]
    return (pages.index(place) if place in pages else len(pages), place)


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Let links into the repository lead to the pages that stand for the files, and set the page's search rank."""
    source = page.file.src_uri
    page.meta["search"] = {"boost": _SEARCH_BOOSTS.get(source.partition("/")[0] if "/" in source else "", 1)}
    here = ROOT / source.removeprefix("source/") if source.startswith("source/") else DOCS / source

    def moved(link: re.Match[str]) -> str:
        target = (here.parent / link[1]).resolve()
        if "://" in link[1] or not target.is_file():
            return link[1]
        return os.path.relpath(_place(target), Path(source).parent)

    parts = re.split(f"({_FENCED.pattern})", markdown, flags=_FENCED.flags)
    return "".join(part if part.startswith("```") else _LINK.sub(moved, part) for part in parts)


def on_page_content(html: str, page: Page, **_: object) -> str:
    """Put drawn pictures into the page, and mark the options that must stay on one line."""

    def drawn(image: re.Match[str]) -> str:
        path = (DOCS / page.file.src_uri).parent / image[2]
        svg = re.sub(r"<style>.*?</style>", "", path.read_text(encoding="utf-8"), flags=re.DOTALL)
        return f'<figure class="drawn" role="img" aria-label="{image[1]}">{svg}</figure>'

    return _SHORT_CODE_WITH_HYPHEN.sub('<code class="unbroken">', _PICTURE.sub(drawn, html))


def on_post_page(output: str, page: Page, **_: object) -> str:
    """Warn of whatever a browser would fetch from another host."""
    for found in _ASKS_OTHERS.findall(output):
        _log.warning("%s asks another host: %s", page.file.src_uri, found)
    return output


def on_post_build(config: MkDocsConfig) -> None:
    """Warn of each term whose search misses its guide."""
    node = shutil.which("node")
    if node is None:
        _log.info("The search is not checked, because Node.js is not installed")
        return
    command = [node, str(DOCS / "_site" / "search.js"), config.site_dir, *SEARCHES]
    found = json.loads(subprocess.check_output(command, timeout=300))  # noqa: S603 - fixed arguments
    for term, guide in SEARCHES.items():
        if f"{guide}.html" not in (first := found[term][:3]):
            _log.warning("A search for %r finds %s; put the term into a heading of %s.md", term, first, guide)
