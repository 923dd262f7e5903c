"""Which environment variables a host must have."""

import sys

import pytest

from rpcnet._hosts.variables import set_by_program


@pytest.mark.parametrize(
    ("script", "module", "expected"),
    [
        ("os.environ['LAB_MODE'] = mode", "", ["LAB_MODE"]),
        ("os.environ.setdefault('LAB_MODE', mode)", "", ["LAB_MODE"]),
        ("load_dotenv()", "MODE = os.getenv('LAB_MODE')", ["LAB_MODE"]),
        ("os.environ[name] = value", "def f():\n    return 'LAB_MODE' in os.environ", ["LAB_MODE"]),
        ("", "def configure():\n    os.environ['LAB_MODE'] = mode", ["LAB_MODE"]),
        ("os.getenv('LAB_MODE')", "def configure():\n    dotenv.load_dotenv()", ["LAB_MODE"]),
        ("", "os.environ['LAB_MODE'] = mode", []),
        ("os.getenv('LAB_OF_A_LIBRARY')", "def put(name):\n    os.environ[name] = '1'", []),
        ("print(os.environ['LAB_MODE'] == mode)", "", []),
        ("os.environ['LAB_INHERITED'] = mode", "", []),
    ],
)
def test_a_variable_counts_as_set_by_the_program_unless_an_import_has_set_it(
    tmp_path, monkeypatch, script, module, expected
):
    for name in "LAB_MODE", "LAB_OF_A_LIBRARY", "LAB_INHERITED":
        monkeypatch.setenv(name, "1")
    files = [tmp_path / "script.py", tmp_path / "module.py"]
    for file, text in zip(files, (script, module), strict=True):
        file.write_text(text)
    monkeypatch.setattr(sys.modules["__main__"], "__file__", str(files[0]), raising=False)
    assert set_by_program(files, {"LAB_INHERITED": "1"}) == expected
