"""Reads text that people write: files in the encodings that editors use, quoted values, and lists."""

from __future__ import annotations

import io
import json
import re


def decode_text(data: bytes, *, errors: str = "strict") -> str:
    """Decode a file in UTF-8, UTF-16 or UTF-32, with a line feed for each line break, or raise ``ValueError``."""
    encoding = json.detect_encoding(data)
    try:
        return io.TextIOWrapper(io.BytesIO(data), encoding, errors).read()
    except UnicodeDecodeError as error:
        # The message shows no content, because the file may have passwords.
        line = error.object[: error.start].decode(error.encoding, "replace").count("\n") + 1
        raise ValueError(f"line {line}: is not valid {error.encoding.upper()}; save the file as UTF-8") from None


def unquoted(text: str) -> str:
    """Strip spaces and one pair of quotes from a string."""
    text = text.strip()
    mark = text[:1]
    is_quoted = len(text) > 1 and mark in "\"'" and text.find(mark, 1) == len(text) - 1
    return text[1:-1].strip() if is_quoted else text


def split_words(text: str) -> list[str]:
    """Split a list at commas, semicolons and spaces, and strip the quotes around each word."""
    return [word for part in re.split(r"[\s,;]+", text) if (word := unquoted(part))]
