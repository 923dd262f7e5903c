"""Write the tables of the reference from the code; ``make format`` runs this.

A table follows each of these lines:

* ``<!-- settings: RpcConfig -->``: the fields of a class in rpcnet/config.py, each with the first paragraph of its
  docstring.
* ``<!-- options: run -->``: the options of a command, with their variables and their help.
* ``<!-- statistics: NodeStatistics -->``: the fields of a class in rpcnet/statistics.py, and those of its parts.
* ``<!-- metrics: NODE -->``: the metrics of a table in the exporter.
"""

from __future__ import annotations

import ast
import enum
import re
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any, get_args, get_origin, get_type_hints

import attrs

from rpcnet import config, statistics
from rpcnet.cli._commands import Commands
from rpcnet.cli._node_options import NodeOptions
from rpcnet.ext.prometheus import _metrics as metrics

ROOT = Path(__file__).resolve().parent.parent.parent
_TABLE = re.compile(r"(<!-- (settings|options|statistics|metrics): (\w+) -->\n)\n*(?:\|.*\n)*\n*")
_ROLE = re.compile(r":\w+:`([^`]+)`")
_UNITS = {"MiB": 1 << 20, "KiB": 1 << 10}


@cache
def _sources() -> list[str]:
    return [path.read_text(encoding="utf-8") for path in (ROOT / "rpcnet").rglob("*.py")]


def _docstrings(cls: type) -> dict[str, str]:
    """Return the first paragraph of each field's docstring, as Markdown."""
    # The ``__module__`` of a public class is the package, so ``inspect`` does not find its file.
    definition = re.compile(rf"\nclass {cls.__name__}[:(]")
    [source] = [text for text in _sources() if definition.search(text)]
    tree = ast.parse(source)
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


def _choices(name: str) -> list[str]:
    """Return the values of an option of nodes that is an enum."""
    annotation = get_type_hints(NodeOptions).get(name)
    enums = [each for each in (annotation, *get_args(annotation)) if isinstance(each, enum.EnumType)]
    return [name.lower() for each in enums for name in each.__members__]


def _options(name: str) -> Iterator[str]:
    yield "| option | variable | default | meaning |"
    yield "| --- | --- | --- | --- |"
    for option in Commands()[name].params:
        if option.param_type_name != "option" or option.hidden:
            continue
        value = option.metavar or "|".join(_choices(option.name)) or option.name.upper()
        usage = option.opts[0] if option.is_flag else f"{option.opts[0]} {value}"
        variables = [option.envvar] if isinstance(option.envvar, str) else option.envvar or []
        default = option.show_default if isinstance(option.show_default, str) else getattr(option.default, "value", "")
        cells = (f"`{usage}`", ", ".join(f"`{each}`" for each in variables), default, option.help)
        yield "| " + " | ".join(cell.replace("|", "/") for cell in cells) + " |"  # in code, the site would show "\|"


_NOT_EXPANDED = {"client", "pump", "quic", "membership", "sealing", "user", "detector"}
"""Counters whose fields get no rows. The client has a table of its own, and the others belong to the lower layers."""


def _statistics(name: str) -> Iterator[str]:
    yield "| field | meaning |"
    yield "| --- | --- |"
    yield from _counters(getattr(statistics, name), "")


def _counters(cls: Any, prefix: str) -> Iterator[str]:
    """Yield a row for each field, followed by those of the object that it holds, or of each one in a collection."""
    meanings = _docstrings(cls)
    for name, annotation in get_type_hints(cls).items():
        yield f"| `{prefix}{name}` | {meanings[name]} |"
        index = "[…]" if get_origin(annotation) else ""
        for part in get_args(annotation) or (annotation,):
            if attrs.has(part) and f"{prefix}{name}" not in _NOT_EXPANDED:
                yield from _counters(part, f"{prefix}{name}{index}.")


def _metrics(name: str) -> Iterator[str]:
    yield "| metric | kind | labels | meaning |"
    yield "| --- | --- | --- | --- |"
    for metric in getattr(metrics, name):
        labels = ", ".join(f"`{label}`" for label in metric.labels)
        yield f"| `{metric.name}` | {metric.kind} | {labels} | {metric.help} |"


def with_tables(page: str) -> str:
    """Return the text of a page with current tables."""

    def written(found: re.Match[str]) -> str:
        table = {"settings": _settings, "options": _options, "statistics": _statistics, "metrics": _metrics}[found[2]]
        return "\n".join([found[1], *table(found[3]), "\n"])

    return _TABLE.sub(written, page).rstrip() + "\n" if _TABLE.search(page) else page


if __name__ == "__main__":
    for path in (ROOT / "docs").rglob("*.md"):
        text = path.read_text(encoding="utf-8")
        if with_tables(text) != text:
            path.write_text(with_tables(text), encoding="utf-8")
