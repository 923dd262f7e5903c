"""In a worker process, a plain service with ``concurrency=1`` lives in one thread."""

from __future__ import annotations

import gzip
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import trio
from _home_app import Database, Loading, Mixed, Other, Stuck, Ticking, Writer
from _pools import needs_workers, until

import rpcnet
from rpcnet._processes.homes import wants_main_thread
from rpcnet._processes.process import StopLimits
from rpcnet._processes.supervisor import PoolSupervisor
from rpcnet.ext.sync import start_workers

pytestmark = [needs_workers, pytest.mark.slow, pytest.mark.untraced]

PLAIN = Path(__file__).with_name("_home_app.py").read_text().partition("# Only plain services")[0]


@pytest.fixture(scope="module")
def cluster():
    with start_workers(Database, Other, workers=1) as cluster:
        yield cluster


def test_the_first_service_lives_in_the_main_thread_and_each_further_one_in_its_own(cluster):
    assert cluster.call(Database.threads) == ["MainThread"] * 3
    assert cluster.call(Other.threads) == ["MainThread", "rpcnet Other", "rpcnet Other"]
    assert cluster.call(Database.alarm) == "rang"


def test_only_the_threads_of_a_constructor_delay_the_exit(cluster):
    assert cluster.call(Database.starts_daemons) == [False, True, True]


def test_every_shape_of_method_uses_the_connection_of_the_constructor(cluster):
    database = cluster.stub(Database)
    assert database.double(21) == database.with_timeout(21) == database.through_self(21) == 42
    assert database.total(iter([1, 2])) == 6
    with database.each([1, 2]) as values:
        assert list(values) == [2, 4]
    with pytest.raises(rpcnet.Internal) as raised:
        database.double(1 << 70)
    assert "OverflowError" in raised.value.remote_traceback


def test_a_handler_reaches_the_event_loop_and_other_services(cluster):
    assert cluster.call(Database.from_loop) == "rpcnet event loop"
    assert cluster.call(Database.nested, 4) == 8


def test_the_constructor_keeps_its_run_and_its_context_variables(cluster):
    assert cluster.call(Database.from_constructor) == (True, "set")


@pytest.mark.parametrize("timeout", [None, 0.2], ids=["of the method", "of the stub"])
def test_a_handler_notices_its_timeout_and_keeps_its_process(cluster, timeout):
    pid = cluster.call(Database.pid)
    with pytest.raises(rpcnet.DeadlineExceeded):
        cluster.method(Database.spin if timeout else Database.spin_briefly, timeout=timeout)()
    assert cluster.call(Database.pid) == pid


def test_a_fork_that_leaves_its_handler_ends(cluster):
    assert cluster.method(Database.fork, timeout=100)() == 0


def test_the_listing_of_calls_shows_the_stack_of_the_main_thread(cluster, tmp_path):
    os.mkfifo(pipe := tmp_path / "pipe")
    with ThreadPoolExecutor(1) as threads:
        call = threads.submit(cluster.call, Database.read, str(pipe))
        with pipe.open("w"):
            listing = cluster.stub(rpcnet.Admin).calls(stacks=True)
        call.result()
    [[stack]] = [each.stacks for each in listing.calls if each.method == "Database.read"]
    assert stack[0].endswith("in Database.read")


def test_the_event_loop_keeps_the_main_thread_beside_async_code(caplog):
    with start_workers(Database, Mixed, workers=1) as cluster:
        assert cluster.call(Mixed.thread) == "MainThread"
        assert cluster.call(Database.threads) == ["MainThread", "rpcnet Database", "rpcnet Database"]
    assert "ProgrammingError" not in caplog.text  # __exit__ has closed the connection


@pytest.mark.parametrize("service", [Ticking, Loading])
def test_async_methods_that_are_not_handlers_keep_the_main_thread_too(service):
    assert wants_main_thread([Database])
    assert not wants_main_thread([Database, service])


@pytest.mark.trio
async def test_middleware_keeps_the_main_thread():
    pool = rpcnet.ProcessPool(Database, workers=1, middleware="_home_app:in_main_thread")
    async with rpcnet.Node(services=[pool]) as node:
        assert await node.stub(Database).double(21) == 42


@pytest.mark.trio
@pytest.mark.parametrize("app", ["make", "instance"])
async def test_a_factory_and_an_object_of_the_import_get_the_main_thread(app, tmp_path, monkeypatch):
    (tmp_path / "plain_app.py").write_text(f"{PLAIN}\ninstance = Database()\ndef make(): return [Database()]")
    monkeypatch.syspath_prepend(tmp_path)
    async with rpcnet.Node(services=[rpcnet.ProcessPool(f"plain_app:{app}", workers=1)]) as node:
        assert await node.stub(Database).threads() == ["MainThread"] * 3


@pytest.mark.trio
async def test_a_stuck_main_thread_keeps_no_process_from_leaving_its_service_and_exiting(tmp_path, caplog, monkeypatch):
    def begin(self, node, real=PoolSupervisor.begin):
        supervisors.append(self)
        return real(self, node)

    supervisors = []
    monkeypatch.setattr(PoolSupervisor, "begin", begin)
    os.mkfifo(pipe := tmp_path / "pipe")
    pool = rpcnet.ProcessPool(Stuck, workers=1, arguments={"directory": tmp_path})
    config = rpcnet.NodeConfig(drain_timeout=60)
    async with rpcnet.Node(services=[pool], config=config) as node, trio.open_nursery() as nursery:
        nursery.start_soon(node.stub(Stuck).hang)
        await trio.Path(pipe).read_text()
        nursery.cancel_scope.cancel()
        [process] = supervisors[0].processes
        process.request_stop(StopLimits(60, 60))
        await until(lambda: process.failure)
    assert process.failure == "exited with code 1", caplog.text
    assert (tmp_path / "log").read_text() == "left\natexit\n"


def test_files_that_a_service_keeps_open_are_complete_after_a_clean_exit(tmp_path):
    with start_workers(Writer, workers=1, arguments={"directory": tmp_path}) as cluster:
        cluster.call(Writer.write, "line\n")
    assert (tmp_path / "plain").read_text() == (tmp_path / "cycle").read_text() == "line\n"
    assert gzip.decompress((tmp_path / "packed").read_bytes()) == b"line\n"
