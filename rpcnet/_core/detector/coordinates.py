"""Network coordinates, which predict the round trip between two nodes (Vivaldi; Dabek et al. 2004).

A node probes only a few members per minute, so it has no measurement for most members. Vivaldi places every node in a
space in which distance predicts the round trip. Each measurement acts like a spring, which pulls the node towards the
position that explains it. Coordinates are a tuple ``(x, y, height, error)``; the error says how uncertain they are.

The rules of this file:

* A node has a position in a plane and a height above it. The height is the time that its packets need to reach the
  network and return, regardless of their destination (section 5.4). The distance between two nodes is their distance in
  the plane plus both heights, all in seconds.
* Each measured round trip moves this node towards or away from the other one, by a part of the prediction error. The
  part is greater the less certain this node is and the more certain the other one is (adaptive timestep, section 3.5;
  both constants are 1/4).
* Two nodes at the same point are moved apart in a random direction.
* Received coordinates are validated. Invalid or implausibly large numbers are ignored. No node counts as
  more certain than ``_SUREST``, so a node that claims an error of zero gains no special influence.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from rpcnet._core.signals import Coordinates

if TYPE_CHECKING:
    import random

ORIGIN: Coordinates = (0.0, 0.0, 1e-4, 1.0)
"""The position of a node before its first measurement."""

_MAX_SECONDS = 10.0
_MAX_ERROR = 1.5
_SUREST = 0.02  # The least error.
_LEAST_HEIGHT = 1e-5
_GAIN = 0.25
_POINT = 1e-9  # Two nodes that are closer than this are at the same point.
# A new position is published if it has moved by this share of a typical round trip and by this many seconds, or if its
# error has changed by this much.
_MOVED_PART = 0.2
_MOVED_SECONDS = 0.0002
_MOVED_ERROR = 0.1
_PUBLISH_INTERVAL = 1.0


def is_sane(coordinates: Coordinates) -> bool:
    """Return whether these coordinates are plausible."""
    x, y, height, error = coordinates
    is_near = abs(x) <= _MAX_SECONDS and abs(y) <= _MAX_SECONDS  # This is false for NaN, too.
    return is_near and 0.0 <= height <= _MAX_SECONDS and 0.0 <= error <= _MAX_SECONDS


def distance(a: Coordinates, b: Coordinates) -> float:
    """Return the predicted round trip between two nodes, in seconds."""
    a_x, a_y, a_height, _ = a
    b_x, b_y, b_height, _ = b
    return math.hypot(a_x - b_x, a_y - b_y) + a_height + b_height


def updated(own: Coordinates, other: Coordinates, rtt: float, rng: random.Random) -> Coordinates:
    """Return a node's position after it measured a round trip of ``rtt`` seconds to another one.

    Nothing changes if the other node's coordinates or the round trip are implausible.
    """
    if not is_sane(other) or not 0.0 < rtt <= _MAX_SECONDS:
        return own
    x, y, height, error = own
    other_x, other_y, other_height, other_error = other
    predicted = distance(own, other)

    # The less certain this node is compared with the other one, the more the sample counts.
    weight = error / (error + min(max(other_error, _SUREST), _MAX_ERROR))
    gain = _GAIN * weight
    sample_error = min(abs(predicted - rtt) / rtt, _MAX_ERROR)
    error = min(max(sample_error * gain + error * (1.0 - gain), _SUREST), _MAX_ERROR)

    # A positive force pushes this node away from the other one.
    force = gain * (rtt - predicted)
    distance_in_plane = math.hypot(x - other_x, y - other_y)
    if distance_in_plane > _POINT:
        x += force * (x - other_x) / predicted
        y += force * (y - other_y) / predicted
    elif force > 0.0:
        angle = rng.uniform(0.0, 2.0 * math.pi)
        x += force * math.cos(angle)
        y += force * math.sin(angle)
    # The heights take the share of the force that they have in the predicted distance.
    height = max(height + force * (height + other_height) / predicted, _LEAST_HEIGHT)
    moved = (x, y, height, error)
    return moved if is_sane(moved) else ORIGIN


class Position:
    """This node's position, and the position that it has last published."""

    def __init__(self) -> None:
        self.coordinates = ORIGIN
        self.is_known = False
        """Whether anything was measured yet."""
        self._published: Coordinates | None = None
        self._published_at = -math.inf

    def measured(self, other: Coordinates, rtt: float, rng: random.Random) -> None:
        """Update the position with a round trip to a node at ``other``."""
        moved = updated(self.coordinates, other, rtt, rng)
        if moved is not self.coordinates:
            self.coordinates = moved
            self.is_known = True

    def should_publish(self, typical: float, now: float) -> bool:
        """Return whether the position has changed enough to be published, given a ``typical`` round trip in seconds.

        It is published at most once a second.
        """
        if not self.is_known or 0.0 <= now - self._published_at < _PUBLISH_INTERVAL:
            return False
        published = self._published
        if published is None:
            return True
        x, y, height, error = self.coordinates
        old_x, old_y, old_height, old_error = published
        moved = math.hypot(x - old_x, y - old_y) + abs(height - old_height)
        return moved > max(_MOVED_SECONDS, _MOVED_PART * typical) or abs(error - old_error) > _MOVED_ERROR

    def publish(self, now: float) -> Coordinates:
        """Return the coordinates to publish now."""
        self._published = self.coordinates
        self._published_at = now
        return self.coordinates
