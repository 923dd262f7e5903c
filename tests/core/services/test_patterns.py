"""Regular expressions mean what they mean to ``re``, and never take long."""

from __future__ import annotations

import re

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from rpcnet._util.patterns import Pattern, Unsupported

ATOMS = st.sampled_from(["a", "b", ".", "[ab]", "[^a]", r"\w", r"\d", "", "^", "$", r"\.", "[]a]", r"\x61", "{", "a{"])
REPEATS = st.sampled_from(["", "", "*", "+", "?", "*?", "{2}", "{1,2}", "{,2}", "{1,}", "{2,3}?"])


def _grown(inner: st.SearchStrategy[str]) -> st.SearchStrategy[str]:
    group = st.tuples(st.sampled_from(["(", "(?:", "(?P<g>"]), inner, REPEATS).map(lambda t: f"{t[0]}{t[1]}){t[2]}")
    return group | st.tuples(inner, inner).map("".join) | st.tuples(inner, inner).map("|".join)


PATTERNS = st.recursive(st.tuples(ATOMS, REPEATS).map("".join), _grown, max_leaves=6)


@pytest.mark.untraced
@settings(max_examples=600, deadline=None)
@given(PATTERNS, st.lists(st.text("ab1.{A", max_size=6), min_size=1, max_size=6), st.booleans())
def test_a_pattern_matches_like_re(text: str, values: list[str], ignores_case: bool) -> None:
    assume(not re.search(r"[*+?}]\+", text))  # parts that give nothing back
    text = f"(?i){text}" if ignores_case else text
    try:
        expected = [re.fullmatch(text, value) is not None for value in values]
    except re.error:
        return
    pattern = Pattern(text)
    assert [pattern.matches(value) for value in values] == expected


@pytest.mark.parametrize(
    ("text", "value", "expected"),
    [
        (r"1\.(3|4).*", "1.4.2", True),
        (r"1\.(3|4).*", "1.5", False),
        ("^v[0-9]+$", "v17", True),
        (r"\Av\Z", "v", True),
        ("a{2,3}", "aaaa", False),
        ("(a|b)?", "", True),
        ("", "a", False),
        ("(?i)gpu", "GPU", True),
        ("x{,1}}", "x}", True),
    ],
)
def test_patterns_match_their_examples(text: str, value: str, expected: bool) -> None:
    assert Pattern(text).matches(value) is expected


@pytest.mark.parametrize("text", ["(a+)+", "(a|a)*b", "(a*)*b", "(a|aa)+b", "a*a*a*a*a*a*b", "(.*)(.*)(.*)(.*)(.*)b"])
def test_a_pattern_that_is_catastrophic_for_re_takes_linear_time(text: str) -> None:
    pattern = Pattern(text)
    assert not pattern.matches("a" * 5000 + "c")
    assert len(pattern._steps) < 20


def test_the_number_of_cached_steps_is_bounded() -> None:
    pattern = Pattern(".*")
    assert pattern.matches("".join(map(chr, range(32, 4000))))
    assert len(pattern._steps) <= 1024


@pytest.mark.parametrize(
    ("text", "position"),
    [(r"(a)\1", 3), ("a(?=b)", 1), (r"a\b", 1), ("a*+", 2), ("(?P<n>a)(?P=n)", 8), ("(((a{10}){10}){10}){10}", 0)],
)
def test_patterns_without_a_time_bound_are_rejected_with_their_position(text: str, position: int) -> None:
    with pytest.raises(Unsupported) as refused:
        Pattern(text)
    assert refused.value.position == position
