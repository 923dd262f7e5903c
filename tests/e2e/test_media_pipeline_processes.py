"""The example farm that makes previews, started as in its README."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio
from _launched import launched


@pytest.mark.release
async def test_the_farm_loses_no_preview(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("PIL", reason="needs Pillow, from the extra 'media'")
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    async with launched("examples.media_pipeline", "--photos", "40") as example:
        previews = trio.Path((await example.says("the previews are in (.*)"))[1])
        assert len(list(await previews.iterdir())) == 40
        assert "was ended by SIGKILL" in example.lines
        assert sum(line.startswith("ready: w1 ") for line in example.lines) == 2  # it was upgraded
        assert any(line.startswith("40 of 40 photos: ") for line in example.lines)
