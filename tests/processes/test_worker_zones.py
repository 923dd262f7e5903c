"""Datetimes keep their zones on the way to a worker process and back."""

from __future__ import annotations

import pytest
from _pools import needs_workers, serving

import rpcnet
from _calendars import Calendar, check_that_zones_arrive

pytestmark = [needs_workers, pytest.mark.slow]


async def test_zones_arrive_in_arguments_results_items_and_errors(signs):
    async with serving(rpcnet.ProcessPool("_calendars:Calendar", workers=1)) as (node, _):
        await check_that_zones_arrive(node.stub(Calendar))
