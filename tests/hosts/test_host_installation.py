"""``install=True`` with the real pip, on a host that has only Python. Its wheels are made from this environment."""

from __future__ import annotations

import importlib.metadata
import os
import socket
import subprocess
import sys
import zipfile

import pytest

from _scripted_hosts import ScriptError, eventually, running_script
from rpcnet._hosts import packages
from rpcnet._hosts.keeper.copies import try_lock

pytestmark = [
    pytest.mark.skipif(sys.platform == "win32", reason="needs POSIX"),
    pytest.mark.slow,
    pytest.mark.untraced,
]
REQUIREMENTS = "__import__('rpcnet._hosts.packages')._hosts.packages.installation([Path(__file__)]).requirements"


def make_wheel(name, directory):
    distribution = importlib.metadata.distribution(name)
    files = [file for file in distribution.files if ".." not in file.parts and file.suffix != ".pyc"]
    stem = next(file.parts[0] for file in files if file.name == "WHEEL").removesuffix(".dist-info")
    with zipfile.ZipFile(directory / f"{stem}-py3-none-any.whl", "w", strict_timestamps=False) as wheel:
        for file in files:
            wheel.write(file.locate(), str(file))


def test_an_index_that_never_answers_ends_the_start_and_pip(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as index, running_script(tmp_path / "project") as script:
        pip = [f"PIP_INDEX_URL=http://127.0.0.1:{index.getsockname()[1]}", "PIP_CONFIG_FILE=/dev/null"]
        command = ["env", "-i", f"PATH={os.defpath}", f"XDG_CACHE_HOME={tmp_path / 'cache'}", "PIP_TIMEOUT=3600", *pip]
        with pytest.raises(ScriptError, match="new is still installing packages after 8 s; check that its pip reaches"):
            script(f"start(hosts=[Host('new', command={command}, setup_timeout=8)], install=True)")
        [lock] = (tmp_path / "cache").rglob("*.lock")
        with lock.open("rb") as file:  # pip has inherited it
            eventually(lambda: try_lock(file))


def test_an_installation_is_named_repaired_shared_and_reused(tmp_path):
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "bare"], check=True)
    (wheels := tmp_path / "wheels").mkdir()
    cache = tmp_path / "cache" / "rpcnet" / "environments"
    pip = ["PIP_NO_INDEX=1", f"PIP_FIND_LINKS={wheels}", "PIP_CONFIG_FILE=/dev/null", "PIP_COMPILE=0"]
    command = ["env", "-i", f"PATH={os.defpath}", f"XDG_CACHE_HOME={tmp_path / 'cache'}", *pip]
    start = f"start(hosts=[Host('new', command={command}, python={str(tmp_path / 'bare/bin/python')!r})], install=True)"

    with running_script(tmp_path / "one") as one, running_script(tmp_path / "two") as two:
        (tmp_path / "one" / "venv.py").write_text("raise SystemExit('not the module of Python')")
        with pytest.raises(
            ScriptError, match=r"(?s)new cannot install packages.*No matching distribution found for \w"
        ):
            one(start)
        for requirement in one(REQUIREMENTS):
            make_wheel(requirement.partition("==")[0], wheels)
        assert [path.suffix for path in cache.iterdir()] == [".lock"]

        with running_script(tmp_path / "killed") as killed:
            killed.send(start)
            eventually(lambda: list(cache.glob("*/bin/python")))
        (unused := cache / "unused").mkdir()
        (unused / "complete").touch()
        os.utime(unused / "complete", (0, 0))

        one.lines.clear()
        one.send(start)
        two.send(start)
        assert one.answer() == two.answer() == {"new": "alive"}
        assert sum("[new] installing packages" in line for line in one.lines + two.lines) == 1
        assert not unused.exists()
        [environment] = [path.parent for path in cache.glob("*/complete")]
        about = "[sys.prefix, rpcnet.__file__.startswith(sys.prefix), __import__('trio').__version__]"
        assert one.on("new", about) == [str(environment), True, packages.installed_versions()["trio"]]
        assert one.on("new", "import_late()") == "iniconfig"

        two.lines.clear()
        two("cluster.close()")
        for wheel in wheels.iterdir():
            wheel.unlink()
        assert two(start) == {"new": "alive"}
        assert not any("installing" in line for line in two.lines)
        assert (one.end(), two.end()) == (0, 0)
