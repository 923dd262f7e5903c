"""A script's hosts, reached through commands that need neither sshd nor root. ``tests/realnet`` has those with ssh."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from _scripted_hosts import PATIENCE, ScriptError, eventually, running_script

pytestmark = [pytest.mark.skipif(sys.platform != "linux", reason="needs /proc"), pytest.mark.untraced]

TWO = "[Host('a', command=['env']), Host('b', command=['env'])]"
ONE = "[Host('a', command=['env'])]"
FAMILY = (
    "[os.getpid(), os.getppid(), int(Path(f'/proc/{os.getppid()}/stat').read_text().rpartition(')')[2].split()[1])]"
)
"""The worker process, the node and the keeper."""


@pytest.fixture
def temporary(tmp_path):
    (path := tmp_path / "temporary").mkdir()
    return path


@pytest.fixture
def project(tmp_path):
    return tmp_path.resolve() / "my project"


@pytest.fixture
def script(project, temporary):
    with running_script(project, TMPDIR=str(temporary)) as script:
        yield script


def is_running(pid):
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    return False


def udp_sockets(pid):
    """Return the addresses and ports of the UDP sockets of a process."""
    links = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(OSError):
            links.add(str(descriptor.readlink()))
    rows = [line.split() for table in Path("/proc/net").glob("udp*") for line in table.read_text().splitlines()[1:]]
    found = {tuple(row[1].split(":")) for row in rows if f"socket:[{row[9]}]" in links}
    return [(socket.inet_ntoa(int(ip[:8], 16).to_bytes(4, sys.byteorder)), int(port, 16)) for ip, port in found]


@contextlib.contextmanager
def suspended(script, seconds):
    os.killpg(script.process.pid, signal.SIGSTOP)
    yield
    time.sleep(seconds)
    os.killpg(script.process.pid, signal.SIGCONT)


def begin_waiting(script, method, path, count=1):
    expression = f"wait_for({str(path)!r})"
    script(f"begin({method!r}, {expression!r}, {count})")
    script.wait_for_line("] waiting", count)


@pytest.mark.medium
def test_hosts_run_the_code_of_the_start_and_leave_nothing(script, project, temporary, tmp_path):
    (project / "late").mkdir()
    (project / "late" / "prices.py").write_text("PRICE = 3")
    (project / "rates.txt").write_text("0.19")
    (stale := tmp_path.resolve() / "stale" / "late").mkdir(parents=True)
    (stale / "prices.py").write_text("PRICE = 1")
    noisy = ["sh", "-c", 'printf "Welcome\\377"; echo mail >&2; exec "$0"']
    far = f"Host('far', command={noisy}, directory={str(stale.parent)!r}, tags={{'gpu': 'yes'}})"
    settings = f"hosts=['localhost', {far}], arguments={{'factor': 7}}, include=['*.txt', 'late']"
    assert script(f"start({settings})") == {"far": "alive", "localhost": "alive"}
    (project / "late" / "prices.py").write_text("PRICE = 2")

    price = "self.factor * __import__('late.prices').prices.PRICE"
    assert [script.on(host, price) for host in ("far", "localhost")] == [21, 21]
    assert script.on("far", "Path(__file__).with_name('rates.txt').read_text()") == "0.19"
    assert [script.on(host, "os.getcwd()") for host in ("far", "localhost")] == [str(stale.parent), str(project)]
    assert script("cluster.stub(Jobs, where='gpu').run('here()')") == '"far"'
    begin_waiting(script, "run", project / "go", 2)
    (project / "go").touch()
    assert script("finish()") == ["far", "localhost"]
    assert script("echoes(os.urandom(700_000))")

    script.on("far", "[print('h\xe9llo'), logging.warning('careful'), Path('result').write_text('1')]")
    script.on("far", "Path(__file__).with_name('beside').write_text('2')")
    with pytest.raises(ScriptError, match=r"ZeroDivisionError.*\(on far\)"):
        script.on("far", "1 / 0")
    with pytest.raises(ScriptError, match=r"failed with ModuleNotFoundError: .* of your own in include="):
        script.on("far", "__import__('unsent')")
    pids = script.on("far", FAMILY) + script.on("localhost", FAMILY)
    assert script.end() == 0

    assert {"h\xe9llo", "[far] left", "[localhost] left"} <= set(script.lines)
    assert script.wait_for_line("careful").startswith("[far] ")
    assert not any("Welcome" in line or "mail" in line for line in script.lines)
    assert (stale.parent / "result").read_text() == "1"
    assert Path(script.wait_for_line("temporary copy").partition("; see ")[2], "beside").read_text() == "2"
    assert (list(temporary.iterdir()), list(filter(is_running, pids))) == ([], [])


@pytest.mark.slow
def test_a_killed_host_fails_only_what_may_not_repeat_and_returns(script, project, temporary):
    script(f"start(hosts={TWO})")
    _, node, keeper = script.on("a", FAMILY)
    begin_waiting(script, "repeatable", project / "go", 2)
    for pid, number in ((node, signal.SIGSTOP), (keeper, signal.SIGKILL), (node, signal.SIGKILL)):
        os.kill(pid, number)  # neither can clean up
    assert "a is cut off, because env has ended with signal 9" in script.wait_for_line("a host is lost")
    (project / "go").touch()
    assert set(script("finish()")) <= {"a", "b"}

    script.wait_for_line("a has started again")
    assert script("states()") == {"a": "alive", "b": "alive"}
    assert len(list(temporary.iterdir())) == 2
    family = script.on("a", FAMILY)
    script.lines.clear()
    begin_waiting(script, "run", project / "go again", 2)
    os.kill(family[2], signal.SIGKILL)
    eventually(lambda: not any(map(is_running, family)))
    (project / "go again").touch()
    finished, lost = script("finish()")
    assert ("a is cut off" in lost, finished) == (True, "b")
    assert script.end() == 0
    assert list(temporary.iterdir()) == []


@pytest.mark.slow
def test_the_next_script_removes_the_copy_of_a_host_whose_processes_were_all_killed(script, project, temporary):
    with running_script(project / "earlier", TMPDIR=str(temporary)) as earlier:
        earlier(f"start(hosts={ONE})")
        family = earlier.on("a", FAMILY)
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in (earlier.process.pid, *family):
                os.kill(pid, number)
    eventually(lambda: not any(map(is_running, family)))
    assert len(list(temporary.iterdir())) == 1
    script(f"start(hosts={ONE})")
    assert (script.end(), list(temporary.iterdir())) == (0, [])


HANGING = """
import os, sys, time

def hang(event, arguments):
    if event == os.environ["EVENT"] and os.environ["ARGUMENT"] in str(arguments[0]):
        with open(os.environ["PIDS"], "a") as pids:
            print(os.getpid(), file=pids, flush=True)
        time.sleep(3600)

sys.addaudithook(hang)
"""


@pytest.mark.slow
def test_hosts_that_hang_at_any_step_are_named_and_left_out(script, project, temporary, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(HANGING)
    (project / "model.py").write_text("import sys\nsys.audit('load', 'model')\nclass Model: pass")
    steps = {
        "a": ("os.chdir", "", "entering its working directory after 15 s; .*directory="),
        "b": ("tempfile.mkdtemp", "", "storing the code after 15 s; .*TMPDIR"),
        "c": ("load", "model", "starting its workers after 15 s; look for an import"),
    }
    common = ["env", f"PYTHONPATH={tmp_path}", f"PIDS={tmp_path / 'pids'}"]
    hosts = [
        f"Host({name!r}, command={[*common, f'EVENT={event}', f'ARGUMENT={argument}']}, setup_timeout=15)"
        for name, (event, argument, _) in steps.items()
    ]
    settings = f"hosts=['localhost', {', '.join(hosts)}], arguments={{'factor': __import__('model').Model()}}"
    script("setattr(__import__('rpcnet._hosts.session')._hosts.session, '_NOTICE_AFTER', 14)")
    assert script(f"start({settings})") == {"localhost": "alive"}
    for name, (_, _, message) in steps.items():
        assert re.search(
            f"{message}.*, or raise Host.setup_timeout", script.wait_for_line(f"left out: {name} is still")
        )
    script.wait_for_line("a is still entering its working directory; its setup_timeout is 15 s")
    assert script.on("localhost", "here()") == "localhost"
    assert script.end() == 0
    eventually(lambda: not any(map(is_running, (tmp_path / "pids").read_text().split())))
    assert list(temporary.iterdir()) == []


@pytest.mark.slow
def test_a_silent_host_is_replaced_and_its_old_processes_end(script, project, temporary):
    relay = ["sh", "-c", f"sh -c 'echo $$ >relay; exec cat' | {sys.executable} -c \"$DETACH\" | cat"]
    detach = "import os; os.setsid(); os.execvp('sh', ['sh'])"  # as on another machine, which no signal reaches
    host = f"Host('a', command={['env', f'DETACH={detach}', *relay]})"
    script(f"start(hosts=[{host}], config=rpcnet.RpcConfig(silence_timeout=4))")
    family = script.on("a", FAMILY)
    begin_waiting(script, "repeatable", project / "go")
    with Path(f"/proc/{family[2]}/fd/0").open("wb"):  # the keeper's input does not end
        os.kill(stopped := int((project / "relay").read_text()), signal.SIGSTOP)
        assert "a has been silent for silence_timeout, 4 s" in script.wait_for_line("a host is lost")
        script.wait_for_line("a has started again")
        assert list(filter(is_running, [*family, stopped])) == []
    (project / "go").touch()
    assert script("finish()") == ["a"]
    assert script.end() == 0
    assert list(temporary.iterdir()) == []


@pytest.mark.release
def test_a_frozen_node_is_replaced(script):
    script(f"start(hosts={ONE}, config=rpcnet.RpcConfig(silence_timeout=4))")
    family = script.on("a", FAMILY)
    os.kill(family[1], signal.SIGSTOP)
    assert "a has been silent" in script.wait_for_line("a host is lost")
    script.wait_for_line("a has started again")
    assert list(filter(is_running, family)) == []
    assert script.end() == 0


@pytest.mark.slow
def test_a_suspended_script_and_stray_datagrams_lose_nothing(script, project):
    script(f"start(hosts={ONE}, config=rpcnet.RpcConfig(silence_timeout=3, idle_timeout=1))")
    pid, port = script.on("a", "[os.getpid(), int(rpcnet.current_node().address.split(':')[1])]")
    done = str(project / "done")
    slow = f"[wait_for({str(project / 'go')!r}), time.sleep(5), Path({done!r}).touch(), 'x' * 3_000_000][3]"
    script(f"begin('run', {slow!r})")
    script.wait_for_line("] waiting")
    os.killpg(script.process.pid, signal.SIGSTOP)
    (project / "go").touch()
    with socket.socket(type=socket.SOCK_DGRAM) as stranger:
        eventually(lambda: stranger.sendto(b"\xc0" * 1200, ("127.0.0.1", port)) and Path(done).exists())
    os.killpg(script.process.pid, signal.SIGCONT)
    assert script("list(map(len, finish()))") == [3_000_000]
    assert script.on("a", "os.getpid()") == pid
    assert not any("lost" in line for line in script.lines)


@pytest.mark.slow
def test_a_suspension_does_not_count_towards_timeouts(script, project):
    late = ["sh", "-c", "touch began; until test -e go; do sleep 0.05; done; exec sh"]
    script.send(f"start(hosts=[Host('a', command={late}, start_timeout=7)], timeout=7)")
    eventually((project / "began").exists)
    with suspended(script, 7.5):
        (project / "go").touch()
    assert script.answer() == {"a": "alive"}

    begin_waiting(script, "run", project / "go again")
    with suspended(script, 7.5):
        (project / "go again").touch()
    assert script("finish()") == ["a"]


@pytest.mark.release
def test_a_batch_survives_a_suspension_that_outlasts_the_leases_of_its_hosts(script):
    script(f"start(hosts={TWO})")
    run = "__import__('functools').partial(cluster.stub(Jobs).run, data=os.urandom(2_000_000))"
    job = "[len(data), print('working', file=sys.stderr), time.sleep(0.1)][0]"
    script.send(f"list(scatter({run}, [{job!r}] * 60).__enter__())")
    script.wait_for_line("] working", 6)
    with suspended(script, 70):
        pass
    assert script.answer() == ["2000000"] * 60
    assert [line for line in script.lines if "lost" in line or line.endswith("working")][60:] == []


STRANGERS = """
import contextlib, os, random, socket, sys, time
rng, stranger = random.Random(0), socket.socket(type=socket.SOCK_DGRAM)
while True:
    for port in sys.argv[1:]:
        start = rng.choice([b"", b"\\xc0\\0\\0\\0\\1\\x08", b"\\x40", b"\\xfb\\0\\0\\0\\1"])  # of QUIC, or a frame
        with contextlib.suppress(OSError):
            stranger.sendto(start + rng.randbytes(rng.choice([0, 1, 1200, 16_000, 60_000])), ("127.0.0.1", int(port)))
    print(end=".", flush=True)
    time.sleep(0.005)
"""
STUTTER = """
import os, random, time
rng = random.Random(0)
while data := os.read(0, rng.choice([1, 2, 5, 7, 1000, 16_005, 65_536])):
    os.write(1, data)
    time.sleep(0.3 if rng.random() < 0.004 else 0)
"""


@pytest.mark.slow
def test_a_tunnel_that_stutters_is_exact_while_strangers_send_to_all_ports_of_the_host(script):
    relay = '"$PYTHON" -Sc "$STUTTER"'
    command = ["env", f"PYTHON={sys.executable}", f"STUTTER={STUTTER}", "sh", "-c", f"{relay} | sh | {relay}"]
    script(f"start(hosts=[Host('a', command={command})])")
    family = script.on("a", FAMILY)
    ports = [port for pid in family for address, port in udp_sockets(pid) if address == "127.0.0.1"]
    assert len(ports) == sum(len(udp_sockets(pid)) for pid in [*family, script.process.pid]) >= 2
    with subprocess.Popen([sys.executable, "-Sc", STRANGERS, *map(str, ports)], stdout=subprocess.PIPE) as strangers:
        try:
            assert strangers.stdout.read(20) == b"." * 20
            assert script("list(threads.map(echoes, map(os.urandom, [1, 16_000, 300_000, 900_000])))") == [True] * 4
            assert strangers.poll() is None
        finally:
            strangers.kill()
    assert script.on("a", FAMILY) == family
    assert (script.end(), script.lines) == (0, ["[a] left"])


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, getattr(signal, "SIGKILL", None)])
def test_nothing_outlives_a_script_that_is_interrupted_or_killed(script, project, temporary, number):
    script(f"start(hosts={ONE})")
    pids = [*script.on("a", FAMILY), script.on("a", "__import__('subprocess').Popen(['sleep', '600']).pid")]
    begin_waiting(script, "run", project / "never")
    # A fork has the pipes to the hosts, unless it closes them. This one ends with the script's input, unread.
    script("(end := __import__('select').poll()).register(0, 0)")
    script("os.fork() or (os.setsid(), os.close(1), os.close(2), end.poll(), os._exit(0))")
    # The script waits in a call, because Python misses a signal that comes just before it reads its input.
    script.send("print('calling', flush=True) or on('a', '0')")
    script.wait_for_line("calling")
    os.killpg(script.process.pid, number)
    eventually(lambda: not any(map(is_running, pids)) and not list(temporary.iterdir()))
    assert script.process.wait(60) != 0


@pytest.mark.slow
def test_a_host_without_a_package_is_left_out_and_another_version_is_reported(project, tmp_path):
    for place, version in (("ours", "2.0"), ("theirs", "1.0")):
        for name in ("shapes", "unused"):
            (metadata := tmp_path / place / f"{name}-{version}.dist-info").mkdir(parents=True)
            (metadata / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
            (metadata / "RECORD").write_text(f"{name}.py,,\n")
            (tmp_path / place / f"{name}.py").write_text("class Circle: pass")
    old, bare = (["env", f"PYTHONPATH={tmp_path / place}"] for place in ("theirs", "nothing"))
    hosts = f"[Host('old', command={old}), Host('bare', command={bare})]"
    with running_script(project, PYTHONPATH=str(tmp_path / "ours")) as script:
        assert script(f"start(hosts={hosts}, arguments={{'factor': __import__('shapes').Circle()}})") == {
            "old": "alive"
        }
        assert "old has shapes 1.0 instead of 2.0; install=True" in script.wait_for_line("results may differ")
        assert "bare cannot start its workers" in script.wait_for_line("a host is left out")
        script.wait_for_line("No module named 'shapes'")
        script.wait_for_line("install the package on the host, or pass install=True")


EXECUTOR = """
import os, sys, time
from pathlib import Path
import rpcnet
from rpcnet.ext.futures import ClusterExecutor
from rpcnet.ext.sync import Host

def job(number):
    import late
    Path(f"began {number}").touch()
    while len(list(Path().glob("began *"))) < 3:  # all workers have a task
        time.sleep(0.02)
    return late.VALUE + Path(sys.path[0], "rate.txt").read_text(), rpcnet.current_node().name

newer = Host("newer", command=["sh", "-c", "printf '\\\\nrpcnet-keeper 3.99\\\\n'; cat >/dev/null"])
hosts = ["localhost", Host("big", command=["env"], workers=2), newer]
with ClusterExecutor(1, hosts=hosts, include=["rate.txt"]) as pool:
    Path("late.py").unlink(), Path("rate.txt").unlink()
    print(sorted(pool.map(job, range(3))))
    print(pool.submit(lambda: 1 / 0).exception().__cause__)
"""


@pytest.mark.slow
def test_an_executor_uses_all_workers_of_its_hosts_and_refuses_another_python(tmp_path):
    for name, text in {"main.py": EXECUTOR, "late.py": "VALUE = 'a'", "rate.txt": "b"}.items():
        (tmp_path / name).write_text(text)
    done = subprocess.run(
        [sys.executable, "main.py"], cwd=tmp_path, capture_output=True, text=True, timeout=PATIENCE, check=False
    )
    assert done.returncode == 0, done.stderr
    results, _, cause = done.stdout.partition("\n")
    assert results == "[('ab', 'big'), ('ab', 'big'), ('ab', 'localhost')]"
    assert re.search(r"\b(big|localhost)\b", cause)
    assert "newer has Python 3.99, which cannot run the functions of a script on Python 3." in done.stderr
