"""The rows of stored values, and the writes that change them.

A *version* is a random number that each write of a row replaces. A counter would repeat after a delete, or after a
backup is restored, and a stale writer could then overwrite newer data.
"""

from __future__ import annotations

import enum

import msgspec

NO_VERSION = 0
"""The version of a row that does not exist."""
UNEXAMINED = 0
"""The alarm's time in a row whose writer has no alarm. It is long past, so a node with an alarm looks at the row."""
POLL_INTERVAL = 0.25
"""Seconds after which a node asks the store again when the next alarm is due."""


class AlarmQueue(enum.Enum):
    """The rows that wait for an alarm. Each value has the column with their time, and their condition."""

    DUE = ("alarm_at", "alarm_retry IS NULL AND alarm_at > 0")
    """No node has claimed the alarm yet."""
    RETRIED = ("alarm_retry", "alarm_retry IS NOT NULL")
    """The alarm has been claimed, but not committed."""
    UNEXAMINED = ("alarm_at", "alarm_retry IS NULL AND alarm_at = 0")
    """A node without the alarm has written the row, so its time is unknown."""


class StoreError(Exception):
    """The store has failed, or has not answered. The message has no password."""


class Row(msgspec.Struct, frozen=True):
    """What the store has for one key."""

    version: int = NO_VERSION
    schema: int = 0
    """The number of the schema that describes ``value``."""
    value: bytes = b""
    """The encoded value; empty if the row does not exist."""
    alarm_at: int | None = None
    """When the alarm is to run, in microseconds since 1970; None for never."""
    alarm_fired: int | None = None
    """The latest time for which the alarm has run."""


ABSENT = Row()


class Write(msgspec.Struct):
    """Replaces a row if it has the expected version."""

    name: str
    key: bytes
    expected: int
    row: Row | None
    """The new row, or ``ABSENT`` to delete it. None only confirms the version."""


class SchemaRecord(msgspec.Struct, frozen=True):
    """One version of the class of a stored name."""

    number: int
    """Counts the schemas of the name in the order in which nodes have started with them, from 1."""
    description: str
    """The types of the key and the value, as JSON."""
    migration: str
    """The name of the function in ``migrate=``; empty without one."""
