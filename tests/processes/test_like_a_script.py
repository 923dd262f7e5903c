"""A job behaves like the script's own code, or else like a child of ``multiprocessing``'s ``spawn``."""

from __future__ import annotations

import json
import os
import pickle
import py_compile
import subprocess
import sys
import textwrap
import types
import warnings
import zipapp
from pathlib import Path

import pytest

import rpcnet
from rpcnet._assembly.local_pool import LocalPool
from rpcnet._services.application import ApplicationConfigError, import_named
from rpcnet._services.inheritance import Inheritance
from rpcnet.ext.sync import start_workers
from rpcnet.testing import local_cluster

pytestmark = [pytest.mark.untraced, pytest.mark.skipif(sys.platform == "win32", reason="has no worker processes")]
HEAD = "import os, sys, rpcnet\nfrom rpcnet.ext.sync import scatter, start_workers\n"
SQUARES = """
@rpcnet.service(concurrency=1)
class Jobs:
    @rpcnet.rpc
    def square(self, x: int) -> int:
        return x * x if x >= 0 else 1 // 0
"""
ONE_CALL = "with start_workers(Jobs, workers=1) as cluster: print(cluster.call(Jobs.square, 3))"


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(top, main, name="script.py"):
    guarded = textwrap.indent(textwrap.dedent(main), "    ")
    Path(name).write_text(f"{HEAD}{textwrap.dedent(top)}\nif __name__ == '__main__':\n{guarded}\n")


def python(*arguments, **options):
    options |= {"capture_output": True, "text": True, "errors": "replace", "timeout": 200}
    done = subprocess.run([sys.executable, *arguments], check=False, **options)
    return done.stdout, done.stderr


def run(top, main, *arguments):
    write(top, main)
    return python("script.py", *arguments)


PROBE = """
import __main__, asyncio, gc, json, locale, multiprocessing, os, pickle, resource, signal, sys, threading, warnings
import rpcnet

SET_BELOW_GUARD = False

def is_raised():
    try:
        warnings.warn("careful", UserWarning)
    except UserWarning:
        return True
    return False

def observe(proxy):
    main = sys.modules["__main__"]
    mask = os.umask(0)
    os.umask(mask)
    return json.dumps({
        "arguments": sys.argv,
        "path": sys.path,
        "directory": os.getcwd(),
        "variable": os.environ.get("SET_BY_SCRIPT"),
        "executable": sys.executable,
        "flags": [sys.flags.optimize, sys.flags.utf8_mode, sys.flags.dont_write_bytecode, sys.warnoptions],
        "encodings": [sys.stdout.encoding, sys.getfilesystemencoding(), locale.getpreferredencoding()],
        "input": sys.stdin.read(),
        "mask": mask,
        "niceness": os.nice(0),
        "limit of core dumps": resource.getrlimit(resource.RLIMIT_CORE),
        "recursion limit": sys.getrecursionlimit(),
        "collector": gc.isenabled(),
        "global below the guard": SET_BELOW_GUARD,
        "start method": multiprocessing.get_start_method(),
        "proxy of a manager": proxy["key"],
        "name of the module": __name__,
        "script": [main.__name__, main.__file__] if hasattr(main, "Jobs") else None,
        "pickle": pickle.dumps(Jobs).hex(),
        "warning filter": is_raised(),
    })

@rpcnet.service(concurrency=1)
class Jobs:
    def __init__(self, proxy):
        self.proxy = proxy

    @rpcnet.rpc
    def observe(self) -> str:
        return observe(self.proxy)
"""
COMPARISON = """
import json, multiprocessing, pickle, resource, warnings
multiprocessing.set_start_method("spawn")
sys.modules[Jobs.__module__].SET_BELOW_GUARD = True
os.environ["SET_BY_SCRIPT"] = "yes"
os.umask(0o027), os.nice(1), resource.setrlimit(resource.RLIMIT_CORE, (0, 0)), sys.setrecursionlimit(2345)
sys.path.append("/nowhere"), sys.argv.append("late")
os.mkdir("inner"), os.chdir("inner")
warnings.filterwarnings("error", "careful")
with multiprocessing.Manager() as manager, multiprocessing.Pool(1) as pool:
    proxy = manager.dict(key=7)
    print(pool.apply(observe, [proxy]))
    with start_workers(Jobs, workers=1, arguments={"proxy": proxy}) as cluster:
        print(seen := cluster.call(Jobs.observe))
"""


@pytest.mark.slow
@pytest.mark.parametrize("place", ["script", pytest.param("module", marks=pytest.mark.release)])
def test_a_worker_process_is_like_a_spawned_child(place):
    Path("probe.py").write_text(PROBE)
    write(PROBE if place == "script" else "from probe import Jobs, observe", COMPARISON)
    output, errors = python("-O", "-B", "-Xutf8", "-Wignore::ImportWarning", "script.py", "--scale", b"\xe9", input="x")
    assert len(output.splitlines()) == 2, errors
    child, worker = map(json.loads, output.splitlines())
    assert child["arguments"] == ["script.py", "--scale", "\udce9", "late"]
    different = {item: worker[item] for item in child if worker[item] != child[item]}
    # The script is only run again if that is needed, so one whose services are in a module needs no guard.
    assert different == ({"script": None} if place == "module" else {})


@pytest.mark.slow
def test_a_script_loads_the_pickles_of_its_jobs_also_in_a_later_run():
    top = """
    import pickle
    class Model: pass
    @rpcnet.service
    class Jobs:
        @rpcnet.rpc
        def fit(self) -> None:
            with open("model", "wb") as file:
                pickle.dump(Model(), file)
    """
    main = """
    if not os.path.exists("model"):
        start_workers(Jobs, workers=1).call(Jobs.fit)
    with open("model", "rb") as file:
        print(type(pickle.load(file)) is Model)
    """
    assert run(top, main) == python("script.py") == ("True\n", "")


@pytest.mark.slow
def test_a_script_may_choose_the_start_method_at_its_top_level():
    assert run(f"import multiprocessing\nmultiprocessing.set_start_method('spawn')\n{SQUARES}", ONE_CALL) == ("9\n", "")


@pytest.mark.slow
def test_a_service_may_repeat_the_start_method_of_its_script():
    top = """
    import pickle
    from contextlib import suppress
    from multiprocessing import get_start_method, set_start_method

    @rpcnet.service(concurrency=1)
    class Jobs:
        def __init__(self):
            self.inherited = get_start_method(allow_none=True)
            set_start_method("spawn")

        @rpcnet.rpc
        def square(self, x: int) -> str:
            pickle.loads(pickle.dumps(set_start_method))("spawn")
            with suppress(RuntimeError):
                set_start_method("fork")
            return f"{self.inherited} {get_start_method()}"
    """
    assert run(top, f"set_start_method('spawn')\n{ONE_CALL}") == ("spawn spawn\n", "")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the stack of the main thread cannot grow")
def test_the_stack_size_of_threads_applies_to_jobs_in_the_main_thread():
    top = """
    import functools, resource, threading

    @functools.cache
    def depth(n):
        return n and depth(n - 1) + 1

    @rpcnet.service(concurrency=1)
    class Jobs:
        def __init__(self):
            sys.setrecursionlimit(100_000)
            threading.stack_size(8 << 20)

        @rpcnet.rpc
        def square(self, x: int) -> tuple[str, int, int]:
            depth(100)
            limit = resource.getrlimit(resource.RLIMIT_STACK)[0]
            return threading.current_thread().name, limit >> 20, threading.stack_size() >> 20
    """
    limit = "resource.setrlimit(resource.RLIMIT_STACK, (1 << 20, 8 << 20))"
    assert run(top, f"{limit}\n{ONE_CALL}") == ("('MainThread', 8, 8)\n", "")


@pytest.mark.slow
def test_validators_and_handlers_share_the_database_of_their_module():
    top = """
    import dataclasses, sqlite3, time
    from collections.abc import Iterator
    from concurrent.futures import ThreadPoolExecutor

    DATABASE = sqlite3.connect(":memory:")

    @dataclasses.dataclass
    class Order:
        count: int

        def __post_init__(self):
            if DATABASE.execute("select ? < 0", [self.count]).fetchone()[0]:
                raise ValueError("negative")

    @rpcnet.service(concurrency=1)
    class Shop:
        @rpcnet.rpc
        def ship(self, order: Order) -> int:
            time.sleep(0.002)
            return DATABASE.execute("select ?", [order.count]).fetchone()[0]

        @rpcnet.rpc(timeout=60)
        def each(self, orders: list[Order]) -> Iterator[int]:
            yield from map(self.ship, orders)
    """
    main = """
    with start_workers(Shop, workers=1) as cluster, ThreadPoolExecutor(4) as threads:
        orders = [Order(count) for count in range(50)]
        with cluster.stub(Shop).each(orders) as counts:
            print(sum(counts))
        for key in (None, "a"):
            print(sum(threads.map(cluster.stub(Shop, key=key).ship, orders)))
        orders[0].count = -1
        print(type(threads.submit(cluster.stub(Shop).ship, orders[0]).exception()).__name__)
    """
    assert run(top, main)[0].split() == ["1225", "1225", "1225", "InvalidArgument"]


@pytest.mark.slow
@pytest.mark.parametrize("is_stream", [False, True])
def test_all_validators_stay_in_one_thread_if_some_cannot_use_the_main_thread(is_stream):
    top = f"""
    import dataclasses, threading
    from collections.abc import Iterator

    @dataclasses.dataclass
    class Order:
        thread: str = ""

        def __post_init__(self):
            self.thread = threading.current_thread().name

    @rpcnet.service(concurrency=1)
    class Shop:
        @rpcnet.rpc
        def ship(self, order: Order) -> str:
            return order.thread

        @rpcnet.rpc
        def many(self, orders: Iterator[{"Order" if is_stream else "int"}]) -> None: ...

    @rpcnet.service(concurrency=1)
    class Bills:
        @rpcnet.rpc
        def bill(self, order: {"int" if is_stream else "Order"}) -> None: ...
    """
    main = "with start_workers(Shop, Bills, workers=1) as cluster: print(cluster.call(Shop.ship, Order()))"
    assert run(top, main) == ("rpcnet event loop\n", "")


def test_the_default_start_method_stays_open_for_a_handler_to_choose(monkeypatch):
    import multiprocessing  # noqa: PLC0415

    monkeypatch.setattr(multiprocessing, "get_start_method", lambda **_: multiprocessing.get_all_start_methods()[0])
    assert Inheritance.of_this_program(None, with_warning_filters=False).start_method is None


def test_the_key_of_multiprocessing_is_not_sent_to_hosts():
    import multiprocessing  # noqa: PLC0415

    key, pool = bytes(multiprocessing.current_process().authkey), LocalPool("shop:Shop", workers=1)
    assert key not in pickle.dumps(pool)
    assert pool._inheritance.authkey == key


@pytest.mark.parametrize("program", ["/venv/bin/rpcnet", "/lib/rpcnet/__main__.py"])
def test_the_arguments_of_rpcnet_run_are_not_passed_on(monkeypatch, program):
    monkeypatch.setattr(sys, "argv", [program, "run", "shop:Shop", "--workers", "2"])
    assert Inheritance.of_this_program(None, with_warning_filters=False).argv == [program.encode()]


@pytest.mark.slow
def test_jobs_get_the_warning_filters_of_the_script_only_on_request():
    top = """
    import warnings
    @rpcnet.service
    class Jobs:
        @rpcnet.rpc
        def warn(self) -> str:
            try:
                warnings.warn("careful")
            except UserWarning:
                return "raised"
            return "shown"
    """
    main = """
    warnings.filterwarnings("error", "careful")
    for options in ({}, {"warning_filters": True}):
        with start_workers(Jobs, workers=1, **options) as cluster:
            print(cluster.call(Jobs.warn))
    """
    output, errors = run(top, main)
    assert output == "shown\nraised\n", errors


def test_warning_filters_keep_their_order_and_import_nothing(monkeypatch):
    def category(name, base=Warning):
        return type(name, (base,), {"__module__": "not_imported"})

    monkeypatch.setattr(sys, "argv", [*sys.argv])
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        warnings.simplefilter("always", UserWarning)
        warnings.filterwarnings("ignore", "quiet", UserWarning)
        warnings.simplefilter("ignore", category("Convergence"))
        data = Inheritance.of_this_program(None, with_warning_filters=True).as_data()
    with warnings.catch_warnings(record=True) as shown:
        warnings.resetwarnings()
        with Inheritance.from_data(data).applied():
            warnings.warn("the import is not filtered", DeprecationWarning, stacklevel=1)
            warnings.simplefilter("always", UserWarning)  # a library, which the script has overruled
            warnings.simplefilter("ignore", FutureWarning)  # one that only the worker imports
        for kind in (UserWarning, FutureWarning, category("Slow", category("Convergence"))):
            warnings.warn("quiet", kind, stacklevel=1)
        warnings.warn("loud", UserWarning, stacklevel=1)
        with pytest.raises(Warning, match="other"):
            warnings.warn("other", category("Other"), stacklevel=1)
    assert [str(each.message) for each in shown] == ["the import is not filtered", "loud"]


@pytest.mark.slow
def test_equal_random_states_are_reported_once():
    top = """
    import random, numpy
    random.seed(42)
    shared, own = numpy.random.default_rng(1), numpy.random.default_rng()
    @rpcnet.service
    class Jobs:
        def __init__(self):
            self.generator, self.system = numpy.random.RandomState(2), random.SystemRandom()
            numpy.random.seed(3)
        @rpcnet.rpc
        def draw(self) -> None: ...
    """
    [line] = run(top, "start_workers(Jobs, workers=3).close()")[1].splitlines()
    assert "the same random numbers from random and numpy.random and self.generator and shared, because" in line


@pytest.mark.release
@pytest.mark.parametrize("form", ["profiled", "profiled module", "zipapp", "compiled", "Latin-1 directory"])
def test_every_form_of_a_script_works(form):
    directory = Path(os.fsdecode(b"donn\xe9es") if form == "Latin-1 directory" and sys.platform == "linux" else "app")
    directory.mkdir()
    write(SQUARES, f"{ONE_CALL}; cluster.call(Jobs.square, -1)", script := f"{directory}/__main__.py")
    zipapp.create_archive(directory, "app.pyz")
    py_compile.compile(script, "compiled.pyc", dfile="compiled.py")
    profiler = ["-m", "cProfile", "-o", "profile"]
    forms = {"profiled": [*profiler, script], "profiled module": [*profiler, "-m", "app"]}
    output, errors = python(*{**forms, "zipapp": ["app.pyz"], "compiled": ["compiled.pyc"]}.get(form, [script]))
    assert output == "9\n", errors
    assert "by zero" in errors.partition("rpcnet.Internal: Jobs.square failed")[2]


def test_an_unknown_tool_around_the_script_is_named_as_the_cause(monkeypatch, tmp_path):
    monkeypatch.setitem(sys.modules, "__main__", tool := types.ModuleType("__main__"))
    tool.__file__ = str(tmp_path / "tool.py")
    Path(tool.__file__).touch()
    namespace = {"__name__": "__main__"}
    exec(HEAD + SQUARES, namespace)
    with pytest.raises(rpcnet.ConfigError, match="a tool which runs your script, such as a profiler"):
        start_workers(namespace["Jobs"])


def test_a_script_name_need_not_be_an_identifier(monkeypatch, tmp_path):
    monkeypatch.syspath_prepend(tmp_path)
    for name in ("01-clean", "a, b"):
        Path(f"{name}.py").write_text("value = 5")
    assert import_named("01-clean:value") == sys.modules.pop("01-clean").value
    with pytest.raises(ApplicationConfigError, match="rename the file"):
        import_named("a, b:value")


@rpcnet.service
class Idle:
    @rpcnet.rpc
    def one(self) -> int:
        return 1


@pytest.mark.medium
def test_the_cluster_of_a_test_can_stand_in_for_the_workers():
    with local_cluster(1, services=lambda _: [Idle()]) as cluster:
        assert cluster.method(Idle.one, timeout=100)() == cluster.call(Idle.one) == 1


@pytest.mark.slow
def test_a_client_that_outlives_the_globals_of_modules_prints_no_error():
    program = """
import contextlib, os, sys
from rpcnet.ext.sync import _clients, _jobs
os.kept = _clients.OwnConnection(contextlib.nullcontext, "no server")
os.kept.opened(_jobs.NEVER)
sys.kept = os, _jobs  # Python clears the globals of modules that are still in use, one by one
"""
    assert python("-c", program) == ("", "")


def test_a_frozen_program_is_refused(monkeypatch):
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    with pytest.raises(rpcnet.ConfigError, match="a frozen program"):
        start_workers(Idle, workers=1)


@pytest.mark.slow
def test_the_soft_limit_of_open_files_is_raised_and_the_hard_one_is_named():
    main = """
    from resource import RLIMIT_NOFILE, setrlimit
    setrlimit(RLIMIT_NOFILE, (20, 100))
    with start_workers(Jobs, workers=2) as cluster:
        print(cluster.call(Jobs.square, 3))
    start_workers(Jobs, workers=20)
    """
    output, errors = run(SQUARES, main)
    assert output == "9\n", errors
    assert errors.endswith("but 100 are allowed: raise the limit of open files (`ulimit -n`), or start fewer workers\n")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="asks glibc")
def test_an_unlimited_stack_gives_threads_no_less_than_the_usual_one():
    import resource  # noqa: PLC0415

    if resource.getrlimit(resource.RLIMIT_STACK)[1] != resource.RLIM_INFINITY:
        pytest.skip("the stack has a hard limit")
    top = """
    from ctypes import CDLL, byref, c_size_t, c_ulong, create_string_buffer
    import resource, threading
    @rpcnet.service
    class Jobs:
        @rpcnet.rpc
        def stack(self) -> int:
            libc, attributes, size = CDLL(None), create_string_buffer(256), c_size_t()
            libc.pthread_getattr_np(c_ulong(threading.get_ident()), attributes)
            libc.pthread_attr_getstacksize(attributes, byref(size))
            return size.value
    """
    main = """
    resource.setrlimit(resource.RLIMIT_STACK, (resource.RLIM_INFINITY,) * 2)
    print(start_workers(Jobs, workers=1).call(Jobs.stack) >= 8 << 20)
    """
    assert run(top, main) == ("True\n", "")


@pytest.mark.slow
def test_a_normal_run_logs_nothing_and_an_error_shows_only_the_frames_of_the_program():
    main = """
    import logging, warnings
    logging.basicConfig(level=logging.INFO, stream=sys.stdout), warnings.simplefilter("error")
    with start_workers(Jobs, workers=2) as cluster:
        cluster.call(Jobs.square, 3)
    print("closed")
    with start_workers(Jobs, workers=1) as cluster, scatter(cluster.method(Jobs.square), [-1]) as results:
        list(results)
    """
    output, errors = run(SQUARES, main)
    assert output.startswith("closed\n")
    here, _, remote = errors.partition("rpcnet.Internal")
    assert here.count("  File ") == 1, errors
    assert "Warning" not in errors
    assert remote.endswith("raised for the item at index 0 of scatter\n")


@pytest.mark.slow
def test_a_breakpoint_advises_what_a_script_can_do(monkeypatch):
    monkeypatch.delenv("PYTHONBREAKPOINT", raising=False)
    output, errors = run(SQUARES.replace("return x", "breakpoint(); return x"), ONE_CALL)
    assert output == "9\n"
    assert errors.endswith("has no terminal; call the function directly in your script to debug\n")
