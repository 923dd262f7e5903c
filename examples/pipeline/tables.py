"""Reads the CSV files strictly: it raises an error wherever it would have to guess.

``pandas.read_csv`` guesses. It would treat the region "NA" as missing, and rename a repeated column. In chunks, pandas
2 also drops the surplus cells of some rows, so that the quantity 1,200 becomes 1.
"""

from __future__ import annotations

import csv
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path
from typing import TextIO

import pandas as pd

# Each kind of column is a pair: the pattern that its cells must match, and its description for an error message.
TEXT = r"[^\r\n]+", "a text on one line"
WHOLE = r"-?[0-9]{1,9}", "a whole number of up to nine digits, without separators"
DATE = r"[0-9]{4}-[0-9]{2}-[0-9]{2}([ T][0-9:.]+)?", "a date like 2025-12-31"
ORDERS = {"day": DATE, "region": TEXT, "product": TEXT, "quantity": WHOLE}
PRODUCTS = {"product": TEXT, "category": TEXT, "price_cents": WHOLE}


class BadFile(Exception):
    """A file cannot be read without guessing."""


def read_chunks(path: Path, columns: dict[str, tuple[str, str]], size: int) -> Iterator[pd.DataFrame]:
    """Yield a file as data frames of up to ``size`` rows. ``columns`` has the kind of each required column."""
    try:
        with path.open(encoding="utf-8-sig", newline="") as file:
            rows = _rows(file)
            _, first_row = next(rows, (0, ()))
            header = _header(first_row, columns)
            yield _checked(dict(islice(rows, size)), header, columns)  # even without rows
            while chunk := dict(islice(rows, size)):
                yield _checked(chunk, header, columns)
    except (OSError, ValueError) as error:
        raise BadFile(f"{path}: {error}\nexpected UTF-8, commas, and the first line {','.join(columns)}") from None


def _rows(file: TextIO) -> Iterator[tuple[int, tuple[str, ...]]]:
    """Yield each row as its line number and its cells, padded to the width of the first row."""
    reader = csv.reader(file, strict=True, skipinitialspace=True)
    line = 1
    width = 0
    try:
        for cells in reader:
            if "".join(cells).strip():  # spreadsheets save empty rows as commas
                width = width or len(cells)
                if len(cells) > width:
                    raise ValueError(f"line {line} has more cells than the header")
                # Two stray quotation marks make everything between them one cell, which may swallow whole rows.
                if reader.line_num > line and any(_has_rows(cell, width) for cell in cells):
                    raise ValueError(f"a quotation mark joins the lines {line} to {reader.line_num} into one row")
                yield line, tuple(cells) + ("",) * (width - len(cells))
            line = reader.line_num + 1
    except csv.Error as error:
        raise ValueError(f"check the quotation marks from line {line} on: {error}") from None


def _has_rows(cell: str, width: int) -> bool:
    """Return whether a cell seems to have swallowed whole rows: it has a line break, and the commas of a row."""
    return ("\n" in cell or "\r" in cell) and cell.count(",") >= width - 1


def _header(cells: tuple[str, ...], columns: Iterable[str]) -> list[str]:
    """Return the names of the file's columns, after checking that each required column occurs exactly once."""
    header = [name.strip().lower() for name in cells]
    if wrong := [name for name in columns if header.count(name) != 1]:
        raise ValueError(f"there must be one column {wrong[0]!r}, but the columns are {header}")
    return header


def _checked(chunk: dict[int, tuple[str, ...]], header: list[str], columns: dict[str, tuple[str, str]]) -> pd.DataFrame:
    """Return rows, given by line number, as a data frame; or raise ``ValueError`` for the first invalid cell."""
    cells = pd.DataFrame(list(chunk.values()), index=list(chunk), columns=header, dtype=str)
    rows = pd.DataFrame({name: cells[name].str.strip() for name in columns})
    for name, (pattern, meaning) in columns.items():
        for line, value in rows.loc[~rows[name].str.fullmatch(pattern), name].items():  # the invalid cells, if any
            raise ValueError(f"line {line} has the {name} {value!r}, which is not {meaning}")
    return rows.astype({name: "int64" for name, kind in columns.items() if kind is WHOLE}).reset_index(drop=True)
