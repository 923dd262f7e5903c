"""The text of files, whichever editor saved them."""

from __future__ import annotations

import pytest

from rpcnet._util.text import LineDecoder, decode_text, has_bom, split_words, unquoted

TEXT = 'name = "Zürich"\r\n\r\nrack = 7\r\n'
READ = 'name = "Zürich"\n\nrack = 7\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_text_is_decoded_by_its_byte_order_mark(encoding: str) -> None:
    assert decode_text(TEXT.encode(encoding)) == READ


def test_the_marks_of_both_byte_orders_are_recognized() -> None:
    for order in ("le", "be"):
        for size in (16, 32):
            data = f"\ufeff{TEXT}".encode(f"utf-{size}-{order}")
            assert has_bom(data)
            assert decode_text(data) == READ


def test_only_a_mark_at_the_beginning_counts() -> None:
    assert has_bom(TEXT.encode("utf-8-sig"))
    assert not has_bom(TEXT.encode())
    assert not has_bom(f"a\ufeff{TEXT}".encode())
    assert not has_bom(b"")


def test_lines_may_end_with_a_carriage_return() -> None:
    assert decode_text(b"a\rb\r\nc\n") == "a\nb\nc\n"
    assert decode_text(b"") == ""


@pytest.mark.parametrize(
    ("data", "problem"),
    [
        (TEXT.encode("latin-1"), "^line 1: has the byte 0xfc, which is not UTF-8; the file must be saved as UTF-8$"),
        (b"a\nb\n\xff", "^line 3: has the byte 0xff"),
        (TEXT.encode("utf-16")[:-1], "^is not valid UTF-16; it must be saved as UTF-8$"),
        (
            "name".encode("utf-16-le"),
            "^is not text, or is UTF-16 without a byte-order mark; it must be saved as UTF-8$",
        ),
    ],
)
def test_other_encodings_are_rejected_with_instructions(data: bytes, problem: str) -> None:
    with pytest.raises(ValueError, match=problem):
        decode_text(data)


def test_a_comment_in_another_code_page_is_ignored() -> None:
    assert decode_text("# Zürich\na".encode("latin-1"), errors="replace") == "# Z\ufffdrich\na"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_a_truncated_file_ends_with_its_last_complete_line(encoding: str) -> None:
    data = "ä\nö\nü".encode(encoding)
    assert decode_text(data[:-1], is_cut=True) == "ä\nö"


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


def lines_of(data: bytes, size: int, found: list[str]) -> list[str]:
    decoder = LineDecoder()
    for block in (*(data[at : at + size] for at in range(0, len(data), size)), b""):
        found.extend(decoder.feed(block))
    return found


@pytest.mark.parametrize("size", [1, 2, 3, 1000])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_lines_are_decoded_from_blocks_of_any_size(encoding: str, end: str, size: int) -> None:
    lines = ["Zürich", "", "\u0a0a \u2028 \ufffd \U0001f600"]  # with bytes and characters that look like line ends
    text = "\ufeff" + end.join(lines)
    assert lines_of(text.encode(encoding), size, []) == lines
    assert lines_of((text + end).encode(encoding) * 2, size, []) == lines * 2


def test_a_short_first_line_does_not_wait_for_more() -> None:
    assert list(LineDecoder().feed(b"1\n")) == ["1"]
    assert lines_of(b"", 1, []) == []


@pytest.mark.parametrize(
    ("data", "problem"),
    [
        ("a\nü\nb".encode("latin-1"), "^is not UTF-8; "),
        ("a\nü".encode()[:-1], "^is not UTF-8; "),
        ("a\n\ud800\nb".encode("utf-16", "surrogatepass"), "^is not UTF-16; "),
        (b"a\n" + "b\n".encode("utf-16-le"), "UTF-16 without a byte-order mark"),
    ],
)
def test_the_lines_before_an_invalid_one_are_decoded(data: bytes, problem: str) -> None:
    found: list[str] = []
    with pytest.raises(ValueError, match=problem):
        lines_of(data, 1000, found)
    assert found == ["a"]
