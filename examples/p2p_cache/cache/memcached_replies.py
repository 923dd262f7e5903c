"""Format the replies to memcached clients. No I/O."""

from __future__ import annotations

from collections.abc import Mapping

from .contract import Found, Outcome, Result

__all__ = ["END", "OK", "TOO_LARGE", "server_error", "statistics", "value", "written"]

END = b"END\r\n"
OK = b"OK\r\n"

TOO_LARGE = b"SERVER_ERROR object too large for cache\r\n"
_STORING = {
    Outcome.DONE: b"STORED\r\n",
    Outcome.ABSENT: b"NOT_STORED\r\n",
    Outcome.PRESENT: b"NOT_STORED\r\n",
    Outcome.CHANGED: b"EXISTS\r\n",
}
_NOT_FOUND = {Outcome.ABSENT: b"NOT_FOUND\r\n"}
_BY_VERB: Mapping[str, Mapping[Outcome, bytes]] = {
    "cas": {**_STORING, **_NOT_FOUND},
    "delete": {Outcome.DONE: b"DELETED\r\n", **_NOT_FOUND},
    "touch": {Outcome.DONE: b"TOUCHED\r\n", **_NOT_FOUND},
    "incr": _NOT_FOUND,
    "decr": _NOT_FOUND,
    "too large": {Outcome.DONE: TOO_LARGE, Outcome.ABSENT: TOO_LARGE},
    "append": {**_STORING, Outcome.TOO_LARGE: b"NOT_STORED\r\n"},
    "prepend": {**_STORING, Outcome.TOO_LARGE: b"NOT_STORED\r\n"},
}
"""The replies that depend on the command. Commands without an entry use ``_STORING``.

"too large" is not a real command. It stands for a ``set`` whose value is too large, which only deletes the old value.
"""
_OF_ALL = {
    Outcome.NOT_A_NUMBER: b"CLIENT_ERROR cannot increment or decrement non-numeric value\r\n",
    Outcome.TOO_LARGE: TOO_LARGE,
    Outcome.HALTED: b"SERVER_ERROR this side of a partition may not decide that\r\n",
    Outcome.UNREACHABLE: b"SERVER_ERROR nobody who could write it was reached in time\r\n",
    Outcome.UNKNOWN: b"SERVER_ERROR the node that decides was lost; the change may have been made\r\n",
}
"""The errors that are the same for all commands."""


def written(verb: str, result: Result) -> bytes:
    """Return the reply to a change. ``verb`` is the command that has asked for it, such as ``set``."""
    if verb in ("incr", "decr") and result.outcome is Outcome.DONE:
        return b"%d\r\n" % result.number
    return _BY_VERB.get(verb, _STORING).get(result.outcome) or _OF_ALL[result.outcome]


def value(key: str, found: Found, *, with_token: bool) -> bytes:
    """Return the reply for a value."""
    head = b"VALUE %b %d %d" % (key.encode(), found.flags, len(found.value))
    if with_token:
        head += b" %d" % found.token
    return b"%b\r\n%b\r\n" % (head, found.value)


def statistics(values: Mapping[str, object]) -> bytes:
    """Return the reply for counters, by name."""
    return b"".join([f"STAT {name} {number}\r\n".encode() for name, number in values.items()]) + END


def server_error(error: Exception) -> bytes:
    """Return the reply for an error of the cluster, with its message on one line."""
    return b"SERVER_ERROR %b\r\n" % b" ".join(str(error).encode().split())
