"""Small helpers that generate SVG, for the pictures of simulated runs (``timeline_drawing.py`` and ``plot.py``).

Each helper returns one SVG element as a string, and :func:`document` joins the elements to a picture. Positions are
pixels from the top left corner, and time runs to the right.

Texts may come from a user's trace, so all text is escaped here, and characters that XML does not allow are replaced.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from html import escape
from typing import Any

import attrs

INK = "#222"
"""The colour of lines that mark something."""
PALE = "#555"
"""The colour of secondary text."""

_MAX_TICKS = 16
_INVALID = re.compile(r"[^\t\n\r\u0020-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")
"""Characters that are not allowed in XML (XML 1.0, 2.2)."""
_STEPS = (
    *(0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5),
    *(1, 2, 5, 10, 20, 60, 120, 300, 600, 1800, 3600, 36000, 1e9),
)
"""The possible distances between two ticks of the time axis, in seconds."""


@attrs.frozen
class Scale:
    """Maps times to horizontal positions."""

    start: float
    """The time at the left edge, in seconds."""
    end: float
    """The time at the right edge."""
    left: float
    """The position of the left edge."""
    right: float
    """The position of the right edge."""

    def __call__(self, at: float) -> float:
        """Return the position of a time."""
        return self.left + (self.right - self.left) * (at - self.start) / (self.end - self.start)


def element(kind: str, content: str = "", *, title: str = "", **attributes: Any) -> str:
    """Return an SVG element.

    Args:
        kind: the name of the tag.
        content: the text inside the element.
        title: the tooltip.
        **attributes: the attributes; ``_`` in a name stands for ``-``, and numbers are rounded.
    """
    written = "".join(f' {name.replace("_", "-")}="{_written(value)}"' for name, value in attributes.items())
    tooltip = f"<title>{_escaped(title)}</title>" if title else ""
    inner = tooltip + _escaped(content)
    return f"<{kind}{written}>{inner}</{kind}>" if inner else f"<{kind}{written}/>"


def _written(value: object) -> str:
    return f"{value:.7g}" if isinstance(value, float) else _escaped(str(value))


def _escaped(words: str) -> str:
    return escape(_INVALID.sub("\ufffd", words))


def document(width: float, height: float, parts: Iterable[str]) -> str:
    """Return a complete picture on a white background."""
    size = f'width="{width:g}" height="{height:g}" viewBox="0 0 {width:g} {height:g}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="12">'
    return "\n".join((head, rectangle(0, 0, width, height, "white"), *parts, "</svg>", ""))


def text(
    x: float, y: float, words: str, *, anchor: str = "start", size: int = 12, fill: str = "#000", title: str = ""
) -> str:
    """Return text at a position."""
    return element("text", words, title=title, x=x, y=y, text_anchor=anchor, font_size=size, fill=fill)


def line(start: tuple[float, float], end: tuple[float, float], *, title: str = "", **attributes: Any) -> str:
    """Return a line between two points."""
    x1, y1 = start
    x2, y2 = end
    return element("line", title=title, x1=x1, y1=y1, x2=x2, y2=y2, **{"stroke": INK, **attributes})


def rectangle(x: float, y: float, width: float, height: float, fill: str) -> str:
    return element("rect", x=x, y=y, width=width, height=height, fill=fill)


def axis(scale: Scale, y: float) -> Iterable[str]:
    """Yield the time axis: ticks with labels, and the unit."""
    span = scale.end - scale.start
    # Choose the smallest round step that does not give too many ticks.
    step = next((step for step in _STEPS if span / step <= _MAX_TICKS), span / _MAX_TICKS)
    first = math.ceil(scale.start / step)
    for tick in range(first, first + _MAX_TICKS + 1):
        if tick * step <= scale.end:
            x = scale(tick * step)
            yield line((x, y), (x, y + 5))
            yield text(x, y + 19, f"{tick * step:.10g}", anchor="middle")
    yield text(scale.right, y + 37, "seconds", anchor="end")
