"""The packages as users get them: on the oldest and the newest Python, with each extra alone, and their types.

Run by `make test-pythons`. What is missing here is skipped, and named.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import secrets
import shlex
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent.parent
HELLO = ROOT / "examples" / "hello.py"
README = (ROOT / "README.md").read_text(encoding="utf-8")
README_EXTRAS = re.search(r"pip install '\.(\[.*?\])'", README)[1]
ONE_BUILD = {
    "CARGO_TARGET_DIR": str(ROOT / "engine" / "target" / "packages"),
    "CARGO_PROFILE_RELEASE_OPT_LEVEL": "0",
    "CARGO_PROFILE_RELEASE_LTO": "false",
}
"""Installs from the sources share the compiled dependencies, and do not optimise. Only `make wheels` does."""
WITHOUT_RUST = {"PATH": os.pathsep.join(each for each in os.get_exec_path() if not shutil.which("cargo", path=each))}
VERSIONS = ("3.14", "3.15")
NOT_FOR_USERS = {"dev", "bench", "fuzz", "docs", "release", "interop", "media", "embeddings", "chat-model", "shop"}
"""The extras for work on rpcnet, and for its examples."""
EXTRAS = {
    "cli": "from rpcnet.cli.app import app",
    "futures": "from rpcnet.ext.futures import ClusterExecutor\nassert ClusterExecutor(1).submit(lambda: 1).result()",
    "asyncio": "import asyncio, rpcnet.ext.asyncio as rpc\n"
    "async def main():\n    async with rpc.Node('a'): pass\nasyncio.run(main())",
    "dns": "import rpcnet\nrpcnet.Node('a', seeds=['dns://members:7946'])",
    "mdns": "from rpcnet.ext.mdns import LocalNetwork\nLocalNetwork('shop')",
    "postgresql": "import rpcnet._store.postgresql",
    "numpy": "import numpy",
    "arrow": "import rpcnet._dataframes.arrow_tables",
    "pandas": "import rpcnet._dataframes.pandas_frames",
    "polars": "import rpcnet._dataframes.polars_frames",
    "scipy": "import rpcnet._dataframes.sparse_matrices",
    "protobuf": "import rpcnet._types.protobuf_messages",
    "gateway": "import rpcnet.ext.gateway._server",
    "testing": "from rpcnet.testing import strategies, run\nasync def main(cluster): await cluster.start(2)\nrun(main)",
    "dashboard": "import rpcnet._dashboard.server",
    "relay": "import rpcnet._net.relay.port",
    "reload": "import watchfiles",
    "prometheus": "import rpcnet.ext.prometheus",
    "opentelemetry": "import rpcnet.ext.opentelemetry",
}
"""What needs each extra."""
USER = """
from typing import assert_type
import rpcnet

@rpcnet.service
class Greeter:
    @rpcnet.rpc
    async def hello(self, name: str) -> str:
        return name

async def main(node: rpcnet.Node) -> None:
    assert_type(await node.stub(Greeter).hello("world"), str)
    await node.stub(Greeter).hello(7)  # the mistake
"""
ON_A_HOST = """
import sys
import rpcnet
from rpcnet.ext.futures import ClusterExecutor
from rpcnet.ext.sync import Host

host = Host("new", command=["env", f"XDG_CACHE_HOME={sys.argv[1]}"], python=sys.argv[2])
with ClusterExecutor(1, hosts=[host], install=True) as executor:
    print(executor.submit(lambda: rpcnet.__file__).result())
"""


def python(version: str) -> str | None:
    """Return a Python of a version: of the path, of pyenv, or of uv."""
    places = [Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv")) / "versions"]
    places.append(Path.home() / ".local" / "share" / "uv" / "python")
    places.append(ROOT / ".venv")  # where .ci/versions puts one
    found = [
        shutil.which(f"python{version}"),
        *(p for place in places for p in place.glob(f"*{version}*/bin/python3")),
    ]
    for each in map(str, filter(None, found)):
        asked = [each, "-c", "import sys; print(*sys.version_info[:2], sep='.')"]
        probe = subprocess.run(asked, capture_output=True, text=True, check=False)
        if probe.stdout.strip() == version:
            return each
    return None


class Place:
    """A virtual environment in an empty directory."""

    def __init__(self, directory: Path, interpreter: str = sys.executable) -> None:
        self.directory = directory
        subprocess.run([interpreter, "-m", "venv", "--without-pip", directory / "venv"], check=True)
        self.bin = directory / "venv" / "bin"

    def install(self, *what: str, installer: str = "pip", **variables: str) -> None:
        target = ["--python", str(self.bin / "python")]
        words = ["pip", *target, "install"] if installer == "pip" else ["uv", "pip", "install", *target]
        command = [sys.executable, "-m", *words, "--quiet", "--constraint", str(ROOT / "constraints.txt"), *what]
        done = self.run(*command, **{"RPCNET_BUILD_ENGINE": "auto", **variables})
        print(done.stderr)
        done.check_returncode()

    def run(self, *command: str | Path, **variables: str) -> subprocess.CompletedProcess[str]:
        path = f"{self.bin}{os.pathsep}{os.environ['PATH']}"
        environment = {**os.environ, "PATH": path, "RPCNET_SECRET": secrets.token_urlsafe(32), **variables}
        return subprocess.run(command, cwd=self.directory, env=environment, capture_output=True, text=True, check=False)


@pytest.fixture(scope="session")
def dist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the source distribution, and from it the wheel without the engine."""
    directory = tmp_path_factory.mktemp("dist")
    command = [sys.executable, "-m", "build", "--outdir", directory, ROOT]
    subprocess.run(command, check=True, capture_output=True, env={**os.environ, "RPCNET_BUILD_ENGINE": "off"})
    return directory


@pytest.mark.parametrize("kind", ["*.whl", "*.tar.gz"])
@pytest.mark.parametrize("version", VERSIONS)
def test_it_installs_and_runs(version: str, kind: str, dist: Path, tmp_path: Path) -> None:
    interpreter = python(version)
    if interpreter is None:
        pytest.skip(f"no Python {version} on this machine")
    place = Place(tmp_path, interpreter)
    place.install(f"{next(dist.glob(kind))}[{','.join(EXTRAS)}]", **ONE_BUILD)
    check_example(place, "native" if kind == "*.tar.gz" and shutil.which("cargo") else "aioquic")
    for name, program in EXTRAS.items():
        done = place.run(place.bin / "python", "-c", program)
        assert done.returncode == 0, f"{name}: {done.stderr}"


@pytest.fixture(scope="session")
def native_wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build what `make wheels` gives to users without Rust."""
    if shutil.which("cargo") is None:
        pytest.skip("cargo is not installed")
    directory = tmp_path_factory.mktemp("wheels")
    command = ["make", "-C", ROOT, "wheels", f"WHEELS={directory}"]
    subprocess.run(command, check=True, capture_output=True)
    [wheel] = directory.iterdir()
    return wheel


@pytest.fixture(scope="session")
def repository(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a git repository with the files of this checkout, including changes that are not committed."""
    directory = tmp_path_factory.mktemp("repository")
    listing = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.run(listing, cwd=ROOT, capture_output=True, text=True, check=True).stdout.splitlines():
        if (ROOT / name).is_file():
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, directory / name)
    author = ["-c", "user.name=test", "-c", "user.email=test@example.org"]
    for command in (["init"], ["add", "."], [*author, "commit", "--message", "Test"]):
        subprocess.run(["git", *command], cwd=directory, capture_output=True, check=True)
    return directory


def check_example(place: Place, engine: str) -> str:
    """Run the README's example on an engine, which has to be the default; return the advice of ``--version``."""
    shutil.copy(HELLO, place.directory)
    done = place.run(place.bin / "python", "hello.py", RPCNET_ENGINE=engine, **WITHOUT_RUST)
    assert (done.stdout, done.stderr, done.returncode) == ("Hello, world!\n", "", 0)
    done = place.run(place.bin / "rpcnet", "--version", **WITHOUT_RUST)
    assert done.stdout.endswith(f" (QUIC engine: {engine})\n"), done.stderr
    return done.stderr


@pytest.mark.parametrize("version", VERSIONS)
def test_the_native_engine_installs_and_runs_without_rust(version: str, native_wheel: Path, tmp_path: Path) -> None:
    interpreter = python(version)
    if interpreter is None:
        pytest.skip(f"no Python {version} on this machine")
    place = Place(tmp_path, interpreter)
    place.install(f"{native_wheel}[cli]", **WITHOUT_RUST)
    assert check_example(place, "native") == ""
    done = place.run(place.bin / "rpcnet", "demo", "--input", ROOT / "rpcnet", **WITHOUT_RUST)
    assert done.returncode == 0, done.stderr
    assert "QUIC engine native" in done.stdout


GREETER = """
import rpcnet

@rpcnet.service
class Greeter:
    @rpcnet.rpc
    def hello(self, name: str) -> str:
        return f"Hello, {name}!"
"""
SERVERS = """\
rpcnet run greeter:Greeter --workers 2
rpcnet run greeter:Greeter --seed 127.0.0.1:7946
rpcnet gateway --expose Greeter --seed 127.0.0.1:7946 --bind 127.0.0.1:8080
"""
CURL = """curl -s 127.0.0.1:8080/Greeter/hello --json '{"name": "curl"}'"""
SCRIPT = """
from rpcnet.ext.futures import ClusterExecutor

def count_primes(limit):
    return sum(all(n % d for d in range(2, n)) for n in range(2, limit))

with ClusterExecutor(hosts=["localhost"]) as pool:
    print(list(pool.map(count_primes, [100, 1000, 5000])))
"""


def check_served_example(place: Place) -> None:
    """Run a script with the executor, and two nodes and a gateway on free ports, and call them with curl."""
    (place.directory / "greeter.py").write_text(GREETER, encoding="utf-8")
    variables = {"RPCNET_SECRET": secrets.token_urlsafe(32), "no_proxy": "127.0.0.1"}
    with contextlib.ExitStack() as stack:

        def start(command: str) -> str:
            program, *words = shlex.split(command)
            options = {"cwd": place.directory, "env": os.environ | variables, "stdout": subprocess.PIPE, "text": True}
            process = stack.enter_context(subprocess.Popen([place.bin / program, *words], **options))
            stack.callback(process.terminate)
            while (line := process.stdout.readline()).startswith("starting:"):  # only on a slow machine
                pass
            return re.search(r"127\.0\.0\.1:\d+", line)[0]

        first, second, gateway = SERVERS.splitlines()
        seed = start(f"{first} --bind 127.0.0.1:0")
        start(second.replace("127.0.0.1:7946", seed))
        http = start(gateway.replace("127.0.0.1:7946", seed).replace(":8080", ":0"))
        (place.directory / "primes.py").write_text(SCRIPT, encoding="utf-8")
        done = place.run(place.bin / "python", place.directory / "primes.py")
        assert done.stdout == "[25, 168, 669]\n", done.stderr
        assert place.run(*shlex.split(CURL.replace("127.0.0.1:8080", http)), **variables).stdout == '"Hello, curl!"'


def test_uv_installs_the_wheel(native_wheel: Path, tmp_path: Path) -> None:
    place = Place(tmp_path)
    place.install(f"{native_wheel}{README_EXTRAS}", installer="uv", **WITHOUT_RUST)
    assert check_example(place, "native") == ""
    check_served_example(place)


@pytest.mark.skipif(shutil.which("cargo") is None, reason="cargo is not installed")
@pytest.mark.parametrize("installer", ["pip", "uv"])
def test_a_git_url_installs_with_the_native_engine(installer: str, repository: Path, tmp_path: Path) -> None:
    place = Place(tmp_path)
    url = f"git+file://localhost{repository}"  # pip 24.0 refuses a URL without a host
    place.install(f"rpcnet{README_EXTRAS} @ {url}", installer=installer, **ONE_BUILD)
    assert check_example(place, "native") == ""
    check_served_example(place)


@pytest.mark.skipif(shutil.which("cargo") is None, reason="cargo is not installed")
def test_an_editable_install_builds_the_engine_into_the_clone(repository: Path, tmp_path: Path) -> None:
    place = Place(tmp_path)
    place.install("--editable", f"{repository}[cli]", **ONE_BUILD)
    assert check_example(place, "native") == ""
    assert list(repository.glob("rpcnet/_net/quic/_native*.so"))


@pytest.mark.parametrize("installer", ["pip", "uv"])
def test_without_cargo_a_clone_installs_on_aioquic(installer: str, repository: Path, tmp_path: Path) -> None:
    place = Place(tmp_path)
    place.install(f"{repository}[cli]", installer=installer, **WITHOUT_RUST)
    assert "was not built: cargo was not on the PATH" in check_example(place, "aioquic")


@pytest.mark.skipif(shutil.which("cargo") is None, reason="cargo is not installed")
def test_a_failed_build_installs_on_aioquic_unless_the_engine_is_required(repository: Path, tmp_path: Path) -> None:
    place = Place(tmp_path)
    offline = {"CARGO_HOME": str(tmp_path / "no-crates"), "CARGO_NET_OFFLINE": "true"}
    with pytest.raises(subprocess.CalledProcessError) as failure:
        place.install(f"{repository}[cli]", RPCNET_BUILD_ENGINE="required", **offline)
    assert "the native QUIC engine was not built: cargo failed: " in failure.value.stderr
    place.install(f"{repository}[cli]", **offline)
    assert "was not built: cargo failed: " in check_example(place, "aioquic")


def test_every_extra_is_tried() -> None:
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["optional-dependencies"]
    assert set(EXTRAS) == set(declared) - NOT_FOR_USERS


@pytest.mark.parametrize("extra", EXTRAS)
def test_an_extra_works_alone(extra: str, dist: Path, tmp_path: Path) -> None:
    place = Place(tmp_path)
    place.install(f"{next(dist.glob('*.whl'))}[{extra}]")
    done = place.run(place.bin / "python", "-c", EXTRAS[extra])
    assert done.returncode == 0, done.stderr


def test_the_extra_futures_installs_the_wheel_on_a_host_that_has_only_python(dist: Path, tmp_path: Path) -> None:
    place, host, cache = Place(tmp_path / "script"), Place(tmp_path / "host"), tmp_path / "cache"
    place.install(f"{next(dist.glob('*.whl'))}[futures]")
    (place.directory / "script.py").write_text(ON_A_HOST, encoding="utf-8")
    done = place.run(place.bin / "python", "script.py", cache, host.bin / "python")
    assert done.returncode == 0, done.stderr
    assert Path(done.stdout.strip()).is_relative_to(cache)


def test_users_see_the_types(dist: Path, tmp_path: Path) -> None:
    place = Place(tmp_path)
    place.install(f"{next(dist.glob('*.whl'))}[{','.join(EXTRAS)}]", "sentry-sdk")  # for rpcnet.ext.sentry
    (tmp_path / "user.py").write_text(USER, encoding="utf-8")
    checked = place.run(
        sys.executable, "-m", "mypy", "--strict", "--python-executable", place.bin / "python", "user.py"
    )
    assert "user.py:13: error: Argument 1" in checked.stdout, checked.stdout
    assert "Found 1 error" in checked.stdout, checked.stdout
    told = place.run(sys.executable, "-m", "pyright", "--ignoreexternal", "--outputjson", "--verifytypes", "rpcnet")
    found = json.loads(told.stdout)["typeCompleteness"]
    unclear = [symbol["name"] for symbol in found["symbols"] if not symbol["isTypeKnown"] or symbol["isTypeAmbiguous"]]
    assert found["symbols"]
    assert not unclear
