"""``rpcnet run`` in the places where it is deployed and developed: behind a link, as process 1, in a terminal."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Protocol

import httpx
import pytest
import trio
from _pools import PATIENCE, command, config, connected, needs_workers, sign, until

import rpcnet
from _pki import DAY, GOSSIP_KEY, Files, root

pytestmark = [needs_workers, pytest.mark.slow]
RUN = ("-m", "rpcnet", "run")
SHOP = """
import os, pathlib, subprocess
import prometheus_client
import rpcnet

calls = prometheus_client.Counter("shop_calls", "Calls.")

@rpcnet.service
class Shop:
    @rpcnet.rpc
    def release(self) -> list[str]:
        import late
        calls.inc()
        return [RELEASE, late.RELEASE, pathlib.Path.cwd().name]

    @rpcnet.rpc
    def orphan(self) -> int:
        return subprocess.run("sleep 0.1 & exit 3", shell=True).returncode

    @rpcnet.rpc
    def debug(self, count: int) -> int:
        breakpoint()
        return count
"""


@rpcnet.service
class Shop(Protocol):
    @rpcnet.rpc
    async def release(self) -> list[str]: ...

    @rpcnet.rpc
    async def orphan(self) -> int: ...

    @rpcnet.rpc
    async def debug(self, count: int) -> int: ...


def write_release(folder, name):
    (folder / name).mkdir()
    (folder / name / "shop.py").write_text(f"RELEASE = {name!r}\n{SHOP}", "utf-8")
    (folder / name / "late.py").write_text(f"RELEASE = {name!r}", "utf-8")
    return folder / name


async def test_a_reload_follows_the_link_to_a_new_release_and_a_breakpoint_says_what_to_do(signs):
    current = signs / "current"
    current.symlink_to(write_release(signs, "first"))
    variables = {"PWD": str(current), "PYTHONBREAKPOINT": ""}
    async with (
        command(*RUN, "shop:Shop", "--workers", "1", directory=current, environment=variables) as (node, output),
        connected(node, output) as connection,
    ):
        shop = connection.stub(Shop)
        (signs / "next").symlink_to(write_release(signs, "second"))
        (signs / "next").rename(current)
        assert await shop.release() == ["first"] * 3
        node.send_signal(signal.SIGHUP)
        while (release := await shop.release()) == ["first"] * 3:  # noqa: ASYNC110 - another process
            await trio.sleep(0.05)
        assert release == ["second"] * 3
        assert await shop.debug(7) == 7
        await until(lambda: "is skipped: a worker process has no terminal; run without --workers" in output())


async def test_a_reload_passes_the_arguments_in_the_settings_of_the_new_release(signs):
    source = "import shop\ndef make(label: str, end: str):\n    shop.RELEASE = label + end\n    return shop.Shop"
    for name in ("first", "second"):
        (write_release(signs, name) / "app.py").write_text(source, "utf-8")
        (signs / name / "node.toml").write_text(f"name = {name!r}\n[arguments]\nlabel = {name!r}\nend = '?'", "utf-8")
    current = signs / "current"
    current.symlink_to("first")
    words = (*RUN, "app:make", "end=!", "--workers=1", "--config=node.toml")
    async with (
        command(*words, directory=current, environment={"PWD": str(current)}) as (node, output),
        connected(node, output) as connection,
    ):
        current.unlink()
        current.symlink_to("second")
        node.send_signal(signal.SIGHUP)
        while (release := await connection.stub(Shop).release())[1] == "first":  # noqa: ASYNC110 - another process
            await trio.sleep(0.05)
        assert release[0] == "second!"
        assert "the change of name has no effect until a restart" in output()


async def test_certificates_follow_the_link_to_a_new_release(signs):
    authority = root()
    leaves = {"first": authority.leaf("web-*", expires=40 * DAY), "second": authority.leaf("web-*", expires=90 * DAY)}
    for name, leaf in leaves.items():
        files = Files(write_release(signs, name)).write(ca=authority.pem, leaf=leaf, keys=GOSSIP_KEY)
    options = [f"--ca={files.ca.name}", f"--cert={files.cert.name}", f"--key={files.key.name}"]
    words = (*RUN, "shop:Shop", *options, f"--gossip-keys={files.gossip}", "--metrics=127.0.0.1:0")
    current = signs / "current"
    current.symlink_to("first")
    async with command(*words, directory=current, environment={"PWD": str(current)}) as (_, output):
        await until(lambda: "metrics at" in output())
        address, metrics = re.search(r"ready: \S+ at ([\d.:]+).*metrics at (\S+)", output()).groups()
        (signs / "next").symlink_to("second")
        (signs / "next").rename(current)
        shutil.rmtree(signs / "first")
        expiry = None
        while expiry != leaves["second"].certificate.not_valid_after_utc.timestamp():
            # A node checks its files when it accepts a connection.
            async with (
                rpcnet.connect(address, security=files.security(), config=config().rpc),
                httpx.AsyncClient(trust_env=False, timeout=PATIENCE) as http,
            ):
                page = (await http.get(metrics)).text
            expiry = float(re.search(r"\nrpcnet_certificate_expiry_timestamp_seconds (.*)", page)[1])
        assert "previous content" not in output()


@pytest.mark.parametrize("has_workers", [True, False])
async def test_sighup_during_the_start_waits_until_it_is_known_whether_there_are_workers(signs, has_workers):
    source = f"""
import os, signal, rpcnet, _worker_apps
os.kill(os.getpid(), signal.SIGHUP)
(_worker_apps.folder() / "survived").touch()
app = _worker_apps.{"pool" if has_workers else "Work"}
"""
    (signs / "early.py").write_text(source, "utf-8")
    async with command(*RUN, "early:app", directory=signs) as (node, output):
        await sign("survived")
        await until(lambda: "ready: " in output() or node.returncode is not None)
        assert node.returncode == (None if has_workers else -signal.SIGHUP)


async def test_a_node_whose_terminal_closes_finishes_its_calls_and_ends(signs):
    source = """
import pathlib, time, rpcnet

@rpcnet.service
class Shop:
    @rpcnet.rpc
    def orphan(self) -> int:
        pathlib.Path("begun").touch()
        while not pathlib.Path("/dev/stdout").samefile("/dev/null"):
            time.sleep(0.01)
        print("nobody reads this", flush=True)
        return 7
"""
    (signs / "printing.py").write_text(source, "utf-8")
    outer, inner = os.openpty()
    to_terminal = ("sh", "-c", f'exec "$@" >{os.ttyname(inner)}', "sh")
    async with (
        trio.lowlevel.FdStream(outer) as terminal,
        trio.lowlevel.FdStream(inner),
        command(*RUN, "printing:Shop", "--workers=1", directory=signs, before=to_terminal) as (node, _),
    ):
        shown = b""
        while b"other nodes join" not in shown:
            shown += await terminal.receive_some()

        async def hang_up():
            await sign("begun")
            await terminal.aclose()
            node.send_signal(signal.SIGHUP)

        async with connected(node, shown.decode) as connection, trio.open_nursery() as nursery:
            nursery.start_soon(hang_up)
            assert await connection.stub(Shop).orphan() == 7
        assert await node.wait() == 0


async def test_the_metrics_of_the_command_include_those_of_the_application(signs):
    words = (*RUN, "shop:Shop", "--metrics", "127.0.0.1:0")
    async with command(*words, directory=write_release(signs, "a")) as started, connected(*started) as connection:
        await connection.stub(Shop).release()
        async with httpx.AsyncClient(timeout=PATIENCE) as prometheus:
            url = started[1]().partition("metrics at ")[2].split()[0]
            while "\nshop_calls_total 1.0\n" not in (page := (await prometheus.get(url)).text):  # noqa: ASYNC110
                await trio.sleep(0.05)  # a busy machine may exceed the time for collecting
        assert "\nrpcnet_server_calls_in_flight 0.0\n" in page


def children_of(pid):
    """Return the state of each child of a process, by its id."""
    found = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        try:
            state, parent = path.read_text("utf-8", "replace").rpartition(") ")[2].split()[:2]
        except OSError, ValueError:  # it has just ended
            continue
        if int(parent) == pid:
            found[int(path.parent.name)] = state
    return found


async def test_as_process_one_it_reaps_orphans_and_passes_signals_on(signs):
    unshare = [shutil.which("unshare"), "--pid", "--kill-child"]
    if unshare[0] is None or (await trio.run_process([*unshare, "true"], check=False, capture_stderr=True)).returncode:
        pytest.skip("needs the program unshare, and the right to create a PID namespace")
    async with (
        command(*RUN, "shop:Shop", directory=write_release(signs, "a"), before=unshare) as (outer, output),
        connected(outer, output) as connection,
    ):
        [first] = children_of(outer.pid)
        [node] = children_of(first)
        assert await connection.stub(Shop).orphan() == 3
        await until(lambda: list(children_of(first)) == [node])
        os.kill(first, signal.SIGINT)
        assert await outer.wait() == 130
        assert "stopped" in output()


async def test_a_debugger_can_use_the_terminal_under_reload(signs):
    import pty  # noqa: PLC0415 - not on Windows

    async def read_until(text):
        while text not in screen:
            screen.extend(await terminal.receive_some())

    take_terminal = (
        "import fcntl, os, sys, termios; fcntl.ioctl(0, termios.TIOCSCTTY); os.execv(sys.argv[1], sys.argv[1:])"
    )
    words = [
        sys.executable,
        "-c",
        take_terminal,
        sys.executable,
        *RUN,
        "shop:Shop",
        "--reload",
        "--bind",
        "127.0.0.1:0",
    ]
    (ours, theirs), screen = pty.openpty(), bytearray()
    options = {"stdin": theirs, "stdout": theirs, "stderr": subprocess.STDOUT, "start_new_session": True}
    variables = {**os.environ, "PYTHONBREAKPOINT": ""}
    async with trio.lowlevel.FdStream(ours) as terminal:
        process = await trio.lowlevel.open_process(words, cwd=write_release(signs, "a"), env=variables, **options)
        try:
            with trio.fail_after(3 * PATIENCE):
                await read_until(b"other nodes join")
                address = screen.decode().partition(" at ")[2].partition(",")[0]
                async with rpcnet.connect(address, config=config().rpc) as connection, trio.open_nursery() as nursery:
                    nursery.start_soon(connection.stub(Shop).debug, 7)
                    await read_until(b"(Pdb)")
                    await terminal.send_all(b"p count * 111111\n")
                    await read_until(b"777777")
                    await terminal.send_all(b"continue\n")
                await terminal.send_all(b"\x03")
                await read_until(b"stopped")
                assert await process.wait() == 130
        finally:
            process.kill()
            os.close(theirs)
            with trio.CancelScope(shield=True):
                await process.wait()


LOADS_VARIABLES = """
import os
os.environ.update(
    RPCNET_SEEDS="127.0.0.1:1",
    RPCNET_CLUSTER="shops",
    RPCNET_SECRET=os.urandom(24).hex(),
    RPCNET_NAME="overridden",
    RPCNET_TAGS="zone=a",
)

def own_node():
    return rpcnet.Node(bind="127.0.0.1:0", services=[Shop()])
"""


@pytest.mark.parametrize(
    ("words", "late"),
    [
        ("shop:Shop --name=till", ["SEEDS"]),
        ("shop:Shop --name=till --workers=2", ["CLUSTER", "SECRET", "SEEDS"]),
        ("shop:own_node", []),
    ],
)
async def test_only_the_variables_that_the_application_sets_in_vain_are_named(words, late, tmp_path):
    (tmp_path / "shop.py").write_text(SHOP + LOADS_VARIABLES, "utf-8")
    exported = {"RPCNET_TAGS": "zone=a"}
    async with command(*RUN, *words.split(), directory=tmp_path, environment=exported) as (process, output):
        await until(lambda: "ready:" in output() and output().count("dotenv run") >= len(late))
        process.terminate()
        assert await process.wait() == 0
        assert sorted(re.findall(r"RPCNET_(\w+) has no effect.*dotenv run", output())) == late


LOADS_MIDDLEWARE = """
os.environ["RPCNET_MIDDLEWARE"] = "shop:authenticate"
passes = rpcnet.hook(lambda call: None)
"""


@pytest.mark.parametrize(
    "words", ["shop:Shop", "shop:Shop --middleware=shop:passes", "shop:Shop --workers=2", "shop:own_node"]
)
async def test_middleware_that_the_application_sets_too_late_stops_the_start(words, tmp_path):
    (tmp_path / "shop.py").write_text(SHOP + LOADS_VARIABLES + LOADS_MIDDLEWARE, "utf-8")
    async with command(*RUN, *words.split(), directory=tmp_path) as (process, output):
        assert await process.wait() == 2
        await until(lambda: "RPCNET_MIDDLEWARE has no effect" in output())
        assert "ready:" not in output()


LEAVES_THREADS = """
import atexit, concurrent.futures, threading, time
import rpcnet._processes.exit_limit

rpcnet._processes.exit_limit._THREAD_SECONDS = 0

def endless():
    threading.Thread(target=threading.Event().wait, name="refresher").start()
    atexit.register(print, "saved")
    return Shop()

def failing():
    executor = concurrent.futures.ThreadPoolExecutor(thread_name_prefix="refresher")
    atexit.register(executor.submit(threading.Event().wait).result)
    atexit.register(print, "saved", flush=True)
    raise KeyError

def slow():
    def save():
        threading.main_thread().join()
        time.sleep(1.5)
        print("saved")

    threading.Thread(target=save).start()
    return Shop()
"""


@pytest.mark.parametrize(("app", "drain_timeout", "code"), [("endless", 3, 1), ("failing", 600, 1), ("slow", 600, 0)])
async def test_threads_delay_the_exit_only_until_the_limit(app, drain_timeout, code, tmp_path):
    (tmp_path / "shop.py").write_text(SHOP + LEAVES_THREADS, "utf-8")
    words = (f"shop:{app}", f"--drain-timeout={drain_timeout}")
    async with command(*RUN, *words, directory=tmp_path) as (process, output):
        if app != "failing":
            await until(lambda: "ready:" in output())
            process.terminate()
        assert await process.wait() == code
        assert output().splitlines().count("saved") == 1
        assert re.findall("threads still run: ([a-z]*)", output()) == ([] if app == "slow" else ["refresher"])


LEAVES_FILES_OPEN = """
audit = open("audit.txt", "w")
audit.write("started")
atexit.register(audit.write, ", ended")
child = subprocess.Popen("cat", stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
threading.Thread(target=child.stdout.read, daemon=True).start()  # this file is in use at the exit
"""


@pytest.mark.parametrize(("app", "code"), [("Shop", 0), ("endless", 1)])
async def test_a_file_that_the_application_leaves_open_is_flushed(app, code, tmp_path):
    (tmp_path / "shop.py").write_text(SHOP + LEAVES_THREADS + LEAVES_FILES_OPEN, "utf-8")
    async with command(*RUN, f"shop:{app}", "--drain-timeout=1", directory=tmp_path) as (process, output):
        await until(lambda: "ready:" in output())
        process.terminate()
        assert await process.wait() == code
    assert (tmp_path / "audit.txt").read_text("utf-8") == "started, ended"
