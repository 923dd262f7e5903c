"""Importing rpcnet does nothing but define names: no thread, no file, no log, no patch."""

from __future__ import annotations

import ast
import importlib
import os
import pkgutil
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path

import pytest
import trio

from rpcnet import Node, Security
from rpcnet._net.quic.engines import engine_name
from rpcnet._net.security.health_datagrams import HealthFlags, answer_health

ROOT = Path(__file__).resolve().parent.parent
FILES = sorted((ROOT / "rpcnet").rglob("*.py"))
MODULES = [
    ".".join(file.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
    for file in FILES
    if file.name != "__main__.py"  # which is for running
    and (file.name != "native_endpoint.py" or find_spec("rpcnet._net.quic._native"))  # which is optional
    and (file.name != "torch.py" or find_spec("torch"))  # as are these
    and (file.parent.name != "_dataframes" or all(map(find_spec, ("pandas", "polars", "pyarrow", "scipy"))))
]

PROBE = """
import contextlib, gc, importlib, logging, os, random, signal, sys, threading, types, warnings

foreign, own = (text.split() for text in sys.stdin.read().split(";"))
for name in foreign:
    with contextlib.suppress(ImportError):  # a name in a module, or a missing extra
        importlib.import_module(name)


def state():
    found = {
        "environment": dict(os.environ),
        "directory": os.getcwd(),
        "signal handlers": {number: signal.getsignal(number) for number in signal.valid_signals()},
        "threads": threading.enumerate(),
        "log handlers": [list(logging.getLogger(name).handlers) for name in (None, "rpcnet")],
        "log levels": [logging.getLogger(name).level for name in (None, "rpcnet")],
        "warning filters": list(warnings.filters),
        "random numbers": random.getstate(),
        "hooks": (sys.excepthook, sys.unraisablehook, sys.displayhook, sys.gettrace(), sys.getprofile()),
        "collector": (gc.isenabled(), gc.get_threshold(), len(gc.callbacks)),
        "path": list(sys.path),
    }
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] not in ("rpcnet", "__main__", "sys") and type(module) is types.ModuleType:
            for key, value in list(vars(module).items()):
                if callable(value):
                    found[f"{name}.{key}"] = value
                if isinstance(value, type) and str(value.__module__).startswith(("aioquic", "trio", "cbor2")):
                    found[f"the methods of {name}.{key}"] = {k: v for k, v in vars(value).items() if callable(v)}
    return found


def watch(event, arguments):
    writes = event == "open" and isinstance(arguments[2], int) and arguments[2] & (os.O_WRONLY | os.O_RDWR | os.O_CREAT)
    if writes or event.startswith(("socket.", "subprocess.", "os.", "shutil.")) and event not in HARMLESS:
        done.append(f"{event} {arguments}")


HARMLESS = {"os.listdir", "os.scandir"}
done = []
sys.dont_write_bytecode = True
before = state()
sys.addaudithook(watch)
for name in own:
    importlib.import_module(name)
done, found = [], done
after = state()
print(*found, *(f"changed: {key}" for key, value in before.items() if value not in [after.get(key)]), sep="\\n", end="")
"""


def foreign_modules() -> set[str]:
    """Return what rpcnet imports from other packages, with the imported names, some of which are modules."""
    found: set[str] = set()
    for file in FILES:
        for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Import):
                found.update(alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and not node.level and node.module:
                found.update((node.module, *(f"{node.module}.{alias.name}" for alias in node.names)))
    return {name for name in found if name.partition(".")[0] != "rpcnet"}


def probe(own: list[str], foreign: set[str], directory: Path) -> str:
    """Import modules in a separate process, and return every effect besides defining names.

    Args:
        own: what to import.
        foreign: their imports from other packages; imported before, with any effects.
        directory: an additional folder for modules.
    """
    done = subprocess.run(
        [sys.executable, "-c", PROBE],
        input=f"{' '.join(sorted(foreign))};{' '.join(own)}",
        env={**os.environ, "PYTHONPATH": f"{ROOT}{os.pathsep}{directory}"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


@pytest.mark.slow
def test_imports_have_no_side_effects(tmp_path: Path) -> None:
    assert probe(MODULES, foreign_modules(), tmp_path) == ""


@pytest.mark.slow
def test_side_effects_of_imports_are_detected(tmp_path: Path) -> None:
    (tmp_path / "careless.py").write_text(
        "import logging, trio, socket\n"
        "logging.basicConfig()\n"
        "trio.Event.set = lambda self: None\n"
        "socket.socket().close()\n"
        "open(__file__ + '.log', 'w').close()\n",
        encoding="utf-8",
    )
    found = probe(["careless"], {"trio", "logging"}, tmp_path)
    for each in ("changed: log handlers", "changed: the methods of trio.Event", "socket.__new__", "open"):
        assert each in found


WORDS = """
import rpcnet

@rpcnet.service
class Greeter:
    @rpcnet.rpc
    async def hello(self, name: str) -> str:
        raise rpcnet.NotFound(name)

rpcnet.NodeConfig.lan(), rpcnet.NodeFailed, rpcnet.KeepMajority()
"""


def imported_by(program: str) -> set[str]:
    """Return the modules that have been imported when a program ends."""
    done = subprocess.run(
        [sys.executable, "-c", f"{program}\nimport sys\nprint(*sys.modules)"],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return set(done.stdout.split())


LOWEST_LAYER = {"_middleware", "_services", "_types", "_util"}
PARTS = {each.name for each in (ROOT / "rpcnet").iterdir() if each.is_dir()} - LOWEST_LAYER
"""The folders of the implementation, except for those that share the lowest layer with the public types."""


@pytest.mark.slow
def test_the_public_types_do_not_import_the_implementation() -> None:
    found = imported_by(WORDS)
    assert {each.split(".")[1] for each in found if each.startswith("rpcnet.")} & PARTS == set()
    assert {each for each in ("aioquic", "cbor2", "cryptography", "OpenSSL") if each in found} == set()


def test_importing_rpcnet_loads_nothing_until_it_is_used() -> None:
    found = imported_by("import rpcnet")
    assert {each for each in found if each.startswith("rpcnet.")} == set()
    assert {"trio", "attrs", "logging"} & found == set()


@pytest.mark.parametrize("name", ["rpcnet", "rpcnet.testing", "rpcnet.ext.futures", "rpcnet.ext.sync"])
def test_no_module_has_the_name_of_a_public_object(name: str) -> None:
    """``lazy from rpcnet import NAME`` would return the module."""
    package = importlib.import_module(name)
    modules = {module.name for module in pkgutil.iter_modules(package.__path__)}
    assert modules & set(package.__all__) == set()


@pytest.mark.slow
def test_a_public_module_is_imported_on_first_use() -> None:
    imported_by("import rpcnet\nassert rpcnet.errors.NotFound is rpcnet.NotFound and rpcnet.selectors.Selector")


@pytest.mark.slow
def test_a_client_does_not_import_the_membership_code() -> None:
    found = imported_by("import rpcnet\nrpcnet.connect")
    assert {"rpcnet.connection", "rpcnet._core.membership.swim", "rpcnet.node"} & found == {"rpcnet.connection"}


FIRST_CALL = """
import rpcnet
from rpcnet.ext.sync import connect_cluster

with connect_cluster([{address!r}]) as cluster:
    assert cluster.stub(rpcnet.Health, timeout=60).check()
"""
NOT_FOR_CLIENTS = (
    *("node", "server", "views", "statistics", "_handlers", "_asyncio", "_json", "_simulator", "_dashboard"),
    *("_core.membership", "_core.detector", "_core.partition", "_core.broadcast", "_net.membership_port"),
    "_core.signals",
)


@pytest.mark.slow
async def test_a_process_that_makes_a_blocking_call_imports_no_part_of_a_node_and_only_its_engine() -> None:
    async with Node(bind="127.0.0.1:0") as node:
        found = await trio.to_thread.run_sync(imported_by, FIRST_CALL.format(address=node.address))
    assert {f"rpcnet.{name}" for name in NOT_FOR_CLIENTS} & found == set()
    assert ("aioquic" in found) is (engine_name() == "aioquic")
    assert {"asyncio", "numpy", "pydantic"} & found == set()


PLAIN_NODE = """
import rpcnet, trio

async def main():
    async with rpcnet.Node(bind="127.0.0.1:0"):
        pass

trio.run(main)
"""


@pytest.mark.slow
def test_a_node_imports_neither_the_dashboard_nor_openssl_unless_its_settings_need_them() -> None:
    found = imported_by(PLAIN_NODE)
    assert "rpcnet._assembly.node" in found
    assert {"rpcnet._dashboard", "rpcnet._net.security.authorities"} & found == set()
    assert ("OpenSSL" in found) is (engine_name() == "aioquic")


@pytest.mark.slow
def test_a_node_imports_the_support_for_pydantic_and_batches_only_if_the_program_asks_for_it() -> None:
    optional = {"rpcnet._types.pydantic_classes", "rpcnet._handlers.batcher", "rpcnet._services.inheritance"}
    assert optional & imported_by(PLAIN_NODE) == set()
    # A value of type Any may be a model, so the import must not wait for a call.
    found = imported_by(f"import pydantic\n{WORDS}\nrpcnet.Node(services=[Greeter()])")
    assert "rpcnet._types.pydantic_classes" in found


WITHOUT_STORED_VALUES = """
import rpcnet, trio

@rpcnet.service
class Rooms:
    @rpcnet.loaded(exclusive={exclusive})
    async def room(self, name: str) -> list[str]:
        return []

    @rpcnet.rpc
    async def enter(self, name: str) -> None:
        async with self.room(name):
            pass

async def main():
    async with rpcnet.Node(bind="127.0.0.1:0", services=[Rooms()]) as node:
        await node.stub(Rooms).enter("lobby")
        assert node.statistics().store is None

trio.run(main)
"""


@pytest.mark.slow
@pytest.mark.parametrize("exclusive", [False, True])
def test_a_program_without_stored_values_imports_none_of_their_modules(exclusive: bool) -> None:
    found = imported_by(WITHOUT_STORED_VALUES.format(exclusive=exclusive))
    assert {name for name in found if name.startswith("rpcnet.") and "store" in name} == set()
    assert {"sqlite3", "psycopg"} & found == set()


WITH_STORED_VALUES = """
import dataclasses, sys, rpcnet, trio

@dataclasses.dataclass
class Cart:
    items: list[str]

@rpcnet.service
class Carts:
    @rpcnet.stored("carts")
    def cart(self, user: str) -> Cart:
        return Cart([])

    @rpcnet.rpc
    def ping(self) -> None:
        pass

    @rpcnet.rpc
    def in_thread(self) -> None:
        with self.cart("ann") as cart:
            cart.items.append("tea")
        assert self.cart("ann").get() and list(self.cart.keys())

    @rpcnet.rpc
    async def in_task(self) -> None:
        async with rpcnet.together(self.cart("ann"), self.cart("bob")) as (cart, _):
            cart.items.append("jam")
        await self.cart("bob").delete()

async def main():
    async with rpcnet.Node(bind="127.0.0.1:0", services=[Carts()], store={store!r}) as node:
        carts = node.stub(Carts, timeout=120)
        await carts.ping()  # The caller is in this process too, and has imports of its own.
        before = set(sys.modules)
        await carts.in_thread()
        await carts.in_task()
        assert set(sys.modules) == before, set(sys.modules) - before

trio.run(main)
"""


@pytest.mark.slow
def test_a_call_with_stored_values_imports_nothing_and_sqlite_needs_no_psycopg(tmp_path: Path) -> None:
    found = imported_by(WITH_STORED_VALUES.format(store=str(tmp_path / "carts.db")))
    assert {"sqlite3", "psycopg"} & found == {"sqlite3"}


RESUMING_SCRIPT = """
import dataclasses, pathlib, pickle, rpcnet, rpcnet.ext.sync

CHECKPOINT = pathlib.Path(__file__).with_suffix(".pickle")

@dataclasses.dataclass
class Progress:
    step: int

@rpcnet.service
class Jobs:
    @rpcnet.rpc
    def run(self) -> None:
        CHECKPOINT.write_bytes(pickle.dumps(Progress(3)))

if __name__ == "__main__":
    if CHECKPOINT.exists():
        print(pickle.loads(CHECKPOINT.read_bytes()))
    else:
        with rpcnet.ext.sync.start_workers(Jobs, workers=1) as cluster:
            cluster.stub(Jobs).run()
"""


@pytest.mark.slow
def test_a_script_loads_the_pickle_of_an_earlier_worker_before_it_uses_start_workers(tmp_path: Path) -> None:
    script = tmp_path / "resuming.py"
    script.write_text(RESUMING_SCRIPT, encoding="utf-8")
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    outputs = [subprocess.check_output([sys.executable, script], env=environment, text=True) for _ in range(2)]
    assert outputs == ["", "Progress(step=3)\n"]


@pytest.mark.slow
def test_the_blocking_client_imports_nothing_for_a_mock_of_start_workers() -> None:
    # A module that is first imported under pyfakefs keeps the fake `os` after that test, and then fails.
    imported_by(
        "import sys, unittest.mock, rpcnet.ext.sync\n"
        "before = set(sys.modules)\n"
        "with unittest.mock.patch.object(rpcnet.ext.sync, 'start_workers'):\n"
        "    assert rpcnet.ext.sync.Host.__module__ == 'rpcnet.ext.sync'\n"
        "assert set(sys.modules) == before"
    )


@pytest.mark.slow
def test_aioquic_is_imported_before_the_event_loop_runs_if_it_is_the_engine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RPCNET_ENGINE", '"aioquic"')  # Docker keeps the quotes of an env file
    assert "rpcnet._net.quic.python_engine.engine" in imported_by("import rpcnet\nrpcnet.connect")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["Node", "Server"])
def test_referring_to_a_class_does_not_import_its_implementation(name: str) -> None:
    found = imported_by(f"import rpcnet\nrpcnet.{name}")
    assert f"rpcnet.{name.lower()}" in found
    assert {each.split(".")[1] for each in found if each.startswith("rpcnet.")} & {*PARTS, "client", "call"} == set()
    assert {each for each in ("aioquic", "cbor2", "cryptography", "OpenSSL") if each in found} == set()


@pytest.mark.slow
def test_type_hints_can_be_evaluated_before_the_first_node_or_server_is_created() -> None:
    imported_by(
        "import typing, rpcnet\n"
        "found = typing.get_type_hints(rpcnet.Node.__init__)\n"
        "assert found['security'] == rpcnet.Security | None, found\n"
        "assert typing.get_type_hints(rpcnet.Node.client.fget) == {'return': rpcnet.ClusterClient}"
    )
    imported_by(
        "import typing, rpcnet\n"
        "found = typing.get_type_hints(rpcnet.Server.__init__)\n"
        "assert found['security'] == rpcnet.Security | None, found\n"
        "statistics = typing.get_type_hints(rpcnet.Server.statistics)['return']\n"
        "assert typing.get_type_hints(statistics)['port'].__name__ == 'PortStatistics'"
    )


@pytest.mark.slow
def test_the_parts_of_a_node_show_their_public_path() -> None:
    imported_by("import rpcnet\nassert type(rpcnet.Node().keys).__module__ == 'rpcnet'")


def test_importing_does_not_change_the_garbage_collector() -> None:
    imported_by(
        "import gc, sys, rpcnet\n"
        "sys.modules['rpcnet.errors'] = None\n"
        "try:\n"
        "    rpcnet.NotFound\n"
        "except ImportError:\n"
        "    assert gc.isenabled()\n"
        "else:\n"
        "    raise AssertionError\n"
        "gc.disable()\n"
        "rpcnet.detached\n"
        "assert not gc.isenabled()"
    )


@pytest.mark.slow
@pytest.mark.parametrize("program", ["import rpcnet.ext.sync", "import rpcnet; rpcnet.connect"])
def test_an_import_collects_only_young_objects_and_restores_the_thresholds(program: str) -> None:
    imported_by(
        "import gc, rpcnet._util.collector\n"
        "gc.collect()\n"
        "gc.set_threshold(600, 9, 8)\n"
        "thresholds = gc.get_threshold()\n"
        "middle = []\n"
        "gc.callbacks.append(lambda *_: middle.append(gc.get_threshold()[1]))\n"
        f"{program}\n"
        "assert middle.count(9) < len(middle) / 10, middle\n"
        "assert gc.get_threshold() == thresholds"
    )


@pytest.mark.slow
def test_an_import_leaves_frozen_objects_frozen() -> None:
    imported_by(
        "import gc\n"
        "kept = []\n"
        "gc.freeze()\n"
        "import rpcnet.ext.sync\n"
        "assert not any(found is kept for found in gc.get_objects())"
    )


COMMAND = """
import sys
from rpcnet.__main__ import main
sys.argv[1:] = {words}
try:
    main()
except SystemExit as end:
    assert end.code == 0, end.code
"""


@pytest.mark.slow
@pytest.mark.parametrize("words", [["--help"], []])
def test_command_help_and_completion_import_no_command(words: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    if not words:
        for name, value in {"_RPCNET_COMPLETE": "bash_complete", "COMP_WORDS": "rpcnet ", "COMP_CWORD": "1"}.items():
            monkeypatch.setenv(name, value)
    found = imported_by(COMMAND.format(words=words))
    assert found & {"members", "plain,members"}  # which was printed before
    assert {"trio", "attrs", "cryptography", "rich", "rpcnet.cli.ping", "rpcnet.cli.run"} & found == set()


@pytest.mark.slow
def test_a_health_check_imports_neither_trio_nor_quic_nor_click(monkeypatch: pytest.MonkeyPatch) -> None:
    secret = "kh2OhM8AnJ0b7vIfVxyDzqEEJ3n5pJ5C"
    monkeypatch.setenv("RPCNET_SECRET", secret)
    keys = [key.secret for key in Security.shared_secret(secret).gossip_keys]
    with socket.socket(type=socket.SOCK_DGRAM) as node, ThreadPoolExecutor() as pool:
        node.bind(("127.0.0.1", 0))
        node.settimeout(60)
        asking = pool.submit(imported_by, COMMAND.format(words=["ping", f"127.0.0.1:{node.getsockname()[1]}"]))
        question, asker = node.recvfrom(1200)
        answer = answer_health(question, keys, lambda _: HealthFlags.LIVE)
        assert answer is not None
        node.sendto(answer, asker)
        found = asking.result()
    assert {"trio", "asyncio", "aioquic", "cryptography.x509", "click", "rich"} & found == set()
