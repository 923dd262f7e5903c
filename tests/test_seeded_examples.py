"""Hypothesis draws the same examples whichever tests have run before."""

import importlib
import sys

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

pytestmark = pytest.mark.medium


def examples():
    drawn = []

    @seed(0)
    @settings(max_examples=20)
    @given(st.lists(st.integers(), min_size=20))
    def draw(numbers):
        drawn.append(numbers)

    draw()
    return drawn


def test_an_import_does_not_change_the_examples(tmp_path, monkeypatch):
    before = examples()
    (tmp_path / "many_numbers.py").write_text(f"NUMBERS = {list(range(70_000, 70_500))}")
    monkeypatch.syspath_prepend(tmp_path)
    importlib.import_module("many_numbers")
    try:
        assert examples() == before
    finally:
        del sys.modules["many_numbers"]
