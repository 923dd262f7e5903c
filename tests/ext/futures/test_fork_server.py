"""Workers that are forks of a fork server: what a program sees of them, and what happens when a process is killed."""

import json
import os
import shutil
import signal
import subprocess
import sys
import venv
from importlib.util import find_spec
from pathlib import Path

import pytest

from _scripted_hosts import PATIENCE, eventually
from rpcnet._processes.fork_server import is_customized

pytestmark = [
    pytest.mark.untraced,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux has a fork server"),
    pytest.mark.skipif(is_customized(), reason="this Python has a sitecustomize"),
]
slow = pytest.mark.slow
SPAWNED = {"_RPCNET_NO_FORK_SERVER": "1"}
PRELUDE = """
import atexit, contextlib, ctypes, gc, json, multiprocessing, os, random, resource, signal, socket, sys, threading, time
from pathlib import Path
from rpcnet.ext.futures import ClusterExecutor

def is_forked():
    return "rpcnet._assembly.run_fork_server" in sys.orig_argv

def show(*values):
    print(json.dumps(values), flush=True)

def run(function, *args):
    return pool.submit(function, *args).result()

def wait_for(name):
    while not os.path.exists(name):
        time.sleep(0.01)

def children(pid="self"):
    found = []
    for thread in os.listdir(f"/proc/{pid}/task"):
        with contextlib.suppress(OSError):  # it has ended
            found += map(int, Path(f"/proc/{pid}/task/{thread}/children").read_text().split())
    return found

def fork_server():
    def is_server(pid):  # its forks have the same command line, and more descriptors
        return b"fork_server" in Path(f"/proc/{pid}/cmdline").read_bytes()
    return min(filter(is_server, children()), key=lambda pid: len(os.listdir(f"/proc/{pid}/fd")))

def is_subreaper():
    ctypes.CDLL(None).prctl(37, ctypes.byref(value := ctypes.c_int()))
    return bool(value)
"""


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in (*SPAWNED, "COVERAGE_PROCESS_START", "COVERAGE_PROCESS_CONFIG"):
        monkeypatch.delenv(name, raising=False)


def shown_by(program, *, python=sys.executable, exit_code=0, **variables):
    """Return what a script shows. All processes that have its output must end with it."""
    Path("script.py").write_text(PRELUDE + program)
    command = [python, "-W", "error::ResourceWarning", "script.py"]
    done = subprocess.run(
        command, env=os.environ | variables, capture_output=True, text=True, timeout=PATIENCE, check=False
    )
    assert done.returncode == exit_code, done.stderr
    assert "Traceback" not in done.stderr
    assert "ResourceWarning" not in done.stderr
    return [json.loads(line) for line in done.stdout.splitlines()]


def has_ended(pid):
    try:
        return ") Z " in Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return True


# --- what a program sees


@pytest.mark.parametrize(
    "before",
    [pytest.param("", marks=pytest.mark.medium), pytest.param("vars(os).pop('pidfd_open', None)", marks=slow)],
    ids=["usual", "no pidfd"],
)
def test_forks_are_children_of_the_script_and_a_crash_has_its_cause(before):
    program = f"""
{before}
with ClusterExecutor(1) as pool:
    show(str(pool.submit(signal.raise_signal, signal.SIGUSR1).exception()), str(pool.submit(os._exit, 3).exception()))
    show(run(is_forked), run(os.getppid) == os.getpid(), run(os.getpid) in children(), not is_subreaper())
    show(len(os.listdir(f"/proc/{{fork_server()}}/task")), children(fork_server()))
show(*children())
"""
    (signalled, exited), worker, server, left = shown_by(program)
    assert "was killed by SIGUSR1" in signalled
    assert "exited with code 3" in exited
    assert worker == [True] * 4
    assert server == [1, []]
    assert left == []


@slow
def test_a_fork_has_the_state_and_the_exit_of_a_spawned_process():
    program = """
class Resource:
    def __del__(self, write=os.write):
        write(1, b'["finalized"]\\n')

def initialize():
    global held, unflushed
    if os.environ["RPCNET_WORKER_INDEX"] == "1":
        held = Resource()
        unflushed = open("unflushed", "w")
        unflushed.write("kept")
        atexit.register(unflushed.close)
        atexit.register(show, "exit handler")
        threading.Thread(target=lambda: (threading.main_thread().join(), show("thread")), daemon=False).start()

def state():
    if os.environ["RPCNET_WORKER_INDEX"] != "1":  # the second fork could have descriptors of the first
        return None
    links = [link for link in Path("/proc/self/fd").iterdir() if link.is_symlink()]
    status = Path("/proc/self/status").read_text().splitlines()
    return is_forked(), {
        "variables": {name: value for name, value in os.environ.items() if name != "_RPCNET_NO_FORK_SERVER"},
        "descriptors": sorted((os.readlink(link).split(":")[0], os.get_inheritable(int(link.name))) for link in links),
        "status": [line for line in status if line.startswith(("Umask", "SigBlk", "SigIgn", "SigCgt", "Cpus"))],
        "limits": Path("/proc/self/limits").read_text(),
        "process": (os.getcwd(), os.nice(0), os.getsid(0) == os.getpid(), signal.set_wakeup_fd(-1)),
        "interpreter": (sys.argv, sys.path, str(sys.flags), sys.warnoptions, gc.isenabled()),
        "thread": (threading.current_thread().name, threading.current_thread().native_id == os.getpid()),
    }

os.umask(0o27)
os.nice(1)
socket.setdefaulttimeout(30)
signal.signal(signal.SIGUSR2, signal.SIG_IGN)
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1})
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
with ClusterExecutor(2, initializer=initialize) as pool:
    while (found := run(state)) is None:
        pass
    show(*found)
show(Path("unflushed").read_text())
"""
    (is_forked, state), *ending = shown_by(program)
    assert is_forked
    assert [[False, state], *ending] == shown_by(program, **SPAWNED)
    assert ending[:2] == [["thread"], ["exit handler"]]
    assert ending[-1] == ["kept"]


@slow
def test_forks_on_a_host_share_no_random_state_and_their_server_has_no_secret():
    program = """
import ssl, uuid
from rpcnet.ext.sync import Host

def drawn(_):
    gc.unfreeze()
    generators = [found for found in gc.get_objects() if type(found) is random.Random]
    keys = [ssl.RAND_bytes(16), uuid.uuid4().bytes, multiprocessing.current_process().authkey]
    return [hash(generator.getstate()[1][:-1]) for generator in generators] + [key.hex() for key in keys]

def secret():
    return os.environ["RPCNET_SECRET"], b"RPCNET_SECRET" in Path("/proc/self/environ").read_bytes()  # the server's

with ClusterExecutor(1, hosts=[Host("a", command=["env"])], max_tasks_per_child=1) as pool:
    show(run(is_forked), *pool.map(drawn, range(2)))
with ClusterExecutor(1) as pool:
    show(*run(secret))
"""
    secret = "kh2OhM8AnJ0b7vIfVxyDzqEEJ3n5pJ5C"
    (is_forked, first, second), found = shown_by(program, RPCNET_SECRET=secret)
    assert is_forked
    assert set(first) & set(second) == set()
    assert found == [secret, False]


@slow
def test_a_fork_of_start_workers_imports_the_current_application_and_knows_its_version():
    Path("jobs.py").write_text("""
import sys, rpcnet
from rpcnet._services import code

@rpcnet.service(concurrency=1)
class Jobs:
    @rpcnet.rpc
    def about(self) -> tuple[str, str, bool]:
        return "old", sys.modules["__main__"].__spec__.name, code.has_changed(code.stamps())

    @rpcnet.rpc
    def edit(self) -> None:
        with open(__file__, "r+") as file:
            text = file.read().replace('"old"', '"newer"', 1)
            file.seek(0)
            file.write(text)
""")
    program = """
from jobs import Jobs
from rpcnet.ext.sync import start_workers

with start_workers(Jobs, workers=1, max_calls=2) as cluster:
    cluster.call(Jobs.edit)
    while (about := cluster.call(Jobs.about))[0] == "old":
        pass
    show(*about)
"""
    assert shown_by(program) == [["newer", "rpcnet._assembly.run_fork_server", False]]


@slow
def test_a_signal_from_a_task_to_its_parent_reaches_the_script():
    program = """
with ClusterExecutor(1) as pool:
    for number in (signal.SIGTERM, signal.SIGUSR1):
        signal.signal(number, lambda received, _: Path(str(received)).touch())
        run(lambda: os.kill(os.getppid(), number))
        wait_for(str(number))
    show(run(is_forked))
"""
    assert shown_by(program) == [[True]]


@pytest.mark.release
def test_a_task_starts_pools_of_its_own():
    program = """
def nested():
    with ClusterExecutor(1) as inner:
        results = [is_forked(), inner.submit(abs, -1).result()]
    for method in ("fork", "spawn", "forkserver"):
        with multiprocessing.get_context(method).Pool(1) as inner:
            results.append(inner.apply(abs, (-2,)))
    return results

with ClusterExecutor(1) as pool:
    show(*run(nested))
"""
    assert shown_by(program) == [[True, 1, 2, 2, 2]]


@pytest.mark.release
@pytest.mark.parametrize(
    ("library", "draw"),
    [
        ("numpy", "(numpy.random.rand(200, 200) @ numpy.ones((200, 200))).sum()"),
        ("polars", "polars.int_range(10**6, eager=True).sample(10**5).sort().sum()"),
    ],
    ids=["numpy", "polars"],
)
def test_tasks_use_a_library_whose_threads_run_in_the_script(library, draw):
    if find_spec(library) is None:
        pytest.skip(f"{library} is not installed")
    program = f"""
import {library}
{draw}
with ClusterExecutor(1, max_tasks_per_child=1) as pool:
    show(run(is_forked), len(set(pool.map(lambda _: {draw}, range(2)))))
"""
    assert shown_by(program) == [[True, 2]]


@slow
@pytest.mark.parametrize("ending", ["pass", "raise KeyboardInterrupt"])
def test_the_fork_server_runs_while_the_script_imports_the_client(ending):
    program = f"""
def watch(event, arguments):
    if event == "import" and arguments[0] == "cryptography":
        show(len(children()))
        {ending}

show(*children())
sys.addaudithook(watch)
try:
    ClusterExecutor(1).shutdown()
except KeyboardInterrupt:
    pass
show(*children())
"""
    assert shown_by(program) == [[], [1], []]


@slow
def test_workers_are_forks_in_a_script_from_posix_spawn():
    """GNU make starts programs in that way. They ignore a signal of glibc, but only until their first thread."""
    program = """
if sys.argv[1:]:
    with ClusterExecutor(1) as pool:
        show(run(is_forked))
else:
    os.waitpid(os.posix_spawn(sys.executable, [sys.executable, "script.py", "again"], os.environ), 0)
"""
    assert shown_by(program) == [[True]]


@slow
def test_a_script_does_not_notice_that_the_client_is_imported_late():
    program = """
from rpcnet.ext.futures import Host
import rpcnet

@rpcnet.service
class Jobs:
    @rpcnet.rpc
    def last(self) -> str:
        return "at exit"

def new_host():
    from rpcnet.ext.futures import Host
    return Host("a")

if __name__ == "__main__":
    atexit.register(lambda: show(cluster.call(Jobs.last)))
    with ClusterExecutor(1) as pool:
        show(run(new_host) == Host("a"))
    cluster = rpcnet.ext.sync.start_workers(Jobs, workers=1)
"""
    assert shown_by(program) == [[True], ["at exit"]]


# --- adoption


@slow
def test_a_fork_of_the_script_during_an_adoption_can_adopt_too():
    program = """
from rpcnet._processes.adoption import subreaper

with subreaper.enabled():
    if os.fork() == 0:
        with subreaper.enabled():
            during = is_subreaper()
        show(during, is_subreaper())
        os._exit(0)
os.wait()
"""
    assert shown_by(program) == [[True, False]]


@slow
def test_a_server_that_is_killed_during_an_adoption_leaves_no_zombie():
    program = """
from rpcnet._processes import adoption, forking

async def kill_and_adopt(pid, status, server, adopt=forking._adopt):
    forking._adopt = adopt
    with adoption.subreaper.enabled():
        server.kill()
        server.wait()
        return await adopt(pid, status, server)

adoption._GROUP_TIMEOUT = 100
with ClusterExecutor(1) as pool:
    forking._adopt = kill_and_adopt
    pool.submit(os._exit, 1).exception()
    show(run(os.getppid) == os.getpid())
show(*children())
"""
    assert shown_by(program) == [[True], []]


@slow
@pytest.mark.parametrize("was_subreaper", [False, True])
def test_pools_in_several_threads_adopt_their_forks_and_restore_the_setting(was_subreaper):
    program = f"""
from concurrent.futures import ThreadPoolExecutor

def parents(_):
    with ClusterExecutor(2, max_tasks_per_child=1) as pool:
        return set(pool.map(lambda _: (is_forked(), os.getppid()), range(6)))

ctypes.CDLL(None).prctl(36, ctypes.c_ulong({was_subreaper}))
with ThreadPoolExecutor() as threads:
    show(set().union(*threads.map(parents, range(2))) == {{(True, os.getpid())}}, is_subreaper(), children())
"""
    assert shown_by(program) == [[True, was_subreaper, []]]


@slow
def test_a_fork_that_dies_with_its_parent_outlives_the_server_and_the_thread_that_started_it():
    program = """
def start():
    global pool
    pool = ClusterExecutor(1, initializer=lambda: ctypes.CDLL(None).prctl(1, ctypes.c_ulong(signal.SIGKILL)))
    show(run(is_forked), run(os.getpid))

(thread := threading.Thread(target=start)).start()
thread.join()
os.kill(server := fork_server(), signal.SIGKILL)
os.waitid(os.P_PID, server, os.WEXITED | os.WNOWAIT)
show(True, run(os.getpid))
"""
    before, after = shown_by(program)
    assert before == after


@slow
def test_a_script_that_ignores_sigchld_replaces_its_forks():
    program = """
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
with ClusterExecutor(1) as pool:
    show(type(pool.submit(os._exit, 3).exception()).__name__, run(is_forked), run(os.getppid) == os.getpid())
show(*children())
"""
    assert shown_by(program) == [["WorkerLost", True, True], []]


@slow
def test_adopted_subprocesses_of_a_worker_are_reaped_and_other_children_are_not():
    program = """
from rpcnet._processes.adoption import subreaper

own = os.posix_spawnp("false", ["false"], os.environ)
with subreaper.enabled(), ClusterExecutor(1) as pool:  # as if the worker ended during another one's adoption
    run(lambda: os.posix_spawnp("sleep", ["sleep", "600"], os.environ))
    pool.submit(os._exit, 1).exception()
    show(run(is_forked), is_subreaper())
show(children() == [own], is_subreaper())
"""
    assert shown_by(program) == [[True, True], [True, False]]


@slow
@pytest.mark.parametrize("call", ["prctl(-1, 0)", "None"], ids=["refused", "without effect"])
def test_workers_are_spawned_if_the_script_cannot_adopt(call):
    program = f"""
from rpcnet._processes import adoption

adoption._prctl = lambda *_, prctl=adoption._prctl: {call}
with ClusterExecutor(2) as pool:
    show(run(is_forked), run(os.getppid) == os.getpid(), len(children()))
"""
    assert shown_by(program) == [[False, True, 3]]  # with the reaper


@slow
@pytest.mark.parametrize("report", ["FORKED", "ORPHANED"])
def test_a_start_that_is_cancelled_during_an_adoption_leaves_nothing(report):
    program = f"""
import trio
from rpcnet._processes import forking, launching

async def cancel_and_receive(status, expected, server, receive=forking._receive):
    if expected == forking.{report}:
        await trio.lowlevel.wait_readable(status)
        scope.cancel()
    return await receive(status, expected, server)

async def start():
    async with launcher.started():
        first, second = launching.Child(), launching.Child()
        processes = [await first.start(launcher.launch(0))]
        forking._receive = cancel_and_receive
        with scope:
            processes.append(await second.start(launcher.launch(0)))
        first.close()
        second.close()
        show(*[await process.wait() for process in processes])

ctypes.CDLL(None).prctl(36, ctypes.c_ulong(1))  # so every process that is left becomes a child, as for process 1
forking._EXIT_TIMEOUT = 100
scope = trio.CancelScope()
launcher = launching.EagerLauncher("app:App", 1, [], variables=lambda _: {{}}, processors=1, has_journals=False)
launcher.start_fork_server()
trio.run(start)
show(*children())
"""
    assert shown_by(program) == [[1] if report == "FORKED" else [1, 1], []]


@slow
def test_a_worker_is_spawned_if_the_server_refuses_a_request_whose_socket_stays_open():
    program = """
def send_and_keep(sock, data, descriptors, send=socket.send_fds):
    os.dup(descriptors[0])  # as in a fork that another thread makes just then
    send(sock, data, descriptors)

with ClusterExecutor(1) as pool:
    resource.prlimit(fork_server(), resource.RLIMIT_NOFILE, (6, 6))
    socket.send_fds = send_and_keep
    pool.submit(os._exit, 1).exception()
    show(run(is_forked))
"""
    assert shown_by(program) == [[False]]


# --- where a fork would differ


@slow
def test_a_worker_with_its_own_variables_is_spawned():
    program = """
with ClusterExecutor(env={"PYTHONOPTIMIZE": ["2"]}) as pool:
    show(run(is_forked), run(lambda: sys.flags.optimize))
"""
    assert shown_by(program) == [[False, 2]]


@slow
def test_a_worker_has_the_thread_of_a_sitecustomize(tmp_path):
    Path("sitecustomize.py").write_text(
        "import threading\nagent = threading.Thread(target=threading.Event().wait, daemon=True)\nagent.start()"
    )
    program = """
with ClusterExecutor(1) as pool:
    show(run(is_forked), run(lambda: sys.modules["sitecustomize"].agent.is_alive()))
"""
    path = os.pathsep.join([str(tmp_path), *sys.path])
    assert shown_by(program, PYTHONPATH=path) == [[False, True]]


@slow
@pytest.mark.parametrize(
    ("hook", "expected"),
    [
        ("import os", True),
        ("import _thread, time; _thread.start_new_thread(time.sleep, (600,))", False),
        ("import os; os.open(os.devnull, os.O_RDONLY)", False),
        ("import agent", False),
    ],
    ids=["harmless", "thread", "file", "unknown module"],
)
def test_workers_are_spawned_if_forks_would_share_or_lose_what_a_pth_file_has_made(tmp_path, hook, expected):
    venv.create("environment", symlinks=True)
    [packages] = Path("environment/lib").glob("*/site-packages")
    (packages / "agent.py").write_text("import os\nID = os.urandom(8)")
    (packages / "hook.pth").write_text("\n".join([*sys.path, hook]))
    program = "with ClusterExecutor(1) as pool: show(run(is_forked))"
    assert shown_by(program, python=tmp_path / "environment/bin/python") == [[expected]]


@slow
def test_a_fork_imports_cloudpickle_from_the_path_of_its_script(tmp_path):
    shutil.copytree(Path(find_spec("cloudpickle").origin).parent, "cloudpickle")
    program = "with ClusterExecutor(1) as pool: show(run(is_forked), run(lambda: sys.modules['cloudpickle'].__path__))"
    assert shown_by(program) == [[True, [str(tmp_path / "cloudpickle")]]]


@slow
@pytest.mark.parametrize(
    ("change", "is_seen"),
    [
        ("os.umask(0o71)", "os.umask(0) == 0o71"),
        ("os.dup2(os.open('log', os.O_CREAT | os.O_WRONLY), 2)", "os.path.samefile('log', '/dev/stderr')"),
        ("resource.setrlimit(resource.RLIMIT_CPU, (999, 999))", "resource.getrlimit(resource.RLIMIT_CPU)[0] == 999"),
    ],
    ids=["umask", "output", "limit"],
)
def test_a_replacement_inherits_what_the_script_has_changed(change, is_seen):
    program = f"""
with ClusterExecutor(1) as pool:
    {change}
    pool.submit(os._exit, 1).exception()
    show(run(lambda: {is_seen}))
"""
    assert shown_by(program) == [[True]]


# --- killed processes


@slow
def test_a_pool_survives_its_fork_server():
    program = """
def kill_server():
    os.kill(server := fork_server(), signal.SIGKILL)
    os.waitid(os.P_PID, server, os.WEXITED | os.WNOWAIT)

with ClusterExecutor(1) as pool:
    server = fork_server()
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        os.kill(server, number)
    pool.submit(os._exit, 1).exception()
    worker = run(os.getpid)
    is_same_server = fork_server() == server
    kill_server()
    show(is_same_server, run(os.getpid) == worker)
    show(str(pool.submit(os._exit, 7).exception()), run(is_forked))
    run(lambda: atexit.register(lambda: (time.sleep(0.2), show("exit handler"))) and None)
    kill_server()
show(*children())
"""
    survivors, (cause, has_new_server), ending, left = shown_by(program)
    assert survivors == [True, True]
    assert "exited with code 7" in cause
    assert has_new_server
    assert ending == ["exit handler"]
    assert left == []


@slow
def test_a_pool_starts_if_its_fork_server_is_killed_with_a_request_unread():
    program = """
def send_and_kill(*args, send=socket.send_fds):
    socket.send_fds = send
    server = fork_server()
    os.kill(server, signal.SIGSTOP)
    send(*args)
    os.kill(server, signal.SIGKILL)

def pair_that_stays_open(*, create=socket.socketpair, **options):  # as in a fork that another thread makes just then
    pair = create(**options)
    if options.get("type") == socket.SOCK_SEQPACKET:
        socket.socketpair = create
        os.dup(pair[1].fileno())
    return pair

socket.send_fds = send_and_kill
socket.socketpair = pair_that_stays_open
with ClusterExecutor(2) as pool:
    show(run(is_forked))
show(*children())
"""
    assert shown_by(program) == [[False], []]


@slow
@pytest.mark.parametrize(("name", "exit_code"), [("SIGKILL", -9), ("SIGINT", 0)])
def test_nothing_outlives_a_script_that_ends_while_it_waits_for_a_fork(name, exit_code):
    program = f"""
def send_and_end(*args, send=socket.send_fds):
    socket.send_fds = send
    show(*children())
    send(*args)
    os.kill(os.getpid(), signal.{name})

signal.signal(signal.SIGINT, signal.default_int_handler)
socket.send_fds = send_and_end
try:
    ClusterExecutor(2)
except KeyboardInterrupt:
    assert not children()
"""
    [pids] = shown_by(program, exit_code=exit_code)
    eventually(lambda: all(map(has_ended, pids)))


@slow
@pytest.mark.parametrize(
    "before",
    [
        "",
        "os.kill(server, signal.SIGKILL)",
        "if os.fork() == 0: os.closerange(1, 3); wait_for('over'); os._exit(0)",
    ],
    ids=["alone", "after its server", "with a fork that keeps its sockets"],
)
def test_nothing_outlives_a_killed_script(before):
    program = f"""
def hang():
    os.posix_spawnp("sleep", ["sleep", "600"], os.environ)
    Path("hangs").touch()
    ctypes.PyDLL(None).sleep(600)  # holds the GIL

def descendants(pid):
    return [found for child in children(pid) for found in (child, *descendants(child))]

pool = ClusterExecutor(2)
server = fork_server()
pool.submit(hang)
wait_for("hangs")
show(*descendants("self"))
{before}
os.kill(os.getpid(), signal.SIGKILL)
"""
    try:
        [pids] = shown_by(program, exit_code=-signal.SIGKILL)
        assert len(pids) == 5  # with the reaper
        eventually(lambda: all(map(has_ended, pids)))
    finally:
        Path("over").touch()
