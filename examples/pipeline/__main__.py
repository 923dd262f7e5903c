"""Turn a CSV file of orders into a Parquet report, on all cores of this machine or on other machines."""

from __future__ import annotations

import argparse
import sys
import tempfile
from pathlib import Path

import numpy as np
import pandas as pd

import rpcnet

from .sales import report
from .tables import BadFile


def generate(directory: Path, rows: int) -> Path:
    """Write random products and orders, the same ones each time, and return their directory."""
    rng = np.random.default_rng(0)
    n_products = 20_000
    products = {
        "product": range(n_products),
        "category": rng.choice(["books", "food", "garden", "tools", "toys"], n_products),
        "price_cents": rng.integers(50, 20_000, n_products),
    }
    orders = {
        "day": rng.choice(pd.date_range("2025-01-01", "2025-12-31").strftime("%Y-%m-%d"), rows),
        "region": rng.choice(["east", "north", "south", "west"], rows),
        "product": rng.integers(n_products, size=rows),
        "quantity": rng.integers(1, 10, rows),
    }
    pd.DataFrame(products).to_csv(directory / "products.csv", index=False)
    pd.DataFrame(orders).to_csv(directory / "orders.csv", index=False)
    return directory


def main() -> None:
    """Read the options, run the pipeline, and write its result."""
    parser = argparse.ArgumentParser(prog="python -m examples.pipeline", description=__doc__)
    place = parser.add_mutually_exclusive_group()
    place.add_argument("--hosts", nargs="+", metavar="HOST", help="machines for ssh; by default, workers run here")
    place.add_argument("--seed", action="append", default=[], help="a node of a running cluster")
    parser.add_argument("--data", type=Path, help="a directory with orders.csv and products.csv; by default generated")
    parser.add_argument("--rows", type=int, default=1_000_000, help="how many orders to generate")
    parser.add_argument("--chunk-rows", type=int, default=50_000, help="orders in one job")
    parser.add_argument("--output", type=Path, default=Path("sales.parquet"), help="default: %(default)s")
    options = parser.parse_args()
    if min(options.rows, options.chunk_rows) < 1:
        parser.error("--rows and --chunk-rows must be at least 1")
    with tempfile.TemporaryDirectory() as scratch:
        try:
            data = options.data or generate(Path(scratch), options.rows)
            result = report(data, options.seed, options.chunk_rows, options.hosts)
        except (BadFile, rpcnet.NotFound, rpcnet.ConfigError, rpcnet.NodeCrashed) as error:
            sys.exit(str(error))
    result.to_parquet(options.output)
    print(f"{result.head()}\nwrote {len(result)} rows to {options.output}")


if __name__ == "__main__":
    main()
