"""The real ``opentelemetry-instrument``. ``tests/examples/test_shop.py`` covers the commands and the gateway."""

import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
from _commands import ENVIRONMENT

from _telemetry import collecting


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
