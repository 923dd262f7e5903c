"""Writes and reads a ``timedelta`` as a duration in ISO 8601, such as ``PT1H30M`` or ``-P2DT0.5S``.

The rules of this file:

* Equal durations have equal text, which contains every microsecond.
* Years, months and weeks are rejected, because a ``timedelta`` stores none of these units. Years and months also vary
  in length.
"""

from __future__ import annotations

import datetime as dt

from rpcnet._util.late_regex import compile_later

_ZERO = dt.timedelta(0)
_DURATION = compile_later(
    r"([+-]?)P(?=.)(?:([0-9]+)D)?(?:T(?=.)(?:([0-9]+)H)?(?:([0-9]+)M)?(?:([0-9]+)(?:\.([0-9]{1,6}))?S)?)?"
)
"""The groups are the sign, days, hours, minutes, seconds and fraction. ``(?=.)`` rejects a final ``P`` or ``T``."""


def duration_text(value: dt.timedelta) -> str:
    """Return the text of a duration."""
    if value < _ZERO:
        return f"-{duration_text(-value)}"
    minutes, seconds = divmod(value.seconds, 60)
    hours, minutes = divmod(minutes, 60)
    fraction = f".{value.microseconds:06}".rstrip("0") if value.microseconds else ""
    days = f"{value.days}D" if value.days else ""
    time = f"{hours}H" if hours else ""
    time += f"{minutes}M" if minutes else ""
    time += f"{seconds}{fraction}S" if seconds or fraction else ""
    return f"P{days}T{time}" if time else f"P{days or 'T0S'}"


def read_duration(text: str) -> dt.timedelta:
    """Return the duration that a string describes.

    Raises:
        ValueError: it is not a duration in days, hours, minutes and seconds.
        OverflowError: it is longer than a ``timedelta`` can be.
    """
    match = _DURATION.fullmatch(text)
    if match is None:
        raise ValueError("not a duration such as PT1H30M")
    sign, days, hours, minutes, seconds, fraction = match.groups(default="0")
    value = dt.timedelta(
        days=int(days),
        hours=int(hours),
        minutes=int(minutes),
        seconds=int(seconds),
        microseconds=int(fraction.ljust(6, "0")),
    )
    return -value if sign == "-" else value
