"""A command that serves ends in time, waits for its exit handlers, and loses nothing that was written."""

from __future__ import annotations

import gzip
import os
import re
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from typing import Protocol

import pytest
import trio
from _pools import PATIENCE, command, connected, is_running, needs_workers, until

import rpcnet
from rpcnet._processes.stop_signals import COPY_SECONDS

pytestmark = [needs_workers, pytest.mark.slow]
RUN = ("-m", "rpcnet", "run")
LATE = "rpcnet: exiting although "
WAITS = "rpcnet: the exit is late, and still waits for "
SHOP = """
import asyncio, atexit, concurrent.futures, csv, ctypes, gzip, io, logging, multiprocessing, os, signal, socket
import subprocess, sys, threading, time
import rpcnet

audit = open("audit.txt", "w")
audit.write("started")
forever = threading.Event().wait

def save():
    audit.write(", ended")

atexit.register(save)

@rpcnet.service
class Shop:
    @rpcnet.rpc
    def work(self) -> int:
        work()
        return os.getpid()

def work():
    pass
"""
SHORT_LIMIT = """
import rpcnet._processes.exit_limit
rpcnet._processes.exit_limit._THREAD_SECONDS = 2
"""


@rpcnet.service
class Shop(Protocol):
    @rpcnet.rpc
    def work(self) -> int: ...


async def work_and_stop(source, directory, *options):
    """Serve the shop, call it once, send SIGTERM, and return the exit code and the output."""
    (directory / "shop.py").write_text(SHOP + source, "utf-8")
    async with command(*RUN, "shop:Shop", *options, directory=directory) as (process, output):
        async with connected(process, output) as connection:
            await connection.stub(Shop).work()
        process.terminate()
        return await process.wait(), output()


EXECUTOR_OF_A_HANDLER = """
pool = concurrent.futures.ThreadPoolExecutor(thread_name_prefix="mailer")
def work():
    pool.submit(forever)
"""
IDLE_EXECUTORS_AND_A_THREAD = """
pools = [
    concurrent.futures.ThreadPoolExecutor(),
    concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("fork")),
]
threading.Thread(target=forever, name="mailer").start()
def work():
    for pool in pools:
        pool.submit(int).result()
"""
EXIT_HANDLER_THAT_JOINS = """
mailer = threading.Thread(target=forever, name="mailer")
mailer.start()
atexit.register(mailer.join)
atexit.register(save)  # The first registration of `save` comes after the join, and is never reached.
# The exit handler uses up its time, and a busy machine needs more than the usual rest to flush the files.
rpcnet._processes.exit_limit._FLUSH_AFTER = 10
rpcnet._processes.exit_limit._DEADLINE_AFTER = 11
"""
BLOCKED_LOOP = """
@rpcnet.service
class Shop:
    @rpcnet.rpc
    async def work(self) -> int:
        return 0

    async def __aenter__(self):
        return self

    async def __aexit__(self, *error):
        time.sleep(600)
"""
STUCK_FLUSH = """
class Upload(io.RawIOBase):
    def writable(self):
        return True
    def write(self, data):
        time.sleep(600)
upload = io.BufferedWriter(Upload())
upload.write(b"report")
"""


@pytest.mark.parametrize(
    ("source", "reason"),
    [
        pytest.param(EXECUTOR_OF_A_HANDLER, "these threads still run: mailer_0.", id="executor"),
        pytest.param(IDLE_EXECUTORS_AND_A_THREAD, "these threads still run: mailer.", id="idle executors"),
        pytest.param(EXIT_HANDLER_THAT_JOINS, "these threads still run: mailer.", id="thread and exit handler"),
        pytest.param(STUCK_FLUSH, "the main thread is still in write (", id="flush"),
    ],
)
async def test_a_stuck_step_is_named_and_the_files_are_still_saved(source, reason, tmp_path):
    code, output = await work_and_stop(SHORT_LIMIT + source, tmp_path, "--drain-timeout=1")
    assert code == 1
    assert output.count(LATE) == 1
    assert LATE + reason in output
    assert (tmp_path / "audit.txt").read_text("utf-8") == "started, ended"


SAVES_A_CHECKPOINT = """
def checkpoint():
    while not os.path.exists("go on"):
        time.sleep(0.01)
    audit.write(", saved")

threading.Thread(target=forever, name="mailer").start()

@rpcnet.service(asyncio=True)
class Shop:
    @rpcnet.rpc
    async def work(self) -> int:
        return 0

    async def __aenter__(self):
        return self

    async def __aexit__(self, *error):
        SAVE
"""


@pytest.mark.parametrize(
    ("save", "awaited"),
    [
        pytest.param("await asyncio.to_thread(checkpoint)", "the exit of the service Shop", id="to_thread"),
        pytest.param("checkpoint()", ".*; the main thread is in checkpoint ", id="blocked loop"),
    ],
)
async def test_a_checkpoint_may_outlast_the_deadline_but_a_thread_may_not(save, awaited, tmp_path):
    source = SHOP + NO_TIME_AFTER_THE_DRAIN + SAVES_A_CHECKPOINT.replace("SAVE", save)
    (tmp_path / "shop.py").write_text(source, "utf-8")
    async with command(*RUN, "shop:Shop", "--drain-timeout=1", directory=tmp_path) as (process, output):
        await until(lambda: "ready:" in output())
        process.terminate()
        await until(lambda: WAITS in output())
        await trio.sleep(2.5)  # The deadline is 2 s after that notice.
        (tmp_path / "go on").touch()
        assert await process.wait() == 1
        assert re.search(WAITS + awaited, output())
        assert LATE + "these threads still run: mailer." in output()
    assert (tmp_path / "audit.txt").read_text("utf-8") == "started, saved, ended"


LEAVES_A_TASK = """
def checkpoint():
    while not os.path.exists("go on"):
        time.sleep(0.01)
    audit.write(", saved")

async def poll():
    try:
        await asyncio.Event().wait()
    except asyncio.CancelledError:
        SAVE
    await asyncio.Event().wait()

@rpcnet.service(asyncio=True)
class Shop:
    @rpcnet.rpc
    async def work(self) -> int:
        self.polling = asyncio.create_task(poll())
        return 0
"""


async def test_a_task_that_survives_its_cancellation_does_not_keep_the_process(tmp_path):
    source = NO_TIME_AFTER_THE_DRAIN + LEAVES_A_TASK.replace("SAVE", "pass")
    code, output = await work_and_stop(source, tmp_path, "--drain-timeout=1")
    assert (code, LATE in output) == (1, True)
    assert (tmp_path / "audit.txt").read_text("utf-8") == "started, ended"


@pytest.mark.parametrize("save", ["await asyncio.to_thread(checkpoint)", "checkpoint()"])
async def test_a_cancelled_task_may_save_a_checkpoint_before_it_is_cut_off(save, tmp_path):
    (tmp_path / "shop.py").write_text(SHOP + NO_TIME_AFTER_THE_DRAIN + LEAVES_A_TASK.replace("SAVE", save), "utf-8")
    async with command(*RUN, "shop:Shop", "--drain-timeout=1", directory=tmp_path) as (process, output):
        async with connected(process, output) as connection:
            await connection.stub(Shop).work()
        process.terminate()
        await until(lambda: WAITS in output())
        (tmp_path / "go on").touch()
        assert await process.wait() == 1
    assert (tmp_path / "audit.txt").read_text("utf-8") == "started, saved, ended"


async def test_a_second_signal_ends_the_wait_for_a_checkpoint(tmp_path):
    source = SAVES_A_CHECKPOINT.replace("SAVE", "await asyncio.to_thread(checkpoint)")
    (tmp_path / "shop.py").write_text(SHOP + NO_TIME_AFTER_THE_DRAIN + source, "utf-8")
    async with command(*RUN, "shop:Shop", "--drain-timeout=0.1", directory=tmp_path) as (process, output):
        await until(lambda: "ready:" in output())
        process.terminate()
        await until(lambda: WAITS in output())
        await trio.sleep(COPY_SECONDS)
        process.terminate()
        assert await process.wait() == 128 + signal.SIGTERM


# Each of these takes 7 s, whereas the last limit is 6 s after the signal.
SLOW_EXIT_HANDLER = "atexit.register(time.sleep, 7)"
SLOW_NATIVE_EXIT_HANDLER = "atexit.register(ctypes.PyDLL(None).sleep, 7)"
SLOW_LOG_HANDLER = """
class Shipper(logging.Handler):
    def flush(self):
        time.sleep(7)
shipper = Shipper()
"""


@pytest.mark.parametrize(
    "source", [SLOW_EXIT_HANDLER, SLOW_NATIVE_EXIT_HANDLER, SLOW_LOG_HANDLER], ids=["python", "gil", "log handler"]
)
async def test_an_exit_handler_may_outlast_the_deadline(source, tmp_path):
    code, output = await work_and_stop(SHORT_LIMIT + source, tmp_path, "--drain-timeout=1")
    assert (code, LATE in output) == (0, False)
    assert (tmp_path / "audit.txt").read_text("utf-8") == "started, ended"


async def test_the_countdown_goes_on_after_a_slow_exit_handler(tmp_path):
    code, output = await work_and_stop(SHORT_LIMIT + STUCK_FLUSH + SLOW_EXIT_HANDLER, tmp_path, "--drain-timeout=1")
    assert code == 1
    assert LATE + "the main thread is still in write (" in output
    assert (tmp_path / "audit.txt").read_text("utf-8") == "started, ended"


HOLDS_THE_GIL = """
def hold_the_gil():
    threading.main_thread().join()
    ctypes.PyDLL(None).sleep(600)
threading.Thread(target=hold_the_gil).start()
"""
STUCK_LIBRARY = """
libc = ctypes.CDLL(None)
libc["__cxa_atexit"](libc.pause, None, None)
"""


@pytest.mark.parametrize(
    ("source", "code"), [(HOLDS_THE_GIL, 1), (STUCK_LIBRARY, -signal.SIGALRM)], ids=["gil", "exit"]
)
async def test_native_code_cannot_outlast_the_deadline(source, code, tmp_path):
    assert (await work_and_stop(SHORT_LIMIT + source, tmp_path, "--drain-timeout=1"))[0] == code


CHILDREN = """
def ignore_sigterm():
    signal.signal(signal.SIGTERM, signal.SIG_IGN)

context = multiprocessing.get_context("fork")
pool = concurrent.futures.ProcessPoolExecutor(2, context, initializer=ignore_sigterm)

def work():
    pool.submit(time.sleep, 600)
    context.Process(target=lambda: (ignore_sigterm(), time.sleep(600)), daemon=DAEMON).start()
    print("children:", *(child.pid for child in multiprocessing.active_children()), flush=True)
"""


@pytest.mark.parametrize("daemon", [False, True])
async def test_children_that_ignore_sigterm_do_not_keep_the_port(daemon, tmp_path):
    source = SHORT_LIMIT + CHILDREN.replace("DAEMON", str(daemon))
    code, output = await work_and_stop(source, tmp_path, "--drain-timeout=1")
    children = [int(pid) for pid in re.search("children: (.*)", output)[1].split()]
    try:
        assert (code, len(children)) == (1, 3)
        await until(lambda: not any(map(is_running, children)))
    finally:
        for pid in filter(is_running, children):
            os.kill(pid, signal.SIGKILL)
    with socket.socket(type=socket.SOCK_DGRAM) as successor:
        successor.bind(("127.0.0.1", int(re.search(r"ready: \S+ at [\d.]+:(\d+)", output)[1])))
    assert (tmp_path / "audit.txt").read_text("utf-8") == "started, ended"


async def test_a_second_signal_kills_the_children(tmp_path):
    blocks_the_loop = BLOCKED_LOOP.replace("return 0", "return work() or 0")
    (tmp_path / "shop.py").write_text(SHOP + CHILDREN.replace("DAEMON", "False") + blocks_the_loop, "utf-8")
    async with command(*RUN, "shop:Shop", "--drain-timeout=600", directory=tmp_path) as (process, output):
        async with connected(process, output) as connection:
            await connection.stub(Shop).work()
        await until(lambda: "children:" in output())
        children = [int(pid) for pid in re.search("children: (.*)", output())[1].split()]
        try:
            process.terminate()
            await until(lambda: "draining" in output())
            await trio.sleep(COPY_SECONDS)
            process.terminate()
            assert (await process.wait(), len(children)) == (128 + signal.SIGTERM, 3)
            await until(lambda: not any(map(is_running, children)))
        finally:
            for pid in filter(is_running, children):
                os.kill(pid, signal.SIGKILL)


USES_A_MANAGER = """
counts = multiprocessing.get_context("fork").Manager().dict(orders=3)
atexit.register(lambda: print("saved", dict(counts), flush=True))
threading.Thread(target=forever).start()
"""


async def test_the_exit_handlers_of_a_late_exit_can_still_use_a_manager(tmp_path):
    code, output = await work_and_stop(SHORT_LIMIT + USES_A_MANAGER, tmp_path, "--drain-timeout=1")
    assert (code, LATE in output) == (1, True)
    assert "saved {'orders': 3}" in output


TERMINATES_A_FORK = """
def work():
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[20])
    child.start()
    child.terminate()
    child.join()
    print("the fork has ended with", child.exitcode, flush=True)
"""


async def test_sigterm_ends_the_fork_of_a_worker_process(tmp_path):
    _, output = await work_and_stop(TERMINATES_A_FORK, tmp_path, "--workers=1")
    assert f"the fork has ended with {-signal.SIGTERM}" in output


FAILS_BESIDE_A_THREAD = """
@rpcnet.service(asyncio=True)
class Shop:
    @rpcnet.rpc
    async def work(self) -> int:
        return 0

    async def __aenter__(self):
        asyncio.get_running_loop().run_in_executor(None, forever)
        raise rpcnet.ConfigError("the shop has no database")

    async def __aexit__(self, *error):
        pass
"""


async def test_an_error_is_printed_although_asyncio_waits_for_a_thread(tmp_path):
    (tmp_path / "shop.py").write_text(SHOP + SHORT_LIMIT + FAILS_BESIDE_A_THREAD, "utf-8")
    async with command(*RUN, "shop:Shop", directory=tmp_path) as (process, output):
        assert await process.wait() == 2
        assert output().count("rpcnet: the shop has no database") == 1
        assert LATE in output()


NO_TIME_AFTER_THE_DRAIN = SHORT_LIMIT.replace("= 2", "= 0")
LEAVES_THE_CLUSTER = """
@rpcnet.service
class Shop:
    @rpcnet.rpc
    async def work(self) -> int:
        trio.lowlevel.spawn_system_task(rpcnet.current_node().leave)
        return 0

import trio
threading.Thread(target=lambda: (threading.main_thread().join(), time.sleep(4))).start()
"""


async def test_the_exit_after_leaving_the_cluster_gets_the_rest_of_the_drain_timeout(tmp_path):
    (tmp_path / "shop.py").write_text(SHOP + NO_TIME_AFTER_THE_DRAIN + LEAVES_THE_CLUSTER, "utf-8")
    async with command(*RUN, "shop:Shop", "--drain-timeout=600", directory=tmp_path) as (process, output):
        async with connected(process, output) as connection:
            await connection.stub(Shop).work()
        assert await process.wait() == 0
        assert LATE not in output()
    assert (tmp_path / "audit.txt").read_text("utf-8") == "started, ended"


GOES_ON = f"""{NO_TIME_AFTER_THE_DRAIN}
import contextlib, sys, time
import rpcnet.__main__

for _ in range(2):
    with contextlib.suppress(SystemExit):
        rpcnet.__main__.main()
time.sleep(4)
sys.exit(5)
"""


async def test_a_program_that_goes_on_after_the_command_is_not_ended():
    with trio.fail_after(PATIENCE):
        words = [sys.executable, "-c", GOES_ON, "run", "--help"]
        ended = await trio.run_process(words, check=False, capture_stdout=True, capture_stderr=True)
    assert (ended.returncode, ended.stderr) == (5, b"")


OPEN_FILES = """
unread, pipe = os.pipe()
ours, theirs = socket.socketpair()
for stuck in (open(pipe, "wb"), ours.makefile("wb")):
    threading.Thread(target=stuck.write, args=[bytes(10_000_000)], daemon=True).start()

compressed = gzip.open("log.gz", "wt")
table = csv.writer(open("table.csv", "w", newline=""))
copier = subprocess.Popen("cat > copy.txt", shell=True, stdin=subprocess.PIPE, text=True)

def work():
    compressed.write("line")
    table.writerow([1, 2])
    copier.stdin.write("copied")
"""


async def test_a_full_pipe_or_socket_keeps_neither_the_process_nor_the_other_files(tmp_path):
    code, output = await work_and_stop(OPEN_FILES, tmp_path, "--drain-timeout=600")
    assert (code, LATE in output) == (0, False)
    assert (tmp_path / "audit.txt").read_text("utf-8") == "started, ended"
    assert (tmp_path / "table.csv").read_text("utf-8") == "1,2\n"
    with gzip.open(tmp_path / "log.gz") as compressed:
        assert compressed.read1() == b"line"
    await until(lambda: (tmp_path / "copy.txt").read_text("utf-8") == "copied")


async def test_a_full_pipe_does_not_keep_a_worker_process(tmp_path):
    code, output = await work_and_stop(OPEN_FILES, tmp_path, "--drain-timeout=600", "--workers=1")
    assert (code, "killed" in output) == (0, False)
    assert (tmp_path / "table.csv").read_text("utf-8") == "1,2\n"


IN_TIME = """
pool = concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))

def finish():
    time.sleep(1)
    print("finished in the main thread:", threading.current_thread() is threading.main_thread())

def work():
    atexit.register(finish)
    pool.submit(os.system, "sleep 2; echo job done")
"""


async def test_a_program_that_ends_in_time_notices_nothing(tmp_path):
    code, output = await work_and_stop(IN_TIME, tmp_path, "--drain-timeout=1")
    assert code == 0
    assert "job done" in output
    assert output.splitlines()[-1] == "finished in the main thread: True"
    assert LATE not in output


FILLS_STANDARD_ERROR = f"""{SHORT_LIMIT}
import logging, signal
import rpcnet.__main__

def fill(*_):
    # This runs in the thread of the event loop, which the full pipe then blocks.
    while True:
        logging.error("x" * 1000)

signal.signal(signal.SIGUSR1, fill)
rpcnet.__main__.main()
"""


@pytest.mark.parametrize(
    "words",
    [
        "agent --drain-timeout=1",
        "relay --seed SEED",
        "gateway --seed SEED --expose Shop --no-token --drain-timeout=1",
        "gateway --seed SEED --expose Shop --no-token --drain-timeout=1 --processes=2",
    ],
)
async def test_a_command_ends_although_nobody_reads_its_log(words):
    async with rpcnet.Node("seed", bind="127.0.0.1:0") as seed:
        arguments = [*words.replace("SEED", seed.address).split(), "--bind=127.0.0.1:0"]
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        process = await trio.lowlevel.open_process([sys.executable, "-c", FILLS_STANDARD_ERROR, *arguments], **pipes)
        async with process.stdout, process.stderr:
            try:
                with trio.fail_after(PATIENCE):
                    assert await process.stdout.receive_some()
                    process.send_signal(signal.SIGUSR1)
                    await until(lambda: unread_bytes(process.stderr) > 10_000)
                    process.terminate()
                    assert await process.wait() == 1
            finally:
                process.kill()
                with trio.CancelScope(shield=True):
                    await process.wait()


BLOCKS_ON_A_SIGNAL = f"""{NO_TIME_AFTER_THE_DRAIN}
import ctypes, signal, time
import rpcnet.__main__

def block(*_):
    # This runs in the thread of the event loop, as a middleware does.
    signal.raise_signal(signal.SIGTERM)
    BLOCK

signal.signal(signal.SIGUSR1, block)
rpcnet.__main__.main()
"""


@pytest.mark.parametrize("block", ["time.sleep(600)", "ctypes.PyDLL(None).sleep(600)"], ids=["python", "gil"])
async def test_a_gateway_ends_although_its_loop_is_blocked(block, tmp_path):
    async with rpcnet.Node("seed", bind="127.0.0.1:0") as seed:
        words = f"gateway --seed {seed.address} --expose Shop --no-token --drain-timeout=1 --bind=127.0.0.1:0".split()
        source = BLOCKS_ON_A_SIGNAL.replace("BLOCK", block)
        async with command("-c", source, *words, directory=tmp_path) as (process, output):
            await until(lambda: "http://" in output())
            process.send_signal(signal.SIGUSR1)
            assert await process.wait() == 1


def unread_bytes(pipe):
    import fcntl  # noqa: PLC0415 - not on Windows
    import termios  # noqa: PLC0415

    return int.from_bytes(fcntl.ioctl(pipe.fileno(), termios.FIONREAD, bytes(4)), sys.byteorder)


EXITS_ON_SIGNAL = """
signal.signal(signal.SIGUSR1, lambda *_: sys.exit(7))

@rpcnet.service(OPTIONS)
class Shop:
    @rpcnet.rpc
    KIND work(self) -> int:
        return os.getpid()

    def __enter__(self):
        return self

    def __exit__(self, *error):
        print("left", flush=True)
"""


@pytest.mark.parametrize(
    ("options", "kind", "workers"),
    [
        ("", "def", False),
        ("asyncio=True", "async def", False),
        ("", "async def", True),
        ("concurrency=1", "def", True),
    ],
)
async def test_sys_exit_in_a_signal_handler_leaves_a_busy_service(options, kind, workers, tmp_path):
    async def keep_calling(stub):
        with suppress(rpcnet.StatusError):
            while True:
                await stub.work()

    source = EXITS_ON_SIGNAL.replace("OPTIONS", options).replace("KIND", kind)
    (tmp_path / "shop.py").write_text(SHOP + source, "utf-8")
    words = ["shop:Shop", "--workers=1"] if workers else ["shop:Shop"]
    async with command(*RUN, *words, directory=tmp_path) as (process, output):
        async with connected(process, output) as connection, trio.open_nursery() as nursery:
            stub = connection.stub(Shop)
            for _ in range(8):
                nursery.start_soon(keep_calling, stub)
            os.kill(await stub.work(), signal.SIGUSR1)
            if workers:
                await until(lambda: "exited with code 7" in output())
            else:
                assert await process.wait() == 7
            nursery.cancel_scope.cancel()
        assert output().splitlines().count("left") == 1
        assert "Traceback" not in output()


LIMITS_A_STEP = """
signal.signal(signal.SIGALRM, lambda *_: sys.exit(7))

@rpcnet.service(OPTIONS)
class Shop:
    calls = 0

    @rpcnet.rpc
    KIND work(self) -> int:
        self.calls += 1
        if self.calls == 1:
            signal.setitimer(signal.ITIMER_REAL, 0.01)
            time.sleep(600)
        return os.getpid()

    def __enter__(self):
        return self

    def __exit__(self, *error):
        print("left", flush=True)
"""


@pytest.mark.parametrize("options", ["", "asyncio=True"])
async def test_sys_exit_without_an_error_in_an_alarm_stops_a_busy_node(options, tmp_path):
    source = LIMITS_A_STEP.replace("OPTIONS", options).replace("KIND", "async def").replace("exit(7)", "exit(0)")
    (tmp_path / "shop.py").write_text(SHOP + source.replace("sleep(600)", "sleep(0.5)"), "utf-8")
    async with command(*RUN, "shop:Shop", directory=tmp_path) as (process, output):
        async with connected(process, output) as connection:
            assert await connection.stub(Shop).work() == process.pid
        assert await process.wait() == 0
        assert "left" in output().splitlines()


@pytest.mark.parametrize(
    ("options", "kind", "workers"),
    [("", "async def", 0), ("asyncio=True", "async def", 0), ("concurrency=1", "def", 1)],
)
async def test_sys_exit_in_an_alarm_fails_a_running_call_and_stops_an_idle_process(options, kind, workers, tmp_path):
    source = LIMITS_A_STEP.replace("OPTIONS", options).replace("KIND", kind)
    (tmp_path / "shop.py").write_text(SHOP + source, "utf-8")
    words = ["shop:Shop", "--workers=1"] if workers else ["shop:Shop"]
    async with command(*RUN, *words, directory=tmp_path) as (process, output):
        async with connected(process, output) as connection:
            with pytest.raises(rpcnet.Internal):
                await connection.stub(Shop).work()
            pid = await connection.stub(Shop).work()
        await trio.sleep(0.5)  # Nothing reports that the process has become idle.
        os.kill(pid, signal.SIGALRM)
        await until(lambda: "left" in output().splitlines())
        if not workers:
            assert await process.wait() == 7
