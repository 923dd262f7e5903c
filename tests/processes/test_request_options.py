"""Middleware, propagated metadata and logs of ``rpcnet run``, which are the same with and without worker processes."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest
from _pools import PATIENCE, config, needs_workers
from _wired_app import Shop

import rpcnet
import rpcnet.ext.sync
from rpcnet._services.application import ApplicationConfigError, import_middleware

pytestmark = needs_workers
HERE = Path(__file__).parent
RUN = (sys.executable, "-m", "rpcnet", "run", "--bind=127.0.0.1:0", "--json")
TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"
METADATA = {"authorization": "Bearer sesame", "x-request-id": "r1", "traceparent": f"00-{TRACE}-00f067aa0ba902b7-01"}
FORMAT = "APP %(name)s <%(x_request_id)s> <%(trace_id)s> %(message)s"
SETTINGS = """
middleware = ["_wired_app:authenticate", "_wired_app:rest"]
client_middleware = "_wired_app:sign"
propagate_metadata = ["authorization", "x-request-id", "traceparent"]
log_metadata = ["x-request-id"]
access_log = true
"""


@contextmanager
def running(folder, *words, settings=SETTINGS, **variables):
    (folder / "node.toml").write_text(settings)
    command = [*RUN, "_wired_app:Shop", f"--config={folder / 'node.toml'}", *words]
    with (
        (folder / "log").open("w") as log,
        subprocess.Popen(command, cwd=HERE, env=os.environ | variables, stdout=subprocess.PIPE, stderr=log) as node,
    ):
        try:
            address = next(each["address"] for each in map(json.loads, node.stdout) if each["event"] == "ready")
            with rpcnet.ext.sync.connect(address, name="web", config=config().rpc) as client:
                yield node, client
        finally:
            node.terminate()
            node.wait()


def wait_for(file, text):
    end = time.monotonic() + 3 * PATIENCE
    while not (file.exists() and text in file.read_text()):
        assert time.monotonic() < end, text
        time.sleep(0.05)


@pytest.mark.slow
@pytest.mark.parametrize("words", [(), ("--workers=1",)])
def test_middleware_metadata_and_logs_need_no_node_object(signs, words):
    with running(signs, "--name=till", *words, WIRED_FORMAT=FORMAT) as (_, client):
        seen = client.stub(Shop, metadata={**METADATA, "other": "x"}).outer()
        assert seen == {**METADATA, "signed": "yes", "passed": "hook class asyncio"}
        with pytest.raises(rpcnet.Unauthenticated):
            client.stub(Shop).outer()
    log = re.sub(r" [\d.]+ ms", "", (signs / "log").read_text())
    assert "sesame" not in log
    assert [line for line in log.splitlines() if re.search(r" shop|rpcnet\.access", line)] == [
        "APP shop <> <> imported",
        f"APP shop <r1> <{TRACE}> working",
        f"APP rpcnet.access <r1> <{TRACE}> till Shop.inner OK",
        f"APP rpcnet.access <r1> <{TRACE}> web Shop.outer OK",
        "APP rpcnet.access <> <> web Shop.outer UNAUTHENTICATED",
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("_wired_app:Shop --client-middleware=_wired_app:nope", "_wired_app has no attribute 'nope'"),
        ("_wired_app:Shop --middleware=_wired_app:undecorated --workers=1", "undecorated: is not middleware"),
        ("_wired_app:with_pool --middleware=_wired_app:rest", "--middleware: _wired_app:with_pool has a ProcessPool"),
    ],
)
def test_middleware_that_cannot_run_stops_the_start(words, message):
    ended = subprocess.run([*RUN, *words.split()], cwd=HERE, capture_output=True, text=True, check=False, timeout=3 * PATIENCE)
    assert (ended.returncode, message in ended.stderr, "Traceback" in ended.stderr) == (2, True, False), ended.stderr


@pytest.mark.parametrize("name", ["_wired_app:Shop", "_wired_app:log", "os:sep", "sys:path", "rpcnet:LogSlowCalls"])
def test_other_objects_are_not_middleware(name):
    with pytest.raises(ApplicationConfigError, match=f"^{name}.*is not middleware"):
        import_middleware([name])
