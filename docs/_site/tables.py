"""Write the tables of settings and metrics in docs/ from the code; ``make format`` runs this.

The line ``<!-- settings: RpcConfig -->`` is followed by the fields of a class in rpcnet/config.py, each with the first
paragraph of its docstring. ``<!-- metrics: NODE -->`` is followed by the metrics of a table in the exporter.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import attrs

from rpcnet import config
from rpcnet.ext.prometheus import _metrics as metrics

ROOT = Path(__file__).resolve().parent.parent.parent
_TABLE = re.compile(r"(<!-- (settings|metrics): (\w+) -->\n)\n*(?:\|.*\n)*\n*")
_ROLE = re.compile(r":\w+:`([^`]+)`")
_UNITS = {"MiB": 1 << 20, "KiB": 1 << 10}


def _docstrings(cls: type) -> dict[str, str]:
    """Return the first paragraph of each field's docstring, as Markdown."""
    tree = ast.parse(Path(config.__file__).read_text(encoding="utf-8"))
    body = next(node.body for node in tree.body if isinstance(node, ast.ClassDef) and node.name == cls.__name__)
    found = {}
    for field, text in pairwise(body):
        if isinstance(field, ast.AnnAssign) and isinstance(text, ast.Expr) and isinstance(text.value, ast.Constant):
            first = str(text.value.value).partition("\n\n")[0]
            found[ast.unparse(field.target)] = " ".join(_ROLE.sub(r"`\1`", first).replace("``", "`").split())
    return found


def _shown(name: str, default: object) -> str:
    """Return a default as a reader expects it: ``64 KiB``, ``30``, ``None``."""
    if isinstance(default, attrs.Factory):  # type: ignore[arg-type]
        return f"`{default.factory.__name__}()`"  # type: ignore[attr-defined]
    if name.endswith("_bytes") and isinstance(default, int):
        for unit, size in _UNITS.items():
            if default % size == 0:
                return f"{default // size} {unit}"
    if isinstance(default, int | float) and not isinstance(default, bool):
        return f"{default:.12g}"
    return f"`{default!r}`"


def _settings(name: str) -> Iterator[str]:
    cls = getattr(config, name)
    yield "| field | default | meaning |"
    yield "| --- | --- | --- |"
    meanings = _docstrings(cls)
    for field in attrs.fields(cls):
        meaning = meanings[field.name].replace("|", r"\|")
        yield f"| `{field.name}` | {_shown(field.name, field.default)} | {meaning} |"


def _metrics(name: str) -> Iterator[str]:
    yield "| metric | kind | labels | meaning |"
    yield "| --- | --- | --- | --- |"
    for metric in getattr(metrics, name):
        labels = ", ".join(f"`{label}`" for label in metric.labels)
        yield f"| `{metric.name}` | {metric.kind} | {labels} | {metric.help} |"


def with_tables(page: str) -> str:
    """Return the text of a page with current tables."""

    def written(found: re.Match[str]) -> str:
        rows = _settings(found[3]) if found[2] == "settings" else _metrics(found[3])
        return "\n".join([found[1], *rows, "\n"])

    return _TABLE.sub(written, page)


if __name__ == "__main__":
    for path in (ROOT / "docs").rglob("*.md"):
        text = path.read_text(encoding="utf-8")
        if with_tables(text) != text:
            path.write_text(with_tables(text), encoding="utf-8")
