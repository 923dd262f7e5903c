"""The worst farms of ``campaign/farms.py``, with real nodes and worker processes."""

import json
import shutil
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial

import _farm_app
import httpx
import pytest
from _commands import ENVIRONMENT, SECRET, module_serving
from _peer import PATIENCE

import rpcnet.ext.sync
from test_released_api import RELEASES, unpack_release

pytestmark = pytest.mark.slow
GOOD, CORRUPT = list(range(200)), list(range(-20, 0))


def start_node(stack, folder, fault, seeds):
    shutil.copy(_farm_app.__file__, folder)
    command = [sys.executable, "-m", "rpcnet", "run", "_farm_app:Farm", "--workers", "2", "--json", *seeds]
    variables = {"FAULT": fault} | ({"RPCNET_ENGINE": "aioquic"} if folder.name == "released" else {})
    node = subprocess.Popen(command, cwd=folder, env=ENVIRONMENT | variables, stdout=subprocess.PIPE, text=True)
    stack.callback(stack.enter_context(node).terminate)
    return next(event["address"] for event in map(json.loads, node.stdout) if "address" in event)


def by_scatter(seed, jobs, folder):
    with rpcnet.ext.sync.connect_cluster([seed]) as client:
        square = partial(client.stub(_farm_app.Farm).square, folder=folder)
        with rpcnet.ext.sync.scatter(square, jobs, return_errors=True) as results:
            return list(results)


def by_gateway(seed, jobs, folder):
    with (
        module_serving("rpcnet", "gateway", "--expose", "Farm", "--seed", seed, "--bind", "127.0.0.1:0") as (
            _,
            address,
        ),
        httpx.Client(base_url=f"http://{address}", timeout=PATIENCE) as http,
        ThreadPoolExecutor(16) as threads,
    ):
        return list(
            threads.map(lambda job: http.post("/Farm/square", json={"job": job, "folder": folder}).json(), jobs)
        )


@pytest.mark.parametrize(
    ("current", "released", "submit"),
    [
        (["", "node"], ["", "node"], by_scatter),
        pytest.param(["process", "process", ""], [], by_gateway, marks=pytest.mark.release),
        pytest.param(["process", "process"], [], by_scatter, marks=pytest.mark.release),
        pytest.param(["", "node"] * 3, [], by_gateway, marks=pytest.mark.release),
    ],
)
def test_broken_machines_and_corrupt_inputs_cost_only_themselves(current, released, submit, tmp_path, monkeypatch):
    monkeypatch.setenv("RPCNET_SECRET", SECRET)
    unpack_release(RELEASES[-1], release := tmp_path / "released")
    jobs = CORRUPT[:10] + GOOD[:60] + CORRUPT[10:] + GOOD[60:]
    with ExitStack() as stack:
        seed = start_node(stack, tmp_path, current[0], [])
        for folder, faults in ((tmp_path, current[1:]), (release, released)):
            for fault in faults:
                start_node(stack, folder, fault, ["--seed", seed])
        results = submit(seed, jobs, str(tmp_path))
    right = [job for job, result in zip(jobs, results, strict=True) if result == job * job]
    runs, successes = (Counter(map(int, (tmp_path / name).read_text().split())) for name in ("runs", "successes"))
    assert len(right) >= 0.99 * len(GOOD)
    assert successes == Counter(right)
    assert 1 < max(runs[job] for job in GOOD) <= max(runs.values()) <= 3
