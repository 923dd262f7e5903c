"""Text that people write: files in the encodings that editors use, quoted values, and lists.

The rules of this file:

* A byte-order mark determines the encoding; without one it is UTF-8. Nothing is guessed: text in a code page, or in
  UTF-16 without a mark, is an error that explains how to save the file.
* Every line of the returned text ends with a line feed, whatever the file uses.
"""

from __future__ import annotations

import codecs
import re
from typing import Literal

_MARKS = {  # longer marks first: the mark of UTF-32 begins with that of UTF-16
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}


def has_bom(data: bytes) -> bool:
    """Return whether a file begins with a byte-order mark."""
    return data.startswith(tuple(_MARKS))


def decode_text(data: bytes, *, errors: Literal["strict", "replace"] = "strict", is_cut: bool = False) -> str:
    """Decode the content of a text file.

    Args:
        data: the content.
        errors: whether invalid bytes are an error or become replacement characters. The latter is for formats in which
            each line is independent, so that a comment in a code page does no harm.
        is_cut: whether this is only the beginning of the file. Its last line may be incomplete, and is left out.

    Raises:
        ValueError: the content is not valid UTF-8, or not valid in the encoding of its mark. The message says where and
            how to fix it, and reads well after the file's name and a colon.
    """
    encoding = next((name for mark, name in _MARKS.items() if data.startswith(mark)), "utf-8")
    try:
        text = codecs.getincrementaldecoder(encoding)(errors).decode(data, final=not is_cut)
    except UnicodeDecodeError as error:
        if not encoding.startswith("utf-8"):
            raise ValueError(f"is not valid {encoding.upper()}; it must be saved as UTF-8") from None
        line = data.count(b"\n", 0, error.start) + 1
        found = f"line {line}: has the byte 0x{error.object[error.start]:02x}, which is not UTF-8"
        raise ValueError(f"{found}; the file must be saved as UTF-8") from None
    if "\0" in text:
        raise ValueError("is not text, or is UTF-16 without a byte-order mark; it must be saved as UTF-8")
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    return text.rpartition("\n")[0] if is_cut else text


def unquoted(text: str) -> str:
    """Strip spaces and one pair of quotes from a string."""
    text = text.strip()
    mark = text[:1]
    is_quoted = len(text) > 1 and mark in "\"'" and text.find(mark, 1) == len(text) - 1
    return text[1:-1].strip() if is_quoted else text


def split_words(text: str) -> list[str]:
    """Split a list at commas, semicolons and spaces, and strip the quotes around each word."""
    return [word for part in re.split(r"[\s,;]+", text) if (word := unquoted(part))]
