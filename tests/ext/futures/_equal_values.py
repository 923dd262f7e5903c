"""Compares any two values by all that pickle sees of them, because few objects have a useful ``==``."""

import pickle
import random
from collections.abc import Iterator
from types import CodeType, FunctionType, ModuleType

import cloudpickle
import numpy as np

GENERATORS = (np.random.Generator, np.random.RandomState, np.random.BitGenerator, random.Random)


def _parts(value):
    """Return what must be equal, and the inner values to compare."""
    kind = type(value)
    if kind in (str, bytes, bytearray, int, bool, type(None)):
        return value, ()
    if kind in (float, complex):
        return repr(value), ()
    if kind in (list, tuple):
        return len(value), value
    if kind is dict:
        return len(value), list(value.items())
    if kind in (set, frozenset):
        return len(value), sorted(value, key=repr)
    if isinstance(value, (type, ModuleType)):
        return value.__name__, ()
    if kind is CodeType:
        return value.co_code, ()
    if kind is FunctionType:
        return value.__qualname__, (value.__code__, value.__defaults__)
    if kind is np.ndarray:
        layout = value.dtype, value.shape, value.flags.f_contiguous, value.flags.writeable
        has_only_data = not value.dtype.hasobject and value.dtype.names is None
        return layout, [value.tobytes() if has_only_data else value.tolist()]
    reducer = cloudpickle.Pickler.dispatch_table.get(kind)
    reduced = value.__reduce_ex__(4) if reducer is None else reducer(value)
    return len(reduced), [list(part) if isinstance(part, Iterator) else part for part in reduced]


def difference(actual, expected, *, is_global=False):
    """Describe one difference, or return None."""
    pairs = [(actual, expected, is_global)]
    seen = set()
    for one, other, has_stream in pairs:
        if one is other or (id(one), id(other)) in seen:
            continue
        seen.add((id(one), id(other)))
        if type(one).__name__ != type(other).__name__:
            return f"{type(one)} instead of {type(other)}"
        if one is np.random.uniform.__self__:
            continue  # The reference says that objects use the global generator of their process.
        if has_stream and isinstance(one, GENERATORS):
            continue  # Each task gets its own stream.
        summary, inner = _parts(one)
        other_summary, other_inner = _parts(other)
        if summary != other_summary:
            return f"{summary!r:.200} instead of {other_summary!r:.200} in a {type(one).__name__}"
        have_streams = has_stream or type(one) is FunctionType  # The defaults of a function count like its globals.
        pairs += [(*pair, have_streams) for pair in zip(inner, other_inner, strict=True)]
    return None


def difference_from_pickle(value, data, *, is_global=False):
    return difference(value, pickle.loads(data), is_global=is_global)


def reloaded(data):
    value = pickle.loads(data)
    return value, cloudpickle.dumps(value)
