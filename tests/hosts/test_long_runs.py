"""An executor on hosts that are queued, broken or away, with tasks that hang or crash."""

from __future__ import annotations

import faulthandler
import logging
import multiprocessing
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import BrokenExecutor, wait
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path

import attrs
import cloudpickle
import joblib
import pytest

import rpcnet
from _scripted_hosts import PATIENCE, eventually
from rpcnet._clients.jobs import waiting
from rpcnet._hosts import client, launcher
from rpcnet._hosts.code import Code
from rpcnet._hosts.keeper.copies import pack
from rpcnet.ext.futures import ClusterExecutor, ExecutorStatistics, Host, WorkerLost

pytestmark = [pytest.mark.skipif(sys.platform == "win32", reason="needs POSIX"), pytest.mark.untraced]
slow = pytest.mark.slow


@pytest.fixture(autouse=True)
def like_a_script(tmp_path, monkeypatch):
    """Let the functions of this file travel by value, in place of a copy of all tests."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(client, "collect_code", lambda *_: Code(pack({}), [], []))
    cloudpickle.register_pickle_by_value(sys.modules[__name__])
    yield
    cloudpickle.unregister_pickle_by_value(sys.modules[__name__])


def host(name, *, queued=False, **options):
    """Return a host that waits for as long as the file ``NAME.queued`` exists."""
    if queued:
        Path(f"{name}.queued").touch()
    queue = 'echo "$0 is queued" >&2; while [ -e "$0.queued" ]; do sleep 0.1; done; echo $$ >"$0.pid"; exec "$@"'
    return Host(name, command=["sh", "-c", queue, name], **{"start_timeout": PATIENCE, "wait": not queued, **options})


def admit(name):
    Path(f"{name}.queued").unlink()


def requeue(pool, name):
    Path(f"{name}.queued").touch()
    os.kill(int(Path(f"{name}.pid").read_text()), signal.SIGTERM)
    eventually(lambda: pool.statistics().hosts[name] != "running")


def here(*_):
    return rpcnet.current_node().name


def work(number, broken=(), error=FileNotFoundError, seconds=0.0):
    with Path("runs").open("a") as file:
        file.write(f"{number} {here()}\n")
    if here() in broken:
        raise error(number)
    time.sleep(seconds)
    return number


def take_runs():
    lines = Path("runs").read_text().splitlines()
    Path("runs").unlink()
    return [(int(number), name) for number, name in map(str.split, lines)]


def results(futures):
    return [each.exception(PATIENCE) or each.result() for each in futures]


def until_exists(name):
    end = time.monotonic() + PATIENCE
    while not Path(name).exists():
        assert time.monotonic() < end
        time.sleep(0.02)


# --- broken hosts


@slow
def test_a_broken_host_loses_no_task_and_bad_inputs_fail_as_themselves(caplog):
    with ClusterExecutor(1, hosts=map(host, "abc"), idempotent=True, keep_globals=True) as pool:
        errors = [FileNotFoundError, ImportError, KeyError] * 3
        outcomes = results([pool.submit(work, n, "abc", error) for n, error in enumerate(errors)])
        assert [(type(each), each.args) for each in outcomes] == [(error, (n,)) for n, error in enumerate(errors)]
        assert len(runs := take_runs()) == len(set(runs))
        assert Counter(number for number, _ in runs) == dict(enumerate([2, 2, 1] * 3))
        results([pool.submit(work, n, "abc" * (n > 1), seconds=1) for n in range(27)])  # a row of bad inputs
        assert "has failed" not in caplog.text

        assert results([pool.submit(work, n, "c", seconds=0.03) for n in range(200)]) == list(range(200))
        late = [number for number, name in take_runs() if name == "c" and number >= 100]
        assert len(late) < 15, "the judge has not paused the host"
        assert caplog.text.count("c has failed") == 1
        assert list(pool.map(work, range(500), "c" * 500)) == list(range(500))
    assert attrs.astuple(pool.statistics()) == (0, 0, 702, 34, dict.fromkeys("abc", "stopped"))


@slow
def test_without_idempotent_a_broken_host_is_only_named(caplog):
    with ClusterExecutor(1, hosts=map(host, "ab")) as pool:
        futures = [pool.submit(lambda n: (work(n, "b"), until_exists("go")), n) for n in range(30)]
        eventually(lambda: pool.statistics().failed >= 10)
        Path("go").touch()
        results(futures)
    assert sorted(number for number, _ in take_runs()) == list(range(30))
    assert len(re.findall(r"b has failed \d+ tasks in a row .*FileNotFoundError.*idempotent=True", caplog.text)) == 1


@slow
def test_a_second_run_waits_for_a_queued_host_only_while_the_first_is_in_doubt(caplog):
    with ClusterExecutor(1, hosts=[host("a"), host("b", queued=True)], idempotent=True) as pool:
        early = pool.submit(work, 0, "a")
        eventually(lambda: "waits for another host to start" in caplog.text)
        assert not early.done()
        assert pool.submit(here).result(PATIENCE) == "a"
        assert list(map(type, results([early, pool.submit(work, 1, "a")]))) == [FileNotFoundError] * 2
        assert pool.statistics().hosts == {"a": "running", "b": "starting"}

        admit("b")
        eventually(lambda: results([pool.submit(work, 2, "a")]) and "succeeded on b" in caplog.text)
        requeue(pool, "b")
        take_runs()
        later = [pool.submit(work, n, "a") for n in range(5)]
        until_exists("runs")
        admit("b")
        assert results(later) == list(range(5))


@slow
@pytest.mark.parametrize("broken", ["a", "ab"])
def test_only_an_initializer_that_fails_everywhere_breaks_the_executor(broken, caplog):
    with ClusterExecutor(1, hosts=[host("a"), host("b", queued=True)], initializer=work, initargs=(0, broken)) as pool:
        futures = [pool.submit(here) for _ in range(6)]
        eventually(lambda: "the initializer has failed on a, which gets no tasks" in caplog.text)
        admit("b")
        assert all(each == "b" if broken == "a" else type(each) is BrokenExecutor for each in results(futures))


@slow
def test_a_task_fails_with_its_own_error_if_the_host_that_might_load_it_never_starts(caplog):
    class Rare:
        def __reduce__(self):
            return __import__, ("rare",)

    with ClusterExecutor(1, hosts=[host("a"), host("b", queued=True, python="/missing")]) as pool:
        future, *others = [pool.submit(here, Rare()) for _ in range(5)]
        assert pool.submit(here).result(PATIENCE) == "a"
        eventually(lambda: pool.statistics().waiting == 5)
        assert "a cannot load a task" in caplog.text
        admit("b")
        with pytest.raises(ModuleNotFoundError, match=r"install=\[\.\.\.\]"):
            future.result(PATIENCE)
        assert set(map(type, results(others))) == {ModuleNotFoundError}
        assert pool.statistics().hosts["b"] == "left out"
    assert "a host is left out: b" in caplog.text


@slow
def test_the_file_of_a_second_run_replaces_what_the_first_has_left_in_a_mirror(tmp_path_factory):
    def write(number):
        with Path(f"out/{number}").open("w") as file:
            if here() == "a":
                raise OSError("the disk is full")
            file.write("whole")

    Path("out").mkdir()
    a, b = (host(name, queued=name == "b", directory=tmp_path_factory.mktemp(name)) for name in "ab")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("cache")))
        with ClusterExecutor(1, hosts=[a, b], idempotent=True, mirror=["out"]) as pool:
            done = pool.map(write, range(4), timeout=PATIENCE)
            eventually(lambda: list(Path(a.directory).rglob("out/0")))
            admit("b")
            list(done)
            assert [each.read_text() for each in Path("out").iterdir()] == ["whole"] * 4

            def append(number):
                with Path("out/shared").open("a") as file:
                    file.write(here())
                (directory / here()).touch()
                for name in "ab":
                    until_exists(directory / name)
                if here() == "a":
                    raise OSError("this must not hide the conflict")

            directory = tmp_path_factory.mktemp("marks")
            with pytest.raises(OSError, match="out/shared"):
                list(pool.map(append, range(2), timeout=PATIENCE))


# --- hosts that are away


@slow
def test_the_log_names_an_awaited_host_and_each_stage_of_its_start(caplog, monkeypatch):
    def admit_when_named(record):
        if "have not answered" in record.getMessage():
            admit("a")
        return True

    monkeypatch.setattr(client.log, "filters", [admit_when_named])
    caplog.set_level(logging.DEBUG, "rpcnet.client")
    ClusterExecutor(1, hosts=[host("a", queued=True, env={"TOKEN": "swordfish"})]).shutdown()
    stages = ["starting with `sh", "answered yet: a\n    a is queued", "has Python", "storing the code", "a is running"]
    assert re.search(".*".join(stages), caplog.text, re.DOTALL)
    assert "swordfish" not in caplog.text


@slow
def test_tasks_wait_for_their_only_host_until_its_start_timeout(monkeypatch):
    monkeypatch.setattr(waiting, "OUTAGE_TIMEOUT", 0.01)
    with ClusterExecutor(1, hosts=[host("a", start_timeout=10)]) as pool:
        requeue(pool, "a")
        futures = [pool.submit(here) for _ in range(5)]
        assert futures.pop().cancel()
        assert not wait(futures, 1.5).done
        assert attrs.astuple(pool.statistics()) == (4, 0, 0, 0, {"a": "restarting"})
        admit("a")
        assert results(futures) == ["a"] * 4
        requeue(pool, "a")
        assert set(map(type, results([pool.submit(here) for _ in range(50)]))) == {WorkerLost}
        assert pool.statistics().hosts == {"a": "lost"}


@slow
def test_a_task_that_ends_its_only_host_runs_three_times_and_waiting_ones_can_be_cancelled():
    def end_host():
        work(0)
        os.kill(os.getppid(), signal.SIGKILL)
        time.sleep(PATIENCE)

    with ClusterExecutor(1, hosts=[host("a", start_timeout=3600)], idempotent=True) as pool:
        lost, after = results([pool.submit(end_host), pool.submit(here)])
        assert (type(lost), after, len(take_runs())) == (WorkerLost, "a", 3)
        cut = pool.submit(work, 1, seconds=PATIENCE)
        until_exists("runs")
        requeue(pool, "a")
        waiting_one = pool.submit(here)
        pool.shutdown(cancel_futures=True)
    assert (cut.done(), waiting_one.cancelled()) == (True, True)


@slow
def test_joblib_uses_the_workers_of_a_late_host_before_any_job_has_ended():
    def meet(number):
        Path(f"{number}.runs").touch()
        Path("b.queued").unlink(missing_ok=True)
        for other in range(3):
            until_exists(f"{other}.runs")
        return here()

    with (
        ClusterExecutor(1, hosts=[host("a"), host("b", queued=True, workers=2)]) as pool,
        joblib.Parallel(-1, pool.joblib_backend(), pre_dispatch="n_jobs") as parallel,
    ):
        assert sorted(parallel(joblib.delayed(meet)(n) for n in range(3))) == ["a", "b", "b"]


# --- timeouts, crashes and variables


def eventful(number, ending):
    work(number)
    if number == 2:
        os._exit(1) if ending == "crash" else re.match(r"(a+)+b", "a" * 99)  # which holds the GIL
    return number


@pytest.mark.medium
def test_a_task_that_hangs_is_stopped_and_not_repeated_and_its_successor_has_its_variables():
    def variables():
        return os.environ["GPU"], os.environ["OMP_NUM_THREADS"]

    with ClusterExecutor(task_timeout=2, idempotent=True, env={"GPU": ["5"], "OMP_NUM_THREADS": "3"}) as pool:
        before, hung, after = results(
            [pool.submit(variables), pool.submit(eventful, 2, "hang"), pool.submit(variables)]
        )
    assert before == after == ("5", "3")
    assert type(hung) is TimeoutError
    assert "which holds the GIL" in str(hung.__cause__)
    assert take_runs() == [(2, "local")]
    assert attrs.astuple(pool.statistics()) == (0, 0, 2, 1, {})


@slow
@pytest.mark.parametrize(("seconds", "chunksize"), [(3600, 1), (3600, 4), (1.1, 4)])
def test_a_task_that_cancels_the_timer_of_faulthandler_still_times_out(seconds, chunksize):
    def like_pytest(number):
        work(number)
        faulthandler.cancel_dump_traceback_later()
        if number == 2:
            time.sleep(seconds)
        return number

    with ClusterExecutor(1, task_timeout=1, idempotent=True) as pool:
        outcomes = pool.map(like_pytest, range(4), chunksize=chunksize)
        eventually(lambda: attrs.astuple(pool.statistics())[:4] == (0, 0, 3, 1))
        assert [next(outcomes), next(outcomes)] == [0, 1]
        with pytest.raises(TimeoutError, match="after task_timeout, 1 s"):
            next(outcomes)
    assert take_runs() == [(number, "local") for number in range(4)]


@slow
def test_the_deadline_of_a_task_does_not_apply_to_pickling_its_result():
    class SlowToPickle:
        def __reduce__(self):
            time.sleep(1.5)
            return int, (7,)

    with ClusterExecutor(1, task_timeout=0.5) as pool:
        assert pool.submit(SlowToPickle).result() == 7


@slow
def test_on_a_host_a_crash_or_a_timeout_fails_only_its_task_of_a_chunk():
    hosts = [host("a", env={"GPU": ["6", "7"]})]
    with ClusterExecutor(8, hosts=hosts, task_timeout=3, env={"GPU": "none", "MODE": "a b$"}) as pool:
        for done, (ending, error) in enumerate({"crash": WorkerLost, "hang": TimeoutError}.items(), 1):
            outcomes = pool.map(eventful, range(6), [ending] * 6, chunksize=6)
            eventually(lambda done=done: attrs.astuple(pool.statistics())[:4] == (0, 0, 5 * done, done))
            assert [next(outcomes), next(outcomes)] == [0, 1]
            with pytest.raises(error, match="on a"):
                next(outcomes)
            assert take_runs() == [(number, "a") for number in range(6)]
        assert list(pool.map(time.sleep, [0.8] * 5, chunksize=5)) == [None] * 5  # each has its own time
        seen, about = set(), lambda _: tuple(os.environ[name] for name in ("RPCNET_WORKER_INDEX", "GPU", "MODE"))
        eventually(lambda: seen.update(pool.map(about, range(8), chunksize=1)) or len(seen) > 1)
        assert seen == {("0", "6", "a b$"), ("1", "7", "a b$")}


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        *(({"task_timeout": each}, "seconds above 0") for each in (0, "1", True, float("nan"))),
        *(({"env": {"A": each}}, "must be a str") for each in (1, [None], [], ["swordfish", 1], "swordfish\0")),
        ({"env": ["A=swordfish"]}, "must be a dict"),
        ({"env": {"A=swordfish": ""}}, "each name"),
        ({"env": {"A": ["swordfish"], "B": ["1", "2"]}}, "same length"),
        ({"env": {"A": ["swordfish"]}, "max_workers": 2}, "2 workers need"),
        ({"env": {"A": ["swordfish"]}, "hosts": [Host("localhost", workers=2)]}, "2 workers need"),
        ({"install": "torch", "hosts": ["localhost"]}, "or a list"),
    ],
)
def test_wrong_options_are_refused_without_showing_a_value(options, problem):
    with pytest.raises(rpcnet.ConfigError, match=problem) as caught:
        ClusterExecutor(**options)
    assert "swordfish" not in f"{caught.value} {Host('a', env={'A': 'swordfish'})}"


@slow
def test_a_fresh_login_gets_the_programs_of_its_python_and_a_warning_about_variables(monkeypatch, caplog):
    def look():
        code = subprocess.call([Path(sys.executable).name, "-c", "import trio"])
        return code, os.getenv("LAB_THRESHOLD"), os.environ["LAB_GIVEN"]

    for name in ("LAB_THRESHOLD", "LAB_GIVEN", "LAB_UNUSED"):
        monkeypatch.setenv(name, "swordfish")
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    unblock = "import os, select; select.select([0], [], []); [os.set_blocking(n, False) for n in (0, 1)]; "
    command = ["env", "-i", f"PATH={os.defpath}", "SLURM_CPUS_PER_TASK=1", sys.executable, "-c"]
    login = Host("a", command=[*command, f"{unblock}os.execlp('sh', 'sh')"])
    with ClusterExecutor(hosts=[login], env={"LAB_GIVEN": "1", "XDG_DATA_HOME": None}) as pool:  # conftest.py sets it
        assert (pool.submit(look).result(), pool._max_workers) == ((0, None, "1"), 1)
        assert pool.submit(bytes, 5 << 20).result() == bytes(5 << 20)
    assert re.findall(r"LAB_\w+|swordfish", caplog.text) == ["LAB_THRESHOLD"]


@slow
def test_without_an_activated_environment_a_host_keeps_the_python_of_its_system(monkeypatch, tmp_path):
    (tmp_path / "python3").touch(0o700)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.defpath}")
    with ClusterExecutor(1, hosts=[Host("a", command=["env"])]) as pool:
        assert pool.submit(shutil.which, "python3").result() == str(tmp_path / "python3")
        assert str(Path(sys.executable).parent) in pool.submit(os.get_exec_path).result()


@slow
def test_a_host_starts_with_a_command_that_has_no_path():
    """Like ``srun --export=NONE``, it searches no directory for its program, and passes on no variable."""
    command = [sys.executable, "-c", "import os, sys; os.execve(sys.argv[1], sys.argv[1:], {})"]
    declined = {"XDG_DATA_HOME": None}  # conftest.py sets it
    with ClusterExecutor(1, hosts=[Host("a", command=command)], env=declined) as pool:
        assert pool.submit(here).result() == "a"
    assert pool.statistics() == ExecutorStatistics(waiting=0, running=0, finished=1, failed=0, hosts={"a": "stopped"})


@slow
def test_a_host_that_cannot_reach_a_manager_says_that_managers_are_local():
    with multiprocessing.get_context("spawn").Manager() as manager, ClusterExecutor(1, hosts=[host("a")]) as pool:
        lock = manager.Lock()
        for future in pool.submit(id, lock), pool.submit(lambda: id(lock)):
            assert "Manager() work only on the script's machine" in future.exception().__notes__[-1]
        assert "Manager" not in str(vars(pool.submit(open, "missing").exception()))


@slow
def test_a_normal_shutdown_reports_no_lost_connection(caplog, capfd):
    caplog.set_level(logging.INFO)
    with ClusterExecutor(1, hosts=["localhost"]) as pool:
        pool.submit(logging.getLogger("rpcnet.client").info, "the level applies").result()
    output = capfd.readouterr().err
    assert "the level applies" in output
    assert "not followed" not in output


@slow
def test_localhost_shares_the_key_of_managers_and_leaves_shared_memory_alone():
    def use(name):
        SharedMemory(name).close()
        multiprocessing.resource_tracker._resource_tracker._stop()  # as at the end of the process
        return bytes(multiprocessing.current_process().authkey)

    script = "import sys, multiprocessing.shared_memory as m; s = m.SharedMemory(None, True, 1); print(s.name); "
    command = [sys.executable, "-u", "-c", f"{script}sys.stdin.read(); s.unlink()"]
    with (
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as owner,
        ClusterExecutor(1, hosts=["localhost"]) as pool,
    ):
        assert pool.submit(use, owner.stdout.readline().strip()).result() == multiprocessing.current_process().authkey
    assert owner.returncode == 0


# --- commands


@pytest.mark.skipif(not shutil.which("ssh"), reason="needs OpenSSH's client")
def test_ssh_keeps_the_path_of_a_master_but_does_not_become_one():
    Path("config").write_text("ControlMaster auto\nControlPath /socket\nExitOnForwardFailure yes\n")
    command = ["ssh", "-G", "-F", "config", *launcher.command_of(Host("m1"))[1:]]  # -G connects to nothing
    options = subprocess.check_output(command, text=True).splitlines()
    assert {"controlmaster false", "controlpath /socket", "exitonforwardfailure no"} <= set(options)


@slow
def test_a_command_that_holds_back_output_is_named_as_the_cause():
    stuck = Host("a", command=["sh", "-c", "sh | { head -n 2; cat >/dev/null; }"], setup_timeout=8)
    with pytest.raises(rpcnet.NodeCrashed, match=r"a is still silent after 8 s; .* without --unbuffered"):
        ClusterExecutor(1, hosts=[stuck])


@slow
def test_a_hundred_commands_start_under_a_low_limit_of_open_files():
    resource = pytest.importorskip("resource")
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, limits[1]))
    try:
        with pytest.raises(rpcnet.NodeCrashed) as caught:
            ClusterExecutor(hosts=[Host("a", command=["sh", "-c", "exit 7"])] * 100)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert str(caught.value).count("has not started, because sh") == 100
