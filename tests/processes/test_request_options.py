"""Middleware, propagated metadata and logs of ``rpcnet run``, which are the same with and without worker processes."""

import io
import json
import logging
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest
import trio
from _pools import PATIENCE, config, needs_workers
from _wired_app import Shop

import rpcnet
import rpcnet.ext.sync
from rpcnet._processes import node_log
from rpcnet._processes.logs import log_received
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
    end = time.monotonic() + PATIENCE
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
    ended = subprocess.run(
        [*RUN, *words.split()], cwd=HERE, capture_output=True, text=True, check=False, timeout=3 * PATIENCE
    )
    assert (ended.returncode, message in ended.stderr, "Traceback" in ended.stderr) == (2, True, False), ended.stderr


@pytest.mark.parametrize("name", ["_wired_app:Shop", "_wired_app:log", "os:sep", "sys:path", "rpcnet:LogSlowCalls"])
def test_other_objects_are_not_middleware(name):
    with pytest.raises(ApplicationConfigError, match=f"^{name}.*is not middleware"):
        import_middleware([name])


@pytest.mark.release
@pytest.mark.parametrize("has_format", [True, False])
def test_the_crash_of_the_only_worker_process_reaches_the_format_and_sentry_of_the_application(signs, has_format):
    pytest.importorskip("sentry_sdk")
    variables = {"WIRED_FORMAT": FORMAT * has_format, "WIRED_SENTRY": str(signs / "sentry")}
    with running(signs, "--workers=1", **variables) as (_, client):
        with pytest.raises(rpcnet.Unavailable):
            client.stub(Shop, metadata=METADATA).crash()
        wait_for(signs / "sentry", "code 7")
    log = (signs / "log").read_text()
    assert re.search(("APP" if has_format else "ERROR") + r" rpcnet\.node.* worker process 0 .*code 7", log)
    assert "web Shop.crash UNAVAILABLE" in log
    assert len((signs / "sentry").read_text().splitlines()) == 1


@pytest.mark.slow
def test_arguments_that_a_reload_has_rejected_do_not_reach_later_worker_processes(signs):
    with running(signs, "--workers=1", settings="arguments.size = 3") as (node, client):
        (signs / "node.toml").write_text("arguments.size = 'large'")
        node.send_signal(signal.SIGHUP)
        wait_for(signs / "log", "the reload of _wired_app:Shop has stopped")
        with pytest.raises(rpcnet.Unavailable):
            client.stub(Shop).crash()
        assert client.stub(Shop).size() == 3


async def test_the_node_writes_the_records_that_no_worker_process_takes(autojump_clock, monkeypatch):
    monkeypatch.setattr(node_log, "MAX_WAITING", 2)
    handler = logging.StreamHandler(written := io.StringIO())

    async def log(text, level=logging.INFO):
        handler.handle(logging.makeLogRecord({"msg": text, "levelno": level}))
        await trio.sleep(0.1)

    with node_log.NodeLog(handler, list).diverting():
        await log("before")
        log_received(0)
        await log("info")
        await log("error", logging.ERROR)
        await log("overflow")
        assert written.getvalue().split() == ["before", "overflow"]
        await trio.sleep(node_log.CONFIRM_TIMEOUT)
        await log("last")
        assert written.getvalue().split()[2:] == ["info", "error"]
    assert written.getvalue().split()[4:] == ["last"]


@pytest.mark.slow
def test_an_asyncio_service_that_a_factory_imports_late_is_named_as_the_cause(signs):
    (signs / "trio_asyncio.py").write_text("raise ModuleNotFoundError")
    (signs / "app.py").write_text("def make():\n import late\n return late.Late")
    service = (
        "import rpcnet\n@rpcnet.service(asyncio=True)\nclass Late:\n @rpcnet.rpc\n async def ping(self) -> None: pass"
    )
    (signs / "late.py").write_text(service)
    ended = subprocess.run([*RUN, "app:make"], cwd=signs, capture_output=True, text=True, check=False, timeout=PATIENCE)
    assert "import the service at the top of the application's module" in ended.stderr


@pytest.mark.slow
def test_a_failure_has_the_trace_of_its_worker_process_and_forges_no_line_in_the_format_of_the_application(signs):
    pytest.importorskip("opentelemetry.sdk")
    with running(signs, "--workers=1", WIRED_FORMAT=FORMAT, WIRED_TRACING="1") as (_, client):
        with pytest.raises(rpcnet.Internal):
            client.stub(Shop, metadata={"authorization": "x", "x-request-id": "r1"}).fail("\nFORGED\rFORGED")
        wait_for(signs / "log", "APP rpcnet.access")
    log = (signs / "log").read_text()
    traces = dict(re.findall(r"APP (\S+) <r1> <(\w{32})>", log))
    assert traces["rpcnet.access"] == traces["rpcnet.rpc"]
    assert [line for line in log.splitlines() if "FORGED" in line] == [r"  FORGED\rFORGED"]
