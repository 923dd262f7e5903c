"""The work of ``rpcnet demo``, independent of the cluster: analyse files, merge the reports, and compare two results.

The demo analyses the same files twice: on its cluster, where a worker is killed, and serially in one process. Equal
reports show that the cluster has lost nothing.

The rules of this file:

* A report depends only on the content of one file, so it does not matter which worker analyses the file, or how often.
* The result of :func:`merge` does not depend on the order of the reports.
* If a file cannot be read, its report has ``error`` set, in the cluster and in the serial run.
* The files are listed once, in a ``Snapshot`` with their sizes and modification times. So a file that changes during
  the demo is not mistaken for a wrong result.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import stat
import sysconfig
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path

import attrs

__all__ = ["FileReport", "Snapshot", "Totals", "analyse", "compare", "merge", "serial", "snapshot", "standard_library"]

FREQUENT = 20
"""The number of most frequent words that a report lists."""
PASSAGE_BYTES = 32
"""The length of a *passage*. The analysis counts how many passages of a file are repetitions."""
_BLOCK_BYTES = 1 << 16
"""Passages are compared within blocks of this size, which bounds their memory."""
_WORD = re.compile(r"\w+")
_LEFT_OUT = frozenset({"site-packages", "dist-packages", "__pycache__", "test", "tests", "idle_test"})
"""The directories of the standard library that the demo skips."""


@attrs.frozen
class FileReport:
    """The report on one file."""

    path: str
    """The path relative to the directory of the job, with ``/`` as separator."""
    size_bytes: int = 0
    lines: int = 0
    """The number of line ends."""
    words: int = 0
    """The number of words: sequences of letters, digits and underscores, decoded as UTF-8."""
    repeats: int = 0
    """The number of positions whose next :data:`PASSAGE_BYTES` bytes have occurred before in their block."""
    frequent: dict[str, int] = attrs.field(factory=dict)
    """The most frequent words in lower case, with their counts; words with equal counts are in alphabetical order."""
    sha256: str = ""
    """The hash of the content."""
    error: str = ""
    """The class of the error if the file could not be read; empty otherwise."""


@attrs.frozen(kw_only=True)
class Totals:
    """The sums over all files."""

    files: int
    """The number of reports."""
    unreadable: int
    """The number of files that could not be read."""
    bytes: int
    lines: int
    words: int
    repeats: int
    frequent_words: dict[str, int]
    """The most frequent words overall. Only the counts in ``FileReport.frequent`` are added up."""
    sha256: str
    """A hash over every field of every report, sorted by path: equal totals mean equal reports."""


@attrs.frozen
class Snapshot:
    """The files of a job at its start."""

    root: Path
    files: Mapping[str, tuple[int, int]]
    """Size in bytes and modification time in nanoseconds, by path relative to ``root``."""


def standard_library() -> Snapshot:
    """List the sources of the standard library of the running Python.

    These are all ``*.py`` files except tests and ``site-packages``: about 12 MB in 700 files, which one core analyses
    in a few seconds, so that the demo is short.
    """
    return snapshot(Path(sysconfig.get_path("stdlib")), only_suffix=".py", skip=_LEFT_OUT)


def snapshot(root: Path, *, only_suffix: str = "", skip: frozenset[str] = frozenset()) -> Snapshot:
    """List the regular files under a directory, in order.

    Args:
        root: the directory. Links below it are not followed, and files whose names are not valid text are skipped.
        only_suffix: include only files whose name ends with this.
        skip: names of directories to skip.
    """
    return Snapshot(root, dict(sorted(_regular_files(root, only_suffix, skip))))


def _regular_files(root: Path, only_suffix: str, skip: frozenset[str]) -> Iterator[tuple[str, tuple[int, int]]]:
    """Yield the relative path and the fingerprint of each file for :func:`snapshot`."""
    for directory, subdirectories, names in os.walk(root):
        subdirectories[:] = [name for name in subdirectories if name not in skip]  # `os.walk` only enters these.
        for path in (Path(directory, name) for name in names if name.endswith(only_suffix)):
            fingerprint = _fingerprint(path)
            relative = path.relative_to(root).as_posix()
            if fingerprint is not None and _is_text(relative):
                yield relative, fingerprint


def _is_text(name: str) -> bool:
    """Return whether a file name can be sent. Python turns undecodable bytes into surrogates, which UTF-8 forbids."""
    return not any("\ud800" <= character <= "\udfff" for character in name)


def _fingerprint(path: Path) -> tuple[int, int] | None:
    """Return the size and the modification time of a regular file; None for anything else."""
    try:
        status = path.lstat()
    except OSError:
        return None
    return (status.st_size, status.st_mtime_ns) if stat.S_ISREG(status.st_mode) else None


def analyse(root: Path, path: str) -> FileReport:
    """Read one file and report on it. The CPU time grows with the size of the file."""
    try:
        content = (root / path).read_bytes()
    except OSError as error:
        return FileReport(path, error=type(error).__name__)
    counts = Counter(_WORD.findall(content.decode("utf-8", "replace").casefold()))
    return FileReport(
        path,
        size_bytes=len(content),
        lines=content.count(b"\n"),
        words=counts.total(),
        repeats=sum(_repeats(content[start : start + _BLOCK_BYTES]) for start in range(0, len(content), _BLOCK_BYTES)),
        frequent=_most_frequent(counts),
        sha256=hashlib.sha256(content).hexdigest(),
    )


def _repeats(block: bytes) -> int:
    """Return how many passages of a block have occurred earlier in that block."""
    starts = range(len(block) - PASSAGE_BYTES + 1)
    # All passages, minus the distinct passages.
    return len(starts) - len({block[start : start + PASSAGE_BYTES] for start in starts})


def _most_frequent(counts: Mapping[str, int]) -> dict[str, int]:
    return dict(sorted(counts.items(), key=lambda item: (-item[1], item[0]))[:FREQUENT])


def serial(files: Snapshot) -> dict[str, FileReport]:
    """Do the whole job in this process, one file after the other."""
    return {path: analyse(files.root, path) for path in files.files}


def merge(reports: Mapping[str, FileReport]) -> Totals:
    """Add up reports, which are given by path."""
    counts: Counter[str] = Counter()
    digest = hashlib.sha256()
    for _, report in sorted(reports.items()):
        counts.update(report.frequent)
        digest.update(json.dumps(attrs.asdict(report), sort_keys=True).encode())
    return Totals(
        files=len(reports),
        unreadable=sum(bool(report.error) for report in reports.values()),
        bytes=sum(report.size_bytes for report in reports.values()),
        lines=sum(report.lines for report in reports.values()),
        words=sum(report.words for report in reports.values()),
        repeats=sum(report.repeats for report in reports.values()),
        frequent_words=_most_frequent(counts),
        sha256=digest.hexdigest(),
    )


def compare(
    files: Snapshot, ours: Mapping[str, FileReport], theirs: Mapping[str, FileReport]
) -> tuple[list[str], list[str]]:
    """Return two lists of the files whose reports differ: real differences, and files changed since the snapshot."""
    unequal = [path for path in files.files if ours.get(path) != theirs.get(path)]
    changed = [path for path in unequal if _fingerprint(files.root / path) != files.files[path]]
    return [path for path in unequal if path not in changed], changed
