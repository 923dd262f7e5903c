"""The format of *JSON calls*, in which the node writes results and errors as JSON. See docs/protocol.md.

The body of such a request has a *head* of three bytes, and then a CBOR list with the arguments::

    0x42 | the number of the JSON style | 1 if the arguments are separate, else 0 | the list

Usually the gateway has converted all arguments from JSON, and the list is the same as in any other call. If the
gateway must omit an argument, or cannot convert one, the arguments are *separate*. Each entry of the list is then None
for an omitted argument, a string of JSON for the node to convert, or bytes with the CBOR of a converted argument.

The body of a result is JSON text inside a CBOR tag, or plain data after the marker ``DATA``.

The rules of this file:

* The body of any other request starts as a CBOR array, whereas the head is a CBOR string. So a worker process
  recognizes a JSON call without help from its node.
* JSON is marked as such, so neither side can take an ordinary value for JSON, whatever middleware has returned.
"""

from __future__ import annotations

from .styles import Style

_STYLES = (Style.RPCNET, Style.FASTAPI)
HEAD_START = b"\x42"
"""The first byte of the arguments of a JSON call. In CBOR, it starts a string of two bytes."""
HEAD_BYTES = 3
_HEADS = {
    HEAD_START + bytes((number, is_separate)): (style, is_separate)
    for number, style in enumerate(_STYLES)
    for is_separate in (False, True)
}
_TEXT = b"\xd9\x01\x06\x5a"
"""CBOR's tag for embedded JSON, 262, and the first byte of a string whose length follows in four bytes."""
DATA = b"\xd9\xd9\xf7"
"""CBOR's tag 55799. It precedes plain data that the gateway only has to write as JSON."""


def head_of(style: Style, *, is_separate: bool) -> bytes:
    """Return what precedes the arguments. If they are separate, each is omitted, JSON, or encoded on its own."""
    return HEAD_START + bytes((_STYLES.index(style), is_separate))


def read_head(body: bytes) -> tuple[Style, bool] | None:
    """Return the style of a JSON call, and whether its arguments are separate; None for any other call."""
    return _HEADS.get(bytes(body[:HEAD_BYTES]))


def embed(text: bytes) -> bytes:
    """Return the body for a JSON text."""
    return b"".join((_TEXT, len(text).to_bytes(4), text))


def embedded(body: bytes) -> bytes | None:
    """Return the JSON text in a body; None if it is another kind of body."""
    if body[:4] != _TEXT:
        return None
    return body[8:] if type(body) is bytes else bytes(body[8:])  # The text follows the marker and its length.
