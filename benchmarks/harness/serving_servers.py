"""Installs, starts and stops the servers of ``serving.py``. One runs at a time, as the descendants of this process."""

from __future__ import annotations

import contextlib
import ctypes
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

from harness import BENCHMARKS
from harness.measure import versions
from harness.serving_load import responds
from harness.serving_models import PORT
from harness.session import PeerFailed

PEER_VERSIONS = {"ray": "2.61.0", "litserve": "0.2.19"}
_MODEL_PACKAGES = ("numpy", "onnxruntime", "tokenizers", "huggingface-hub")
_START_TIMEOUT = 300
_PR_SET_CHILD_SUBREAPER = 36  # Linux, prctl(2)


def install_peers(environment: Path) -> None:
    """Install what is missing in the peers' virtual environment. The model's libraries get the versions used here."""
    wanted = PEER_VERSIONS | versions(_MODEL_PACKAGES)
    del wanted["python"]
    found = metadata.distributions(path=list(map(str, environment.glob("lib/*/site-packages"))))
    if wanted.items() <= {(package.name.replace("_", "-"), package.version) for package in found}:
        return
    print(f"installing Ray Serve, with its HAProxy, and LitServe in {environment}", file=sys.stderr, flush=True)
    subprocess.run([sys.executable, "-m", "venv", environment], check=True)
    requirements = ["ray[serve]", *map("==".join, wanted.items())]
    subprocess.run([environment / "bin/python", "-m", "pip", "install", "--quiet", *requirements], check=True)


def _commands(candidate: str, peers: Path) -> list[list[str]]:
    framework, _, variant = candidate.partition("-")
    if framework != "rpcnet":
        return [[str(peers / "bin/python"), str(BENCHMARKS / f"peers/serving_{framework}.py"), variant]]
    rpcnet = [sys.executable, "-m", "rpcnet"]
    return [
        [*rpcnet, "run", "peers.serving_rpcnet:Models", *(["--workers=1"] if variant else [])],
        [*rpcnet, "gateway", "--expose=Models", "--seed=127.0.0.1:7946", f"--bind=127.0.0.1:{PORT}"],
    ]


def _environment(candidate: str, home: Path) -> dict[str, str]:
    # Without this file, Ray queries the metadata services of clouds, even if usage reporting is off.
    (home / "ray_bootstrap_config.yaml").write_text("{}")
    is_tuned = str(int("tuned" in candidate))
    inherited = ("PATH", "RPCNET_ENGINE", "HF_HOME", "HF_HUB_CACHE", "XDG_CACHE_HOME")
    return {
        "XDG_CACHE_HOME": str(Path.home() / ".cache"),  # it has the model
        **{name: os.environ[name] for name in inherited if name in os.environ},
        "HOME": str(home),
        "TMPDIR": str(home),
        "PYTHONPATH": f"{BENCHMARKS}:{BENCHMARKS.parent}",
        "HF_HUB_OFFLINE": "1",
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_worker_niceness": "0",  # by default, a replica would have a lower priority than the client
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # on Linux too, Ray then takes loopback as its address
        "RAY_SERVE_ENABLE_HA_PROXY": is_tuned,
        "RAY_SERVE_THROUGHPUT_OPTIMIZED": is_tuned,
    }


@contextlib.contextmanager
def running(candidate: str, peers: Path) -> Iterator[None]:
    """Run a candidate during the block; only after ``leave_network``, because Ray listens on all interfaces.

    Raises:
        PeerFailed: it did not start.
    """
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # orphans stay descendants, and are found
    with tempfile.TemporaryDirectory() as home, contextlib.ExitStack() as stack:
        log = Path(home, "log")
        output = stack.enter_context(log.open("w"))
        options = {"cwd": home, "env": _environment(candidate, Path(home)), "stdout": output, "stderr": output}
        try:
            started = [stack.enter_context(subprocess.Popen(one, **options)) for one in _commands(candidate, peers)]
            deadline = time.monotonic() + _START_TIMEOUT
            while not responds("echo"):
                if time.monotonic() > deadline or any(process.poll() is not None for process in started):
                    raise PeerFailed(f"{candidate} did not start:\n{log.read_text()[-2000:]}")
                time.sleep(0.2)
            yield
        finally:
            while children := _children(os.getpid()):
                for pid in children:
                    os.kill(pid, signal.SIGKILL)
                    os.waitpid(pid, 0)


def _read(path: Path) -> str:
    """Return a file of a process or thread; nothing if that has just ended."""
    try:
        return path.read_text()
    except FileNotFoundError, ProcessLookupError:
        return ""


def _children(pid: int) -> list[int]:
    return [int(child) for file in Path(f"/proc/{pid}/task").glob("*/children") for child in _read(file).split()]


def _of_descendants(file: str) -> list[str]:
    pids = _children(os.getpid())
    for pid in pids:
        pids += _children(pid)
    return [_read(Path(f"/proc/{pid}/{file}")) for pid in pids]


def cpu_seconds() -> float:
    """Return the CPU time that the running candidate has used."""
    ticks = (int(one) for stat in _of_descendants("stat") for one in stat.rpartition(")")[2].split()[11:15])
    return sum(ticks) / os.sysconf("SC_CLK_TCK")


def memory_bytes() -> int:
    """Return the proportional set size of the running candidate, which counts shared pages once."""
    return 1024 * sum(map(int, re.findall(r"\nPss: +(\d+)", "".join(_of_descendants("smaps_rollup")))))
