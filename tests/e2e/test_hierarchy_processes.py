"""The example regions as real processes: leaders are killed, and calls still reach their workers."""

from __future__ import annotations

import os
import signal

import pytest
from _launched import launched

from _ports import free_port
from examples.hierarchy import NODES, REGIONS


@pytest.mark.release
async def test_a_call_between_regions_survives_the_death_of_a_leader() -> None:
    port = str(free_port(2 * len(REGIONS) * len(NODES)))
    async with launched("examples.hierarchy", "--port", port) as example:
        await example.says(r"\S+ leads eu")
        leader = (await example.says(r"(\S+) leads us"))[1]
        said = len(example.lines)
        os.kill(example.pids[leader], signal.SIGKILL)
        report = await example.output_of("examples.hierarchy.ask", "us", "--home", "eu", "--port", port)
        assert " in us has a load of " in report
        assert (await example.says(r"(\S+) leads us", after=said))[1] != leader
