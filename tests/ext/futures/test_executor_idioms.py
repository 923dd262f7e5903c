"""An ordinary script gives the result of a forked pool, or gets a message with the remedy. Otherwise it gets none."""

import importlib.util
import json
import subprocess
import sys
from pathlib import Path

import _class_idioms  # noqa: F401 - adds its scripts
import pytest
from _idioms import IDIOMS

pytestmark = [pytest.mark.skipif(sys.platform != "linux", reason="forks"), pytest.mark.untraced]
FORMS = ("map", "submit", "joblib")
HOST = {"hosts": ["localhost"]}
KEEP = {"keep_globals": True}


def is_acceptable(idiom, arguments, expected, actual):
    (printed, messages), remedy = actual, idiom.kept_remedy if "keep_globals" in arguments else idiom.remedy
    if remedy is not None and remedy in messages:
        return printed == expected or not idiom.is_right
    return printed == expected and not messages


@pytest.mark.parametrize(
    ("arguments", "forms"),
    [
        pytest.param({}, FORMS, id="local", marks=pytest.mark.slow),
        pytest.param(HOST | KEEP, FORMS[:1], id="kept on a host, by map", marks=pytest.mark.slow),
        pytest.param(HOST | KEEP, FORMS[1:], id="kept on a host, by others", marks=pytest.mark.release),
        pytest.param(HOST, FORMS, id="on a host", marks=pytest.mark.release),
        pytest.param(KEEP, FORMS, id="kept", marks=pytest.mark.release),
    ],
)
def test_scripts_behave_as_with_a_forked_pool(arguments, forms, tmp_path):
    names = [name for name, idiom in IDIOMS.items() if sys.version_info >= idiom.python]
    cases = [(name, form) for name in names if importlib.util.find_spec(IDIOMS[name].needs) for form in forms]
    command = [sys.executable, Path(__file__).with_name("_idiom_runner.py"), json.dumps([arguments, cases])]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    outcomes, differences = json.loads(done.stdout), []
    assert len(outcomes) >= 40 * len(forms)
    for name, form, (expected, errors), actual in outcomes:
        assert expected, errors
        assert not errors
        if not is_acceptable(IDIOMS[name], arguments, expected, actual):
            differences.append(f"{name} by {form}: expected {expected}got {actual[0]}{actual[1][-500:]}")
    assert not differences, "\n".join(differences)
