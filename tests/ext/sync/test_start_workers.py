"""Scripts and notebooks that start their own worker processes."""

from __future__ import annotations

import ctypes
import errno
import gc
import os
import pickle
import re
import secrets
import select
import signal
import subprocess
import sys
import textwrap
from contextlib import contextmanager
from pathlib import Path

import pytest
from _shop import Shop

import rpcnet
from rpcnet.ext.sync import connect_cluster, scatter, start_workers

pytestmark = [pytest.mark.untraced, pytest.mark.skipif(sys.platform != "linux", reason="follows processes by pidfd")]
PATIENCE = 200
PIDFD_OPEN = 434  # some builds of Python lack os.pidfd_open
JOBS = """
from __future__ import annotations
import ctypes, os, sys
from dataclasses import dataclass
import rpcnet
from rpcnet.ext.sync import scatter, start_workers

@dataclass
class Box:
    n: int

class Negative(rpcnet.ApplicationError):
    box: Box

@rpcnet.service(concurrency=1)
class Jobs:
    def __init__(self, whole: Box = Box(12)):
        self.whole = whole

    @rpcnet.rpc(raises=[Negative])
    def divide(self, box: Box) -> Box:
        if box.n < 0:
            raise Negative(box=box)
        return Box(self.whole.n // box.n)

    @rpcnet.rpc
    def about(self) -> tuple[int, list[str]]:
        return os.getpid(), sys.argv[1:]

    @rpcnet.rpc
    def hang(self, path: str) -> None:
        with open(path, "w") as pipe:
            print(os.getpid(), file=pipe)
        ctypes.PyDLL(None).sleep(1000)  # holds the GIL
"""


@rpcnet.service
class Pids:
    @rpcnet.rpc
    def pid(self, _: int = 0) -> int:
        assert gc.isenabled()
        return os.getpid()

    @rpcnet.rpc
    def size(self, data: bytes) -> int:
        return len(data)

    @rpcnet.rpc
    def grow(self, size: int) -> None:
        self.kept = b"x" * size


@rpcnet.service
class Relay:
    @rpcnet.rpc
    def pid(self) -> int:
        return rpcnet.ext.sync.current_node().call(Pids.pid)


@pytest.fixture
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    os.mkfifo("pipe")
    return tmp_path


def guarded(main):
    return f"{JOBS}\nif __name__ == '__main__':\n{textwrap.indent(textwrap.dedent(main), '    ')}"


@contextmanager
def python(*arguments):
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, *arguments], text=True, start_new_session=True, **pipes) as process:
        try:
            yield process
        finally:
            process.kill()


def outputs(*arguments):
    with python(*arguments) as process:
        return process.communicate(timeout=PATIENCE)


def has_ended(pid, within=0):
    handle = ctypes.CDLL(None, use_errno=True).syscall(PIDFD_OPEN, int(pid), 0)
    if handle < 0:
        return ctypes.get_errno() == errno.ESRCH
    try:
        return bool(select.select([handle], [], [], within)[0])
    finally:
        os.close(handle)


@pytest.mark.slow
def test_a_script_uses_its_own_classes_and_errors_and_need_not_close(here):
    main = """
    cluster = start_workers(Jobs, workers=1, arguments={"whole": Box(6)})
    with scatter(cluster.method(Jobs.divide), [Box(2), Box(-1)], return_errors=True) as results:
        half, error = results
    print(half == Box(3), type(error) is Negative and error.box == Box(-1), *cluster.call(Jobs.about), flush=True)
    if not os.fork():
        print(cluster.call(Jobs.divide, Box(1)), flush=True)
        cluster.close()
        os._exit(0)
    os.wait()
    cluster.call(Jobs.divide, Box(0))
    """
    Path("01 not-a-module").write_text(guarded(main))
    output, errors = outputs("01 not-a-module", "--fast")
    words = output.split()
    assert words[:2] + words[3:] == ["True", "True", "['--fast']", "Box(n=6)"], errors
    raised = errors.partition("rpcnet.Internal: Jobs.divide failed")[2]
    assert "self.whole.n // box.n" in raised
    assert "by zero" in raised
    assert has_ended(words[2])


@pytest.mark.slow
def test_one_line_moves_a_script_with_its_classes_to_a_cluster(here):
    main = """
    cluster = rpcnet.ext.sync.connect_cluster(sys.argv[1:])
    with scatter(cluster.method(Jobs.divide), [Box(2), Box(-1)], return_errors=True) as results:
        print(next(results) == Box(6), type(next(results)) is Negative)
    """
    Path("jobs.py").write_text(guarded(main))
    with python("-m", "rpcnet", "run", "jobs:Jobs", "--bind=127.0.0.1:0") as node:
        seed = re.search(r"127\.0\.0\.1:\d+", node.stdout.readline())[0]
        assert outputs("jobs.py", seed) == ("True True\n", "")


@pytest.mark.slow
def test_a_pool_takes_a_class_from_the_main_module_of_a_package(here):
    main = """
    import trio
    async def main():
        async with rpcnet.Node(services=[rpcnet.ProcessPool(Jobs, workers=1)]) as node:
            print(await node.stub(Jobs).divide(Box(PARTS)))
    trio.run(main)
    """
    Path("farm").mkdir()
    Path("farm/__init__.py").write_text("PARTS = 4")
    Path("farm/__main__.py").write_text(guarded(main).replace("import rpcnet", "import rpcnet; from . import PARTS"))
    assert outputs("-W", "error", "-m", "farm") == ("Box(n=3)\n", "")


@pytest.mark.slow
@pytest.mark.parametrize(
    "start",
    [
        "start_workers(Jobs, workers=1)",
        (
            "import trio\nasync def main():\n"
            " async with rpcnet.Node(services=[rpcnet.ProcessPool('jobs:Jobs', workers=1)]): pass\ntrio.run(main)"
        ),
    ],
    ids=["class", "name"],
)
def test_a_missing_guard_is_named_and_starts_no_second_generation(here, start):
    limit = "os.environ['DEPTH'] = depth = os.environ.get('DEPTH', '') + 'x'; print(depth); assert len(depth) < 3\n"
    Path("jobs.py").write_text(JOBS + limit + start)
    output, errors = outputs("jobs.py")
    assert set(output.split()) == {"x", "xx"}
    assert errors.endswith('put the code that starts them below `if __name__ == "__main__":`\n')


@pytest.mark.slow
def test_a_class_below_the_guard_is_explained(here):
    Path("jobs.py").write_text(guarded("class Late(Jobs): pass\nstart_workers(Late, workers=1)"))
    assert "no attribute 'Late'; define it above `if __name__" in outputs("jobs.py")[1]


@pytest.mark.slow
def test_an_argument_may_have_a_class_of_the_script_although_the_service_is_in_a_module(here):
    main = """
from jobs import Box, Jobs, start_workers
class Dozens:
    n = 24
if __name__ == "__main__":
    print(start_workers(Jobs, workers=1, arguments={"whole": Dozens()}).call(Jobs.divide, Box(2)))
"""
    Path("jobs.py").write_text(JOBS)
    Path("main.py").write_text(main)
    assert outputs("main.py") == ("Box(n=12)\n", "")
    assert "Dozens is defined in a notebook cell, a REPL or `python -c`" in outputs("-c", main)[1]


MOVING = """
import os
from contextlib import suppress
import rpcnet.ext.sync
from farm.places import Places

os.chdir("first")
with rpcnet.ext.sync.start_workers(Places, workers=1) as cluster:
    print(cluster.call(Places.here))
    os.chdir("../second")
    with suppress(rpcnet.Unavailable):
        cluster.call(Places.crash)
    print(cluster.call(Places.here))
"""
PLACES = """
import os, rpcnet

@rpcnet.service(concurrency=1)
class Places:
    @rpcnet.rpc
    def here(self) -> str:
        return os.path.basename(os.getcwd())

    @rpcnet.rpc
    def crash(self) -> None:
        os._exit(1)
"""


@pytest.mark.slow
def test_a_change_of_directory_gives_no_process_other_code_or_other_files(here):
    for directory in ("farm", "first/farm", "second"):
        Path(directory).mkdir(parents=True)
        Path(directory, "__init__.py").touch()
    Path("farm/places.py").write_text(PLACES)
    Path("first/farm/places.py").write_text(PLACES.replace("os.getcwd()", "'other code'"))
    output, errors = outputs("-c", MOVING)
    assert output == "first\nfirst\n", errors


@pytest.mark.slow
@pytest.mark.parametrize(("switch", "count"), [("", 1), ("1", 2)], ids=["fork server", "spawned"])
def test_processes_start_before_their_node_and_end_if_it_cannot(monkeypatch, switch, count):
    def spawn(*args, real=subprocess.Popen, **kwargs):
        started.append(real(*args, **kwargs))
        return started[-1]

    def fail(*args, **kwargs):
        raise MemoryError

    started = []
    monkeypatch.setenv("_RPCNET_NO_FORK_SERVER", switch)
    monkeypatch.setattr(subprocess, "Popen", spawn)
    monkeypatch.setattr(rpcnet.Node, "__init__", fail)
    with pytest.raises(MemoryError):
        start_workers(Pids, workers=2)
    assert [process.returncode for process in started] == [-signal.SIGKILL] * count


@pytest.mark.slow
@pytest.mark.parametrize("number", ["SIGKILL", "SIGINT"])
def test_a_busy_process_does_not_outlive_its_program(here, number):
    Path("jobs.py").write_text(guarded("with start_workers(Jobs, workers=1) as pool: pool.call(Jobs.hang, 'pipe')"))
    with python("jobs.py") as process:
        pid = Path("pipe").read_text()
        os.killpg(process.pid, signal.Signals[number])
        assert has_ended(pid, within=5)
        process.communicate(timeout=PATIENCE)  # every process that has inherited the pipes has ended
        assert process.returncode == -signal.Signals[number]


@pytest.mark.slow
def test_all_processes_are_ready_and_belong_to_their_client_alone(monkeypatch):
    monkeypatch.setenv("RPCNET_SECRET", secrets.token_urlsafe(32))  # the stranger below has both
    monkeypatch.setenv("RPCNET_CLUSTER", "local")
    with start_workers(Pids, Relay, workers=2) as cluster:
        with scatter(cluster.method(Pids.pid), range(2)) as results:
            pids = set(results)
        assert len(pids) == 2
        assert cluster.call(Relay.pid) in pids
        with pytest.raises(TypeError, match="cannot be pickled"):
            pickle.dumps(cluster)
        other = start_workers(Pids, workers=1)
        [node], [other_node], other_pid = cluster.nodes(), other.nodes(), other.call(Pids.pid)
        assert node.address.startswith("127.0.0.1:")
        assert node.address != other_node.address
        del other  # as when a cell runs again
        assert has_ended(other_pid, within=PATIENCE)
        with connect_cluster([node.address]) as stranger, pytest.raises(rpcnet.Unavailable):
            stranger.call(Pids.pid)
    assert all(map(has_ended, pids))
    with pytest.raises(rpcnet.Unavailable, match="closed"):
        cluster.call(Pids.pid)


@pytest.mark.slow
@pytest.mark.parametrize("limit", [{"max_calls": 2}, {"max_memory_bytes": 150 << 20}], ids=["calls", "memory"])
def test_a_process_is_recycled_at_a_limit(limit):
    with start_workers(Pids, workers=1, **limit) as cluster:
        first = cluster.call(Pids.pid)
        cluster.call(Pids.grow, limit.get("max_memory_bytes", 0))
        assert has_ended(first, within=60)
        assert cluster.call(Pids.pid) != first


@pytest.mark.slow
def test_messages_have_the_highest_limit_unless_the_program_sets_one():
    with start_workers(Pids, workers=1) as cluster:
        assert cluster.call(Pids.size, bytes(129 << 20)) == 129 << 20
        with pytest.raises(rpcnet.ResourceExhausted, match=r"at most 1073741824 .* cannot be higher"):
            cluster.call(Pids.size, bytes((1 << 30) + 1))
    with (
        start_workers(Pids, workers=1, config=rpcnet.RpcConfig(max_message_bytes=128 << 20)) as cluster,
        pytest.raises(rpcnet.ResourceExhausted, match="raise max_message_bytes"),
    ):
        cluster.call(Pids.size, bytes(129 << 20))


PAUSED = """
import ctypes, functools, os, signal, sys, threading, time
import rpcnet
from rpcnet.ext.sync import scatter, start_workers

@rpcnet.service(concurrency=1)
class Jobs:
    @rpcnet.rpc
    def work(self, number: int) -> int:
        if number == 1:
            os.kill(os.getppid(), signal.Signals[sys.argv[1]])
            threading.Timer(6, os.kill, (os.getppid(), signal.SIGCONT)).start()
        return number

    @rpcnet.rpc
    def sleep(self) -> None:
        time.sleep(200)

if __name__ == "__main__":
    signal.signal(signal.SIGUSR1, lambda *_: ctypes.PyDLL(None).sleep(6))  # holds the GIL
    config = rpcnet.RpcConfig(idle_timeout=3, silence_timeout=3, queue_timeout=5)
    with start_workers(Jobs, workers=1, config=config) as cluster:
        with scatter(cluster.method(Jobs.work, timeout=5), range(6)) as results:
            print(list(results))
        try:
            cluster.method(Jobs.sleep, timeout=0.1)()
        except TimeoutError:
            print("timeouts still work")
"""


@pytest.mark.slow
@pytest.mark.parametrize("number", ["SIGSTOP", "SIGUSR1"], ids=["suspended", "holds the GIL"])
def test_a_pause_of_the_program_counts_towards_no_timeout(here, number):
    Path("jobs.py").write_text(PAUSED)
    output, errors = outputs("jobs.py", number)
    assert output == "[0, 1, 2, 3, 4, 5]\ntimeouts still work\n", errors


def local_class():
    class Local(Pids):
        pass

    return Local


@pytest.mark.parametrize(
    ("services", "options", "message"),
    [
        ([], {}, "takes service classes"),
        ([Pids()], {}, "takes service classes"),
        ([Pids, 4], {}, "workers=4"),
        ([dict], {}, "a class with @rpcnet.service"),
        ([local_class()], {}, "at the top level"),
        ([Pids], {"workers": -1}, "workers = -1"),
        ([Pids], {"max_calls": 0}, "max_calls = 0"),
        ([Pids], {"max_memory_bytes": "1G"}, "max_memory_bytes = '1G'"),
        ([Pids], {"timeout": -1}, "timeout = -1"),
        ([Pids], {"retry": 3}, "retry"),
        ([Pids, Shop], {"arguments": {"n": 1}}, "a single class"),
    ],
)
def test_wrong_arguments_are_refused(services, options, message):
    with pytest.raises(rpcnet.ConfigError, match=message):
        start_workers(*services, **options)


NOTEBOOK = f"""
import ctypes, select, sys
from jupyter_client.manager import start_new_kernel

manager, kernel = start_new_kernel(startup_timeout=200)
def cell(code):
    shown = []
    reply = kernel.execute_interactive(code, timeout=200, stop_on_error=False, output_hook=shown.append)
    values = [one["content"]["data"]["text/plain"] for one in shown if "data" in one["content"]]
    return "".join(values) or reply["content"].get("evalue")
def follow(pid):
    return ctypes.CDLL(None).syscall({PIDFD_OPEN}, int(pid), 0)
def ends(handle, within):
    return bool(select.select([handle], [], [], within)[0])
try:
    cell(sys.argv[1])
    print(cell("start_workers(Jobs)"))
    cell("%%writefile jobs.py\\n" + sys.argv[1])
    cell("from jobs import Jobs, Box; cluster = start_workers(Jobs, workers=1); jobs = cluster.stub(Jobs)")
    kernel.execute("with scatter(jobs.hang, ['pipe'] * 5) as results: list(results)", stop_on_error=False)
    worker = follow(open("pipe").read())
    manager.interrupt_kernel()
    print(kernel.get_shell_msg(timeout=200)["content"]["ename"], ends(worker, 2))
    print(cell("with scatter(jobs.divide, [Box(3), Box(4)]) as results: got = [box.n for box in results]\\ngot"))
    worker = follow(cell("jobs.about()[0]"))
    print(cell("cluster.close()"), ends(worker, 0))
finally:
    kernel.stop_channels()
    manager.shutdown_kernel(now=True)
"""


@pytest.mark.release
def test_a_notebook_keeps_its_workers_across_cells_and_interrupts(here, monkeypatch):
    for name in ("IPYTHONDIR", "JUPYTER_RUNTIME_DIR", "JUPYTER_DATA_DIR"):
        monkeypatch.setenv(name, str(here))
    output, errors = outputs("-c", NOTEBOOK, JOBS)
    assert output.splitlines()[1:] == ["KeyboardInterrupt True", "[4, 3]", "None True"], errors
    assert "`%%writefile jobs.py`, and use `from jobs import Jobs`" in output
