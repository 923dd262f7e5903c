"""Every script in ``benchmarks/`` runs with tiny sizes and prints its figures. No test here judges a figure."""

import importlib.util
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks"))

from harness import BENCHMARKS, CHECKOUT

TIMEOUT = 500
NUMBER = r"\d[\d,]*(?:\.\d*)?"
PLACEHOLDERS = {"<n>": NUMBER, "<+>": rf"(?=[\d,.]*[1-9]){NUMBER}", "<...>": ".*"}
"""In an expected line, these stand for a number, a number above zero, and any text."""
SSH = ("ssh", "sshd")


class Run:
    """A command, the lines that it must print, and what it needs.

    Args:
        command: the script and its options.
        lines: the beginnings of lines, with ``PLACEHOLDERS``. A space stands for any number of spaces.
        programs: those that must be on the PATH.
        modules: those that must be installed.
        namespaces: whether it creates network namespaces.
        exit_codes: those that are accepted.
    """

    def __init__(self, command, *lines, programs=(), modules=(), namespaces=False, exit_codes=(0,)):
        self.script, *self.options = command.split()
        self.lines = lines
        self.programs = programs
        self.modules = modules
        self.namespaces = namespaces
        self.exit_codes = exit_codes


RUNS = {
    "alarms": Run(
        "state/alarms.py --seconds=0.5 --alarms=20 --watchers=20",
        "10 alarms were late by: p50 <n> ms",
        "20 alarms took <+> s",
        "an idle node makes <n> queries a second",
        "a change has reached 20 watchers",
        "with a watcher that never reads, writes have <+> of their rate",
        programs=["pg_dump"],
    ),
    "batching": Run(
        "models/batching.py --rounds=1 --seconds=0.2",
        "| 1 | <n> | <n> | <+> | <+> |",
        "| 64 | <+> | <+> | <+> | <+> |",
    ),
    "bench": Run(
        "bench.py --only=unary --peers=rpcnet,grpc.aio --rounds=1 --seconds=0.2 --no-save",
        "unary 64 B, 1 in flight<...>",
        "<...>rpcnet <+>",
        "<...>grpc.aio <+>",
        "medians of 1 rounds of 0.2 s",
        modules=["grpc"],
    ),
    "cache": Run(
        "calls/cache.py --rounds=1 --seconds=0.5",
        "get 1 node <+> <n>x",
        "set 3 nodes <+> <n>x",
        "get of 100 keys memcached <+> 1.0x",
        programs=["memcached"],
    ),
    "chat_model": Run(
        "models/chat_model.py --conversations=1 --sentences=1 --workers=1",
        "| with the key | <+> of 3 | <+> s | <+> s |",
        "| without | <n> of 3 | <+> s | <+> s |",
        modules=["torch", "transformers"],
    ),
    "deployed": Run(
        "calls/deployed.py --only=token --rounds=1 --seconds=0.05 --no-save",
        "| asyncio, timeout and token |" + " **<+>x** (<+>) |" * 4,
        modules=["grpc", "google.protobuf"],
    ),
    "distribution": Run(
        "failures/distribution.py --workers=10 --clients=2 --seconds=5",
        "| `LatencyAware()` | <+> | <+> ms | <+> ms |",
        "| `Random()` | <+> | <+> ms | <+> ms |",
    ),
    "embeddings": Run(
        "models/embeddings.py --rounds=1 --seconds=0.1 --no-litserve",
        "| rpcnet, from asyncio | <n> | <+> | <+> | <+> |",
        "| `rpcnet gateway` | <n> | <+> | <+> | <+> |",
        "| FastAPI | <n> | <+> | <+> | <+> |",
        modules=["onnxruntime", "fastapi"],
    ),
    "embeddings-litserve": Run(
        "models/embeddings.py --rounds=1 --seconds=0.1",
        "| LitServe | <n> | <+> | <+> | <+> |",
        modules=["onnxruntime", "fastapi", "litserve"],
    ),
    "flood": Run(
        "failures/flood.py --garbage=200 --calls=20 --seconds=1",
        "none <n> <n> <n> <+> 0 ",
        "all kinds <+> <+> <n> <+> 0 ",
    ),
    "gateway": Run(
        "gateway/gateway.py --rounds=1 --seconds=1 --lines=100",
        "| 1 | <+> | <+> | <+> | <n> + <n> | <n> |",
        "| 32 | <+> | <+> | <+> | <n> + <n> | <n> |",
        "The gateway spends <n> µs on a line of an upload, and <n> µs on an event.",
        programs=["wrk"],
        modules=["fastapi", "uvloop", "httptools"],
    ),
    "gateway_memory": Run(
        "gateway/gateway_memory.py --seconds=1",
        "| gateway | <+> | <+> | <n> |",
        "| worker process | <+> | <+> | <n> |",
        "<+> requests: <+> ",
        modules=["fastapi"],
    ),
    "gateway_overload": Run(
        "gateway/gateway_overload.py --seconds=2 --min-goodput=0",
        "Of 48 requests, <+> were answered, <n> refused, <n> given up.",
        "The goodput is <+> % of the capacity.",
        modules=["fastapi"],
    ),
    "hosts-first": Run(
        "jobs/hosts.py first --rounds=1 --candidates=rpcnet",
        "first result on three hosts, rpcnet: <+> s",
        programs=SSH,
        namespaces=True,
    ),
    "hosts-throughput": Run(
        "jobs/hosts.py throughput --rounds=1 --arguments=1",
        "arguments of 8 MB, rpcnet: <n> MB/s",
        "rpcnet has <n> of the throughput of ssh; the host has dropped <n> datagrams",
        programs=SSH,
        namespaces=True,
    ),
    "hosts-slow": Run(
        "jobs/hosts.py slow --cases=one",
        "one slot, and an upload as long as its job: <+> times the ideal",
        programs=[*SSH, "cc"],
        namespaces=True,
    ),
    "incidents": Run(
        "failures/incidents.py --only=broken --clients=1 --seeds=1 --rate=10",
        "broken <...> <+> <n> <n> <n> <+> <n> <+> <n> <n> ok",
    ),
    "incidents_haproxy": Run(
        "failures/incidents_haproxy.py --only=raises --seconds=1",
        "| one worker raises at once | <n> | <n> | <+> | <+> |",
        programs=["haproxy"],
        namespaces=True,
    ),
    "keys": Run(
        "failures/keys.py --seconds=0.5",
        "| calls that reach their conversation's process, 24 callers, with a key | <+>% of <+> |",
        "| an empty call with a key (p50) | <+> µs",
        "| one key, 64 callers, the default | <+> calls/s in 1 of 6 processes |",
    ),
    "large_messages": Run(
        "calls/large_messages.py --counts=1000",
        "| 1,000, dataclass | <n> s | <...> MB | <n> s | <...> MB | <n> s |",
        "| 1,000, pydantic | <n> s | <...> MB | <n> s | <...> MB | <n> s |",
    ),
    "links": Run(
        "jobs/links.py --only=one --draws=1",
        "| one slot, and an upload as long as its job | 24 of 0.42 s and 0.5 MB | <+> | 0 |",
    ),
    "membership": Run(
        "clusters/membership.py --nodes=3 --kill=1 --settle=0 --seconds=2 --no-save",
        "| 3 idle nodes | rpcnet | memberlist |",
        "| sent per node and second, with headers | <+> B | <+> B |",
        "| nothing else happens | <+> s | <+> s | <n> nodes | <n> nodes |",
        "| busy processors | <...> | <n> nodes | <n> nodes |",
        programs=["go"],
        namespaces=True,
    ),
    "mirror": Run(
        "jobs/mirror.py small --rounds=1 --files=3",
        "out: rsync <+> s, script <+> s, without files <+> s; peak memory: <+> MiB in the script, <+> MiB",
        "back: <...> s, rsync <+> s, ratio ",
        programs=[*SSH, "rsync"],
        namespaces=True,
    ),
    "exclusive_values": Run(
        "failures/exclusive_values.py --calls=20 --rounds=1 --keys=20",
        "a call of a def: <n> us shared, <n> us exclusive",
        "requests among 3 nodes: <+> for the first 100 keys, <n> for 20 further keys",
        "memory of 20 open keys: <+> bytes each",
    ),
    "moved_keys": Run(
        "failures/moved_keys.py --streams=100",
        "| a node without the service joins | 0 | <n> ms | <n> ms |",
        "| a second node with the service joins | <+> | <n> ms | <n> ms |",
        "| the second node leaves | <+> | <n> ms | <n> ms |",
    ),
    "observing": Run(
        "calls/observing.py --rounds=1 --calls=64",
        "nothing <+> us 1.00",
        "traces at both ends, all calls <+> us <+>",
        modules=["opentelemetry.sdk", "prometheus_client"],
    ),
    "ordinary": Run(
        "ordinary.py --only asyncio grpc.aio --rounds=1 --seconds=0.05 --clients=1 --no-save",
        "| <...>asyncio<...> | **<+>x** (<+>) |",
        modules=["grpc", "google.protobuf"],
    ),
    "overload": Run(
        "failures/overload.py --only=pool --loads=0.5 --seconds=6",
        "| async def, 80 ms in a pool of 4 | rpcnet | <+> % | <n> % | <+> ms |",
        "| async def, 80 ms in a pool of 4 | grpc.aio | <+> % | <n> % | <+> ms |",
        modules=["grpc"],
    ),
    "periodic_handover": Run(
        "clusters/periodic_handover.py --seeds=1",
        "| its process is killed | <+> s (<+> s) | 0.0 s (0.0 s) |",
    ),
    "published_classes-classes": Run(
        "calls/published_classes.py classes --package=geojson-pydantic --sample=3",
        "| geojson-pydantic <...> | <+> | <+> | <+> | <n> | 0 |",
        modules=["geojson_pydantic"],
    ),
    "published_classes-cost": Run(
        "calls/published_classes.py cost --package=geojson-pydantic",
        "| geojson-pydantic | <...> | <+> | <+> | <+> |",
        "| none: 1000 complex | Numbers | <+> | <+> | <+> |",
        modules=["geojson_pydantic"],
    ),
    "published_classes-start": Run(
        "calls/published_classes.py start",
        "rpcnet: <+> s",
        "FastAPI: <+> s",
        modules=["openai", "fastapi"],
    ),
    "relay": Run(
        "gateway/relay.py --rounds=1 --seconds=0.2",
        "| loopback | 1 MiB echo, 2 in flight, calls/s | <+> | <+> | <n> |",
        "| 40 ms, 1 % loss | 64 B beside it, median ms | <+> | <+> | <+> |",
        programs=["cc"],
        namespaces=True,
    ),
    "script_globals": Run(
        "jobs/script_globals.py --only=forest --rounds=1 --tasks=2",
        "| 600 predictions of a fitted forest | <+> s | <+><...> | <+><...> | <+><...> | <+><...> |",
        modules=["sklearn"],
    ),
    "simulation": Run("clusters/simulation.py --seeds=1", "in_trio: <+> s of CPU time", "in_thread: <+> s of CPU time"),
    "simulation-bounces": Run("clusters/simulation.py --bounces=2", "2 bounces: <n> MB"),
    "soak": Run(
        "failures/soak.py --seconds=3 --living=2 --churning=1 --every=1 --sample=0.1 --windows=2",
        "<n> nodes killed, <n> left; <+> calls of those who lived: {<...>'ok': <+>",
        "client memory <+> <+>",
        "connection descriptors <+> <+>",
        exit_codes=(0, 1),  # 1 means growth, and these few seconds are still the warm-up
    ),
    "real_models": Run(
        "calls/real_models.py --only model_validator --rounds=1",
        "| model_validator |" + " <+> / <+> |" * 4,
        modules=["fastapi", "uvloop", "httptools", "email_validator"],
    ),
    "ways_in": Run(
        "calls/ways_in.py --rounds=1 --methods=2 --against=.",
        "| `rpcnet run` |" + " <+> ms (<+>) | <+> MiB (<+>) |" * 2,
        "| a simulated test |" + " <+> ms (<+>) | <+> MiB (<+>) |" * 2,
        modules=["pydantic", "starlette", "httptools"],
    ),
    "writes": Run(
        "state/writes.py --only keys sizes forms --databases=SQLite --rounds=1 --seconds=0.02 --keys=2000",
        "| 2,000 | 2,000 | <+> | <+> | <+> |",
        "| 1,000 | <+> | <+> |",
        "| `together` | <+> | <+> | <+> | <+> |",
    ),
    "writes-casty": Run(
        "state/writes.py --only casty kill --databases=SQLite --rounds=1 --seconds=0.1 --kill-seconds=0.1",
        "| 32 on 300 keys | <+> | <+> | <+> | <+> | <+> |",
        "casty: longest wait <n> s",
        modules=["casty"],
    ),
}

RUN_ELSEWHERE = {
    "calls/application.py": "tests/benchmarks/test_application_benchmark.py",
    "calls/boutique.py": "tests/benchmarks/test_boutique_benchmark.py",
    "calls/cliffs.py": "tests/benchmarks/test_cliffs_benchmark.py",
    "calls/echo.py": "tests/benchmarks/test_echo_benchmark.py",
    "jobs/farm.py": "tests/benchmarks/test_farm_benchmark.py",
    "jobs/farm_memory.py": "tests/benchmarks/test_job_benchmarks.py",
    "clusters/idle_cluster.py": "tests/realnet/test_idle_cluster.py",
    "jobs/jobs.py": "tests/benchmarks/test_job_benchmarks.py",
    "failures/lost_peers.py": "tests/benchmarks/test_lost_peers_benchmark.py",
    "jobs/many_workers.py": "tests/benchmarks/test_job_benchmarks.py",
    "failures/packet_loss.py": "tests/benchmarks/test_packet_loss_benchmark.py",
    "jobs/pool_start.py": "tests/benchmarks/test_job_benchmarks.py",
    "publish.py": "tests/benchmarks/test_benchmarks.py",
    "models/serving.py": "tests/benchmarks/test_serving_benchmark.py",
    "models/several_models.py": "tests/benchmarks/test_several_models_benchmark.py",
    "clusters/slow_motion.py": "tests/benchmarks/test_slow_motion_benchmark.py",
    "stable.py": "tests/benchmarks/test_benchmarks.py",
    "models/worker_processes.py": "tests/benchmarks/test_worker_processes_benchmark.py",
}
"""The scripts that a test of their own runs, by their command line or their ``main``."""


def test_every_script_has_a_test():
    nested = {path.relative_to(BENCHMARKS).as_posix() for path in BENCHMARKS.glob("*/*.py")}
    scripts = {script for script in nested if not script.startswith(("harness/", "peers/", "cliff_cases/"))}
    scripts |= {path.name for path in BENCHMARKS.glob("*.py")}
    tested = {run.script for run in RUNS.values()} | RUN_ELSEWHERE.keys()
    assert scripts == tested, "add a row to RUNS for a new script, and remove the row of a deleted one"
    for script, test_file in RUN_ELSEWHERE.items():
        source = (CHECKOUT / test_file).read_text("utf-8")
        runs_it = f'{script}"' in source or f"{Path(script).stem}.main(" in source
        assert runs_it, f"{test_file} does not run {script}"


def skip_if_something_is_missing(run):
    for program in run.programs:
        if shutil.which(program) is None:
            pytest.skip(f"needs the program {program}")
    for module in run.modules:
        package = module.partition(".")[0]
        if importlib.util.find_spec(package) is None or importlib.util.find_spec(module) is None:
            pytest.skip(f"needs the module {module}")
    if run.namespaces:
        import _lab  # noqa: PLC0415 - importing ``harness`` has added its folder to the path

        if reason := _lab.why_not():
            pytest.skip(reason)


def pattern_of(line):
    """Return the regular expression for an expected line."""
    pattern = " +".join(re.escape(word) for word in line.split(" "))
    for placeholder, meaning in PLACEHOLDERS.items():
        pattern = pattern.replace(re.escape(placeholder), meaning)
    return re.compile(f"^{pattern}", re.MULTILINE)


def execute(run, directory):
    """Return the exit code, the output and the errors of a script."""
    command = [sys.executable, BENCHMARKS / run.script, *run.options]
    output = directory / "output"
    errors = directory / "errors"
    # Files instead of pipes, which a process that the script has left behind would keep open.
    with output.open("wb") as stdout, errors.open("wb") as stderr:
        process = subprocess.Popen(command, cwd=CHECKOUT, stdout=stdout, stderr=stderr, start_new_session=True)
    try:
        process.wait(TIMEOUT)
    finally:
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGINT)  # as Ctrl-C does, so that it removes its processes and hosts
            process.wait(60)
    return process.returncode, output.read_text("utf-8"), errors.read_text("utf-8")


@pytest.mark.release
@pytest.mark.skipif(sys.platform != "linux", reason="benchmarks need Linux")
@pytest.mark.parametrize("name", RUNS)
def test_a_script_prints_its_figures(name, tmp_path):
    run = RUNS[name]
    skip_if_something_is_missing(run)
    exit_code, output, errors = execute(run, tmp_path)
    assert exit_code in run.exit_codes, output + errors
    for line in run.lines:
        assert pattern_of(line).search(output), f"no line like {line!r} in:\n{output}{errors}"
