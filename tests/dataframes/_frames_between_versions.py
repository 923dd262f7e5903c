"""Prints the address of its node, reads that of another, and checks that frames return from there unchanged."""

import dataclasses
import sys

import numpy as np
from _samples import assert_same, pa, pandas_values, pd, pl, polars_values

import rpcnet
from rpcnet.ext.sync import connect_cluster
from rpcnet.testing import local_cluster


@dataclasses.dataclass
class Weights:
    rows: pd.Series
    columns: pd.Series
    is_final: bool | np.bool_ = True
    by_id: dict[int | np.int64, str] = dataclasses.field(default_factory=lambda: {1: "a"})


@rpcnet.service
class Echo:
    @rpcnet.rpc
    def echo(
        self, frames: list[pd.DataFrame], series: list[pd.Series], polars: list[pl.DataFrame], tables: list[pa.Table]
    ) -> tuple[list[pd.DataFrame], list[pd.Series], list[pl.DataFrame], list[pa.Table]]:
        return frames, series, polars, tables

    @rpcnet.rpc
    def weigh(self, weights: Weights) -> Weights:
        return weights


rows = np.arange(50_000)
joined = pd.DataFrame({"a": rows, "b": rows * 2, "c": rows / 2})
values = [*pandas_values(), *polars_values(), joined, joined.assign(d=rows), joined[["a", "b"]], joined.iloc[5:] / 2]
sent = [[one for one in values if type(one) is cls] for cls in (pd.DataFrame, pd.Series, pl.DataFrame, pa.Table)]
with local_cluster(1, services=lambda name: [Echo()]) as own:
    print(own.addresses[0], flush=True)
    with connect_cluster([input()]) as other:
        for before, after in zip(sent, other.stub(Echo, timeout=120).echo(*sent), strict=True):
            for pair in zip(before, after, strict=True):
                assert_same(*pair)
        weights = Weights(joined.c, joined.a)
        assert repr(other.stub(Echo, timeout=120).weigh(weights)) == repr(weights)
    print(rpcnet.__file__, flush=True)
    sys.stdin.readline()
