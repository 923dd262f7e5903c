"""Frames from random chains of everyday operations arrive equal. ``FRAME_CHAINS`` sets the number of chains."""

import io
import os
import pickle
import warnings
from random import Random

import pytest
from _samples import arrived, assert_same, details, encoded, pd, pl

import rpcnet

CHAINS = int(os.environ.get("FRAME_CHAINS", "40"))


def csv(rng):
    def row(number):
        cells = [rng.choice(["north", "south", "süd"]), rng.randrange(4), rng.random() * 50, rng.random() < 0.5]
        day = f"2024-{rng.randint(2, 4):02}-{rng.randint(1, 28):02} {rng.randint(4, 23):02}:00:00"
        return ",".join([str(2**60 + number), day, *("" if rng.random() < 0.05 else str(cell) for cell in cells)])

    return io.StringIO("\n".join(["id,day,shop,count,price,paid", *map(row, range(rng.randint(1, 20)))]))


def read_pandas(rng):
    backends = [{"dtype_backend": name} for name in ("pyarrow", "numpy_nullable")]
    options = rng.choice([{}, {}, {"index_col": 0}, {"dtype": {"shop": "category"}}, *backends])
    return pd.read_csv(csv(rng), parse_dates=["day"], **options)


def read_polars(rng):
    return pl.read_csv(csv(rng), try_parse_dates=True)


# Each step gets a frame, the labels of two of its columns, and a function that chooses.
PANDAS = [
    lambda f, a, b, one: f.groupby(a, dropna=one([True, False]))[b].agg(one(["sum", "first", "unique", list])),
    lambda f, a, b, one: f.groupby([a, b], dropna=one([True, False]), observed=True).agg(["min", "count"]),
    lambda f, a, b, one: f.pivot_table(index=a, columns=b, values="price", margins=one([True, False])),
    lambda f, a, b, one: f.pivot(columns=a, values=b),
    lambda f, a, b, one: pd.crosstab(f[a], f[b]),
    lambda f, a, b, one: f.assign(band=one([pd.cut, pd.qcut])(f[a], 3)),
    lambda f, a, b, one: f.resample(one(["3D", "W", "ME", "QS", "B"]), on="day")[[a]].count(),
    lambda f, a, b, one: f.merge(f.head(3), on=a, how=one(["left", "outer"]), indicator=True),
    lambda f, a, b, one: f.assign(day=f.day.dt.tz_localize(one(["UTC", "America/New_York", "+05:30"]))),
    lambda f, a, b, one: f.assign(part=one([f.day.dt.date, f.day.dt.time, f.day.dt.to_period("M"), f.day.diff()])),
    lambda f, a, b, one: f.assign(words=f[a].astype(str).str.split("o")),
    lambda f, a, b, one: f.astype({a: one(["category", "string", object, "float32", "Int64"])}),
    lambda f, a, b, one: f.set_index(one([a, [a, b]]), append=one([True, False])),
    lambda f, a, b, one: one([f.reset_index, f.stack, f.unstack, f.transpose, f.convert_dtypes, f.dropna, f.shift])(),
    lambda f, a, b, one: one([f.max, f.nunique, f.mode, f.value_counts, f[a].value_counts, f[a].rolling(2).mean])(),
    lambda f, a, b, one: one([f.iloc[0], f.iloc[1::2], f.head(0), f.tail(3), f.dtypes, f[a], f[f[a] > f[a].iloc[0]]]),
    lambda f, a, b, one: f.describe(include="all"),
    lambda f, a, b, one: f.melt(id_vars=[a]),
    lambda f, a, b, one: f.sort_values(a).explode(b),
    lambda f, a, b, one: pd.get_dummies(f, columns=[a]),
    lambda f, a, b, one: pd.concat([f, f[[a]]], axis=one([0, 1]), keys=one([None, ["old", "new"]])),
]
POLARS = [
    lambda f, a, b, one: f.group_by(a, maintain_order=True).agg(one([pl.col(b), pl.col(b).max(), pl.len()])),
    lambda f, a, b, one: f.pivot(a, index=b, values="price", aggregate_function="sum"),
    lambda f, a, b, one: f.with_columns(band=pl.col("price").cut([10, 20], include_breaks=one([True, False]))),
    lambda f, a, b, one: f.sort("day").group_by_dynamic("day", every="1w").agg(pl.col(a).first()),
    lambda f, a, b, one: f.join(f.head(3), on=a, how="left"),
    lambda f, a, b, one: f.with_columns(pl.col("day").dt.replace_time_zone("Asia/Tokyo"), gap=pl.col("day").diff()),
    lambda f, a, b, one: f.cast({a: one([pl.String, pl.Date, pl.Decimal(30, 2), pl.Float32])}),
    lambda f, a, b, one: f.cast({a: pl.String}).cast({a: pl.Categorical}),
    lambda f, a, b, one: f.with_columns(both=pl.struct(a, b), nothing=None),
    lambda f, a, b, one: one([f.describe, f.to_dummies, f.drop_nulls, f.shift, f.unpivot, f[a].value_counts])(),
    lambda f, a, b, one: one([f[a], f.head(0), f.tail(3), f.reverse(), pl.concat([f, f], rechunk=False)]),
]


def chain(rng, read, steps):
    yield (value := read(rng))
    for step in rng.choices(steps, k=6):
        frame = (value.to_frame() if hasattr(type(value), "to_frame") else value).head(40)
        try:
            with warnings.catch_warnings(action="ignore"):
                value = step(frame, *rng.choices(list(frame.columns), k=2), rng.choice)
        except Exception, pl.exceptions.PanicException:  # noqa: BLE001 - the step does not suit this frame
            continue
        if value.shape[-1] > 100:
            return
        yield value


@pytest.mark.slow
@pytest.mark.parametrize(("read", "steps"), [(read_pandas, PANDAS), (read_polars, POLARS)], ids=["pandas", "polars"])
def test_nearly_all_frames_arrive_and_none_changes(read, steps):
    count, misses = 0, []
    for seed in range(CHAINS):
        for value in chain(Random(seed), read, steps):
            count += 1
            try:
                found = arrived(value)
            except rpcnet.InvalidArgument as error:
                misses.append(f"seed {seed}: {error}")
                continue
            try:
                assert_same(value, found)
            except AssertionError:  # to pandas, an array with NaN in a cell only equals itself
                with pytest.raises(AssertionError):
                    assert_same(value, pickle.loads(pickle.dumps(value)))
                assert details(value) == details(found)
                misses.append(f"seed {seed}: no copy is equal")
            assert encoded(value) == encoded(value) == encoded(found), seed
    print(f"{len(misses)} of {count} do not arrive equal", *misses, sep="\n")
    assert count > 3 * CHAINS
    assert len(misses) <= count * 0.02
