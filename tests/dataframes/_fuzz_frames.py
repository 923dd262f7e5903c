"""Decodes damaged messages and writes their JSON under a memory limit: ``python _fuzz_frames.py SEED COUNT``."""

import contextlib
import faulthandler
import resource
import sys
import time
import warnings
from random import Random
from typing import Any

import numpy as np
from _samples import all_values, arrived, as_json, codec_of, encoded, memory_limit, pl

import rpcnet

NUMBERS = [0, 1, -1, -2, 127, 255, 1 << 24, (1 << 25) - 1, (1 << 31) - 1, 1 << 40, (1 << 63) - 1]
MAX_GROWTH_KIB, MAX_SECONDS = 100 << 10, 1


def places(data):
    """Yield each container with each of its keys."""
    for key in list(data) if type(data) is dict else range(len(data)) if type(data) is list else ():
        yield data, key
        yield from places(data[key])


def damaged_bytes(rng, data):
    data, at = bytearray(data), rng.randrange(len(data))
    if rng.random() < 0.3:  # all lengths alike, so that they still agree
        old, new = (number.to_bytes(8, "little", signed=True) for number in (rng.randint(1, 3), rng.choice(NUMBERS)))
        return bytes(data.replace(old, new))
    data[at] = rng.choice([0, 1, 127, 255, data[at] ^ 1, rng.randrange(256)])
    return bytes(data)


def damaged_part(rng, part, others):
    if type(part) is np.ndarray and part.size and part.dtype.kind in "iumM" and rng.random() < 0.8:
        changed = np.frombuffer(damaged_bytes(rng, part.tobytes()), part.dtype)
        return rng.choice([changed, changed, changed[1:], changed.astype(rng.choice(["i8", ">i4", "u8", "m8[Y]"]))])
    if type(part) is bytes and part:
        return damaged_bytes(rng, part)
    if type(part) is int:
        return rng.choice(NUMBERS)
    alike = [one for one in rng.sample(others, 20) if type(one) is type(part)]
    return rng.choice([*alike, rng.choice(others), ["range", None, 0, rng.choice(NUMBERS), 1], np.empty((0, 1 << 40))])


def damaged(rng, body, others):
    if rng.random() < 0.15:
        return damaged_bytes(rng, body)
    data = codec_of(Any).decode_arguments(body)
    found = list(places(data))
    for container, key in rng.choices(found[1:] or found, k=rng.choice([1, 1, 2])):
        container[key] = damaged_part(rng, container[key], others)
    return encoded(data[0], Any)


def use(value):
    """Read all of a small value. That may fail, but not crash."""
    with contextlib.suppress(Exception, pl.exceptions.PanicException):
        if max(value.shape) < 100 and not isinstance(value, pl.Series | pl.DataFrame):
            value.toarray() if hasattr(type(value), "toarray") else value.tolist() if value.ndim == 1 else value.values
        elif max(value.shape) < 100:
            repr(value)


def json_problem(value):
    """Return why a value has no JSON. Python lacks some values, such as the year 10,000."""
    try:
        as_json(value)
    except (rpcnet.ResourceExhausted, ValueError, TypeError, OverflowError) as error:
        return str(error)
    except NotImplementedError as error:  # from pandas, if such a year has a time zone
        if not isinstance(error.__cause__, ValueError | OverflowError):
            raise
        return str(error)
    return ""


def peak():
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def main(seed, count):
    rng, accepted, by_library = Random(seed), 0, {}
    for value in [*all_values(), *(np.array([["tea", ""]], dtype) for dtype in "USO")]:
        use(arrived(value))
        by_library.setdefault(type(value).__module__.partition(".")[0], []).append((type(value), encoded(value)))
    parts = (places(codec_of(Any).decode_arguments(body)) for _, body in by_library["pandas"])
    others = [container[key] for each in parts for container, key in each]
    for number in range(count):
        cls, body = rng.choice(by_library[rng.choice([*by_library, "pandas", "pandas", "pandas", "polars"])])
        body = damaged(rng, body, others)
        value, problem, before, start = None, "", peak(), time.process_time()
        try:
            (value,) = codec_of(cls).decode_arguments(body)
            accepted += 1
            problem = json_problem(value)
        except rpcnet.InvalidArgument as error:
            problem = str(error)
        case = number, cls, problem, body.hex()
        assert "alloc" not in problem, case
        assert peak() - before < MAX_GROWTH_KIB, case
        assert time.process_time() - start < MAX_SECONDS, case
        use(value)
    print(accepted)


if __name__ == "__main__":
    faulthandler.enable()
    warnings.simplefilter("ignore")
    with memory_limit():
        main(*map(int, sys.argv[1:]))
