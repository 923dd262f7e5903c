"""The fast path for long lists of floats writes the same values as the standard library."""

from __future__ import annotations

import array
import json
import math
import sys
from random import Random

import numpy as np
import pytest

from rpcnet._json import text
from rpcnet._json.styles import Style

EDGES = [0.0, -0.0, 1.0, 1e15, 1e16, 1e21, 1e22, 1e-5, 1e-7, 5e-324, 2.0**53, 1 / 3]
VECTOR = [*EDGES, *(number / 7 for number in range(40))]
WITH_VECTORS = [
    VECTOR,
    [one for one in array.array("d", Random(1).randbytes(8000)) if abs(one) < 1e300],
    np.array(VECTOR, np.float32),
    np.array([VECTOR, VECTOR]),
    [VECTOR, [], None, b"\xfb\xff", [math.nan]],
    {"data": [{"embedding": np.array(VECTOR), "é\u2028": "\ud800\n", "raw": b"\xfb\xff", "big": 1 << 70}]},
]
OTHERS = [
    *([*VECTOR, last] for last in (math.nan, math.inf, -math.inf, None, 1, True, "é", b"\xff", [1.0])),
    [sys.float_info.max] * 40,
    {1e16: VECTOR, None: VECTOR},
    np.array([*VECTOR, math.nan]),
    np.arange(40),
    np.array(1.5),
    {},
]


@pytest.mark.parametrize("style", Style)
@pytest.mark.parametrize("data", WITH_VECTORS + OTHERS)
def test_the_parsed_values_are_the_same(data, style):
    written = text.json_text_with_vectors(data, style)
    assert written.isascii()
    assert repr(json.loads(written)) == repr(json.loads(text.json_text(data, style)))


@pytest.mark.parametrize("data", WITH_VECTORS)
def test_vectors_are_found(data, monkeypatch):
    monkeypatch.setattr(text, "_float_writer", lambda: lambda _: b"fast")
    assert b"fast" in text.json_text_with_vectors(data, Style.RPCNET)


def test_pydantic_is_optional(monkeypatch):
    monkeypatch.setitem(sys.modules, "pydantic_core", None)
    monkeypatch.setattr(text, "_float_writer", text._float_writer.__wrapped__)
    assert text.json_text_with_vectors(VECTOR, Style.RPCNET) == text.json_text(VECTOR, Style.RPCNET)
