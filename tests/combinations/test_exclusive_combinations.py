"""The rules of calls hold for handlers that hold an exclusive value, which is claimed, loaded and saved for each call.

These cases have every caller, handler, shape and ordinary ending, but not every pair. Each row shares one node.
"""

import contextlib
import dataclasses

import pytest

from . import endings
from .choosing import covering_all_values
from .handlers import HANDLERS, service_name
from .scene import Scene
from .stage import NodeStage
from .table import WITHOUT_FRAMES
from .test_through_hosts import NATIVE, PLAIN, play

pytestmark = [pytest.mark.slow, pytest.mark.untraced]

USUAL = WITHOUT_FRAMES | {
    "caller": ["trio"],
    "client_middleware": ["none"],
    "server_middleware": ["passes"],
    "value": ["plain"],
    "ending": [name for name in PLAIN if name != "killed_worker"],
    "settings": ["default"],
    "engine": [NATIVE],
}


def handlers_of(runtime):
    return [name for name, handler in HANDLERS.items() if handler.runtime == runtime]


ROWS = {
    "trio": USUAL | {"place": ["node"], "handler": handlers_of("trio"), "caller": ["trio", "gateway"]},
    "asyncio": USUAL | {"place": ["asyncio_node"], "handler": handlers_of("asyncio"), "caller": ["asyncio"]},
    "threads": USUAL | {"place": ["callback_node"], "handler": handlers_of("thread"), "caller": ["blocking"]},
    "worker": USUAL | {"place": ["worker"], "handler": handlers_of("thread"), "caller": ["trio", "scatter"]},
}


@pytest.mark.parametrize("row", ROWS)
def test_the_rules_hold_with_exclusive_values(launcher, tmp_path, row):
    cases = covering_all_values(ROWS[row])
    services = sorted({service_name(case.handler, case.value) for case in cases})
    setup = dataclasses.replace(cases[0].setup, services=tuple(services), holds_values=True, is_exclusive=True)
    with contextlib.closing(NodeStage(launcher, tmp_path / "ledger.jsonl", setup)) as stage:
        for case in cases:
            play(stage, case, endings.play, Scene)
