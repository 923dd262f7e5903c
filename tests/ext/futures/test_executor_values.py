"""Whatever cloudpickle carries arrives as it does there. The values come from the docstrings of other projects."""

import importlib.util
import json
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from _equal_values import difference

pytestmark = [
    pytest.mark.skipif(sys.platform == "win32", reason="Windows has no worker processes"),
    pytest.mark.slow,
    pytest.mark.untraced,
]


@pytest.mark.parametrize(
    "sample", [pytest.param(["40"], id="sample"), pytest.param([], id="all", marks=pytest.mark.exhaustive)]
)
@pytest.mark.parametrize("package", ["numpy", "scipy", "pandas", "sklearn"])
def test_the_objects_of_docstring_examples_arrive_as_arguments_globals_and_results(package, sample, tmp_path):
    if importlib.util.find_spec(package) is None:
        pytest.skip(f"{package} is not installed")
    command = [sys.executable, Path(__file__).with_name("_docstring_values.py"), package, *sample]
    subprocess.run(command, cwd=tmp_path, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, check=True)
    report = json.loads((tmp_path / "report.json").read_text())
    assert not report["problems"], "\n".join(report["problems"])
    assert report["values"] > 2 * report["docstrings"] >= 80


@pytest.mark.parametrize(
    "other", [np.ones(2), np.zeros(2, "f4"), np.zeros((1, 2)), np.frombuffer(bytes(16)), [0.0, 0.0]]
)
def test_the_comparison_finds_a_difference_inside_an_object(other):
    model = SimpleNamespace(layers=[np.zeros(2)])
    assert difference(model, SimpleNamespace(layers=[np.zeros(2)])) is None
    assert difference(model, SimpleNamespace(layers=[other]))
