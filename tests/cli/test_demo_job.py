from __future__ import annotations

import hashlib
import os
import random
from pathlib import Path

import attrs
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rpcnet.cli.demo.job import (
    FREQUENT,
    PASSAGE_BYTES,
    FileReport,
    analyse,
    compare,
    merge,
    serial,
    snapshot,
    standard_library,
)

TEXT = "To be, or not to be:\nthat is the question.\n"


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    (tmp_path / "plays" / "tragedies").mkdir(parents=True)
    (tmp_path / "plays" / "hamlet.txt").write_text(TEXT)
    (tmp_path / "plays" / "tragedies" / "list").write_text("hamlet\nmacbeth")
    (tmp_path / "zero").write_bytes(b"")
    (tmp_path / "binary.py").write_bytes(bytes(range(256)))
    return tmp_path


def test_a_report_counts_and_hashes_what_is_in_the_file(tree: Path) -> None:
    report = analyse(tree, "plays/hamlet.txt")
    assert report == FileReport(
        path="plays/hamlet.txt",
        size_bytes=len(TEXT),
        lines=2,
        words=10,
        frequent={"be": 2, "to": 2, "is": 1, "not": 1, "or": 1, "question": 1, "that": 1, "the": 1},
        sha256=hashlib.sha256(TEXT.encode()).hexdigest(),
    )


def test_frequent_words_are_sorted_by_count_and_then_alphabetically(tree: Path) -> None:
    assert list(analyse(tree, "plays/hamlet.txt").frequent)[:4] == ["be", "to", "is", "not"]


def test_a_report_has_a_limited_number_of_words(tmp_path: Path) -> None:
    (tmp_path / "many").write_text(" ".join(f"w{number}" for number in range(1000)))
    report = analyse(tmp_path, "many")
    assert (report.words, len(report.frequent)) == (1000, FREQUENT)


def test_each_passage_of_a_second_copy_is_a_repeat(tree: Path) -> None:
    (tree / "twice").write_bytes(2 * TEXT.encode())
    assert merge(serial(snapshot(tree))).repeats == len(TEXT) - PASSAGE_BYTES + 1


def test_binary_files_are_counted_too(tree: Path) -> None:
    assert (analyse(tree, "binary.py").size_bytes, analyse(tree, "binary.py").error) == (256, "")


def test_an_unreadable_file_has_an_error_in_its_report(tree: Path) -> None:
    assert analyse(tree, "gone") == FileReport("gone", error="FileNotFoundError")


def test_a_snapshot_lists_regular_files_in_order_and_no_links(tree: Path) -> None:
    (tree / "link").symlink_to(tree / "zero")
    (tree / "loop").symlink_to(tree)
    os.mkfifo(tree / "pipe")
    assert list(snapshot(tree).files) == ["binary.py", "plays/hamlet.txt", "plays/tragedies/list", "zero"]


def test_a_snapshot_can_be_restricted(tree: Path) -> None:
    assert list(snapshot(tree, only_suffix=".py").files) == ["binary.py"]
    assert list(snapshot(tree, skip=frozenset({"tragedies"})).files) == ["binary.py", "plays/hamlet.txt", "zero"]


def test_a_snapshot_leaves_out_file_names_that_are_not_text(tree: Path) -> None:
    (tree / os.fsdecode(b"\xff\xfe")).write_bytes(b"x")
    assert len(snapshot(tree).files) == 4


def test_the_standard_library_excludes_tests_and_installed_packages() -> None:
    found = standard_library()
    assert {"os.py", "json/decoder.py"} <= found.files.keys()
    assert not any("site-packages" in path or not path.endswith(".py") for path in found.files)
    assert not any(path.startswith("test/") for path in found.files)


WORDS = st.dictionaries(st.sampled_from("abcdef"), st.integers(1, 5), max_size=4)
REPORTS = st.lists(
    st.builds(
        FileReport, path=st.text(max_size=3), size_bytes=st.integers(0, 99), words=st.integers(0, 9), frequent=WORDS
    ),
    max_size=8,
    unique_by=lambda report: report.path,
)


def by_path(reports: list[FileReport]) -> dict[str, FileReport]:
    return {report.path: report for report in reports}


@pytest.mark.slow
@settings(deadline=None)
@given(REPORTS, st.randoms(use_true_random=False))
def test_totals_do_not_depend_on_the_order_of_reports(reports: list[FileReport], rng: random.Random) -> None:
    shuffled = list(reports)
    rng.shuffle(shuffled)
    assert merge(by_path(shuffled)) == merge(by_path(reports))


@pytest.mark.slow
@settings(deadline=None)
@given(REPORTS.filter(bool))
def test_a_difference_in_one_report_changes_the_totals(reports: list[FileReport]) -> None:
    other = [attrs.evolve(reports[0], sha256="another"), *reports[1:]]
    assert merge(by_path(other)) != merge(by_path(reports))


def test_totals_add_up(tree: Path) -> None:
    totals = merge({**serial(snapshot(tree)), "gone": FileReport("gone", error="FileNotFoundError")})
    assert (totals.files, totals.unreadable, totals.lines) == (5, 1, 4)
    assert totals.bytes == len(TEXT) + 14 + 256


def test_totals_do_not_depend_on_the_order_of_words_within_a_report() -> None:
    one, two = FileReport("f", frequent={"a": 1, "b": 1}), FileReport("f", frequent={"b": 1, "a": 1})
    assert merge({"f": one}) == merge({"f": two})


def test_equal_reports_have_no_difference(tree: Path) -> None:
    files = snapshot(tree)
    assert compare(files, serial(files), serial(files)) == ([], [])


def test_a_missing_report_is_a_difference(tree: Path) -> None:
    files = snapshot(tree)
    ours = serial(files)
    del ours["zero"]
    assert compare(files, ours, serial(files)) == (["zero"], [])


def test_a_wrong_report_is_a_difference(tree: Path) -> None:
    files = snapshot(tree)
    ours = {**serial(files), "zero": FileReport("zero", words=1)}
    assert compare(files, ours, serial(files)) == (["zero"], [])


def test_files_that_changed_since_the_snapshot_are_listed_separately(tree: Path) -> None:
    files = snapshot(tree)
    ours = serial(files)
    (tree / "zero").write_text("not any more")
    (tree / "binary.py").unlink()
    assert compare(files, ours, serial(files)) == ([], ["binary.py", "zero"])
