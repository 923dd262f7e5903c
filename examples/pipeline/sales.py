"""Monthly revenue by region and category, from a CSV file of orders that need not fit into memory."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pandas as pd
from tqdm import tqdm

import rpcnet
from rpcnet.ext.sync import connect_cluster, scatter, start_workers

from .tables import ORDERS, PRODUCTS, read_chunks

KEYS = ["region", "month", "category"]


@rpcnet.service(concurrency=1)
class Sales:
    """The two stages. They are idempotent, so the job of a dead worker runs again on another one."""

    @rpcnet.rpc(idempotent=True)
    def summarize(self, orders: pd.DataFrame, products: pd.DataFrame) -> pd.DataFrame:
        """Join a chunk of orders with the products, and add it up."""
        rows = orders.merge(products, on="product", how="left", validate="many_to_one")
        for product in rows.loc[rows["category"].isna(), "product"]:  # raises for the first unknown product, if any
            raise rpcnet.NotFound(f"products.csv lacks the product {product!r}")
        rows["month"] = pd.to_datetime(rows["day"], format="ISO8601").dt.to_period("M")
        rows["cents"] = rows["quantity"] * rows["price_cents"]
        return rows.groupby(KEYS)[["quantity", "cents"]].sum()

    @rpcnet.rpc(idempotent=True)
    def combine(self, sums: pd.DataFrame) -> pd.DataFrame:
        """Add up the sums of one region, and give each category its share of the month."""
        totals = sums.groupby(KEYS).sum()
        return totals.assign(share=totals["cents"] / totals.groupby("month")["cents"].transform("sum"))


def report(data: Path, seeds: list[str], chunk_rows: int, hosts: list[str] | None = None) -> pd.DataFrame:
    """Run both stages: on the cluster of the seeds, on the hosts, or without either on this machine."""
    products = pd.concat(read_chunks(data / "products.csv", PRODUCTS, chunk_rows))
    chunks = read_chunks(data / "orders.csv", ORDERS, chunk_rows)
    with connect_cluster(seeds) if seeds else start_workers(Sales, hosts=hosts) as cluster:
        with scatter(partial(cluster.method(Sales.summarize), products=products), chunks) as results:
            sums = pd.concat(list(tqdm(results, desc="chunks", disable=None)))
        regions = [rows for _, rows in sums.groupby("region")] or [sums]
        with scatter(cluster.method(Sales.combine), regions) as results:
            return pd.concat(list(tqdm(results, desc="regions", disable=None)))
