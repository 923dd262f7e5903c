"""Whole programs with a ``ClusterExecutor``: scripts without a guard, notebooks, signals, and the end."""

import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

pytestmark = [pytest.mark.medium, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]
LIMIT = 200


@contextmanager
def script(directory, text):
    (directory / "script.py").write_text(text)
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-u", "script.py"], cwd=directory, text=True, **pipes) as process:
        try:
            yield process
        finally:
            process.kill()


def output_of(directory, text):
    with script(directory, text) as process:
        output, errors = process.communicate(timeout=LIMIT)
    assert process.returncode == 0, errors
    return output.splitlines(), errors


def is_alive(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


WITHOUT_GUARD = """
import enum, os, threading, time, warnings
from rpcnet.ext.futures import ClusterExecutor

print("the script runs")
warnings.simplefilter("error", DeprecationWarning)
model, cache, FACTOR = None, {}, 2

class Colour(enum.Enum):
    RED = 1

def load(name):
    global model
    model, cache["lock"] = name * FACTOR, threading.Lock()

def describe(colour):
    return model, list(cache), FACTOR, colour

pool = ClusterExecutor(1, initializer=load, initargs=("m",))
first = pool.submit(describe, Colour.RED)
FACTOR = 3
print(first.result(), *pool.map(describe, Colour), first.result()[-1] is Colour.RED)
print(repr(pool.submit(warnings.warn, "old", DeprecationWarning).exception()))
pending = pool.submit(lambda: list(iter(lambda: time.sleep(0.01) or os.path.exists("go"), True)))
warnings.filterwarnings("ignore", "This process .* is multi-threaded")  # since Python 3.12
if not (child := os.fork()):
    for use in lambda: pool.submit(int), pending.result:
        try:
            use()
        except RuntimeError as error:
            print(error)
    os._exit(0)
os.waitpid(child, 0)
open("go", "w").close()
pool.submit(print, "the last task runs")
"""


def test_a_script_needs_no_guard_and_its_tasks_see_the_globals_of_the_initializer(tmp_path):
    lines, errors = output_of(tmp_path, WITHOUT_GUARD)
    assert lines == [
        "the script runs",
        "('mm', ['lock'], 2, <Colour.RED: 1>) ('mm', ['lock'], 3, <Colour.RED: 1>) True",
        "DeprecationWarning('old')",
        *["this executor belongs to the parent process: create another one after a fork"] * 2,
        "the last task runs",
    ]
    assert not errors


ENDLESS = """
import os, time
from concurrent.futures import wait
from rpcnet.ext.futures import ClusterExecutor

def spin(_):
    os.write(1, b"%d\\n" % os.getpid())
    sum(range(10**15))  # holds the GIL

pool = ClusterExecutor(2)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ending", "number"),
    [
        pytest.param("list(pool.map(spin, range(9)))", signal.SIGINT, marks=pytest.mark.release),
        pytest.param("wait([pool.submit(spin, n) for n in range(9)])", signal.SIGINT, marks=pytest.mark.release),
        pytest.param("with pool: pool.map(spin, range(9))", signal.SIGINT, marks=pytest.mark.release),
        ("pool.map(spin, range(9)); time.sleep(999)", signal.SIGINT),
        pytest.param("pool.map(spin, range(9))", signal.SIGINT, marks=pytest.mark.release),
        ("list(pool.map(spin, range(9)))", signal.SIGKILL),
    ],
)
def test_no_worker_outlives_a_program_that_is_stopped(tmp_path, ending, number):
    with script(tmp_path, ENDLESS + ending) as process:
        pids = [int(process.stdout.readline()) for _ in range(2)]
        process.send_signal(number)
        output, errors = process.communicate(timeout=LIMIT)  # the workers hold the pipes too
    assert not output
    assert ("KeyboardInterrupt" in errors) == (number == signal.SIGINT)
    end = time.monotonic() + LIMIT
    while any(map(is_alive, pids)):
        assert time.monotonic() < end
        time.sleep(0.01)


@pytest.mark.release
def test_an_executor_that_is_dropped_finishes_its_tasks_and_ends(tmp_path):
    program = """
import os, threading
from rpcnet.ext.futures import ClusterExecutor

print(list(ClusterExecutor(1).map(abs, range(-5, 0), buffersize=2)))
pid = ClusterExecutor(1).submit(os.getpid).result()
for thread in threading.enumerate():
    if thread.name == "rpcnet executor":
        thread.join()
print(os.path.exists(f"/proc/{pid}"))
"""
    assert output_of(tmp_path, program) == (["[5, 4, 3, 2, 1]", "False"], "")


NOTEBOOK = r"""
import os, time
from jupyter_client.manager import start_new_kernel

manager, kernel = start_new_kernel(startup_timeout=200)
def cell(code):
    shown = []
    reply = kernel.execute_interactive(code, timeout=200, output_hook=lambda message: shown.append(message["content"]))
    print(*[one["data"]["text/plain"] for one in shown if "data" in one] or [reply["content"]["status"]])
try:
    cell("import time; from rpcnet.ext.futures import ClusterExecutor; pool = ClusterExecutor(1)")
    cell("def work(n):\n    return 6 // n\nlist(pool.map(work, [1, 2]))")
    cell("'return 6 // n' in str(pool.submit(work, 0).exception().__cause__)")
    kernel.execute("list(pool.map(lambda n: open('started', 'w') and time.sleep(999), range(9)))", stop_on_error=False)
    while not os.path.exists("started"):
        time.sleep(0.01)
    manager.interrupt_kernel()
    print(kernel.get_shell_msg(timeout=200)["content"]["ename"])
    cell("def work(n):\n    return -n\nlist(pool.map(work, [1, 2]))")
finally:
    kernel.stop_channels()
    manager.shutdown_kernel(now=True)
"""


@pytest.mark.slow
def test_a_notebook_sends_its_cells_and_goes_on_after_an_interrupt(tmp_path, monkeypatch):
    pytest.importorskip("ipykernel")
    for name in ("IPYTHONDIR", "JUPYTER_RUNTIME_DIR", "JUPYTER_DATA_DIR"):
        monkeypatch.setenv(name, os.fspath(tmp_path))
    assert output_of(tmp_path, NOTEBOOK)[0] == ["ok", "[6, 3]", "True", "KeyboardInterrupt", "[-1, -2]"]


TWO_HOSTS = """
import importlib, os, signal, time
from concurrent.futures import wait
from pathlib import Path
import rpcnet
from rpcnet.ext.futures import ClusterExecutor
from rpcnet.ext.sync import Host

hosts = [Host("bare", command=["env"]), Host("full", command=["env", f"PYTHONPATH={Path.cwd().parent / 'packages'}"])]

class Needs:
    def __init__(self, name):
        self.name = name
    def __reduce__(self):
        return importlib.import_module, (self.name,)

def where(*_):
    return rpcnet.current_node().name

def held(number):
    Path(f"{where()}.{os.getppid()}.{number}.runs").touch()
    while not os.path.exists("go"):
        time.sleep(0.01)
    return number
"""


def output_on_two_hosts(directory, text):
    for name in "packages", "program":
        (directory / name).mkdir()
    (directory / "packages/rare.py").touch()
    return output_of(directory / "program", TWO_HOSTS + text)


@pytest.mark.release
def test_a_task_that_one_host_cannot_load_goes_to_another(tmp_path):
    program = """
with ClusterExecutor(1, hosts=hosts) as pool:
    rare = Needs("rare")
    print(*set(pool.map(lambda n: rare and where(), range(50))), *set(pool.map(where, [rare] * 50)))
    print(*{future.result() for future in [pool.submit(where, rare) for _ in range(8)]})
    print(repr(pool.submit(where, Needs("nowhere")).exception()))
    print("on full:" in str(pool.submit(lambda _: 1 / 0, rare).exception().__cause__))
"""
    lines, errors = output_on_two_hosts(tmp_path, program)
    assert lines == ["full full", "full", "ModuleNotFoundError(\"No module named 'nowhere'\")", "True"]
    warning = "bare cannot load a task, which goes to another host: ModuleNotFoundError: No module named 'rare'"
    assert errors.count(warning) == 1


@pytest.mark.release
@pytest.mark.parametrize("idempotent", [False, True])
def test_a_lost_host_fails_only_the_tasks_that_were_sent_there(tmp_path, idempotent):
    program = f"""
with ClusterExecutor(1, hosts=hosts, idempotent={idempotent}) as pool:
    futures = [pool.submit(held, number) for number in range(6)]
    while len(list(Path().glob("*.runs"))) < 2:
        time.sleep(0.01)
    _, node, number, _ = next(Path().glob("bare.*")).name.split(".")
    os.kill(int(node), signal.SIGKILL)
    while any(each.is_usable and each.name == "bare" for each in pool._dispatcher._cluster.nodes()):
        time.sleep(0.01)
    Path("go").touch()
    lost = futures.pop(int(number)).exception()
    print(type(lost).__name__, "bare" in str(lost), [future.exception() for future in futures])
"""
    lines, _ = output_on_two_hosts(tmp_path, program)
    assert lines == [f"{'NoneType False' if idempotent else 'WorkerLost True'} {[None] * 5}"]


CALLBACK_AT_EXIT = """
import os, threading, time
from rpcnet.ext.futures import ClusterExecutor
from concurrent.futures import ThreadPoolExecutor

def wait_for_exit():
    while not os.path.exists("exiting"):
        time.sleep(0.01)

pool = ClusterExecutor(1)
threads = ThreadPoolExecutor()
pool.submit(wait_for_exit).add_done_callback(lambda _: threads.submit(print, "saved"))
threading._register_atexit(os.mkdir, "exiting")
"""


@pytest.mark.slow
def test_the_callback_of_the_last_task_can_use_a_thread_pool_at_exit(tmp_path):
    assert output_of(tmp_path, CALLBACK_AT_EXIT)[0] == ["saved"]


OWN_MODULES = """
import sys
from rpcnet.ext.futures import ClusterExecutor

sys.path.insert(0, "src")
from calendar import HOLIDAYS  # The executor works without the standard module of this name.

before = set(sys.modules)
with ClusterExecutor(1, {options}) as pool:
    print(pool.submit(abs, -1).result())
print([name for name in sys.modules.keys() - before if name in sys.stdlib_module_names and name[0] != "_"])
"""


@pytest.mark.slow
@pytest.mark.parametrize("options", ["", "hosts=['localhost'], mirror=['out'], exclude=['*.log']"])
def test_a_directory_that_is_added_to_the_path_hides_no_standard_module_from_the_executor(tmp_path, options):
    (tmp_path / "src").mkdir()
    for name in ("statistics", "secrets", "email", "fractions"):
        (tmp_path / f"src/{name}.py").touch()
    (tmp_path / "src/calendar.py").write_text("HOLIDAYS = []")
    assert output_of(tmp_path, OWN_MODULES.format(options=options))[0] == ["1", "[]"]


def test_without_cloudpickle_the_import_names_the_extra(tmp_path):
    with script(tmp_path, "import sys; sys.modules['cloudpickle'] = None; import rpcnet.ext.futures") as process:
        _, errors = process.communicate(timeout=LIMIT)
    assert errors.endswith("needs the package cloudpickle, which the extra 'futures' installs\n")


LATE_OUTPUTS = """
import atexit, multiprocessing, threading, time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from rpcnet.ext.futures import ClusterExecutor

def save(name, seconds=0.1):
    time.sleep(seconds)
    Path(f"{name}.out").touch()

def work(number):
    multiprocessing.get_context("fork").Process(target=save, args=[f"process{number}"]).start()
    threading.Thread(target=save, args=[f"thread{number}", SECONDS]).start()
    ThreadPoolExecutor(1).submit(save, f"pool{number}")
    atexit.register(Path(f"handler{number}.out").touch)
    threading.Thread(target=threading.Event().wait, daemon=True).start()

SECONDS = %s
with ClusterExecutor(1, %s) as pool:
    list(pool.map(work, range(2)))
print(len(list(Path().glob("*.out"))))
"""


@pytest.mark.parametrize("options", ["", pytest.param("hosts=['localhost']", marks=pytest.mark.slow)])
def test_the_shutdown_waits_for_what_tasks_have_left_running(tmp_path, options):
    assert output_of(tmp_path, LATE_OUTPUTS % (0.7, options))[0] == ["8"]


ENDLESS_THREAD = """
import threading
from rpcnet.ext.futures import ClusterExecutor

def work():
    from rpcnet.ext.futures import _exit
    _exit._NOTICE_AFTER = 0
    threading.Thread(target=threading.Event().wait, name="heartbeat").start()
    return __import__("os").getpid()

with ClusterExecutor(1, %s) as pool:
    print(pool.submit(work).result())
"""


@pytest.mark.slow
@pytest.mark.parametrize("options", ["", "hosts=['localhost']"])
def test_an_endless_thread_is_named_and_ctrl_c_ends_the_wait_for_it(tmp_path, options):
    with script(tmp_path, ENDLESS_THREAD % options) as process:
        worker = int(process.stdout.readline())
        assert "waits for threads of its tasks: heartbeat." in process.stderr.readline()
        assert is_alive(worker)
        process.send_signal(signal.SIGINT)
        assert "KeyboardInterrupt" in process.communicate(timeout=LIMIT)[1]
    assert not is_alive(worker)


CHANGES_BEFORE_THE_FIRST_TASK = """
import os, rpcnet
from rpcnet.ext.futures import ClusterExecutor

def note():
    global directory
    directory = os.path.basename(os.getcwd())

def look():
    return directory, *map(os.getenv, ["MODE", "REMOVED", "GIVEN"])

os.mkdir("run")
os.environ["REMOVED"] = "1"
with ClusterExecutor(1, initializer=note, max_tasks_per_child=1, env={"GIVEN": "env"}, %s) as pool:
    os.environ["MODE"] = os.environ["GIVEN"] = "final"
    del os.environ["REMOVED"]
    os.chdir("run")
    for _ in "ab":
        try:
            print(*pool.submit(look).result())
            os.environ["MODE"] = "too late"
        except rpcnet.ConfigError as error:
            print(error)
        os.chdir(os.path.dirname(__file__))
"""


@pytest.mark.slow
def test_workers_and_their_successors_have_the_variables_and_the_directory_of_the_first_task(tmp_path):
    assert output_of(tmp_path, CHANGES_BEFORE_THE_FIRST_TASK % "")[0] == ["run final None env"] * 2


@pytest.mark.slow
def test_with_hosts_such_changes_before_the_first_task_are_refused(tmp_path):
    directory, variable = output_of(tmp_path, CHANGES_BEFORE_THE_FIRST_TASK % "hosts=['localhost']")[0]
    assert "call os.chdir before you create the executor" in directory
    assert variable.startswith("the script has set MODE since it has started its hosts")


@pytest.mark.release
@pytest.mark.parametrize("options", ["max_tasks_per_child=1", "hosts=['localhost']"])
def test_a_worker_that_exits_or_is_replaced_may_take_longer_than_a_node_drains(tmp_path, options):
    assert output_of(tmp_path, LATE_OUTPUTS % (12, options))[0] == ["8"]
