"""Makes the text that a caller has sent, such as metadata, safe for the log.

The rules of this file:

* Metadata is only logged on request, and never under a key that names a credential. A value that looks like a
  credential is hidden under any key.
* A logged field has no space, quote, bracket or control character. So a caller cannot forge further fields or lines,
  whatever the format of the log.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable
from urllib.parse import quote

from rpcnet.errors import ConfigError

from .late_regex import compile_later

MAX_FIELD_CHARS = 200
_TAKEN = frozenset(
    {
        *vars(logging.LogRecord("", 0, "", 0, "", (), None)),
        *dir(logging.LogRecord),
        *("message", "asctime", "node", "peer", "method", "call_id", "trace_id"),
        *("status", "seconds", "http_method", "http_status", "path"),
    }
)
"""The attributes that log records already have, which no metadata key may replace."""
_CREDENTIAL_KEY = compile_later(
    r"authorization|authentication|(^|_)auth$|token|secret|passw|cookie|credential|jwt|bearer|(api|access|private)_?key",
    re.IGNORECASE,
)
_CREDENTIAL = compile_later(r"(?i:\b(bearer|basic) +\S{8})|eyJ[\w-]{8,}(\.|$)")
"""Matches the value of an ``Authorization`` header, or a JSON Web Token."""
_TRACEPARENT = compile_later(
    r"(?:(00)|(?!00|ff)[0-9a-f]{2})-(?!0{32})([0-9a-f]{32})-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}(?(1)|(?:-[!-~]{0,200})?)"
)
"""Matches ``VERSION-TRACE-PARENT-FLAGS`` (W3C Trace Context, section 3.2). Only later versions have more fields.

Group 1 matches if the version is ``00``, and group 2 is the trace id.
"""


def field_name(key: str) -> str:
    """Return the attribute of log records for a metadata key."""
    return re.sub(r"\W", "_", key)


def check_logged_keys(setting: str, keys: Iterable[str]) -> None:
    """Raise ConfigError if a metadata key must not be logged, or its attribute has another meaning."""
    seen: dict[str, str] = {}
    for key in keys:
        name = field_name(key)
        if _CREDENTIAL_KEY.search(name):
            raise ConfigError(f"{setting}: {key!r} names a credential, and those are never logged")
        if name in _TAKEN or seen.setdefault(name, key) != key:
            raise ConfigError(f"{setting}: {key!r} cannot be logged, because log records already have {name!r}")


def field_text(text: str) -> str:
    """Return a caller's text for a log: truncated and percent-encoded."""
    start = text[:MAX_FIELD_CHARS]
    if _CREDENTIAL.search(start):
        return "<hidden>"
    return quote(start, safe="/:@+", errors="replace") + ("..." if len(text) > len(start) else "")


def on_one_line(text: str) -> str:
    """Escape line breaks and other control characters."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() or char == "\t" else ascii(char)[1:-1] for char in text)


def trace_id_of(traceparent: str) -> str:
    """Return the trace id in the value of ``traceparent``; empty if that is invalid."""
    match = _TRACEPARENT.fullmatch(traceparent)
    return "" if match is None else match[2]
