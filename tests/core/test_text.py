"""The text of files, whichever editor saved them."""

from __future__ import annotations

import pytest

from rpcnet._util.text import decode_text, split_words, unquoted

TEXT = 'name = "Zürich"\r\n\r\nrack = 7\r\n'
READ = 'name = "Zürich"\n\nrack = 7\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_text_is_decoded_by_its_byte_order_mark(encoding: str) -> None:
    assert decode_text(TEXT.encode(encoding)) == READ


def test_the_marks_of_both_byte_orders_are_recognized() -> None:
    for order in ("le", "be"):
        for size in (16, 32):
            data = f"\ufeff{TEXT}".encode(f"utf-{size}-{order}")
            assert decode_text(data) == READ


def test_lines_may_end_with_a_carriage_return() -> None:
    assert decode_text(b"a\rb\r\nc\n") == "a\nb\nc\n"
    assert decode_text(b"") == ""


def test_a_file_in_a_code_page_is_refused() -> None:
    with pytest.raises(ValueError, match="line 1: is not valid UTF-8; save the file as UTF-8"):
        decode_text(TEXT.encode("latin-1"))


def test_a_comment_in_another_code_page_is_ignored() -> None:
    assert decode_text("# Zürich\na".encode("latin-1"), errors="replace") == "# Z\ufffdrich\na"


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("till\r", "till"),
        (' "till" ', "till"),
        ("'till'", "till"),
        ("' till '", "till"),
        ('"till', '"till'),
        ('"a" or "b"', '"a" or "b"'),
        ('"', '"'),
        ("", ""),
    ],
)
def test_spaces_and_a_pair_of_quotes_are_stripped(written: str, meant: str) -> None:
    assert unquoted(written) == meant


def test_a_list_may_use_any_separators_and_quotes() -> None:
    assert split_words(" \"a:1\", b:2;c:3\n'd:4',") == ["a:1", "b:2", "c:3", "d:4"]
    assert split_words(" , ") == []
