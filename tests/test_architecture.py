"""The architecture rules, checked in the syntax tree of every file.

* A layer imports only from itself and from lower ones, and the packages of the top layer do not import each other.
* Modules do not import each other in a cycle, not even for their types. Neither do the domain folders of ``_core`` and
  ``_net``.
* The four tasks of a node never import each other: they communicate over channels.
* ``_core`` has no clock, no randomness of its own, no socket and no log; one family of files knows the QUIC engine, and
  asyncio is known where handlers or a library need it and where it is the host.
* One file knows the private parts of Trio, and only listed files inspect code.
* Files and functions have a maximum length.

The checker itself is tested at the end of the file.
"""

from __future__ import annotations

import ast
import fnmatch
import importlib
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import attrs
import pytest
import trio
from trio._core._run import CancelStatus

Nodes = list[ast.AST]
"""All nodes of a syntax tree: walking it once per file takes most of the time."""

ROOT = Path(__file__).resolve().parent.parent
TREES = ("rpcnet", "tests", "examples", "benchmarks")
MAX_FILE_LINES = 1000
MAX_FUNCTION_LINES = 60

LAYERS: tuple[tuple[str, ...], ...] = tuple(
    tuple(f"rpcnet.{name}".removesuffix(".__init__") for name in layer.split())
    for layer in (
        (
            "events errors files config services selectors quorum processes _version "
            "_util _types _dataframes _middleware _services"
        ),
        "_core",
        "_json",
        "_net",
        "_store",
        "_asyncio",
        "_handlers _processes",
        "_tasks",
        "_clients",
        (
            "node server connection cluster_connection call slow_calls client views statistics "
            "_assembly _builtin _dashboard _hosts"
        ),
        "__init__",
        "_simulator ext",
        "testing cli",
        "__main__",
    )
)
"""The folders and public modules of each layer, the lowest first."""
SEPARATE_PACKAGES = frozenset({"rpcnet.testing", "rpcnet.cli"})
TASKS = frozenset(
    {
        "rpcnet._tasks.membership",
        "rpcnet._tasks.failure_detector",
        "rpcnet._tasks.registry",
        "rpcnet._tasks.rpc_server",
    }
)
QUIC_FILES = "rpcnet/_net/quic/python_engine/*.py"
ASYNCIO_FILES = (
    "rpcnet/_asyncio/*.py",
    "rpcnet/_handlers/asyncio/*.py",
    "rpcnet/ext/asyncio/*.py",
    "rpcnet/ext/mdns.py",
    "rpcnet/testing/_asyncio_loop.py",
    "rpcnet/ext/gateway/*.py",
)
TRIO_INTERNALS = "rpcnet/_util/trio_internals.py"
PRIVATE_IN_TRIO = frozenset(
    name
    for kind in (trio.CancelScope, trio.lowlevel.Task, CancelStatus)
    for name in kind.__slots__
    if name.startswith("_") and not name.startswith("__")
)
"""The private attributes of scopes and tasks. Every way into Trio's state passes through one, or a private module."""
INSPECTING = frozenset({"f_locals", "gi_frame", "__closure__", "getclosurevars", "get_referents", "CO_ASYNC_GENERATOR"})
INSPECTING_FILES = {
    "rpcnet/_handlers/asyncio/hints.py": "warns of asyncio code that runs in Trio",
    "rpcnet/_services/markers.py": "warns of decorators without effect",
    "rpcnet/_services/signatures.py": "rejects a decorator that hides a signature",
    "rpcnet/_clients/scatter/code.py": "does not warn of other code if the caller only has a contract",
    "rpcnet/_json/validator_checks.py": "refuses JSON for a validator that would miss an alias",
    "rpcnet/testing/_conformance/balancing.py": "reports what a strategy keeps",
    "rpcnet/_clients/stubs.py": "copies a function of rpcnet itself",
    "rpcnet/_handlers/processes/logs.py": "makes frames for the traceback of a worker process",
    "rpcnet/_core/codec/ownership.py": "finds the owners of a buffer",
    "rpcnet/_handlers/loaded/value_collector.py": "saves the garbage collection for a value without cycles",
    "rpcnet/_handlers/call_stacks.py": "shows where calls wait",
    "rpcnet/ext/futures/_warnings/watches.py": "warns of a global that each task loads again",
    "rpcnet/ext/futures/_script/references.py": "finds the functions that a cache has stored",
    "rpcnet/ext/futures/_script/stored.py": "finds the globals that the initializer's objects refer to",
    "rpcnet/ext/futures/_modules/uses.py": "finds the variables of modules that a task uses",
    "rpcnet/ext/futures/_modules/executed.py": "observes which assignments to the variables of modules have run",
    "rpcnet/ext/futures/_script/picklers.py": "pickles a function with its closure",
    "rpcnet/ext/futures/_script/type_hints.py": "copies a function whose annotations cannot be read",
    "rpcnet/ext/futures/_script/names.py": "finds the globals that a pickled function needs",
    "rpcnet/ext/futures/_script/functions.py": "tells equal closures apart",
    "rpcnet/ext/futures/_script/caches.py": "saves recomputing a cache whose entries refer to no task",
    TRIO_INTERNALS: "finds the waits of Trio and trio-asyncio",
    # This chooses behaviour, because the alternative loses data.
    "rpcnet/_asyncio/managers.py": "does not cancel the reader of a generator that has entered a stream",
    # These choose behaviour, and released programs rely on it. Do not add to them.
    "rpcnet/_services/plain_lifetime.py": "whether the node enters a service, without `enter=`",
    "rpcnet/_services/thread_streams.py": "whether the iterable of `scatter` runs in a thread",
    "rpcnet/_services/decorators.py": "the mark of `@rpc` below a decorator without functools.wraps",
    "rpcnet/_types/validation.py": "whether pydantic runs code of the application",
    "rpcnet/errors.py": "the fields of an error with its own __init__",
}
"""The files that may read bytecode, frames, closures or the references of an object, and what for."""
FORBIDDEN_EVERYWHERE = frozenset({"asyncio", "trio_asyncio"})
FORBIDDEN_IN_CORE = frozenset(
    {
        *("trio", "time", "random", "socket", "os", "logging", "secrets"),
        *("asyncio", "select", "selectors", "signal", "ssl", "subprocess", "threading", "warnings"),
    }
)
FORBIDDEN_CALLS_IN_CORE = frozenset(
    {
        *("datetime.now", "datetime.utcnow", "datetime.today", "date.today"),
        *("uuid.uuid1", "uuid.uuid4", "uuid1", "uuid4"),
    }
)
FORBIDDEN_BUILTINS_IN_CORE = frozenset({"print", "open", "input"})


def module_of(path: str) -> str:
    """Return the dotted name of a file: ``rpcnet/_core/membership/swim.py`` is ``rpcnet._core.membership.swim``."""
    return path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def layer_of(module: str) -> tuple[int, str] | None:
    """Return the layer of a module, and the entry of LAYERS that it belongs to; None if there is none."""
    found: tuple[int, str] | None = None
    for level, entries in enumerate(LAYERS):
        for entry in entries:
            if (module == entry or module.startswith(entry + ".")) and (found is None or len(entry) > len(found[1])):
                found = (level, entry)
    return found


def imports(path: str, nodes: Nodes) -> Iterator[tuple[ast.stmt, str]]:
    """Yield each imported dotted name, absolute, those inside functions and type-checking blocks included."""
    package = module_of(path) if path.endswith("__init__.py") else module_of(path).rpartition(".")[0]
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from ((node, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            parts = package.split(".")
            base = ".".join(parts[: len(parts) - node.level + 1]) if node.level else ""
            prefix = ".".join(filter(None, (base, node.module)))
            yield from ((node, f"{prefix}.{alias.name}") for alias in node.names)


def typing_only(nodes: Nodes) -> set[ast.AST]:
    """Return every node under ``if TYPE_CHECKING:``."""
    return {
        inner
        for node in nodes
        if isinstance(node, ast.If) and ast.unparse(node.test) in ("TYPE_CHECKING", "typing.TYPE_CHECKING")
        for statement in node.body
        for inner in ast.walk(statement)
    }


def layer_violations(path: str, nodes: Nodes) -> Iterator[str]:
    """Yield imports from a higher layer, from another task, or between packages of the top layer."""
    module = module_of(path)
    here = layer_of(module)
    if here is None or (here[1] == "rpcnet" and module != "rpcnet"):
        yield f"{path}: is not in LAYERS"
        return
    for node, target in imports(path, nodes):
        there = layer_of(target) if target.partition(".")[0] == "rpcnet" else None
        if there is None:
            continue
        if there[0] > here[0]:
            yield f"{path}:{node.lineno}: {here[1]} imports {target}, which is in a higher layer"
        if here[1] != there[1] and {here[1], there[1]} <= SEPARATE_PACKAGES:
            yield f"{path}:{node.lineno}: {here[1]} imports {target}, a separate package"
        if module in TASKS:
            peer = next((task for task in TASKS - {module} if f"{target}.".startswith(f"{task}.")), None)
            if peer is not None:
                yield f"{path}:{node.lineno}: the task {module} imports the task {peer}"


def engine_violations(path: str, nodes: Nodes) -> Iterator[str]:
    """Yield imports of aioquic and of asyncio outside their folders, and uses of the global random generator."""
    for node, target in imports(path, nodes):
        root = target.partition(".")[0]
        if root == "aioquic" and not fnmatch.fnmatch(path, QUIC_FILES):
            yield f"{path}:{node.lineno}: only {QUIC_FILES} may import aioquic"
        if root in FORBIDDEN_EVERYWHERE and not any(fnmatch.fnmatch(path, home) for home in ASYNCIO_FILES):
            yield f"{path}:{node.lineno}: imports {root}; rpcnet runs on Trio alone"
        if root == "random" and isinstance(node, ast.ImportFrom) and target != "random.Random":
            yield f"{path}:{node.lineno}: imports {target}; randomness comes from an injected random.Random"
    for found in nodes:
        if (
            isinstance(found, ast.Attribute)
            and isinstance(found.value, ast.Name)
            and found.value.id == "random"
            and found.attr not in ("Random", "SystemRandom")
            and path != "rpcnet/testing/_virtual.py"  # seeds the generator of simulated programs
            and (path, found.attr) != ("rpcnet/_processes/random_states.py", "getstate")  # draws nothing
        ):
            yield f"{path}:{found.lineno}: uses random.{found.attr}; randomness comes from an injected random.Random"


def trio_violations(path: str, nodes: Nodes) -> Iterator[str]:
    """Yield uses of Trio's private modules and attributes outside the one file for them."""
    used = [(node, target) for node, target in imports(path, nodes) if re.match(r"trio\.(.*\.)?_", target)]
    for node in nodes:
        if isinstance(node, ast.Attribute) and node.attr.startswith("_") and not node.attr.startswith("__"):
            owner = ast.unparse(node.value)
            if owner.partition(".")[0] == "trio" or (owner not in ("self", "super()") and node.attr in PRIVATE_IN_TRIO):
                used.append((node, ast.unparse(node)))
    if path != TRIO_INTERNALS and not fnmatch.fnmatch(path, QUIC_FILES):  # aioquic has attributes of the same names
        yield from (f"{path}:{node.lineno}: only {TRIO_INTERNALS} may use {name}" for node, name in used)


def inspections(path: str, nodes: Nodes) -> Iterator[str]:
    """Yield the places that read bytecode, frames, closures or the references of an object."""
    used = [(node, name) for node, name in imports(path, nodes) if {"dis", *INSPECTING} & set(name.split("."))]
    used += [(node, node.attr) for node in nodes if isinstance(node, ast.Attribute) and node.attr in INSPECTING]
    used += [(node, node.value) for node in nodes if isinstance(node, ast.Constant) and node.value in INSPECTING]
    yield from (f"{path}:{node.lineno}: uses {name}, and is not in INSPECTING_FILES" for node, name in used)


def purity_violations(path: str, nodes: Nodes) -> Iterator[str]:
    """Yield code that makes ``_core`` depend on anything but its arguments."""
    allowed = typing_only(nodes)
    for node, target in imports(path, nodes):
        root = target.partition(".")[0]
        if root in FORBIDDEN_IN_CORE and not (root == "random" and node in allowed):
            yield f"{path}:{node.lineno}: _core imports {root}"
    for found in nodes:
        if isinstance(found, ast.Call):
            name = ast.unparse(found.func)
            if name in FORBIDDEN_BUILTINS_IN_CORE or any(
                name == banned or name.endswith(f".{banned}") for banned in FORBIDDEN_CALLS_IN_CORE
            ):
                yield f"{path}:{found.lineno}: _core calls {name}"
        iterated = found.iter if isinstance(found, (ast.For, ast.comprehension)) else None
        is_set = isinstance(iterated, (ast.Set, ast.SetComp)) or (
            isinstance(iterated, ast.Call) and ast.unparse(iterated.func) in ("set", "frozenset")
        )
        if iterated is not None and is_set:
            yield f"{path}:{iterated.lineno}: _core iterates over a set, whose order differs between processes"


def size_violations(path: str, source: str, nodes: Nodes) -> Iterator[str]:
    """Yield files and functions that are too long."""
    lines = source.count("\n")
    if lines > MAX_FILE_LINES:
        yield f"{path}: {lines} lines, more than {MAX_FILE_LINES}"
    for node in nodes:
        if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)):
            length = (node.end_lineno or node.lineno) - node.lineno + 1
            if length > MAX_FUNCTION_LINES:
                yield f"{path}:{node.lineno}: {node.name} has {length} lines, more than {MAX_FUNCTION_LINES}"


def violations(path: str, source: str) -> list[str]:
    """Return every broken rule of one file, given its path from the root and its text."""
    nodes = list(ast.walk(ast.parse(source)))
    found = list(size_violations(path, source, nodes))
    if path.startswith("rpcnet/"):
        found += layer_violations(path, nodes)
        found += engine_violations(path, nodes)
        found += trio_violations(path, nodes)
        found += () if path in INSPECTING_FILES else inspections(path, nodes)
    if path.startswith("rpcnet/_core/"):
        found += purity_violations(path, nodes)
    return found


FILES = sorted(
    path.relative_to(ROOT).as_posix()
    for tree in TREES
    for path in (ROOT / tree).rglob("*.py")
    if "__pycache__" not in path.parts
)


@pytest.mark.slow
def test_every_file_follows_the_rules() -> None:
    found = [line for path in FILES for line in violations(path, (ROOT / path).read_text(encoding="utf-8"))]
    assert found == [], "\n".join(found)


PACKAGE = {path: (ROOT / path).read_text(encoding="utf-8") for path in FILES if path.startswith("rpcnet/")}
ALLOWED_CYCLES = {
    ("rpcnet.call", "rpcnet.node"): "ServerCall.node is a Node, and a Node takes middleware for ServerCall",
}
"""Imports that may close a cycle, with the reason. All of them are only for type checkers."""


def graph_of(sources: Mapping[str, str]) -> dict[str, set[str]]:
    """Return what each module imports from rpcnet, type-only imports included."""
    modules = {module_of(path) for path in sources}
    graph: dict[str, set[str]] = {}
    for path, source in sources.items():
        here = module_of(path)
        found = {target for _, target in imports(path, list(ast.walk(ast.parse(source))))}
        named = {target if target in modules else target.rpartition(".")[0] for target in found}
        graph[here] = {there for there in named & modules if there != here and (here, there) not in ALLOWED_CYCLES}
    return graph


def domain_of(module: str) -> str | None:
    """Return the domain folder of a module, such as ``rpcnet._core.membership``; None outside of these folders."""
    parts = module.split(".")
    is_domain = parts[1:2] in (["_core"], ["_net"]) and (ROOT / "/".join(parts[:3])).is_dir()
    return ".".join(parts[:3]) if is_domain else None


def domains_of(graph: Mapping[str, set[str]]) -> dict[str, set[str]]:
    """Return which domain folders each domain folder imports."""
    found: defaultdict[str, set[str]] = defaultdict(set)
    for module, targets in graph.items():
        here = domain_of(module)
        if here is not None:
            found[here] |= {there for there in map(domain_of, targets) if there is not None and there != here}
    return dict(found)


def cycle(graph: Mapping[str, set[str]]) -> list[str]:
    """Return what imports each other in a cycle; empty if nothing does."""
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        return list(error.args[1])
    return []


@pytest.mark.slow
def test_nothing_is_imported_in_a_cycle() -> None:
    graph = graph_of(PACKAGE)
    assert cycle(graph) == []
    assert cycle(domains_of(graph)) == []


def test_a_cycle_is_found_even_if_it_is_only_for_types() -> None:
    down = "from rpcnet.events import NodeInfo"
    up = "if TYPE_CHECKING:\n    from .views import NodeRegistry"
    assert cycle(graph_of({"rpcnet/views.py": down, "rpcnet/events.py": ""})) == []
    assert set(cycle(graph_of({"rpcnet/views.py": down, "rpcnet/events.py": up}))) == {"rpcnet.events", "rpcnet.views"}


def test_a_cycle_of_domains_is_found_if_no_two_modules_import_each_other() -> None:
    graph = graph_of(
        {
            "rpcnet/_core/membership/gossip.py": "from rpcnet._core.detector.phi import Evidence",
            "rpcnet/_core/detector/phi.py": "",
            "rpcnet/_core/detector/detector.py": "from rpcnet._core.membership.members import Member",
            "rpcnet/_core/membership/members.py": "",
        }
    )
    assert cycle(graph) == []
    assert set(cycle(domains_of(graph))) == {"rpcnet._core.membership", "rpcnet._core.detector"}


def test_the_tasks_read_only_frozen_objects_from_the_bus() -> None:
    """``DetectorSnapshot`` and ``GossipQueue`` are live views, which only the application may read."""
    read = {
        getattr(importlib.import_module(module_of(path)), name)
        for path, source in PACKAGE.items()
        if path.startswith("rpcnet/_tasks/")
        for name in re.findall(r"bus\.latest\((\w+)\)", source)
    }
    assert "MembershipSnapshot" in {kind.__name__ for kind in read}
    for kind in read:
        with pytest.raises(attrs.exceptions.FrozenInstanceError):
            object.__new__(kind).anything = None
        mutable = [
            field.name for field in attrs.fields(kind) if re.search(r"\b(list|dict|set|deque)\[", str(field.type))
        ]
        assert mutable == [], kind


def test_file_names_of_tests_are_unique() -> None:
    programs = ("tests/campaign/", "tests/fuzz/")  # pytest does not collect these
    names = Counter(Path(path).name for path in FILES if path.startswith("tests/") and not path.startswith(programs))
    del names["conftest.py"]
    assert [name for name, count in names.items() if count > 1] == []  # pytest imports them by name, without folders


def test_the_page_about_the_architecture_names_every_layer_and_only_files_that_exist() -> None:
    pages = [ROOT / "docs" / "architecture.md", ROOT / "rpcnet" / "README.md"]
    named = {name for page in pages for name in re.findall(r"`([\w./]+)`", page.read_text(encoding="utf-8"))}
    parts = {entry.partition(".")[2] for layer in LAYERS for entry in layer} - {"", "__main__", "_version"}
    assert [part for part in sorted(parts) if not {part, f"{part}/"} & named] == []
    paths = [name for name in sorted(named) if name.endswith(".py") or re.fullmatch("_.*/", name)]
    assert [path for path in paths if not any(f"/{path}" in f"/{file}" for file in FILES)] == []


@pytest.mark.slow
def test_every_file_that_may_inspect_code_still_does() -> None:
    assert [
        path for path in INSPECTING_FILES if not any(inspections(path, [*ast.walk(ast.parse(PACKAGE[path]))]))
    ] == []


def test_all_files_of_the_package_are_checked() -> None:
    assert {"rpcnet/__init__.py", "rpcnet/events.py", "rpcnet/_core/__init__.py"} <= set(FILES)


REFUSED = {
    "a machine that imports a port": ("rpcnet/_core/membership/swim.py", "import rpcnet._net.udp.udp"),
    "a machine that imports the facade": ("rpcnet/_core/membership/swim.py", "from rpcnet import Node"),
    "vocabulary that imports a machine": ("rpcnet/events.py", "from ._core.membership.members import Member"),
    "vocabulary that imports it in a function": ("rpcnet/config.py", "def f():\n    import rpcnet._core.codec.cbor"),
    "a port that imports a task": ("rpcnet/_net/udp/udp.py", "import rpcnet._tasks.bus"),
    "a task that imports the node": ("rpcnet/_tasks/bus.py", "from ..node import Node"),
    "a node that imports the test harness": ("rpcnet/node.py", "from .testing import SimulatedCluster"),
    "a facade that imports the command line": ("rpcnet/__init__.py", "from . import cli"),
    "a harness that imports the command line": ("rpcnet/testing/harness.py", "from ..cli.app import app"),
    "a command that imports the harness": ("rpcnet/cli/app.py", "import rpcnet.testing"),
    "a node that imports an extension": ("rpcnet/node.py", "import rpcnet.ext.asyncio"),
    "an extension that imports the harness": ("rpcnet/ext/asyncio/__init__.py", "from rpcnet.testing import run"),
    "a file outside of all layers": ("rpcnet/utils.py", ""),
    "a task that imports another": ("rpcnet/_tasks/registry.py", "from .membership import MembershipTask"),
    "a task that imports another by name": ("rpcnet/_tasks/registry.py", "from . import rpc_server"),
    "a task that imports another for its types": (
        "rpcnet/_tasks/membership.py",
        "if TYPE_CHECKING:\n    from rpcnet._tasks.failure_detector import FailureDetectorTask",
    ),
    "the engine outside its folder": ("rpcnet/_net/udp/udp.py", "from aioquic.quic.connection import QuicConnection"),
    "the engine beside its folder": ("rpcnet/_net/quic/link.py", "from aioquic import tls"),
    "a private module of trio": ("rpcnet/testing/_run.py", "from trio._core._run import GLOBAL_RUN_CONTEXT"),
    "a private name of trio": ("rpcnet/testing/_run.py", "import trio\nx = trio._threads"),
    "a private attribute of a task": ("rpcnet/_clients/caller.py", "status = task._cancel_status"),
    "bytecode": ("rpcnet/services.py", "from dis import get_instructions"),
    "the variables of a frame": ("rpcnet/services.py", "found = frame.f_locals"),
    "a closure": ("rpcnet/services.py", "cells = getattr(function, '__closure__', ())"),
    "the references of an object": ("rpcnet/services.py", "from gc import get_referents"),
    "the engine in a machine": ("rpcnet/_core/calls/framing.py", "import aioquic.buffer"),
    "asyncio": ("rpcnet/_tasks/bus.py", "import asyncio"),
    "trio-asyncio": ("rpcnet/node.py", "from trio_asyncio import open_loop"),
    "the global generator": ("rpcnet/_net/udp/udp.py", "import random\nx = random.random()"),
    "a function of the global generator": ("rpcnet/_tasks/bus.py", "from random import choice"),
    "trio in a machine": ("rpcnet/_core/membership/swim.py", "import trio"),
    "a clock in a machine": ("rpcnet/_core/membership/swim.py", "from time import monotonic"),
    "a wall clock in a machine": ("rpcnet/_core/membership/swim.py", "import datetime\ndatetime.datetime.now()"),
    "randomness in a machine": ("rpcnet/_core/membership/swim.py", "import random"),
    "a socket in a machine": ("rpcnet/_core/membership/swim.py", "def f():\n    import socket"),
    "the system in a machine": ("rpcnet/_core/membership/swim.py", "import os.path"),
    "a log in a machine": ("rpcnet/_core/membership/swim.py", "import logging"),
    "secrets in a machine": ("rpcnet/_core/membership/swim.py", "import secrets"),
    "a random id in a machine": ("rpcnet/_core/calls/calls.py", "import uuid\nuuid.uuid4()"),
    "a file in a machine": ("rpcnet/_core/codec/method_codec.py", "open('x')"),
    "the order of a set in a machine": ("rpcnet/_core/membership/gossip.py", "for x in set(names):\n    send(x)"),
    "the order of a set in a comprehension": ("rpcnet/_core/membership/gossip.py", "y = [x for x in {a, b}]"),
    "a long function": ("tests/test_x.py", "def f():\n" + "    x = 1\n" * 60),
    "a long file": ("examples/x.py", "x = 1\n" * (MAX_FILE_LINES + 1)),
}


@pytest.mark.parametrize(("path", "source"), REFUSED.values(), ids=REFUSED.keys())
def test_the_checker_rejects_violations(path: str, source: str) -> None:
    assert len(violations(path, source)) == 1


ACCEPTED = {
    "on vocabulary": ("rpcnet/_core/membership/swim.py", "from rpcnet.events import NodeInfo\nfrom .gossip import G"),
    "the type of a generator": ("rpcnet/_core/membership/swim.py", "if TYPE_CHECKING:\n    from random import Random"),
    "the moment as an argument": ("rpcnet/_core/membership/swim.py", "def f(self, now):\n    self.now(now)"),
    "a method that opens": ("rpcnet/_core/membership/swim.py", "self.relays.open(now)"),
    "a set in order": ("rpcnet/_core/membership/swim.py", "for x in sorted(set(names)):\n    send(x)"),
    "asyncio where it is allowed": ("rpcnet/_asyncio/nested.py", "import trio_asyncio"),
    "asyncio where it is the host": ("rpcnet/ext/asyncio/__init__.py", "import asyncio"),
    "the engine in its folder": ("rpcnet/_net/quic/python_engine/engine.py", "import aioquic"),
    "a generator with its own seed": ("rpcnet/node.py", "import random\nrng = random.Random(7)"),
    "tasks on their bus": ("rpcnet/_tasks/registry.py", "from .bus import Bus\nfrom .._core import registry"),
    "a facade over the node": ("rpcnet/__init__.py", "from .node import Node as Node\nfrom .errors import JoinError"),
    "a command on the facade": ("rpcnet/cli/app.py", "import rpcnet\nfrom rpcnet import Node\nfrom .demo import run"),
    "a command on an extension": ("rpcnet/cli/run.py", "from rpcnet.ext.prometheus import exporter"),
    "the entry on the command line": ("rpcnet/__main__.py", "from .cli.app import app"),
    "a function of sixty lines": ("tests/test_x.py", "def f():\n" + "    x = 1\n" * 59),
    "examples on anything": ("examples/x.py", "import asyncio, random, time"),
}


@pytest.mark.parametrize(("path", "source"), ACCEPTED.values(), ids=ACCEPTED.keys())
def test_the_checker_accepts_valid_code(path: str, source: str) -> None:
    assert violations(path, source) == []
