"""Reads text that people write: files in the encodings that editors use, quoted values, and lists.

The rules of this file:

* A byte-order mark determines the encoding; without one it is UTF-8. Nothing is guessed: text in a code page, or in
  UTF-16 without a mark, is an error that explains how to save the file.
* In the returned text, each line break is a line feed, whatever the file uses.
"""

from __future__ import annotations

import codecs
import io
import re
from collections.abc import Iterator
from typing import Literal, cast

_MARKS = {  # longer marks first: the mark of UTF-32 begins with that of UTF-16
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_NOT_TEXT = "is not text, or is UTF-16 without a byte-order mark; it must be saved as UTF-8"

_INVALID = "\ud800"
"""Stands for invalid bytes in decoded text. It is a lone surrogate, which no valid text can contain."""
_AS_SURROGATE = "rpcnet.invalid"
"""The name of the error handler that inserts ``_INVALID``."""
codecs.register_error(_AS_SURROGATE, lambda error: (_INVALID, cast("UnicodeDecodeError", error).end))
_TEXT = re.compile(rb"[\s -~]*")
"""Matches ASCII text."""
_WIDE_TEXT = re.compile(rb"(?:\xff\xfe|\xfe\xff)?\0*(?:[\s -~]\0+){8,}[\s -~]*")
"""Matches ASCII text that was saved as UTF-16."""
_MARKED_TEXT = re.compile(
    rb"""(?s)["']?(?:(?:\xef\xbb\xbf|\xc3\xaf\xc2\xbb\xc2\xbf).*|(?:\xff\xfe|\xfe\xff)[\s -~]*)"""
)
"""Matches text that begins with a byte-order mark.

That is the mark of UTF-8, even after a code page has misread it, or the mark of UTF-16 after a shell has dropped the
zeros.
"""


def _encoding_of(data: bytes) -> str:
    return next((name for mark, name in _MARKS.items() if data.startswith(mark)), "utf-8")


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
    encoding = _encoding_of(data)
    try:
        text = codecs.getincrementaldecoder(encoding)(errors).decode(data, final=not is_cut)
    except UnicodeDecodeError as error:
        if not encoding.startswith("utf-8"):
            raise ValueError(f"is not valid {encoding.upper()}; it must be saved as UTF-8") from None
        line = data.count(b"\n", 0, error.start) + 1
        problem = f"line {line}: has the byte 0x{error.object[error.start]:02x}, which is not UTF-8"
        raise ValueError(f"{problem}; the file must be saved as UTF-8") from None
    if "\0" in text:
        raise ValueError(_NOT_TEXT)
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    return text.rpartition("\n")[0] if is_cut else text


class LineDecoder:
    """Decodes text that arrives in blocks, as :func:`decode_text` does a whole file."""

    def __init__(self) -> None:
        self._start = b""
        """The first bytes, which are collected until they show the encoding."""
        self._encoding = ""
        self._decoder: io.IncrementalNewlineDecoder | None = None
        self._unfinished: list[str] = []
        """The pieces of the current line."""

    def feed(self, block: bytes) -> Iterator[str]:
        """Yield the lines that a block completes, without their ends. An empty block ends the text.

        Raises:
            ValueError: the next line is not valid in the encoding; the message reads well after its number and a colon.
        """
        is_last = not block
        if self._decoder is None:
            block = self._start = self._start + block
            if not is_last and any(mark.startswith(block) and mark != block for mark in _MARKS):
                return  # These bytes may still become a longer mark.
            self._encoding = _encoding_of(block)
            decoder = codecs.getincrementaldecoder(self._encoding)(_AS_SURROGATE)
            self._decoder = io.IncrementalNewlineDecoder(decoder, translate=True)
        *ends, rest = self._decoder.decode(block, final=is_last).split("\n")
        for end in ends:
            yield self._line(end)
        self._unfinished.append(rest)
        if is_last and any(self._unfinished):
            yield self._line("")

    def _line(self, end: str) -> str:
        line = "".join((*self._unfinished, end))
        self._unfinished = []
        if "\0" in line:
            raise ValueError(_NOT_TEXT)
        if _INVALID in line:
            encoding = self._encoding.removesuffix("-sig").upper()
            raise ValueError(f"is not {encoding}; the file must be saved as UTF-8")
        return line.removeprefix("\ufeff")  # the byte-order mark of a file that was appended to another file


def unquoted(text: str) -> str:
    """Strip spaces and one pair of quotes from a string."""
    text = text.strip()
    mark = text[:1]
    is_quoted = len(text) > 1 and mark in "\"'" and text.find(mark, 1) == len(text) - 1
    return text[1:-1].strip() if is_quoted else text


def mistake_in_secret(secret: bytes, what: str) -> str:
    """Return a sentence if an editor or a shell seems to have added bytes to a secret; otherwise an empty string."""
    if _WIDE_TEXT.fullmatch(secret):
        return f"{what} is in UTF-16, which makes it another secret than the same text in UTF-8"
    if _MARKED_TEXT.fullmatch(secret):
        return f"{what} begins with a byte-order mark, which counts as part of the secret"
    if b"\r" in secret and _TEXT.fullmatch(secret):
        return f"{what} has a carriage return, which counts as part of the secret"
    return ""


def split_words(text: str) -> list[str]:
    """Split a list at commas, semicolons and spaces, and strip the quotes around each word."""
    return [word for part in re.split(r"[\s,;]+", text) if (word := unquoted(part))]
