"""Mutated membership messages by the thousand; a million of them is ``tests/large/test_mutated_messages.py``."""

from __future__ import annotations

import pytest
from _mutations import MEMBERSHIP, run_decoders, run_machine


@pytest.mark.slow
def test_ten_thousand_mutated_messages_are_decoded_or_rejected() -> None:
    valid = run_decoders(10_000, seed=2)
    assert set(valid) == set(MEMBERSHIP), "of some decoder none was valid, so the mutations are too wild"
    assert sum(valid.values()) < 5000


@pytest.mark.slow
def test_a_machine_survives_five_thousand_mutated_datagrams() -> None:
    assert 250 < run_machine(5_000, seed=2) < 4000


def test_the_same_seed_generates_the_same_messages() -> None:
    assert run_decoders(500, seed=3) == run_decoders(500, seed=3)
    assert run_machine(500, seed=3) == run_machine(500, seed=3)
