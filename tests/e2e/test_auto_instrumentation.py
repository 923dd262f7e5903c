"""The real ``opentelemetry-instrument``. ``tests/examples/test_shop.py`` covers the commands and the gateway."""

import os
import re
import subprocess
import sys
import sysconfig
from importlib.util import find_spec
from pathlib import Path

import pytest
from _commands import ENVIRONMENT

import rpcnet
import rpcnet.ext.sync
from _telemetry import collecting

EXPORTER = """
import logging

class Exporter(logging.Handler):
    def emit(self, record):
        print(self.format(record), flush=True)

logging.root.addHandler(Exporter())
"""


@pytest.mark.slow
def test_each_end_of_a_call_has_one_span_beside_explicit_tracing():
    instrument = Path(sysconfig.get_path("scripts"), "opentelemetry-instrument")
    command = [instrument, "--service_name=app", sys.executable, Path(__file__).with_name("_instrumented_app.py")]
    with collecting() as collected:
        subprocess.run(command, env=ENVIRONMENT | collected.environment, check=True)
    [trace] = {span.trace for span in collected.spans}
    assert collected.tree(trace) == [
        "app client InWorker/first",
        "  app server InWorker/first",
        "    app client InNode/last",
        "      app server InNode/last",
    ]


@pytest.mark.slow
@pytest.mark.skipif(os.name != "posix", reason="worker processes")
@pytest.mark.parametrize(
    ("options", "setup"),
    [
        (["--workers=1"], ""),
        pytest.param([], "", marks=pytest.mark.release),
        pytest.param(["--workers=1"], "import logging; logging.basicConfig(level='INFO')", marks=pytest.mark.release),
    ],
)
def test_each_record_is_exported_once_and_written_to_standard_error_once(tmp_path, options, setup):
    method = "    @rpcnet.rpc\n    def price(self): raise KeyError"
    (tmp_path / "shop.py").write_text(f"import rpcnet\n{setup}\n@rpcnet.service\nclass Shop:\n{method}")
    command, variables = [sys.executable, "-m", "rpcnet", "run", "shop:Shop", "--access-log", *options], ENVIRONMENT
    if find_spec("opentelemetry.instrumentation.logging"):  # `make test-log-export` installs it
        instrument = Path(sysconfig.get_path("scripts"), "opentelemetry-instrument")
        command[:0] = instrument, "--logs_exporter=console", "--traces_exporter=none", "--metrics_exporter=none", "--"
    else:
        (tmp_path / "sitecustomize.py").write_text(EXPORTER)
        variables = variables | {"PYTHONPATH": str(tmp_path)}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, env=variables, cwd=tmp_path, **pipes) as node:
        try:
            address = re.search(r"127\.0\.0\.1:\d+", next(line for line in node.stdout if line.startswith("ready")))[0]
            security = rpcnet.Security.shared_secret(ENVIRONMENT["RPCNET_SECRET"])
            with rpcnet.ext.sync.connect(address, security=security) as client, pytest.raises(rpcnet.Internal):
                client.call("Shop.price")
        finally:
            node.terminate()
        for log in node.communicate():
            assert (log.count("Shop.price failed for"), log.count("Shop.price INTERNAL")) == (1, 1), log
            assert "Traceback" in log
