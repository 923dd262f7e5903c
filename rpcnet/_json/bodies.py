"""The format of *JSON calls*, in which the node writes results and errors as JSON. See docs/protocol.md.

The body of such a request has a *head* of three bytes, and then a CBOR list with the arguments::

    0x42 | the number of the JSON style | 1 if the arguments are separate, else 0 | the list

Usually the gateway has converted all arguments from JSON, and the list is the same as in any other call. If the
gateway must omit an argument, or cannot convert one, the arguments are *separate*. Each entry of the list is then None
for an omitted argument, a string of JSON for the node to convert, or bytes with the CBOR of a converted argument.

The body of a result is JSON text inside a CBOR tag, or plain data after the marker ``DATA``.

``rpcnet call`` wants ordinary results, but its arguments are *raw input* like those of a JSON call: the code of their
classes has not run yet. It says so by writing the length of their list in eight bytes, which no other caller does.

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
INPUT_START = b"\x9b"
"""The first byte of raw input whose result is not JSON. In CBOR, it starts a list whose length takes eight bytes."""
VARIANT_STARTS = (HEAD_START, INPUT_START)
"""The first bytes of the arguments for which a node needs another codec than the ordinary one."""
HEAD_BYTES = 3
_HEADS = {
    HEAD_START + bytes((number, is_separate)): (style, is_separate)
    for number, style in enumerate(_STYLES)
    for is_separate in (False, True)
}
_LIST_HEAD_BYTES = {0x98: 2, 0x99: 3}
"""The size of the head of a list with 24 or more elements, by its first byte (RFC 8949, 3.1)."""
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


def as_raw_input(body: bytes, count: int) -> bytes:
    """Mark the ordinary encoding of ``count`` arguments as raw input."""
    head_bytes = _LIST_HEAD_BYTES.get(body[0], 1)
    return INPUT_START + count.to_bytes(8) + body[head_bytes:]


def embed(text: bytes) -> bytes:
    """Return the body for a JSON text."""
    return b"".join((_TEXT, len(text).to_bytes(4), text))


def embedded(body: bytes) -> bytes | None:
    """Return the JSON text in a body; None if it is another kind of body."""
    if body[:4] != _TEXT:
        return None
    return body[8:] if type(body) is bytes else bytes(body[8:])  # The text follows the marker and its length.
