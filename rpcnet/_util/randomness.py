"""Random values that follow from a seeded generator, so that a simulation can repeat them."""

from __future__ import annotations

from random import Random

_LETTERS = "abcdefghijklmnopqrstuvwxyz"


def child(rng: Random) -> Random:
    """Return a new random generator, seeded from this one, for a part that needs its own."""
    return Random(rng.getrandbits(64))


def random_name(prefix: str, rng: Random) -> str:
    """Return a name that is very unlikely to be taken."""
    return f"{prefix}-{''.join(rng.choice(_LETTERS) for _ in range(6))}"
