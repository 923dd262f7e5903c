"""The garbage collector leaves the blocks of dropped generators in any thread, and with any lock held."""

from __future__ import annotations

import gc
import queue
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from _shop import PATIENCE, Shop, node

from rpcnet._util.garbage import is_collecting, watch_collections
from rpcnet.ext import sync
from rpcnet.ext.sync import _threads
from rpcnet.ext.sync._jobs import NEVER

needs_workers = pytest.mark.skipif(sys.platform == "win32", reason="needs POSIX")


@pytest.fixture(autouse=True)
def only_explicit_collections(monkeypatch):
    monkeypatch.setattr(_threads, "_CLOSE_TIMEOUT", 2 * PATIENCE)  # it would hide a deadlock
    gc.disable()
    yield
    gc.enable()


@pytest.fixture
def shop():
    return Shop()


@pytest.fixture
def client(shop):
    with node(shop) as served, sync.connect(served.address) as client:
        yield client


class Finalizer:
    """Calls a function when it is collected."""

    def __init__(self, function):
        self.function = function
        self.cycle = self

    def __del__(self):
        self.function()


def inside(block):
    """Return a generator that has entered a block."""

    def stay():
        with block:
            yield

    next(generator := stay())
    return generator


def drop_in_cycle(value):
    cycle = [value]
    cycle.append(cycle)


def run_in(thread, function):
    """Call a function in the event loop of a client's thread."""
    results = queue.SimpleQueue()
    bridge, _ = thread.opened(NEVER)
    bridge.run_soon(lambda: results.put(function()))
    results.get(timeout=PATIENCE)


def collect_in_own_thread(client):
    run_in(client._source._thread, gc.collect)


def collect_while_its_thread_waits(client):
    """Collect like a thread that holds a lock, such as that of a log, which the client's thread needs."""
    is_waiting, is_released, outcomes = threading.Event(), threading.Event(), queue.SimpleQueue()

    def wait():
        is_waiting.set()
        outcomes.put(is_released.wait(PATIENCE))

    bridge, _ = client._source.opened(NEVER)
    bridge.run_soon(wait)
    assert is_waiting.wait(PATIENCE)
    gc.collect()
    is_released.set()
    assert outcomes.get(timeout=PATIENCE)


each_place = pytest.mark.parametrize("collect", [collect_in_own_thread, collect_while_its_thread_waits])


def test_only_the_collecting_thread_counts_as_collecting():
    watch_collections()
    seen = []
    with ThreadPoolExecutor(1) as other:
        other.submit(gc.collect).result()
        Finalizer(lambda: seen.extend([is_collecting(), other.submit(is_collecting).result()]))
        gc.collect()
    assert (seen, is_collecting()) == ([True, False], False)


@pytest.mark.medium
@each_place
@pytest.mark.parametrize(
    "open_block",
    [lambda stub: stub.count(1, "hang"), lambda stub: sync.scatter(stub.hang, [1])],
    ids=["stream", "scatter"],
)
def test_a_collected_block_cancels_its_call(open_block, collect, client, shop):
    drop_in_cycle(inside(open_block(client.stub(Shop))))
    assert shop.next_event() == "hangs"
    collect(client)
    assert shop.next_event() == "cancelled"
    assert client.stub(Shop).double(2) == 4


def test_the_clients_thread_may_drop_the_last_reference_to_a_reader(client, shop):
    readers = [inside(client.stub(Shop).count(1, "hang"))]
    assert shop.next_event() == "hangs"
    run_in(client._source._thread, readers.clear)
    assert shop.next_event() == "cancelled"


def test_a_collected_scatter_does_not_wait_for_its_functions():
    is_released, news = threading.Event(), queue.SimpleQueue()

    def wait(_):
        news.put(threading.current_thread())
        news.put(is_released.wait(PATIENCE))

    drop_in_cycle(inside(sync.scatter(wait, [1])))
    thread = news.get(timeout=PATIENCE)
    gc.collect()
    is_released.set()
    assert news.get(timeout=PATIENCE)
    thread.join(PATIENCE)
    assert not thread.is_alive()


@each_place
def test_a_finalizer_closes_a_client_while_another_one_starts(collect, client):
    client.stub(Shop).double(1)
    Finalizer(client.close)
    with _threads.process().lock:
        collect(client)
    assert not client._source._thread.is_usable


@pytest.mark.slow
@needs_workers
def test_a_finalizer_in_the_thread_of_local_workers_cannot_call_them():
    def call(stub):
        try:
            stub.double(1)
        except RuntimeError as error:
            errors.append(str(error))

    errors = []
    with sync.start_workers(Shop, workers=1) as cluster:
        Finalizer(partial(call, cluster.stub(Shop)))
        run_in(cluster._source._node, gc.collect)
        assert cluster.stub(Shop).double(2) == 4
    assert "would stop the event loop" in errors[0]


@pytest.mark.slow
@needs_workers
def test_a_collected_block_of_an_executor_lets_its_tasks_finish(tmp_path):
    from rpcnet.ext.futures import ClusterExecutor  # noqa: PLC0415 - the other tests need no extra

    def wait_for(path):
        while not path.exists():
            threading.Event().wait(0.01)
        return "done"

    before = set(_threads.process().threads)
    with ClusterExecutor(1) as pool:
        future = pool.submit(wait_for, tmp_path / "go")
        drop_in_cycle(inside(pool))
        run_in((_threads.process().threads - before).pop(), gc.collect)
        (tmp_path / "go").touch()
        assert future.result(PATIENCE) == "done"
