"""Finds the time zone of a datetime that has arrived, by its key, such as ``Europe/Paris``.

A datetime is sent as ISO 8601 text with a fixed offset. The key of its zone travels separately; see ``codec/zones.py``.

The rules of this file:

* A key from a peer is first compared with the list of this machine's zones. ``ZoneInfo`` itself would look for a file
  or a package of whatever name the peer has chosen.
* Adding the zone never changes the instant or the clock time of a datetime. If this machine lacks the zone, or its
  rules give another offset, the datetime keeps its fixed offset, and a warning is logged once.
"""

from __future__ import annotations

import datetime as dt
import functools
import logging
import zoneinfo

_log = logging.getLogger("rpcnet.rpc")
_parse = dt.datetime.fromisoformat
_combine = dt.datetime.combine

Zone = tuple[str, int]
"""The key of a datetime's zone, and its ``fold``, which is 1 for the second occurrence of an hour that repeats."""

_loaded: dict[str, zoneinfo.ZoneInfo] = {}
"""Keeps zones alive, so that each file is read once: ``ZoneInfo`` only keeps eight that nothing refers to."""
_reported: set[str | None] = set()
"""The zones about which a warning has been logged. None stands for all the zones that this machine lacks."""


@functools.cache
def zone_keys() -> frozenset[str]:
    """Return the keys of this machine's zones, without ``localtime``, which is another zone on each machine."""
    return frozenset(zoneinfo.available_timezones() - {"localtime"})


def key_of(zone: dt.tzinfo | None) -> str | None:
    """Return the key by which another machine can find a zone; None if there is none."""
    if isinstance(zone, zoneinfo.ZoneInfo) and type(key := zone.key) is str and key in zone_keys():
        return key
    return None


def read_zoned(text: str, sent: Zone) -> dt.datetime:
    """Parse a datetime, and replace its fixed offset by the zone that was sent, unless that changes the instant.

    Raises:
        ValueError: the text is not a datetime in ISO 8601.
    """
    moment = _parse(text)
    key, fold = sent
    if key not in zone_keys():
        return _without_zone(moment, key, None, "this machine lacks the zone; install or update the package tzdata")
    try:
        zone = _loaded[key] = zoneinfo.ZoneInfo(key)
    except (OSError, ValueError, zoneinfo.ZoneInfoNotFoundError) as error:
        return _without_zone(moment, key, key, f"the zone cannot be loaded: {error}")
    # `combine` takes a third of the time of `replace`.
    zoned = moment.replace(tzinfo=zone, fold=1) if fold else _combine(moment, moment.time(), zone)
    if moment.tzinfo is None or zone.utcoffset(zoned) != moment.tzinfo.utcoffset(None):
        return _without_zone(
            moment, key, key, "its sender has other rules for the zone; update tzdata on both machines"
        )
    return zoned


def _without_zone(moment: dt.datetime, key: str, subject: str | None, reason: str) -> dt.datetime:
    """Return a datetime as it is, and log why it has no zone.

    The warning is only logged once for each ``subject``: the key of the zone, or None for all zones that are missing.
    """
    if subject not in _reported:
        _reported.add(subject)
        _log.warning("a datetime in the time zone %.60r arrives with a fixed offset, because %s", key[:60], reason)
    return moment
