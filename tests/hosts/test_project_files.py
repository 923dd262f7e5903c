"""The project's files in the tasks of an executor, with real processes. ``tests/realnet`` has those with ssh."""

from __future__ import annotations

import functools
import os
import signal
import subprocess
import sys
import textwrap

import pytest
from _mirror_lab import files_of, write
from test_host_installation import make_wheel

from _scripted_hosts import PATIENCE
from test_released_api import unpack_release

pytestmark = [pytest.mark.skipif(sys.platform != "linux", reason="needs Linux"), pytest.mark.untraced]
slow = pytest.mark.slow
release = pytest.mark.release
PRELUDE = '''
import os, signal, subprocess, sys, time
from pathlib import Path
import rpcnet
from rpcnet.ext.futures import ClusterExecutor
from rpcnet.ext.sync import Host

OUTSIDE, SCRIPT = Path(os.environ["OUTSIDE"]), os.getpid()

def apart(name):
    """A host with a working directory of its own."""
    (OUTSIDE / name).mkdir(exist_ok=True)
    return Host(name, command=["env"], directory=OUTSIDE / name)

def far(name):
    """A host without the project."""
    hide = ["unshare", "-rm", "sh", "-c", 'cd / && mount -t tmpfs none "$0" && exec "$@"', str(OUTSIDE / "laptop")]
    return Host(name, command=hide)

def here():
    return rpcnet.current_node().name

def wait_until(condition):
    while not condition():
        time.sleep(0.01)

def meet(place):
    """Make two tasks run on two hosts."""
    (OUTSIDE / f"{place}-{here()}").touch()
    wait_until(lambda: len(list(OUTSIDE.glob(f"{place}-*"))) == 2)

def error_of(function, *args):
    try:
        function(*args)
    except OSError as error:
        return "\\n".join([str(error), *getattr(error, "__notes__", ())])
    raise AssertionError("no error")
'''
NEXT_RUN = """
    wait_until(lambda: not any("owner" in os.listdir(each) for each in OUTSIDE.glob("a/*/*")))
    ClusterExecutor(1, hosts=[apart("a")], mirror=["data"]).shutdown()
"""
SETTINGS = "from pathlib import Path\nDATA = Path(__file__).resolve().parent / 'data'\nVERSION = 1\n"


@functools.cache
def has_namespaces():
    return subprocess.run("unshare -rm mount -t tmpfs none /tmp", shell=True, check=False).returncode == 0


@pytest.fixture
def project(tmp_path):
    (project := tmp_path.resolve() / "laptop" / "my project").joinpath("data").mkdir(parents=True)
    for name, text in {"data/in": "input", "settings.py": SETTINGS, "pyproject.toml": ""}.items():
        (project / name).write_text(text)
    return project


@pytest.fixture
def run(project):
    def run(program, *, code=0, prefix=(), script="script.py", **variables):
        if (prefix or "far(" in program) and not has_namespaces():
            pytest.skip("needs unshare and user namespaces")
        (project / "script.py").write_text(PRELUDE + textwrap.dedent(program))
        places = dict.fromkeys(("OUTSIDE", "HOME", "XDG_CACHE_HOME", "TMPDIR"), str(project.parents[1]))
        command, options = [*prefix, sys.executable, script], {"cwd": project, "env": os.environ | places | variables}
        done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False, **options)
        assert done.returncode == code, done.stderr
        return done.stderr

    return run


@pytest.mark.quick
def test_every_way_to_name_a_file_leads_into_the_mirror(run, project):
    (link := project.with_name("link")).symlink_to(project)
    program = """
        import settings
        ROOT = Path(__file__).parent

        def work(path):
            assert not Path.cwd().is_relative_to(OUTSIDE / "laptop")
            for other in (ROOT / "data", Path(__file__).parent / "data", settings.DATA, Path("data"), path.parent):
                assert other.resolve() == Path.cwd() / "data", other
            subprocess.run([sys.executable, "-c", "import settings; (settings.DATA / 'out').touch()"], check=True)
            return path.with_name("out"), path.read_text()

        with ClusterExecutor(1, hosts=[apart("a")], mirror=[ROOT / "data"]) as pool:
            for text in ("first", "second"):
                Path("data/in").write_text(text)
                assert pool.submit(work, settings.DATA / "in").result() == (settings.DATA / "out", text)
                Path("data/out").unlink()
        assert os.listdir("data") == ["in"]
    """
    assert run(program, script=link / "script.py") == ""


@slow
def test_on_a_shared_disk_modules_have_the_real_files_and_the_code_of_the_start(run, project):
    (project / "package").mkdir()
    (project / "package" / "__init__.py").write_text(SETTINGS)
    (project / "package" / "gone.py").write_text(SETTINGS)
    (project / "package" / "table.txt").write_text("table")
    program = """
        def work(_):
            import importlib.resources, package.gone, settings
            meet("work")
            table = importlib.resources.files(package).joinpath("table.txt").read_text()
            return settings.VERSION, package.gone.VERSION, str(settings.DATA), table, os.getcwd()

        with ClusterExecutor(1, hosts=["localhost", Host("nfs", command=["env"])], mirror=["data"]) as pool:
            Path("settings.py").write_text("VERSION = 2")
            Path("package/gone.py").unlink()
            assert list(pool.map(work, "ab")) == [(1, 1, os.path.abspath("data"), "table", os.getcwd())] * 2
    """
    assert run(program) == ""


@slow
def test_without_a_mirror_each_wrong_file_gets_one_warning_and_values_get_none(run, project):
    for name in ("stale", "equal", "missing", "beside/a"):
        (project / name).parent.mkdir(exist_ok=True)
        (project / name).write_text("new")
    program = """
        import settings

        def harmless():
            import importlib.metadata, inspect, pickle, shutil, tempfile
            list(importlib.metadata.distributions()), inspect.stack()
            os.path.exists("nowhere"), Path("equal").read_text()
            with tempfile.TemporaryDirectory(dir=".") as directory:
                shutil.copy2("equal", directory)
            assert os.stat in os.supports_fd and pickle.loads(pickle.dumps(open)) is open
            return open, os.listdir

        (OUTSIDE / "stale").write_text("old")
        (OUTSIDE / "equal").write_text("new")
        with ClusterExecutor(1, hosts=[far("m1")]) as pool:
            assert pool.submit(harmless).result() == (open, os.listdir)
            print("so far nothing", file=sys.stderr)
            for number in range(2):
                pool.submit(Path("stale").read_text).result()
                pool.submit(os.path.exists, "data").result()
                pool.submit(lambda: settings.DATA.with_name("beside").exists()).result()
                pool.submit(Path(f"out{number}").write_text, "1").result()
                assert "mirror=['missing']" in error_of(pool.submit(open, os.path.abspath("missing")).result)
                assert "mirror=" not in error_of(pool.submit(open, "nowhere").result)
            pool.submit(lambda: subprocess.run(["touch", settings.DATA])).result()
    """
    first, *warnings, last = run(program).splitlines()
    assert first == "so far nothing"
    for warning, name in zip(warnings, ["stale", "data", "beside", "out0", "missing"], strict=True):
        assert ("a task on m1" in warning, f"mirror=['{name}']" in warning) == (True, True), warning
    assert os.listdir(last.partition("temporary copy of the code, as to data; see ")[2]) == ["data"]  # noqa: PTH208


@slow
def test_what_a_worker_writes_at_its_exit_comes_back(run):
    run("""
        def append_at_exit():
            import atexit
            atexit.register((file := open("data/in", "a")).close)
            file.write("late")

        def save_in_thread():
            import threading
            save = lambda: (threading.main_thread().join(), Path("data/saved").write_text("late"))
            threading.Thread(target=save).start()

        with ClusterExecutor(1, hosts=[far("m1")], mirror=["data"]) as pool:
            pool.submit(append_at_exit).result()
            pool.submit(save_in_thread).result()
        assert (Path("data/in").read_text(), Path("data/saved").read_text()) == ("inputlate", "late")
    """)


@slow
def test_what_a_mirror_cannot_cover_is_explained(run):
    program = """
        os.mkdir("more")
        with ClusterExecutor(1, hosts=[far("m1")], mirror=["data", "more"]) as pool:
            assert "pathlib.Path" in error_of(pool.submit(lambda: open(f"{OUTSIDE}/laptop/my project/data/in")).result)
            pool.submit(meet, "busy")
            wait_until((OUTSIDE / "busy-m1").exists)
            for name in ("data/in", "more/new"):
                Path(name).write_text("late")
            late = pool.submit(lambda: (Path("data/in").read_text(), os.listdir("more")))
            (OUTSIDE / "busy-script").touch()
            assert late.result() == ("late", ["new"])
            pool.submit(os.system, "echo 1 > unlisted")
    """
    said = run(program)
    assert "my project/unlisted'; add their paths to mirror=" in said


@slow
def test_a_script_in_the_home_sends_only_what_it_imports_and_a_missing_module_names_include(run, project):
    write(project, {"other/private.py": "", "plugins/one.py": ""})
    program = """
        import importlib

        def plugins():
            import pkgutil, plugins
            return [module.name for module in pkgutil.iter_modules(plugins.__path__)]

        with ClusterExecutor(1, hosts=[far("m1")]) as pool:
            assert {path.name for path in OUTSIDE.glob("rpcnet-*/**/*.py")} == {"script.py", "one.py"}
            assert pool.submit(plugins).result() == ["one"]
            assert "include=" in pool.submit(importlib.import_module, "settings").exception().__notes__[-1]
    """
    assert run(program, HOME=str(project)) == ""


@slow
def test_all_hosts_hash_alike_and_their_output_reaches_a_file_unchanged(run, project):
    run("""
        def work(_):
            meet("work")
            os.write(1, b"\\xff,\\x1b[2J\\n")
            return here(), hash("word")

        os.dup2(os.open("rows", os.O_WRONLY | os.O_CREAT), 1)
        os.environ["PYTHONHASHSEED"] = "random"
        with ClusterExecutor(1, hosts=["localhost", Host("b", command=["env", "PYTHONHASHSEED=1"])]) as pool:
            hashes = dict(pool.map(work, "ab"))
        assert hashes["localhost"] == hashes["b"]
    """)
    assert (project / "rows").read_bytes() == b"\xff,\x1b[2J\n" * 2


@slow
def test_a_conflict_is_raised_by_the_last_result_or_else_by_the_shutdown(run):
    program = """
        def append(name):
            meet(name)
            Path("data", name).write_text(here())
            meet("wrote " + name)  # An earlier result would bring its file, which localhost then just replaces.

        pool = ClusterExecutor(1, hosts=["localhost", apart("a")], mirror=["data"])
        assert "'data/read'" in error_of(list, pool.map(append, ["read"] * 2))
        pool.map(append, ["unread"] * 2)
        problem = error_of(pool.shutdown)
        assert "'data/unread'" in problem and "'data/read'" not in problem
        counts = pool.statistics()
        assert (counts.finished, counts.failed) == (2, 2), counts
    """
    assert run(program) == ""


@slow
@pytest.mark.parametrize("crashing", ["localhost", "a"])
def test_half_a_file_of_a_crashed_process_loses_to_that_of_another_host(run, project, crashing):
    program = f"""
        def work(_):
            if not (OUTSIDE / f"work-{{here()}}").exists():
                meet("work")
                Path("data/out").write_text("half, but longer" if here() == {crashing!r} else "whole")
                meet("wrote")  # An earlier result would bring its file, which localhost then just replaces.
                here() == {crashing!r} and os._exit(1)

        with ClusterExecutor(1, hosts=["localhost", apart("a")], mirror=["data"], idempotent=True) as pool:
            list(pool.map(work, "ab"))
    """
    assert "interrupted tasks have left other versions" in run(program)
    assert (project / "data" / "out").read_text() == "whole"


@slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_undelivered_files_come_back_after_ctrl_c_and_are_put_aside_after_a_kill(run, project, number):
    program = f"""
        def work():
            Path("data/out").write_text("1")
            os.kill(SCRIPT, {int(number)})
            time.sleep(3600)

        with ClusterExecutor(1, hosts=[apart("a")], mirror=["data"]) as pool:
            pool.submit(work).result()
    """
    run(program, code=-number)
    if number == signal.SIGKILL:
        assert "from-a/data/out~" in run(NEXT_RUN)
    expected = "data/out" if number == signal.SIGINT else ".rpcnet-kept-*/from-a/data/out~"
    assert [path.read_text() for path in project.rglob("out*")] == [next(project.glob(expected)).read_text()] == ["1"]


@slow
@pytest.mark.parametrize("command", ["find . -type f -delete", "rm -r .rpcnet-mirrors"])
def test_the_outputs_outlast_a_cleaned_cache_and_later_tasks_get_them(run, project, command):
    program = f"""
        with ClusterExecutor(1, hosts=[apart("a")], mirror=["data"], idempotent=True) as pool:
            pool.submit(Path("data/out").write_text, "1").result()
            subprocess.run({command.split()}, cwd=OUTSIDE / "a", check=True)
            assert pool.submit(Path("data/out").read_text).result() == "1"
            subprocess.run({command.split()}, cwd=OUTSIDE / "a", check=True)
    """
    run(program)
    assert files_of(project / "data") == {"in": "input", "out": "1"}


@slow
def test_the_script_holds_no_scratch_file_that_its_task_has_deleted(run):
    program = """
        import tempfile

        def convert():
            Path("data/own.scratch").write_text("1")
            with tempfile.TemporaryDirectory(dir="data") as directory:
                subprocess.run(["touch", f"{directory}/tool.scratch"], check=True)
                (OUTSIDE / "written").touch()
                wait_until((OUTSIDE / "fetched").exists)
            os.remove("data/own.scratch")

        with ClusterExecutor(3, hosts=[apart("a")], mirror=["data"]) as pool:
            pool.submit(wait_until, (OUTSIDE / "end").exists)
            converting = pool.submit(convert)
            pool.submit(wait_until, (OUTSIDE / "written").exists).result()
            before = list(Path().rglob("*.scratch*"))
            (OUTSIDE / "fetched").touch()
            converting.result()
            after = list(Path().rglob("*.scratch*"))
            (OUTSIDE / "end").touch()
        assert (len(before), after) == (2, []), (before, after)
    """
    assert run(program) == ""


@slow
def test_a_task_whose_files_cannot_come_back_counts_as_failed(run):
    program = """
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "none", "data"], check=True)
        with ClusterExecutor(2, hosts=[apart("a")], mirror=["data"]) as pool:
            pool.submit(wait_until, (OUTSIDE / "go").exists)  # The round goes on while this task waits.
            problem = error_of(pool.submit(Path("data/out").write_bytes, bytes(2 << 20)).result)
            subprocess.run(["mount", "--options-mode=ignore", "-o", "remount,size=9m", "data"], check=True)
            (OUTSIDE / "go").touch()
        assert "No space left" in problem
        counts = pool.statistics()
        assert (counts.finished, counts.failed) == (1, 1), counts
    """
    run(program, prefix=["unshare", "-rm"])


@slow
def test_a_full_disk_on_either_side_is_an_error_that_loses_nothing(run):
    program = """
        def resize(path, size):
            subprocess.run(["mount", "--options-mode=ignore", "-o", f"remount,size={size}", path], check=True)

        host = apart("a")
        for path in ("data", host.directory):
            subprocess.run(["mount", "-t", "tmpfs", "-o", "size=3m", "none", path], check=True)
        with ClusterExecutor(1, hosts=[host], mirror=["data"]) as pool:
            Path("data/in").write_bytes(bytes(2 << 20))
            resize(host.directory, "1m")
            assert "on a:\\n    'data/in': No space left" in error_of(list, pool.map(abs, range(50)))
            resize(host.directory, "9m")
            assert "'data/in': No space left" in error_of(pool.submit(Path("data/in").write_text, "x" * 2**21).result)
            assert (os.listdir("data"), Path("data/in").read_bytes()) == (["in"], bytes(2 << 20))
            resize("data", "9m")
        assert Path("data/in").read_text() == "x" * 2**21
    """
    run(program, prefix=["unshare", "-rm"])


@slow
def test_a_slow_transfer_between_other_traffic_outlasts_the_timeouts_and_ends_with_ctrl_c(run):
    program = """
        import threading
        from rpcnet._hosts import client
        from rpcnet._hosts.mirror.progress import Progress

        def chatter():
            while True:
                print("x" * 1000, flush=True)
                time.sleep(0.01)

        client._SILENCE_TIMEOUT = 5
        with ClusterExecutor(1, hosts=[apart("a")], mirror=["data"]) as pool:
            pool.submit(lambda: threading.Thread(target=chatter, daemon=True).start()).result()
            Path("data/in").write_bytes(data := os.urandom(8 << 20))
            Progress.count = lambda *_: time.sleep(0.2)
            assert pool.submit(Path("data/in").read_bytes).result() == data

            os.truncate("data/in", 1 << 30)
            Progress.expect = lambda *_: os.kill(SCRIPT, signal.SIGINT)
            pool.submit(abs, 1).result()
    """
    assert run(program, code=-signal.SIGINT).startswith("Traceback")


@pytest.mark.release
def test_a_host_with_only_python_installs_what_a_mirror_needs(run, tmp_path):
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "bare"], check=True)
    program = """
        import inotify_simple, pathspec, xxhash
        from rpcnet._hosts.packages import installation
        print(*installation([]).requirements, sep="\\n", file=sys.stderr)
    """
    for requirement in run(program).splitlines():
        make_wheel(requirement.partition("==")[0], tmp_path)
    program = """
        pip = ["PIP_NO_INDEX=1", f"PIP_FIND_LINKS={OUTSIDE}", "PIP_CONFIG_FILE=/dev/null", "PIP_COMPILE=0"]
        command = ["env", "-i", f"PATH={os.defpath}", f"XDG_CACHE_HOME={OUTSIDE}", *pip]
        host = Host("new", command=command, python=OUTSIDE / "bare/bin/python", directory=OUTSIDE)
        with ClusterExecutor(1, hosts=[host], install=True, mirror=["data"], exclude=["*.tmp"]) as pool:
            pool.submit(os.system, "cp data/in data/out")
        assert Path("data/out").read_text() == "input"
    """
    run(program)


@slow
def test_localhost_has_the_included_files_of_the_start_and_the_path_of_the_script(run, project):
    (project / "rate").write_text("1")
    program = """
        with ClusterExecutor(1, hosts=["localhost"], include=["rate"]) as pool:
            Path("rate").unlink()
            assert pool.submit(lambda: Path(sys.path[0], "rate").read_text()).result() == "1"
            assert pool.submit(os.getenv, "PATH").result() == os.defpath
            pool.submit(lambda: Path(sys.path[0], "data").exists()).result()
    """
    [warning] = run(program, PATH=os.defpath).splitlines()
    assert "mirror=['data']" in warning


@slow
def test_a_second_run_replaces_any_number_of_files_and_may_return_the_original_open(run, project):
    run("""
        def work():
            is_first = not (OUTSIDE / "tried").exists()
            (OUTSIDE / "tried").touch()
            for number in range(40):
                Path(f"data/out{number}").write_text("half" if is_first else "whole")
            if is_first:
                raise OSError("no space")
            return sys.modules["_io"].open

        with ClusterExecutor(1, hosts=[apart("a"), apart("b")], mirror=["data"], idempotent=True) as pool:
            assert pool.submit(work).result() is open
    """)
    assert {(project / f"data/out{number}").read_text() for number in range(40)} == {"whole"}


@slow
def test_files_outside_the_project_get_a_warning_unless_they_are_shared_or_temporary(run, project):
    for name in ("placeholders/a", "inputs/a", "outputs/old", "my project/results/old", ".settings/a"):
        (project.parent / name).parent.mkdir()
        (project.parent / name).touch()
    program = """
        import tempfile
        LAPTOP = OUTSIDE / "laptop"

        def write(path):
            path.parent.mkdir(exist_ok=True)
            path.write_text("result")

        def harmless():
            write(OUTSIDE / "on the shared disk"), write(LAPTOP / "scratch" / "a"), os.listdir(LAPTOP)
            (LAPTOP / ".settings" / "a").exists(), Path("/proc/self/stat").read_text()
            tempfile.NamedTemporaryFile(dir=LAPTOP).close()
            return lambda: "its code has the host's name of the script"

        with ClusterExecutor(1, hosts=[far("m1")], mirror=["data"]) as pool:
            pool.submit(harmless).result()
            print("so far nothing", file=sys.stderr)
            pool.submit(write, LAPTOP / "placeholders" / "a").result()
            pool.submit(os.path.exists, LAPTOP / "inputs" / "a").result()
            list(pool.map(write, [LAPTOP / "outputs" / name for name in "ab"]))
            pool.submit(Path("results/a").write_text, "").exception()
    """
    if any(part.startswith(".") for part in project.parts):
        pytest.skip("the temporary directory is hidden")
    expected = ["so far nothing", "placeholders/a', which stays", "inputs/a', which only", "outputs/a', which stays"]
    for line, part in zip(run(program).splitlines(), [*expected, "mirror=['results']"], strict=True):
        assert part in line


@slow
@pytest.mark.parametrize("other", ["apart('b')", pytest.param("'localhost'", marks=pytest.mark.release)])
def test_equal_appends_of_two_hosts_are_an_error(run, other):
    program = f"""
        def append(name, text):
            meet(name)
            with open("data/" + name, "a") as file:
                file.write(text)
            meet("wrote " + name)  # An earlier result would bring its file, to which localhost then appends.

        with ClusterExecutor(1, hosts=[apart("a"), {other}], mirror=["data"]) as pool:
            [each.result() for each in [pool.submit(append, "lock", "") for _ in "ab"]]
            problem = error_of(list, pool.map(append, ["trials"] * 2, ["success"] * 2))
            assert "only once:\\n    'data/trials'" in problem
    """
    assert run(program) == ""


LOCKS = """
        import fcntl, sqlite3

        def is_locked(path):
            attempt = "import fcntl, sys; fcntl.lockf(open(sys.argv[1], 'a'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
            return b"BlockingIOError" in subprocess.run([sys.executable, "-c", attempt, path], stderr=-1).stderr
"""


@slow
def test_the_mirror_leaves_an_open_database_its_locks(run):
    program = """
        with ClusterExecutor(1, hosts=[apart("a")], mirror=["data"]) as pool:
            database = sqlite3.connect("data/db")
            database.executescript("pragma journal_mode=wal; create table results(x)")
            assert "exclude=" in error_of(lambda: pool.submit(abs, 1).result())
            assert is_locked("data/db") and is_locked("data/db-shm")
            database.close()
            assert pool.submit(Path("data/db").read_bytes).result() == Path("data/db").read_bytes()
    """
    assert run(LOCKS + program) == ""


@slow
def test_only_the_tasks_that_open_an_outdated_copy_fail(run):
    program = """
        import contextlib

        def price(name="data/db"):
            with contextlib.closing(sqlite3.connect(name, uri=True)) as database:
                return database.execute("select x from prices").fetchone()[0]

        def connect(script):
            (database := sqlite3.connect("data/db")).executescript(script)
            return database

        connect("pragma journal_mode = wal; create table prices(x); insert into prices values (1)").close()
        with ClusterExecutor(2, hosts=[apart("a")], mirror=["data/db", "data/in"]) as pool:
            pool.submit(meet, "busy")
            wait_until((OUTSIDE / "busy-a").exists)
            database = connect("update prices set x = 2")
            for task in [price], [price, "file:data/db?mode=ro"], [Path("data/db").read_bytes]:
                assert "a lacks the latest version of 'data/db'" in error_of(pool.submit(*task).result)
            assert pool.submit(Path("data/in").read_text).result() == "input"
            database.close()
            assert pool.submit(price).result() == 2

            pool.submit(lambda: setattr(sys, "kept", open("data/in", "r+"))).result()
            Path("data/in").write_text("new")
            assert "still has its old version open" in error_of(pool.submit(lambda: sys.kept.read()).result)
            (OUTSIDE / "busy-script").touch()
    """
    assert run(LOCKS + program) == ""


@slow
def test_comparing_files_releases_no_lock_of_the_script_or_of_a_worker(run):
    program = """
        def lock(path):
            sys.held = open(path)
            fcntl.lockf(sys.held, fcntl.LOCK_SH)

        for path in (paths := [OUTSIDE / "ours", OUTSIDE / "theirs"]):
            path.write_text("text")
        with ClusterExecutor(1, hosts=[apart("a")]) as pool:
            lock(paths[0])
            assert pool.submit(paths[0].read_text).result() == "text"
            pool.submit(lock, paths[1]).result()
            assert list(map(is_locked, paths)) == [True, True]
    """
    assert run(LOCKS + program) == ""


@slow
def test_writes_through_an_open_memory_map_travel_both_ways(run):
    program = """
        import mmap

        def write(name, value):
            if not hasattr(sys, "mapped"):
                Path(name).write_bytes(b"-")
                with open(name, "r+b") as file:
                    sys.mapped = mmap.mmap(file.fileno(), 0)
            sys.mapped[0] = value

        with ClusterExecutor(1, hosts=[apart("a")], mirror=["data"]) as pool:
            for value in range(3):
                write("data/in", value)
                assert pool.submit(Path("data/in").read_bytes).result()[0] == value
                pool.submit(write, "data/out", value).result()
                assert Path("data/out").read_bytes()[0] == value
    """
    assert run(program) == ""


@slow
@pytest.mark.parametrize(
    "failure",
    [
        "os.write(-1, b'')",
        *(
            pytest.param(each, marks=release)
            for each in ("os._exit(1)", "time.sleep(3600)", "subprocess.check_call('false')")
        ),
    ],
)
def test_the_file_that_a_failed_task_has_cut_short_is_kept_whole(run, project, failure):
    program = f"""
        def rewrite():
            os.truncate("data/in", 2)
            {failure}

        with ClusterExecutor(1, hosts=[apart("a")], mirror=["data"], task_timeout=1) as pool:
            assert pool.submit(rewrite).exception()
    """
    assert "replaced/data/in" in run(program)
    assert [path.read_text() for path in project.glob(".rpcnet-kept-*/replaced/data/in~")] == ["input"]


@slow
@pytest.mark.parametrize(
    "commit", ["78102eb0", "3835ebd9", "c9d0afcd", "cafcf959"], ids=["0.7.0", "0.8.0", "0.12.0", "0.13.0"]
)
def test_a_tree_that_a_release_has_left_is_fetched_completely(run, project, tmp_path, commit):
    unpack_release(commit, old := tmp_path / "old")
    program = """
        assert Path(rpcnet.__file__).is_relative_to(OUTSIDE / "old")

        def work(name):
            if name == "last":
                os.kill(SCRIPT, signal.SIGKILL)
                time.sleep(3600)
            Path("data", name).parent.mkdir(exist_ok=True)
            Path("data", name).write_text("output")

        Path("data/deleted").touch()
        with ClusterExecutor(1, hosts=[apart("a")], mirror=["data"]) as pool:
            list(pool.map(work, ["in", "new/out", "last"], chunksize=3))
    """
    run(program, code=-signal.SIGKILL, PYTHONPATH=str(old))
    (project / "data" / "deleted").unlink()
    assert "an earlier run has left files" in run(NEXT_RUN)
    [kept] = project.glob(".rpcnet-kept-*/from-a/data")
    assert (files_of(project / "data"), files_of(kept)) == ({"in": "input"}, {"in~": "output", "new/out~": "output"})


@slow
def test_the_data_file_of_a_package_beside_the_project_gets_the_advice_to_include_it(run, project):
    write(project.parent / "tools", {"words.py": SETTINGS, "data": ""})
    run("""
        sys.path.append(os.path.abspath("../tools"))
        import words
        with ClusterExecutor(1, hosts=[far("m1")], mirror=["data"]) as pool:
            assert "include=['../tools/data']" in error_of(pool.submit(lambda: words.DATA.read_text()).result)
    """)


@slow
@pytest.mark.parametrize("is_busy", [True, pytest.param(False, marks=release)])
def test_a_host_without_room_is_left_out_and_emptied(run, is_busy):
    program = f"""
        def read_later(_):
            meet("busy")
            wait_until((OUTSIDE / "go").exists)
            return Path("data/in").read_text()

        small = apart("small")
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "none", small.directory], check=True)
        with ClusterExecutor(1, hosts=["localhost", small], mirror=["data"]) as pool:
            running = pool.map(read_later, "ab" * {is_busy})
            wait_until(lambda: not {is_busy} or (OUTSIDE / "busy-small").exists())
            Path("data/large").write_bytes(bytes(2 << 20))
            sizes = pool.map(os.path.getsize, ["data/large"] * 20)
            wait_until(lambda: pool.statistics().hosts["small"] == "left out")
            (OUTSIDE / "go").touch()
            assert (list(running), list(sizes)) == (["input"] * 2 * {is_busy}, [2 << 20] * 20)
            assert not list(Path(small.directory).rglob("in"))
    """
    [warning] = run(program, prefix=["unshare", "-rm"]).splitlines()
    assert "a host is left out: there is no room" in warning


@slow
def test_a_worker_runs_ahead_of_its_files_up_to_a_limit_and_no_result_survives_without_them(run):
    run(
        """
        from rpcnet.ext.futures import WorkerLost
        from rpcnet.ext.futures._project import parcels

        def work(number):
            Path(f"data/{number}").touch()
            if number == 0:
                (OUTSIDE / "begun").touch()
                wait_until((OUTSIDE / "go").exists)

        parcels._MAX_LEAD = 0
        with ClusterExecutor(1, hosts=[apart("a")], mirror=["data"]) as pool:
            node = pool.submit(os.getppid).result()
            futures = [pool.submit(work, number) for number in range(10)]
            wait_until((OUTSIDE / "begun").exists)
            dispatcher = pool._dispatcher
            with (remote := dispatcher._files.mirror.remotes["a"]).lock:  # like a long transfer
                (OUTSIDE / "go").touch()
                wait_until(lambda: len(dispatcher._parcels) >= 2 and not dispatcher._calls)
                assert len(dispatcher._parcels) <= 3 and not any(future.done() for future in futures)
                os.kill(node, signal.SIGKILL)
                wait_until(lambda: remote.link.is_closed)
            lost = [isinstance(future.exception(), WorkerLost) for future in futures]
            assert lost[0] and lost[1] and not lost[-1], lost
            assert [not Path(f"data/{number}").exists() for number in range(10)] == lost
    """,
    )


@slow
def test_hosts_may_use_one_scratch_name_and_the_outputs_of_a_batch_are_not_sent_around(run):
    program = """
        import joblib, shutil

        def work(name):
            os.mkdir("data/scratch")
            Path("data/scratch/file").write_text(name)
            time.sleep(0.02)
            assert Path("data/scratch/file").read_text() == name
            shutil.rmtree("data/scratch")
            Path("data", name).write_text(here())
            return {path.read_text() for path in Path("data").glob(name[0] + "*")} == {here()}

        def names(letter):
            return (f"{letter}{number}" for number in range(30))

        with ClusterExecutor(1, hosts=[apart("a"), apart("b"), "localhost"], mirror=["data"]) as pool:
            def occupy_localhost(_):
                (OUTSIDE / f"busy-{here()}").touch()
                wait_until(lambda: len(list(OUTSIDE.glob("busy-*"))) == 3)
                wait_until(lambda: here() != "localhost" or (OUTSIDE / "go").exists())

            list(pool.map(work, names("l")))
            busy = pool.map(occupy_localhost, "abc")  # An idle executor would send everything.
            wait_until(lambda: pool.statistics().finished == 32)
            try:
                assert all(pool.map(work, names("m"), buffersize=6))
                assert all(joblib.Parallel(-1, pool.joblib_backend())(map(joblib.delayed(work), names("j"))))
                list(pool.map(work, (name for name, _ in zip(names("s"), pool.map(work, names("t"), buffersize=3)))))
            finally:
                (OUTSIDE / "go").touch()
        assert len(os.listdir("data")) == 151
    """
    assert run(program) == ""


@slow
@pytest.mark.parametrize("scans", [pytest.param(False, marks=release), True])
def test_no_scratch_file_of_localhost_or_of_a_host_that_scans_reaches_another_host(run, tmp_path, scans):
    program = """
        import joblib, shutil

        def work(name):
            os.makedirs("data/new", exist_ok=True)
            os.mkdir("data/new/scratch")
            with open("data/new/scratch/file", "x") as file:
                file.write(name)
            os.rename("data/new/scratch/file", "data/scratch")
            time.sleep(0.03)
            assert Path("data/scratch").read_text() == name
            os.remove("data/scratch")
            shutil.rmtree("data/new/scratch")
            Path("data/new", name).touch()
            return name + "+"

        with ClusterExecutor(1, hosts=[apart("a"), apart("b"), "localhost"], mirror=["data"]) as pool:
            names = joblib.Parallel(-1, pool.joblib_backend())(joblib.delayed(work)(str(each)) for each in range(40))
            list(pool.map(work, names, buffersize=4))
        assert len(os.listdir("data/new")) == 80
    """
    write(tmp_path / "shadow", {"inotify_simple.py": "raise ImportError"})
    assert run(program, **({"PYTHONPATH": str(tmp_path / "shadow")} if scans else {})) == ""


@slow
@pytest.mark.parametrize("workers", [1, 2])
def test_new_files_of_a_running_task_of_localhost_only_go_to_a_new_batch_and_not_from_a_lone_worker(run, workers):
    program = f"""
        def work(item):
            if item == "later":
                return (OUTSIDE / "seen").write_text(" ".join(os.listdir("data/new")))
            (OUTSIDE / f"busy-{{item}}").touch()
            wait_until(lambda: len(list(OUTSIDE.glob("busy-*"))) == {workers + 1})
            if here() == "localhost":
                wait_until((OUTSIDE / "write").exists)
                os.makedirs("data/new", exist_ok=True)
                for number in range(120):
                    Path(f"data/new/checkpoint-{{number}}").touch()
                (OUTSIDE / f"written-{{item}}").touch()
                wait_until((OUTSIDE / "go").exists)

        def items():
            yield from range({workers + 1})
            wait_until(lambda: pool.statistics().finished)
            (OUTSIDE / "write").touch()
            wait_until(lambda: len(list(OUTSIDE.glob("written-*"))) == {workers})
            Path("data/new/input").touch()
            yield "later"

        with ClusterExecutor(1, hosts=[apart("a"), Host("localhost", workers={workers})], mirror=["data"]) as pool:
            pool.map(work, items(), chunksize=1)
            wait_until(lambda: pool.statistics().finished == 2)
            seen = pool.submit(os.listdir, "data/new").result()
            (OUTSIDE / "go").touch()
        print((OUTSIDE / "seen").read_text(), len(seen), file=sys.stderr)
    """
    assert run(program) == ("input 1\n" if workers == 1 else "input 121\n")


@slow
def test_subprocesses_of_localhost_and_of_another_host_may_use_one_scratch_name(run):
    program = """
        def shell(command):
            return subprocess.check_output(command, shell=True, text=True)

        def work(text, pause=bool):
            shell(f"mkdir data/tmp && echo {text} > data/tmp/{text} && echo {text} > data/scratch")
            pause()
            assert shell("cat data/tmp/* data/scratch && rm -r data/tmp data/scratch").split() == [text, text]

        def wait_on_localhost():
            meet("made")
            wait_until(lambda: here() != "localhost" or (OUTSIDE / "go").exists())

        def first_task():
            meet("begun")
            work(here(), wait_on_localhost)

        with ClusterExecutor(1, hosts=[apart("a"), "localhost"], mirror=["data"]) as pool:
            first = [pool.submit(first_task) for _ in "ab"]
            wait_until(lambda: pool.statistics().finished)
            try:
                for text in "xyz":
                    pool.submit(work, text).result()
                    shell(f"echo {text} > data/late")  # A name that the script has used before is no scratch name.
                    assert pool.submit(shell, "cat data/late && rm data/late").result().split() == [text]
            finally:
                (OUTSIDE / "go").touch()
            assert [future.result() for future in first] == [None, None]
        assert os.listdir("data") == ["in"]
    """
    assert "tasks have deleted 3 of the script's files" in run(program)


@slow
def test_the_outputs_of_localhost_only_go_to_other_batches(run):
    program = """
        def work(item):
            meet(item)
            if here() == "a":
                return (OUTSIDE / item).write_text(" ".join(sorted(os.listdir("data"))))
            if item == "later":
                return wait_until((OUTSIDE / "go").exists)
            Path("data/output").write_text("1")
            Path("data/edited").write_text("1")

        def items():
            yield from ["first"] * 2
            wait_until(lambda: pool.statistics().finished == 4)
            Path("data/edited").write_text("22")
            yield from ["later"] * 2

        def occupy_b(_):  # An idle executor would send everything.
            (OUTSIDE / f"busy-{here()}").touch()
            wait_until(lambda: len(list(OUTSIDE.glob("busy-*"))) == 3)
            wait_until(lambda: here() != "b" or (OUTSIDE / "go").exists())

        with ClusterExecutor(1, hosts=[apart("a"), apart("b"), "localhost"], mirror=["data"]) as pool:
            busy = [pool.submit(occupy_b, each) for each in "abc"]
            wait_until(lambda: sum(each.done() for each in busy) == 2)
            pool.map(work, items(), chunksize=1)
            wait_until(lambda: pool.statistics().finished == 5)
            seen = pool.submit(os.listdir, "data").result()
            (OUTSIDE / "go").touch()
        assert ((OUTSIDE / "later").read_text(), sorted(seen)) == ("edited in", ["edited", "in", "output"])
    """
    assert run(program) == ""


@slow
def test_a_second_run_has_the_inputs_that_the_first_has_destroyed(run, project):
    program = """
        import shutil

        def work():
            if not (OUTSIDE / "go").exists():
                meet("busy")
                if here() == "localhost":
                    return wait_until((OUTSIDE / "go").exists)
            names = ["in", "deleted", "replaced", "moved/file", "tree/deep/file"]
            texts = [Path("data", name).read_text() for name in names]
            Path("data/in").write_text("damaged")
            Path("data/deleted").unlink()
            os.rename("data/moved", "data/done")
            Path("data/draft").write_text("damaged")
            os.replace("data/draft", "data/replaced")
            shutil.rmtree("data/tree")
            if here() == "a":
                raise OSError("no room")
            return texts

        with ClusterExecutor(1, hosts=[apart("a"), "localhost"], mirror=["data"], idempotent=True) as pool:
            futures = [pool.submit(work) for _ in "ab"]
            wait_until(lambda: len(list(OUTSIDE.glob("busy-*"))) == 2)
            pool.submit(int).result()  # It brings the changes of the first run.
            (OUTSIDE / "go").touch()
            assert [future.result() for future in futures if future.result()] == [["input"] * 5]
        assert sorted(os.listdir("data")) == ["done", "in", "replaced"]
    """
    write(project / "data", dict.fromkeys(["deleted", "replaced", "moved/file", "tree/deep/file"], "input"))
    run(program)


@slow
def test_a_changed_database_goes_out_although_a_task_of_localhost_has_it_open(run):
    program = """
        def occupy_localhost(_):
            with open("data/in", "r+"):
                meet("busy")
                wait_until(lambda: here() != "localhost" or (OUTSIDE / "go").exists())

        with ClusterExecutor(1, hosts=[apart("a"), "localhost"], mirror=["data"]) as pool:
            pool.map(occupy_localhost, "ab")
            wait_until(lambda: pool.statistics().finished == 1)
            Path("data/in").write_text("new")
            try:
                assert pool.submit(Path("data/in").read_text).result() == "new"
            finally:
                (OUTSIDE / "go").touch()
    """
    assert run(program) == ""
