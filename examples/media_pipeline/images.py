"""The work: draw photos, and make small versions of them. This module is independent of the cluster."""

from __future__ import annotations

import io
import random
from pathlib import Path

from PIL import Image, ImageDraw, ImageOps


def shrink(photo: bytes, width: int) -> bytes:
    """Return a photo as WebP, at most ``width`` pixels wide and high. Takes some tenths of a second of CPU time.

    Raises:
        OSError: this is not a picture, or not all of it.
    """
    result = io.BytesIO()
    with Image.open(io.BytesIO(photo)) as picture:
        picture.thumbnail((width, width))
        ImageOps.exif_transpose(picture).save(result, "WEBP")
    return result.getvalue()


def draw_photos(folder: Path, count: int, size: tuple[int, int] = (2400, 1600)) -> None:
    """Draw photos of balloons into a folder; always the same ones."""
    for number in range(count):
        rng = random.Random(number)
        sky, horizon, *balloons = [(rng.randrange(256), rng.randrange(256), rng.randrange(256)) for _ in range(14)]
        photo = ImageOps.colorize(Image.linear_gradient("L"), sky, horizon).resize(size, Image.Resampling.NEAREST)
        for colour in balloons:
            x = rng.randrange(size[0])
            y = rng.randrange(size[1])
            radius = rng.randrange(size[1] // 20, size[1] // 4)
            ImageDraw.Draw(photo).ellipse((x - radius, y - radius, x + radius, y + radius), fill=colour)
        photo.save(folder / f"photo-{number:03}.jpg")
