"""The work: pictures of the Mandelbrot set as text, row by row. This module is independent of the cluster."""

from __future__ import annotations

import math

import attrs
from attrs.validators import and_, ge, gt, le

SHADES = " .,:;=+*o%#@"


@attrs.frozen
class Picture:
    """The picture to render. Values out of range are rejected both where they are set and where they are received."""

    x: float = -0.65
    """The centre, on the real axis."""
    y: float = 0.0
    """The centre, on the imaginary axis."""
    width: float = attrs.field(default=3.0, validator=gt(0))
    """The visible width, on the real axis."""
    columns: int = attrs.field(default=78, validator=and_(ge(1), le(500)))
    """The number of characters in a row."""
    rows: int = attrs.field(default=32, validator=and_(ge(1), le(500)))
    """The number of rows; a row is twice as high as a character is wide."""
    depth: int = attrs.field(default=20_000, validator=and_(ge(1), le(100_000)))
    """The number of iterations after which a point counts as part of the set."""


def render_row(picture: Picture, row: int) -> str:
    """Render one row. Takes some hundredths of a second of CPU time."""
    step = picture.width / picture.columns
    y = picture.y + (picture.rows / 2 - row) * 2 * step
    return "".join(
        _shade(complex(picture.x + (column - picture.columns / 2) * step, y), picture.depth)
        for column in range(picture.columns)
    )


def _shade(point: complex, depth: int) -> str:
    """Return the character for a point: the more iterations it takes to escape, the denser, on a logarithmic scale."""
    z = 0j
    for count in range(depth):
        if abs(z) > 2:
            return SHADES[int(math.log(1 + count) / math.log(1 + depth) * len(SHADES))]
        z = z * z + point
    return SHADES[-1]
