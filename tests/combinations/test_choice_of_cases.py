"""The short run has every value, and CI every pair of values that can occur."""

import itertools

import pytest

from .choosing import covering_all_pairs, sample
from .table import DIMENSIONS, MEANINGLESS, UNSUPPORTED, WITHOUT_FRAMES, Case
from .test_combinations import chosen_cases

pytestmark = pytest.mark.untraced

EXCLUSIONS = [*UNSUPPORTED.values(), *MEANINGLESS.values()]


def is_excluded(values):
    return any(all(values[name] in excluded for name, excluded in rule.items()) for rule in EXCLUSIONS)


def pairs_in(choices):
    return {frozenset(pair) for values in choices for pair in itertools.combinations(values.items(), 2)}


def alike(name, values):
    """Return a dimension's values in groups that no exclusion tells apart."""
    groups = {}
    for value in values:
        groups.setdefault(tuple(value in rule.get(name, ()) for rule in EXCLUSIONS), []).append((name, value))
    return groups.values()


def possible_pairs(dimensions):
    """Return them by brute force, and without the code that chooses the cases."""
    pairs = set()
    for groups in itertools.product(*(alike(name, values) for name, values in dimensions.items())):
        if not is_excluded(dict(group[0] for group in groups)):
            pairs.update(itertools.combinations(map(tuple, groups), 2))
    return {frozenset(pair) for two_groups in pairs for pair in itertools.product(*two_groups)}


def check_all_pairs(cases, dimensions):
    choices = [case._asdict() for case in cases]
    assert not any(map(is_excluded, choices))
    assert pairs_in(choices) == possible_pairs(dimensions)


@pytest.mark.medium
def test_the_short_run_has_every_value():
    cases = chosen_cases(has_native=True)[0]
    for name, values in WITHOUT_FRAMES.items():
        assert {getattr(case, name) for case in cases} == set(values)


@pytest.mark.slow
def test_the_long_run_has_every_possible_pair():
    check_all_pairs(chosen_cases(has_native=True)[1], DIMENSIONS)


@pytest.mark.slow
def test_without_the_native_engine_aioquic_gets_every_possible_pair():
    check_all_pairs(chosen_cases(has_native=False)[1], DIMENSIONS | {"engine": ["aioquic"]})


@pytest.mark.slow
def test_a_new_value_gets_its_pairs():
    dimensions = DIMENSIONS | {"value": [*DIMENSIONS["value"], "new"]}
    paired = {item for case in covering_all_pairs(dimensions) if case.value == "new" for item in case._asdict().items()}
    assert paired - {("value", "new")} == {
        (name, one) for name in DIMENSIONS if name != "value" for one in DIMENSIONS[name]
    }


def test_the_sample_depends_only_on_its_seed():
    assert sample(DIMENSIONS, 1, 20) == sample(DIMENSIONS, 1, 20) != sample(DIMENSIONS, 2, 20)


def test_exclusions_name_values_of_the_table():
    for rule in EXCLUSIONS:
        for name, values in rule.items():
            assert set(values) < set(DIMENSIONS[name])


def test_a_misspelt_case_is_explained():
    with pytest.raises(ValueError, match="the handler 'deff' is not one of"):
        Case.parse("trio-none-none-deff-node-unary-plain-result-default-native")
