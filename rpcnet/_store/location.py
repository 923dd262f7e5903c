"""Reads the setting ``store``, which is the path of a SQLite file or the URL of a PostgreSQL database.

A URL may have a password. So no message shows a setting that looks like a URL, not even an invalid one.
"""

from __future__ import annotations

import re
from pathlib import Path

import msgspec

from rpcnet._util.hidden import Hidden, hides_variables
from rpcnet.errors import ConfigError

BOTH_FORMS = "a path such as state.db for SQLite on one machine, or a URL such as postgresql://user@host/database"
_POSTGRESQL = ("postgresql://", "postgres://")
_NOT_A_PATH = re.compile(r"^[A-Za-z][\w+]+:|://|^:memory:$|:[^/\\]*@|\b(?:host|dbname|user|password) *=")
"""Matches other URLs, SQLite's name for a database in memory, and PostgreSQL's settings in the form ``key=value``."""


class Location(msgspec.Struct, frozen=True):
    """Where a store is. Exactly one of the two fields is set."""

    path: str = ""
    """The absolute path of a SQLite file."""
    url: Hidden[str] | None = None
    """The URL of a PostgreSQL database."""


@hides_variables
def location_of(setting: str, directory: str) -> Location:
    """Return the location that a setting names. A relative path is relative to ``directory``.

    Raises:
        ConfigError: the setting has neither form.
    """
    if setting.startswith(_POSTGRESQL):
        return Location(url=Hidden(setting))
    if not setting.strip() or "\0" in setting or _NOT_A_PATH.search(setting):
        raise ConfigError(f"store: must be {BOTH_FORMS}")
    return Location(path=str(Path(directory, Path(setting).expanduser())))
