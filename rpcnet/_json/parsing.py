"""Parses JSON that may come from the web.

The rules of this file:

* An object must not have a key twice. Otherwise a proxy could check one of the values, and the handler get the other.
* msgspec is several times as fast as the module ``json``, and gets each text first. But it does not notice a repeated
  key, and refuses some texts that ``json`` takes, such as ``NaN``. So msgspec only ever accepts a text. If there is any
  doubt, ``json`` decides, and words the error.
* A gateway only skims the JSON that it passes on. The node then parses it, and refuses repeated keys.
* No check walks through the parsed data, because that would take longer than the parsing.
"""

from __future__ import annotations

import decimal
import json
from typing import Any

import msgspec

from .invalid import InvalidInput

ARRAY_ADVICE = "a stream needs one JSON value on each line; `jq -c '.[]'` converts an array"
_MOST_MEMBERS = 1000
"""An object with more keys is no list of arguments, and would take long to split."""
_DOUBTFUL = object()
_WITH_FLOATS = msgspec.json.Decoder()
_WITH_DECIMALS = msgspec.json.Decoder(float_hook=decimal.Decimal)
_VALUE = msgspec.json.Decoder(msgspec.Raw)
_MEMBERS = msgspec.json.Decoder(dict[str, msgspec.Raw])
_REFUSALS = (msgspec.MsgspecError, ValueError, ArithmeticError, RecursionError)
_SQUARE_BRACKETS = bytes.maketrans(b"{}", b"[]")
_OTHER_BYTES = bytes(byte for byte in range(256) if byte not in b'"[]{}')


class TooDeep(InvalidInput):
    """JSON is nested too deeply to be read. Unlike other invalid JSON, such input is not tried as plain text."""


def read_json(text: str, max_depth: int | None = None) -> Any:
    """Parse JSON; numbers with a point become Decimals, so that no digit is lost.

    Args:
        text: the JSON.
        max_depth: how deep lists and objects may nest; None for Python's own limit.

    Raises:
        InvalidInput: it is not valid JSON, nests too deeply, or an object has a key twice.
    """
    return _read(text.encode(errors="surrogatepass"), max_depth, _WITH_DECIMALS, _SLOWLY_WITH_DECIMALS)


def read_with_floats(text: bytes, max_depth: int | None = None) -> Any:
    """Like :func:`read_json`, but numbers with a point become floats, as in FastAPI."""
    return _read(text, max_depth, _WITH_FLOATS, _SLOWLY_WITH_FLOATS)


def read_line(line: str, max_depth: int | None = None) -> Any:
    """Like :func:`read_json`, for one line of a stream."""
    try:
        return read_json(line, max_depth)
    except InvalidInput as invalid:
        begins_array = line.lstrip().startswith("[") and line.count("[") > line.count("]")
        if begins_array and not isinstance(invalid, TooDeep):
            raise InvalidInput(f"begins a JSON array that does not end on this line; {ARRAY_ADVICE}") from None
        raise


def _read(text: bytes, max_depth: int | None, quick: msgspec.json.Decoder[Any], slow: json.JSONDecoder) -> Any:
    data = _quickly_parsed(text, quick)
    try:
        if data is _DOUBTFUL:
            data = slow.decode(text.decode(errors="surrogatepass"))
    except RecursionError:
        raise _too_deep(max_depth) from None
    except ValueError as error:
        raise InvalidInput(f"not valid JSON: {error}") from None
    except ArithmeticError:
        raise InvalidInput("not valid JSON: the exponent of a number is too large") from None
    if max_depth is not None and _is_deeper(text, max_depth):
        raise _too_deep(max_depth)
    return data


def _too_deep(max_depth: int | None) -> TooDeep:
    limit = "" if max_depth is None else f"; the limit is {max_depth} levels"
    return TooDeep(f"JSON that nests too deeply{limit}")


def can_pass_on(text: bytes, max_depth: int) -> bool:
    """Return whether a text is plainly JSON within the limit, without parsing it. Its keys are not compared."""
    return _skimmed(text, max_depth, _VALUE) is not None


def members_of(text: bytes, max_depth: int) -> dict[str, bytes] | None:
    """Return the JSON text of each value in an object, by its key, without parsing these values.

    The result is None unless the text is plainly an object within the limit, and each of its own keys occurs once.
    """
    found = _skimmed(text, max_depth, _MEMBERS)
    if found is None or len(found) > _MOST_MEMBERS:
        return None
    members = {key: bytes(value) for key, value in found.items()}
    # A key that occurs twice has two colons, but only one member.
    colons = len(members) + sum(value.count(b":") for value in members.values())
    return members if colons == text.count(b":") else None


def _skimmed(text: bytes, max_depth: int, decoder: msgspec.json.Decoder[Any]) -> Any:
    """Return what a decoder with ``msgspec.Raw`` finds in a text; None if the text may be invalid, or is too deep."""
    try:
        text.decode()  # msgspec does not check the encoding of what it skips.
        found = decoder.decode(text)
    except _REFUSALS:
        return None
    return None if _is_deeper(text, max_depth) else found


def _quickly_parsed(text: bytes, decoder: msgspec.json.Decoder[Any]) -> Any:
    """Return the data in a text; ``_DOUBTFUL`` if the text may be invalid, or may have a key twice."""
    try:
        data = decoder.decode(text)
        written_again = msgspec.json.encode(data)
    except _REFUSALS:
        return _DOUBTFUL
    # Each key is followed by a colon. The data only has one of two equal keys, and so is written with fewer colons.
    # An escaped colon in a string would be written as a plain one, and could make up for that.
    has_escaped_colon = b"\\" in text and (b"\\u003a" in text or b"\\u003A" in text)
    return _DOUBTFUL if has_escaped_colon or written_again.count(b":") != text.count(b":") else data


def _is_deeper(text: bytes, max_depth: int) -> bool:
    """Return whether valid JSON nests deeper than ``max_depth`` lists and objects.

    The text is reduced to its brackets, which are then removed from the inside out::

        {"a": ["[", {}]}    the text
        [""["["[]]]         its quotes and brackets, all of them square
        [[[]]]              without the strings
        [[]]                after one round. Each round removes one level.
    """
    if len(text) <= 2 * max_depth:
        return False
    if b"\\" in text:  # An escaped quote does not end a string, but the quote after an escaped backslash does.
        text = text.replace(b"\\\\", b"").replace(b'\\"', b"")
    marks = text.translate(_SQUARE_BRACKETS, _OTHER_BYTES)
    # Most strings have no bracket. Removing their pairs of quotes first leaves `split` little to do.
    brackets = b"".join(marks.replace(b'""', b"").split(b'"')[::2])
    for _ in range(max_depth):
        if not brackets:
            break
        brackets = brackets.replace(b"[]", b"")
    return bool(brackets)


def _without_repeated_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Return the dict for a JSON object. The module ``json`` would silently keep the last value of a repeated key."""
    by_key = dict(pairs)
    if len(by_key) < len(pairs):
        raise ValueError("an object has a key twice")
    return by_key


_SLOWLY_WITH_FLOATS = json.JSONDecoder(object_pairs_hook=_without_repeated_keys)
_SLOWLY_WITH_DECIMALS = json.JSONDecoder(parse_float=decimal.Decimal, object_pairs_hook=_without_repeated_keys)
