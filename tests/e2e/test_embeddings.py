"""The embedding example on its real model: Flask and curl get the right vectors while workers die and reload."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from importlib.util import find_spec

import httpx
import numpy as np
import pytest
from _commands import ENVIRONMENT, ROOT, module_serving
from _peer import PATIENCE

import rpcnet
import rpcnet.ext.sync
from _machine import has_curl

pytestmark = [pytest.mark.slow, pytest.mark.untraced]

TEXTS = ["a cup of tea", "a mug of coffee", "tax law", "", "Grüße " * 20]
DIRECT = """
import json, sys
from examples.embeddings.model import Model
try:
    model = Model()
except OSError as error:
    sys.exit(f"the model cannot be downloaded: {error!r}")
print(json.dumps([model([text])[0].tolist() for text in json.load(sys.stdin)]))
"""


@pytest.fixture
def vectors():
    """The vectors of a direct run, in a process of its own: onnxruntime starts threads."""
    if not all(map(find_spec, ("onnxruntime", "tokenizers", "huggingface_hub"))):
        pytest.skip("needs the extra 'embeddings'")
    command = [sys.executable, "-c", DIRECT]
    done = subprocess.run(command, input=json.dumps(TEXTS), cwd=ROOT, capture_output=True, text=True, check=False)
    if "the model cannot be downloaded" in done.stderr:
        pytest.skip(done.stderr.splitlines()[-1])
    assert done.returncode == 0, done.stderr
    return dict(zip(TEXTS, np.array(json.loads(done.stdout)), strict=True))


@pytest.mark.release
def test_flask_and_curl_get_the_vectors_of_a_direct_run_while_a_worker_is_killed_and_all_reload(vectors):
    stop, answered = threading.Event(), threading.Semaphore(0)

    def request_until_stopped(first):
        second = TEXTS[0]
        with httpx.Client(timeout=PATIENCE) as browser:
            while not stop.is_set():
                page = browser.get(f"http://{flask}/similarity", params={"a": first, "b": second}).raise_for_status()
                assert page.json()["similarity"] == pytest.approx(vectors[first] @ vectors[second], abs=1e-3)
                answer = browser.post(f"http://{gateway}/Embedder/embed", json={"text": first}).raise_for_status()
                assert np.allclose(answer.json(), vectors[first], atol=1e-4)
                answered.release()

    def ready_workers_without(gone):
        """Wait, at the pace of the requests, until two workers are ready and none of these is left."""
        while True:
            assert not any(caller.done() and caller.exception() for caller in callers), [c.result() for c in callers]
            assert answered.acquire(timeout=PATIENCE)
            workers = admin.info().statistics["processes"]
            pids = {worker["pid"] for worker in workers}
            if [worker["state"] for worker in workers] == ["ready"] * 2 and gone.isdisjoint(pids):
                return pids

    with ExitStack() as stack:
        command = ("rpcnet", "run", "examples.embeddings.embedder:Embedder", "--workers", "2")
        node, seed = stack.enter_context(module_serving(*command))
        command = ("rpcnet", "gateway", "--expose", "Embedder", "--seed", seed, "--bind", "127.0.0.1:0")
        _, gateway = stack.enter_context(module_serving(*command))
        command = ("flask", "--app", "examples.embeddings.web", "run", "--port", "0")
        _, flask = stack.enter_context(module_serving(*command, RPCNET_SEEDS=seed))
        security = rpcnet.Security.shared_secret(ENVIRONMENT["RPCNET_SECRET"])
        connection = stack.enter_context(rpcnet.ext.sync.connect(seed, security=security))
        admin = connection.stub(rpcnet.Admin, timeout=PATIENCE)
        pool = stack.enter_context(ThreadPoolExecutor(len(TEXTS)))
        stack.callback(stop.set)
        callers = [pool.submit(request_until_stopped, text) for text in TEXTS]

        killed = ready_workers_without(set()).pop()
        os.kill(killed, signal.SIGKILL)
        before_reload = ready_workers_without({killed})
        node.send_signal(signal.SIGHUP)
        ready_workers_without(before_reload)
        stop.set()
        for caller in callers:
            caller.result()
        if has_curl():
            command = ["curl", "-sf", f"{gateway}/Embedder/embed", "--json", '{"text": "tax law"}']
            assert np.allclose(json.loads(subprocess.check_output(command)), vectors["tax law"], atol=1e-4)
