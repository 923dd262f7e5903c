"""Chooses the cases: few that have every pair of values between them, and a random sample."""

import itertools
from collections import defaultdict
from random import Random

from .table import Case, exists

_SLOW = {
    "caller": ["gateway", "fastapi_style"],
    "client_middleware": ["times_out"],
    "server_middleware": ["times_out"],
    "place": ["worker"],
    "value": ["large_array", "large_in_object", "many_objects", "any"],
    "settings": ["relay"],
    "engine": ["aioquic"],
}
"""Where it makes no difference, the pairs avoid these values. The random sample does not."""
_COSTS = {(name, value): 0.5 for name, values in _SLOW.items() for value in values}


def covering_all_pairs(dimensions, given=(), *, make=Case, exists=exists):
    """Return the given cases, and as many more as it takes. Each starts from a missing pair, and is filled greedily."""
    rng, cases = Random(0), list(given)
    by_size = sorted(dimensions, key=lambda name: -len(dimensions[name]))
    partners = defaultdict(set)

    def cover(values):
        for item in values.items():
            partners[item].update(values.items())

    def gain(values, item):
        return len(values.items() - partners[item]) - _COSTS.get(item, 0) + rng.random() / 4

    def completed(values):
        if not exists(values):
            return None
        name = next((name for name in by_size if name not in values), None)
        if name is None:
            return values
        best_first = sorted(dimensions[name], key=lambda value: -gain(values, (name, value)))
        return next(filter(None, (completed(values | {name: value}) for value in best_first)), None)

    for case in cases:
        cover(case._asdict())
    for names in itertools.combinations(by_size, 2):
        for pair in itertools.product(*(dimensions[name] for name in names)):
            start = dict(zip(names, pair, strict=True))
            first, second = start.items()
            if second not in partners[first] and _can_be_completed(start, dimensions, exists):
                values = completed(start)
                cover(values)
                cases.append(make(**values))
    return cases


def covering_all_values(dimensions):
    """Return random cases that have each value of each dimension between them, unless it cannot occur."""
    cases = []
    for name in sorted(dimensions, key=lambda name: -len(dimensions[name])):
        for value in dimensions[name]:
            narrowed = dimensions | {name: [value]}
            if all(getattr(case, name) != value for case in cases) and _can_be_completed({name: value}, narrowed):
                cases += sample(narrowed, len(cases), 1)
    return cases


def fewest_with_all_values(cases, given):
    """Return the given cases, and few of the others that add all of their values."""
    chosen = set(given)
    missing = {item for case in cases for item in enumerate(case)}.difference(*map(enumerate, chosen))
    while missing:
        chosen.add(best := max(sorted(cases), key=lambda case: len(missing.intersection(enumerate(case)))))
        missing.difference_update(enumerate(best))
    return chosen


def _can_be_completed(values, dimensions, exists=exists):
    return exists(values) and all(
        any(exists({name: value} | values) for value in dimensions[name]) for name in dimensions
    )


def sample(dimensions, seed, size, *, make=Case, exists=exists):
    """Return random cases."""
    rng, cases = Random(seed), {}
    while len(cases) < size:
        values = {name: rng.choice(choices) for name, choices in dimensions.items()}
        if exists(values):
            cases[make(**values)] = None
    return list(cases)
