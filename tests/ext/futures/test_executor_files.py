"""The files that a script shares with the workers on its machine: long buffers, and the journals of chunks."""

import gc
import io
import os
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from rpcnet._net.rpc import sealed_parts
from rpcnet.ext.futures import ClusterExecutor, WorkerLost, _files
from rpcnet.ext.futures._files import file_of
from rpcnet.ext.futures._journal import Journal, Remains
from rpcnet.ext.futures._script.picklers import TaskPickler

pytestmark = [pytest.mark.medium, pytest.mark.skipif(sys.platform != "linux", reason="only Linux has sealed files")]
LENGTH = 20_000


@pytest.fixture(scope="module")
def pool():
    with ClusterExecutor(1) as executor:
        yield executor


def files_of(pid="self"):
    found = set()
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            if "memfd:rpcnet argument" in str(link.readlink()):
                found.add(link.stat().st_ino)
    return found


def until(condition):
    end = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.01)


@contextmanager
def limited(pid, name, most):
    """Lower a limit of a process."""
    import resource  # noqa: PLC0415 - not on Windows

    before = resource.prlimit(pid, kind := getattr(resource, name))
    resource.prlimit(pid, kind, (most, before[1]))
    try:
        yield
    finally:
        resource.prlimit(pid, kind, before)


@pytest.fixture
def new_files():
    gc.collect()
    before = files_of()
    return lambda: files_of() - before


@pytest.fixture
def release(pool, tmp_path):
    """Occupy the worker until this function is called."""

    def hold(path):
        while not path.exists():
            time.sleep(0.01)

    pool.submit(hold, tmp_path / "go")
    yield (tmp_path / "go").touch
    (tmp_path / "go").touch()


@pytest.mark.parametrize("is_read_only", [False, True])
@pytest.mark.parametrize("changed", [1, 300_001, -1])
def test_buffers_share_a_file_only_if_all_their_bytes_are_equal(is_read_only, changed):
    data = bytearray(600_000)
    memory = memoryview(data).toreadonly() if is_read_only else memoryview(data)
    first = file_of(memory)
    assert file_of(memory) is first
    data[changed] = 1
    assert (first.content(), file_of(memory).content()) == (bytes(len(data)), data)


def test_nothing_changes_a_file():
    file = file_of(memoryview(bytearray(200_000)))
    file.address.mapped()[0] = 1
    with pytest.raises(PermissionError):
        os.pwrite(file.address.descriptor, b"1", 0)
    assert file.address.mapped() == bytes(200_000)


def test_files_work_in_a_python_that_was_built_with_old_headers(monkeypatch):
    monkeypatch.delattr(os, "O_PATH", raising=False)
    assert file_of(memoryview(bytearray(200_000))).address.mapped() == bytes(200_000)


def test_an_address_does_not_open_what_has_got_its_descriptor(tmp_path):
    address = file_of(memoryview(bytearray(200_000))).address
    other = file_of(memoryview(b"1" * 200_000))
    os.mkfifo(tmp_path / "pipe")
    pipe = os.open(tmp_path / "pipe", os.O_RDONLY | os.O_NONBLOCK)  # without a writer, opening it again would block
    for descriptor in other.address.descriptor, pipe:
        with pytest.raises(FileNotFoundError):
            address._replace(descriptor=descriptor).mapped()
    os.close(pipe)


def test_waiting_tasks_share_one_file_which_ends_with_them(pool, release, new_files):
    array = np.ones(LENGTH)
    futures = [pool.submit(np.sum, array.copy()) for _ in range(6)]
    assert len(new_files()) == 1
    assert futures.pop().cancel()
    release()
    assert [future.result() for future in futures] == [LENGTH] * 5
    until(lambda: not new_files())


def test_the_number_of_files_is_limited(pool, release, new_files, monkeypatch):
    monkeypatch.setattr(_files, "MAX_DESCRIPTORS", len(_files._holders) + 3)
    results = pool.map(np.sum, (np.full(LENGTH, number) for number in range(12)))
    assert len(new_files()) == 3
    release()
    assert list(results) == [LENGTH * number for number in range(12)]


def test_a_mapped_file_is_not_copied_while_its_task_waits(pool, release, new_files, tmp_path):
    np.save(tmp_path / "rows.npy", np.arange(12 * LENGTH).reshape(12, -1))
    rows = np.asarray(np.load(tmp_path / "rows.npy", mmap_mode="r"))
    results = pool.map(np.min, rows)
    assert len(new_files()) <= 1
    release()
    assert list(results) == [LENGTH * number for number in range(12)]


def test_a_task_may_keep_its_arrays(pool):
    def keep(array):
        kept = vars(sys).setdefault("kept_by_a_test", [])
        kept.append(array)
        return [each[-1] for each in kept]

    count = sealed_parts.MAX_SEALED + 5
    *_, last = pool.map(keep, (np.full(LENGTH, number) for number in range(count)))
    assert sorted(last) == list(range(count))
    assert len(files_of(pool.submit(os.getpid).result())) <= sealed_parts.MAX_SEALED
    pool.submit(delattr, sys, "kept_by_a_test").result()


def test_the_arrays_of_a_chunk_leave_descriptors_for_its_tasks(pool):
    def open_files(array):
        with ExitStack() as stack:
            return len([stack.enter_context(io.FileIO(os.devnull)) for _ in range(10)])

    with limited(pool.submit(os.getpid).result(), "RLIMIT_NOFILE", 64):
        assert list(pool.map(open_files, [np.ones(LENGTH)] * 64, chunksize=64)) == [10] * 64


def test_buffers_travel_in_the_calls_if_the_system_refuses_a_file(pool, monkeypatch):
    monkeypatch.setattr(sealed_parts, "create_file", partial(os.dup, -1))
    assert pool.submit(np.sum, np.ones(LENGTH)).result() == LENGTH


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="only root can become another user")
def test_a_worker_that_has_become_another_user_gets_the_buffers_in_its_calls():
    def add(fixed, item):
        runs = vars(sys).setdefault("runs", [])
        runs.append(item[0])
        return fixed[-1] + item[-1], len(runs)

    with ClusterExecutor(1) as pool:
        pool.submit(lambda array: os.setuid(65534), np.ones(LENGTH)).result()  # it may not be allowed to import later
        assert pool._dispatcher.uses_files
        sums, runs = zip(*pool.map(partial(add, np.ones(LENGTH)), [np.full(LENGTH, n) for n in range(5)]), strict=True)
        assert (sums, sorted(runs)) == ((1, 2, 3, 4, 5), [1, 2, 3, 4, 5])
        assert not pool._dispatcher.uses_files


# --- journals


def test_a_result_that_was_cut_off_is_not_in_the_journal():
    journal = Journal(file := io.BytesIO(), None)
    journal.begin()
    start = file.tell()
    assert journal.append(TaskPickler().pickled(np.ones(LENGTH)))
    whole = file.getvalue()[start:]
    for end in *range(300), len(whole) // 2, *range(len(whole) - 30, len(whole)):
        remains = Remains.of([b"", b"", file.getvalue() + whole[:end]])
        assert ([each.load().sum() for each in remains.results], remains.hung_at) == ([LENGTH], None)


def test_a_map_yields_all_results_before_the_task_that_crashes(pool, new_files):
    results = pool.map(lambda n: os._exit(1) if n == 7 else np.full(LENGTH * (n % 2) + 1, n), range(10), chunksize=10)
    assert [next(results)[-1] for _ in range(7)] == list(range(7))
    with pytest.raises(WorkerLost) as caught:
        next(results)
    assert "chunk" not in str(caught.value)
    until(lambda: not new_files())


@pytest.mark.slow
def test_a_crash_while_the_reply_is_made_fails_only_the_last_task_of_that_chunk(pool):
    def work(number):
        sys.modules["rpcnet.ext.futures._service"].pack = lambda *_: os._exit(1)
        return number

    assert list(pool.map(abs, range(10, 15), chunksize=5)) == [*range(10, 15)]
    results = pool.map(work, range(3), chunksize=3)
    assert [next(results), next(results)] == [0, 1]
    with pytest.raises(WorkerLost):
        next(results)


USE_ALL_DESCRIPTORS = """
import os, resource
from contextlib import suppress
from rpcnet._net.rpc.sealed_parts import create_file
from rpcnet.ext.futures._files import file_of

resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100))
kept = [file_of(memoryview(bytearray(200_000)))]
assert kept[0] is not None
with suppress(OSError):
    while True:
        kept.append(create_file())
assert len(kept) > 30
assert file_of(memoryview(bytearray(200_000))) is kept[0]
assert file_of(memoryview(bytearray(300_000))) is None
for _ in range(20):
    os.open(os.devnull, os.O_RDONLY)
"""


@pytest.mark.slow
def test_files_leave_descriptors_for_the_script():
    """It needs its own process: in this one, a pool or the garbage collector may close a descriptor at any time."""
    subprocess.run([sys.executable, "-c", USE_ALL_DESCRIPTORS], check=True)


def test_chunks_stay_whole_if_a_worker_cannot_write_their_journals(pool, monkeypatch):
    dispatcher, calls = pool._dispatcher, []
    monkeypatch.setattr(dispatcher, "_send", lambda chunk, send=dispatcher._send: calls.append(1) or send(chunk))
    with limited(pool.submit(os.getpid).result(), "RLIMIT_FSIZE", 0):
        assert list(pool.map(abs, range(50), chunksize=50)) == list(range(50))
    assert len(calls) <= 3


@pytest.mark.slow
def test_a_crash_fails_only_its_chunk_if_its_worker_cannot_write_a_journal(pool):
    pool.submit(lambda: (resource := __import__("resource")).setrlimit(resource.RLIMIT_FSIZE, (0, 0))).result()
    with pytest.raises(WorkerLost, match="all 3 tasks of its chunk"):
        next(pool.map(lambda n: n and os._exit(1), range(3), chunksize=3))
    assert pool.submit(abs, -1).result() == 1
