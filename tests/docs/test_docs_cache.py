"""The Python examples in the README of the example cache run."""

from __future__ import annotations

from pathlib import Path

import pytest
from _examples import ROOT, Player, Section, read_sections

from rpcnet.testing import SimulatedCluster, run

FOLDER = ROOT / "examples" / "p2p_cache"
SECTIONS = [
    pytest.param(section, marks=[pytest.mark.slow] if section.is_simulation else [])
    for section in read_sections(FOLDER / "README.md")
]


@pytest.mark.parametrize("section", SECTIONS, ids=str)
def test_the_examples_of_the_cache_run(section: Section, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(FOLDER)
    player = Player(section, tmp_path)
    monkeypatch.setenv("RPCNET_SECRET", player.secret)
    if section.is_simulation:
        player.play_simulation()
        return

    async def play(_: SimulatedCluster) -> None:
        await player.play()

    run(play)
