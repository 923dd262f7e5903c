"""The tables of the page about resilience agree with the code."""

from __future__ import annotations

import re
from collections.abc import Mapping

import attrs
import pytest
from _examples import ROOT, tables_of

import rpcnet

PAGE = ROOT / "docs" / "reference" / "resilience.md"
POLICIES: Mapping[str, type[attrs.AttrsInstance]] = {
    "Retries": rpcnet.RetryPolicy,
    "Hedging": rpcnet.HedgePolicy,
    "Circuit breaking": rpcnet.CircuitBreaker,
    "Limits of a client": rpcnet.LoadLimit,
    "Warm connections": rpcnet.WarmPolicy,
}


def names(cell: str) -> list[str]:
    return re.findall(r"`(\w+)`", cell)


@pytest.mark.parametrize("heading", POLICIES)
def test_every_field_of_a_policy_is_listed_with_its_default(heading: str) -> None:
    listed = {}
    for cells in tables_of(PAGE, heading):
        if len(cells) == 3:
            number = cells[1].removesuffix(" s")
            listed[names(cells[0])[0]] = None if number == "none" else float(number)
    assert listed == attrs.asdict(POLICIES[heading]())
