"""What each way into rpcnet costs until it is ready, or until its first result: CPU time and private memory.

Each way runs with a small service, and with a large service whose methods have their own pydantic models. The result is
Markdown. It needs Linux, pydantic and the extra gateway. See benchmarks/README.md for the method.
"""

from __future__ import annotations

import argparse
import compileall
import http.client
import itertools
import json
import statistics
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness import BENCHMARKS, CHECKOUT
from harness.comparison import checkout_path, exit_on_sigterm, markdown_table, positive_count, progress
from harness.launcher import Child, Launcher
from harness.measure import Moment, descendants, family_cpu_seconds, machine, private_bytes, versions
from harness.session import PeerFailed

from rpcnet._net.quic.engines import engine_name

PROGRAMS = BENCHMARKS / "peers" / "ways_in"
ORDER = {"item": "tea"}
RESULT = "tea is ordered"

SMALL_SERVICE = """
from dataclasses import dataclass

import rpcnet

@dataclass
class Order0:
    item: str

@dataclass
class Receipt0:
    text: str

@rpcnet.service
class Shop:
    @rpcnet.rpc
    def order0(self, order: Order0) -> Receipt0:
        return Receipt0(text=f"{order.item} is ordered")
"""
SHARED_MODEL = """
import datetime

import pydantic

import rpcnet

class Address(pydantic.BaseModel):
    street: str
    city: str
"""
MODELS = """
class Order{number}(pydantic.BaseModel):
    item: str
    count: int = pydantic.Field(default=1, ge=1)
    tags: list[str] = []
    address: Address | None = None

class Receipt{number}(pydantic.BaseModel):
    text: str
    price: float = 0.0
    delivery: datetime.date | None = None
"""
METHOD = """
    @rpcnet.rpc
    def order{number}(self, order: Order{number}) -> Receipt{number}:
        return Receipt{number}(text=f"{{order.item}} is ordered")
"""


def large_service(n_methods: int) -> str:
    """Return the source of a service in which each method has two pydantic models of its own."""
    models = "".join(MODELS.format(number=number) for number in range(n_methods))
    methods = "".join(METHOD.format(number=number) for number in range(n_methods))
    return f"{SHARED_MODEL}{models}\n@rpcnet.service\nclass Shop:{methods}"


class Cost(NamedTuple):
    """What a process and its descendants have used."""

    cpu_seconds: float
    private_bytes: float


def cost_of(child: Child) -> Cost:
    """Return what a running process and its descendants have used so far."""
    pid = child.process.pid
    return Cost(family_cpu_seconds(pid), sum(map(private_bytes, [pid, *descendants(pid)])))


class Trial(Launcher):
    """The processes of one measurement. They import rpcnet from a checkout, and ``shop`` from a directory."""

    def __init__(self, checkout: Path, directory: Path) -> None:
        super().__init__(checkout)
        self._directory = directory

    def python(self, *arguments: str | Path) -> Child:
        """Start Python."""
        return self.start([sys.executable, *arguments], PYTHONPATH=str(self._directory), PYTHONHASHSEED="0")

    def node(self) -> Child:
        """Start ``rpcnet run``."""
        return self.python("-m", "rpcnet", "run", "shop:Shop", "--bind", "127.0.0.1:0", "--json")


def run_command(trial: Trial) -> Cost:
    """Measure ``rpcnet run`` until it is ready."""
    node = trial.node()
    node.address()
    return cost_of(node)


def program(name: str, last_line: str) -> Callable[[Trial], Cost]:
    """Return a function that measures a program until it prints a line."""

    def measure(trial: Trial) -> Cost:
        child = trial.python(PROGRAMS / name)
        child.line(last_line)
        return cost_of(child)

    return measure


def client(get_result: Callable[[Trial, str], Child]) -> Callable[[Trial], Cost]:
    """Return a function that measures a client of a new node. The node's CPU time for that client counts too."""

    def measure(trial: Trial) -> Cost:
        node = trial.node()
        seed = node.address()
        seconds_until_ready = cost_of(node).cpu_seconds
        own = cost_of(get_result(trial, seed))
        node_seconds = cost_of(node).cpu_seconds - seconds_until_ready
        return Cost(own.cpu_seconds + node_seconds, own.private_bytes)

    return measure


def blocking_call(trial: Trial, seed: str) -> Child:
    """Start a blocking script, and wait for its result."""
    script = trial.python(PROGRAMS / "blocking_call.py", seed)
    script.line(RESULT)
    return script


def call_command(trial: Trial, seed: str) -> Child:
    """Start ``rpcnet call``, and wait for its result."""
    command = trial.python(PROGRAMS / "command.py", "call", "--seed", seed, "Shop.order0", f"order={json.dumps(ORDER)}")
    command.line(RESULT)
    return command


def gateway_request(trial: Trial, seed: str) -> Child:
    """Start a gateway, and wait for the response to its first request."""
    gateway = trial.python("-m", "rpcnet", "gateway", "--seed", seed, "--bind", "127.0.0.1:0", "--expose", "Shop")
    url = gateway.line(" offers ").split()[0]
    connection = http.client.HTTPConnection(url.removeprefix("http://"), timeout=120)
    trial.callback(connection.close)
    connection.request("POST", "/Shop/order0", json.dumps({"order": ORDER}), {"Content-Type": "application/json"})
    body = connection.getresponse().read().decode()
    if RESULT not in body:
        raise PeerFailed(f"the gateway has answered {body}")
    return gateway


WAYS: dict[str, tuple[str, Callable[[Trial], Cost]]] = {
    "run": ("`rpcnet run`", run_command),
    "trio": ("a Trio node", program("trio_node.py", "ready")),
    "asyncio": ("an asyncio node", program("asyncio_node.py", "ready")),
    "blocking": ("a blocking call", client(blocking_call)),
    "call": ("`rpcnet call`", client(call_command)),
    "gateway": ("the gateway", client(gateway_request)),
    "pool": ("a pool of two workers", program("pool.py", RESULT)),
    "simulation": ("a simulated test", program("simulated_test.py", RESULT)),
}
"""For each value of ``--only``: the title of its row, and the function that measures it."""


def cell(figures: Sequence[Sequence[float]], unit: str) -> str:
    """Return the median of this checkout's figures, and its ratio to the median of another checkout's figures."""
    own, *others = map(statistics.median, figures)
    return f"{own:,.0f} {unit}" + "".join(f" ({own / other:.2f})" for other in others)


def cells(costs_by_checkout: Sequence[Sequence[Cost]]) -> list[str]:
    """Return the CPU time and the memory of one way with one service."""
    milliseconds = [[cost.cpu_seconds * 1000 for cost in costs] for costs in costs_by_checkout]
    mebibytes = [[cost.private_bytes / 2**20 for cost in costs] for costs in costs_by_checkout]
    return [cell(milliseconds, "ms"), cell(mebibytes, "MiB")]


def write_service(directory: Path, source: str) -> Path:
    """Write the module ``shop`` and its bytecode into a new directory, and return the directory."""
    directory.mkdir()
    (directory / "shop.py").write_text(source, encoding="utf-8")
    compileall.compile_dir(directory, quiet=1)
    return directory


def measure_rows(options: argparse.Namespace, services: Sequence[Path]) -> list[list[str]]:
    """Let the checkouts take turns with every way and service, and return the rows of the table."""
    checkouts = [CHECKOUT] if options.against is None else [CHECKOUT, options.against]
    for checkout in checkouts:
        compileall.compile_dir(checkout / "rpcnet", quiet=1)
    costs = defaultdict(list)
    for number, way in itertools.product(range(options.rounds), options.only):
        progress(f"round {number + 1}: {way}")
        _, measure = WAYS[way]
        for service, checkout in itertools.product(services, checkouts):
            with Trial(checkout, service) as trial:
                costs[way, service, checkout].append(measure(trial))
    rows = []
    for way in options.only:
        title, _ = WAYS[way]
        row = [title]
        for service in services:
            row += cells([costs[way, service, checkout] for checkout in checkouts])
        rows.append(row)
    return rows


def main() -> None:
    """Measure what the command line asks for, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=WAYS, default=list(WAYS))
    parser.add_argument("--rounds", type=positive_count, default=3, help="the turns of each case")
    parser.add_argument("--methods", type=positive_count, default=200, help="the size of the large service")
    parser.add_argument("--against", type=checkout_path, metavar="CHECKOUT", help="also run the rpcnet in there")
    options = parser.parse_args()
    exit_on_sigterm()
    began = Moment.now()
    with tempfile.TemporaryDirectory() as directory:
        small = write_service(Path(directory, "small"), SMALL_SERVICE)
        large = write_service(Path(directory, "large"), large_service(options.methods))
        rows = measure_rows(options, [small, large])
    heads = ["way in", "small service: CPU time", "memory", f"{options.methods} methods: CPU time", "memory"]
    print(markdown_table(heads, rows), end="\n\n")
    if options.against is not None:
        print(f"In parentheses are the ratios to {options.against}.")
    print(f"These are medians of {options.rounds} rounds on {machine()['processor']}, with the {engine_name()} engine.")
    print("Versions:", ", ".join(f"{name} {version}" for name, version in versions(["pydantic"]).items()))
    print(f"Other programs took {began.conditions_since()['others_share']:.0%} of the CPU time.")


if __name__ == "__main__":
    main()
