"""Reads the CSV files. Left to guess types, pandas would drop the region "NA", and every row with an empty key."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pandas as pd

TEXT = r"(?s).+", "a text"
WHOLE = r"-?[0-9]{1,9}", "a whole number of up to nine digits, without separators"
DATE = r"[0-9]{4}-[0-9]{2}-[0-9]{2}([ T][0-9:.]+)?", "a date like 2025-12-31"
ORDERS = {"day": DATE, "region": TEXT, "product": TEXT, "quantity": WHOLE}
PRODUCTS = {"product": TEXT, "category": TEXT, "price_cents": WHOLE}


class BadFile(Exception):
    """A file cannot be read without guessing."""


def read_chunks(path: Path, columns: dict[str, tuple[str, str]], size: int) -> Iterator[pd.DataFrame]:
    """Yield the rows of a file, whose columns must each match a pattern."""
    try:
        with pd.read_csv(path, dtype=str, na_filter=False, chunksize=size) as chunks:
            for chunk in chunks:
                yield _checked(chunk.rename(columns=lambda name: name.strip().lower()), columns)
    except (OSError, ValueError) as error:
        header = ",".join(columns)
        raise BadFile(f"{path}: {str(error).strip()}\nexpected UTF-8, commas, and the first line {header}") from None


def _checked(chunk: pd.DataFrame, columns: dict[str, tuple[str, str]]) -> pd.DataFrame:
    if missing := [name for name in columns if list(chunk).count(name) != 1]:
        raise ValueError(f"there must be one column {missing[0]!r}, but the columns are {list(chunk)}")
    if not pd.api.types.is_integer_dtype(chunk.index):  # pandas takes surplus cells for an index
        raise ValueError("the rows have more cells than the header")
    rows = pd.DataFrame({name: chunk[name].str.strip() for name in columns})
    rows = rows[(rows != "").any(axis="columns")]  # spreadsheets save empty rows as commas
    for name, (pattern, meaning) in columns.items():
        for index, value in rows.loc[~rows[name].str.fullmatch(pattern), name].items():
            raise ValueError(f"row {index + 1} below the header has the {name} {value!r}, which is not {meaning}")
    return rows.astype({name: "int64" for name, kind in columns.items() if kind is WHOLE})
