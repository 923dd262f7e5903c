"""Which classes of published packages can be sent, and the CPU time that they cost. Needs the extra `interop`.

classes: declares each class for which pydantic has a JSON schema, and sends generated objects through both codecs.
cost: encodes and decodes realistic objects, beside pydantic's own dump_json and validate_json.
start: serves five methods that return openai's Response, beside FastAPI with its OpenAPI, each in a fresh process.
"""

from __future__ import annotations

import argparse
import collections
import concurrent.futures
import importlib.metadata
import pkgutil
import random
import statistics
import sys
import time
import timeit
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pydantic
import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness.published_classes import MODULES, classes_of, documents_of, examples_of

import rpcnet
from rpcnet._core.codec.method_codec import compile_method
from rpcnet._net.quic.engines import native_codec
from rpcnet.services import definition_of


def returning(annotation: Any) -> Callable[..., Any]:
    """Return a new method with this result."""

    async def get(self: str) -> None: ...

    get.__annotations__["return"] = annotation
    return get


def transports(annotation: Any) -> list[Callable[[Any], Any]]:
    """Return functions that encode and decode a value: with the native codec, and without it."""
    service = rpcnet.service(type("Values", (), {"get": rpcnet.rpc(returning(annotation))}))
    method = definition_of(service).methods["get"]
    codecs = [compile_method(method, max_depth=64, max_bytes=1 << 27, engine=one) for one in (native_codec(), None)]
    return [lambda value, codec=codec: codec.decode_result(codec.encode_result(value)) for codec in codecs]


def classes(package: str, sample: int | None) -> None:
    """Print the row of a package, and the reasons for what does not arrive."""
    rng, counts = random.Random(0), collections.Counter[str]()
    for cls in classes_of(package, rng, sample)[:sample]:
        if (examples := examples_of(cls, rng, 3)) is None:
            continue
        counts["classes"] += 1
        try:
            sends = transports(cls)
        except rpcnet.ConfigError as error:
            print(error, file=sys.stderr)
            continue
        counts["declared"] += 1
        for _, value in examples:
            try:
                counts["equal" if all(send(value) == value for send in sends) else "changed"] += 1
            except (TypeError, rpcnet.RpcNetError) as error:
                counts["refused"] += 1
                print(f"{cls.__name__}: {error}", file=sys.stderr)
    cells = " | ".join(f"{counts[name]:,}" for name in ("classes", "declared", "equal", "refused", "changed"))
    print(f"| {package} {importlib.metadata.version(package)} | {cells} |", flush=True)


def cost(package: str, annotation: Any, value: Any) -> None:
    """Print the row of an object: the medians of alternating runs, because the speed of a machine varies."""
    adapter, send = pydantic.TypeAdapter(annotation), transports(annotation)[0]
    runs = (lambda: send(value), lambda: adapter.validate_json(adapter.dump_json(value, by_alias=True)))
    pairs = [[timeit.timeit(run, timer=time.process_time, number=20) / 20 * 1e6 for run in runs] for _ in range(41)]
    ours, theirs = map(statistics.median, zip(*pairs, strict=True))
    ratio = statistics.median(one / other for one, other in pairs)
    print(f"| {package} | {type(value).__name__} | {ours:,.0f} | {theirs:,.0f} | {ratio:.1f} |")


def start(framework: str) -> float:
    """Return the CPU time from the declaration of five methods until they are served, without imports."""

    async def serve(service: object) -> None:
        async with rpcnet.Server([service], bind="127.0.0.1:0"):
            pass

    for result in (int, pkgutil.resolve_name("openai.types.responses:Response")):  # the first round does the imports
        begun, methods = time.process_time(), {f"get{number}": returning(result) for number in range(5)}
        if framework == "rpcnet":
            trio.run(
                serve, rpcnet.service(type("Values", (), {name: rpcnet.rpc(one) for name, one in methods.items()}))()
            )
        else:
            app = importlib.import_module("fastapi").FastAPI()
            for name, method in methods.items():
                app.post(f"/{name}")(method)
            app.openapi()
    return time.process_time() - begun


def main() -> None:
    """Print one of the tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("table", choices=["classes", "cost", "start"])
    parser.add_argument("--package", action="append", choices=MODULES, help="default: all")
    parser.add_argument("--sample", type=int, help="classes per package; default: all")
    options = parser.parse_args()
    warnings.simplefilter("ignore")  # those of the packages
    if options.table == "classes":
        print("| package | classes | declared | objects that arrived equal | refused | changed |")
        for package in options.package or MODULES:
            classes(package, options.sample)
    elif options.table == "cost":
        print("| package | object | rpcnet, µs | pydantic, µs | ratio |")
        for package in options.package or MODULES:
            for annotation, _, value in documents_of(package):
                cost(package, annotation, value)
        numbers = pydantic.create_model("Numbers", values=(list[complex], ...))  # the cheapest that pydantic converts
        for count in (1, 1000):
            cost(f"none: {count} complex", numbers, numbers(values=[1.5 + 2j] * count))
    else:
        for framework in ("rpcnet", "FastAPI"):
            with concurrent.futures.ProcessPoolExecutor(1) as fresh:
                print(f"{framework}: {fresh.submit(start, framework).result():.2f} s", flush=True)


if __name__ == "__main__":
    main()
