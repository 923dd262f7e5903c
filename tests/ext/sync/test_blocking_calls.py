"""The blocking client calls real nodes, which run in other threads."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import gc
import hashlib
import math
import pickle
import queue
import signal
import socket
import sqlite3
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress

import pytest
import trio
from _shop import PATIENCE, Shop, SoldOut, node, server

import rpcnet
from _ports import free_port
from rpcnet.ext import sync

tenant = contextvars.ContextVar("tenant", default="")


async def add_tenant(call, proceed):
    call.metadata["tenant"] = tenant.get()
    return await proceed()


@pytest.fixture(scope="module")
def served():
    with node(shop := Shop(), tags={"zone": "a"}) as opened:
        yield shop, opened.address


@pytest.fixture
def shop(served):
    served[0].events = queue.SimpleQueue()
    return served[0]


@pytest.fixture(scope="module")
def address(served):
    return served[1]


@pytest.fixture(scope="module")
def cluster(address):
    with sync.connect_cluster([address], name="web") as client:
        client.stub(Shop).double(1)  # it connects now, and not within a test's short timeout
        yield client


@pytest.fixture(scope="module")
def with_middleware(address):
    with sync.connect(address, middleware=iter([add_tenant])) as client:
        client.stub(Shop).double(1)  # as above
        yield client


@pytest.fixture(params=["cluster", "with_middleware"])
def client(request):
    return request.getfixturevalue(request.param)


@pytest.fixture
def stub(client):
    return client.stub(Shop)


def client_threads():
    return {thread for thread in threading.enumerate() if thread.name == "rpcnet client"}


@contextmanager
def silent_address():
    with socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", free_port()))
        yield f"127.0.0.1:{silent.getsockname()[1]}"


@contextmanager
def ctrl_c_when_it_hangs(shop):
    def interrupt():
        assert shop.next_event() == "hangs"
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    if sys.platform == "win32" or threading.current_thread() is not threading.main_thread():
        pytest.skip("needs signals")
    with ThreadPoolExecutor(1) as pool, pytest.raises(KeyboardInterrupt):  # noqa: PT012 - either may be interrupted
        pool.submit(interrupt)
        yield


# --- unary calls


@pytest.mark.quick
def test_a_call_returns_its_result(stub):
    assert stub.double(4, plus=1) == 9
    assert stub.echo(b"x" * 300_000) == b"x" * 300_000
    assert "Shop.double" in repr(stub.double)


@pytest.mark.quick
def test_errors_have_their_classes(stub):
    with pytest.raises(SoldOut) as caught:
        stub.buy("tea")
    assert caught.value.item == "tea"
    with pytest.raises(rpcnet.InvalidArgument, match="number"):
        stub.double("four")


@pytest.mark.quick
def test_the_typed_forms_make_the_same_calls(client):
    assert client.call(Shop.double, 4) == client.call(Shop.double, number=4) == client.call("Shop.double", 4) == 8
    assert 0 < client.method(Shop.time_left, timeout=500)() <= 500
    with client.call(Shop.count, 3) as numbers:
        assert list(numbers) == [0, 1, 2]


@pytest.mark.slow
def test_the_options_of_a_stub_apply(cluster):
    assert cluster.stub(Shop, where="zone=a", metadata={"k": "v"}).who() == ("shop", "web", {"k": "v"})
    with pytest.raises(rpcnet.NoWorkers):
        cluster.stub(Shop, where="zone=b").who()


def test_the_cluster_can_be_listed_and_called_as_a_whole(cluster):
    [only] = cluster.nodes()
    assert cluster.call_all_workers(Shop.double, 2) == {only: 4}


def test_a_client_reports_its_backlog(cluster):
    def call():
        with pytest.raises(rpcnet.NoWorkers):
            cluster.stub(Shop, where="zone=b", wait_for_worker=0.5).who()

    thread = threading.Thread(target=call)
    thread.start()
    while not (waiting := cluster.statistics().waiting_calls) and thread.is_alive():
        pass
    thread.join()
    assert waiting == {"Shop": 1}


def test_middleware_sees_the_context_of_the_calling_thread(with_middleware):
    context = contextvars.copy_context()
    context.run(tenant.set, "acme")
    assert context.run(with_middleware.call, Shop.who)[2] == {"tenant": "acme"}


@pytest.mark.slow
def test_threads_share_a_client_from_its_first_call(address):
    before = client_threads()
    with sync.connect_cluster([address]) as cluster, ThreadPoolExecutor(8) as pool:
        assert list(pool.map(cluster.stub(Shop).double, range(400))) == list(range(0, 800, 2))
        assert len(client_threads() - before) == 1
    assert client_threads() <= before


def test_an_ordinary_call_starts_no_task(cluster, monkeypatch):
    stub = cluster.stub(Shop, timeout=PATIENCE)
    stub.double(1)
    monkeypatch.setattr(trio.lowlevel, "spawn_system_task", None)
    assert stub.double(2) == 4


def test_a_thread_that_runs_asyncio_can_call(address):
    async def main():
        with sync.connect(address) as connection:
            return connection.call(Shop.double, 4)

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        assert runner.run(main()) == 8


@pytest.mark.medium
def test_a_balancing_strategy_that_raises_only_fails_its_call():
    class Broken(rpcnet.RoundRobin):
        def select(self, view):
            raise ZeroDivisionError

    with (
        node(Shop("one")) as one,
        node(Shop("other"), seeds=[one.address]) as other,
        sync.connect_cluster([other.address], balancing=Broken()) as cluster,
    ):
        assert cluster.stub(Shop, node="one", wait_for_worker=PATIENCE).double(1) == 2
        assert cluster.stub(Shop, node="other", wait_for_worker=PATIENCE).double(1) == 2
        with pytest.raises(ZeroDivisionError):
            cluster.call(Shop.who)
        assert cluster.stub(Shop, node="other").double(1) == 2


# --- deadlines and Ctrl-C


def test_the_server_sees_the_timeout(address):
    with sync.connect(address, timeout=1000) as connection:
        assert 900 < connection.stub(Shop).time_left() <= 1000
        assert 400 < connection.stub(Shop, timeout=500).time_left() <= 500


def test_there_is_no_timeout_by_default(stub):
    assert stub.time_left() == math.inf


def test_a_timeout_is_both_kinds_of_error(client):
    with pytest.raises(TimeoutError) as caught:
        client.stub(Shop, timeout=0.05).hang(2)
    assert isinstance(caught.value, rpcnet.DeadlineExceeded)
    assert client.call(Shop.double, 1) == 2


def test_the_servers_own_deadline_error_is_a_timeout_too(stub):
    with pytest.raises(TimeoutError, match="too late") as caught:
        stub.late()
    copy = pickle.loads(pickle.dumps(caught.value))
    assert (type(copy), copy.hops[0].method) == (sync.CallTimeout, "Shop.late")


def test_ctrl_c_cancels_the_handler_and_the_client_stays_usable(stub, shop):
    with ctrl_c_when_it_hangs(shop):
        stub.hang()
    assert shop.next_event() == "cancelled"
    assert stub.double(1) == 2


def test_ctrl_c_cancels_a_stream(stub, shop):
    with ctrl_c_when_it_hangs(shop), stub.count(1, "hang") as numbers:
        list(numbers)
    assert shop.next_event() == "cancelled"


# --- the life of a client


def test_making_a_client_starts_nothing():
    before = client_threads()
    with silent_address() as nowhere, sync.connect_cluster([nowhere]) as cluster:
        cluster.stub(Shop)
        assert nowhere in repr(cluster)
        assert client_threads() <= before


@pytest.mark.medium
@pytest.mark.parametrize("connect", [sync.connect, lambda at, **more: sync.connect_cluster([at], **more)])
def test_a_call_fails_while_the_cluster_is_down_and_a_later_one_succeeds(connect):
    with silent_address() as address:
        client = connect(address, config=rpcnet.RpcConfig(connect_timeout=0.5))
        stub = client.stub(Shop)
        with pytest.raises(rpcnet.Unavailable, match=address) as caught:
            stub.double(1)
        assert caught.value.never_ran
    with client, node(Shop(), bind=address):
        for _ in range(2 * PATIENCE):  # a slow machine needs longer than the short connect_timeout
            try:
                assert stub.double(1) == 2
                break
            except rpcnet.Unavailable:
                continue
        else:
            pytest.fail("no call succeeded")


def test_the_timeout_includes_connecting():
    with (
        silent_address() as address,
        sync.connect(address, config=rpcnet.RpcConfig(connect_timeout=60)) as connection,
        pytest.raises(TimeoutError, match=f"connecting to {address}"),
    ):
        connection.stub(Shop, timeout=0.05).double(1)


def test_a_rejected_client_says_why(address):
    with sync.connect(address, server="another") as connection, pytest.raises(rpcnet.Unauthenticated):
        connection.call(Shop.double, 1)


def test_closing_ends_running_calls_and_later_ones(address, shop):
    with ThreadPoolExecutor(1) as pool:
        with sync.connect(address) as connection:
            running = pool.submit(connection.call, Shop.hang)
            assert shop.next_event() == "hangs"
        assert isinstance(running.exception(PATIENCE), rpcnet.Unavailable)
    assert shop.next_event() == "cancelled"
    with pytest.raises(rpcnet.Unavailable, match="closed"):
        connection.call(Shop.double, 1)


def test_closing_fails_open_streams_and_calls_that_wait_for_a_worker(address):
    with sync.connect_cluster([address]) as cluster:
        waiting = sync.scatter(cluster.stub(Shop, where="zone=b", wait_for_worker=600).double, [1])
        with cluster.stub(Shop).count(0, "stall") as numbers, waiting as results:
            cluster.close()
            with pytest.raises(rpcnet.Unavailable):
                next(numbers)
            with pytest.raises(rpcnet.RpcNetError):
                next(results)


def test_a_call_that_reaches_an_ended_run_fails(address):
    with sync.connect(address) as connection:
        loop, remote, until = connection.stub(Shop).double.bind()
    with pytest.raises(rpcnet.Unavailable, match="closed"):
        sync._jobs.BridgedTask(loop, remote.name, until, trio.sleep_forever).run()


@pytest.mark.slow
def test_a_client_that_is_dropped_closes_but_not_while_a_stub_lives(address):
    before = client_threads()
    stub = sync.connect(address).stub(Shop)
    assert stub.double(1) == 2
    gc.collect()
    assert stub.double(1) == 2
    [thread] = client_threads() - before
    del stub
    gc.collect()
    thread.join(PATIENCE)
    assert not thread.is_alive()


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda c: sync.connect("no port"), "address"),
        (lambda c: sync.connect_cluster([]), "seeds"),
        (lambda c: c.stub(Shop, timeout=0), "timeout"),
        (lambda c: c.stub(Shop, timeout="5"), "timeout"),
        (lambda c: c.stub(Shop, where="a=="), "a=="),
        (lambda c: c.stub(int), "not a service"),
        (lambda c: c.call(Shop().double, 1), "service class"),
        (lambda c: c.call("Shop.double", number=1), "by position"),
        (lambda c: sync.scatter(Shop.double, []), "stub"),
        (lambda c: sync.scatter(c.stub(Shop).count, []), "without streams"),
        (lambda c: sync.scatter(c.stub(Shop).double, [], concurrency=0), "concurrency"),
    ],
)
def test_mistakes_are_reported_at_once(cluster, mistake, message):
    with pytest.raises(rpcnet.ConfigError, match=message):
        mistake(cluster)


def test_middleware_cannot_wait_for_its_own_client(address):
    async def reenter(call, proceed):
        return connection.call(Shop.double, 1)

    with sync.connect(address, middleware=[reenter]) as connection, pytest.raises(RuntimeError, match="event loop"):
        connection.call(Shop.double, 1)


# --- streams


def test_results_are_read_in_a_block(stub):
    with stub.count(1000) as numbers:
        assert list(numbers) == list(range(1000))
        assert list(numbers) == []


@pytest.mark.medium
@pytest.mark.parametrize(("then", "error"), [("fail", rpcnet.Aborted), ("hang", rpcnet.CallCancelled)])
def test_a_broken_stream_does_not_end_normally_if_middleware_catches_the_cause(address, shop, then, error):
    cancels = queue.SimpleQueue()

    async def forgive(call, proceed):
        with trio.CancelScope() as scope, suppress(rpcnet.Aborted):
            cancels.put(functools.partial(trio.lowlevel.current_trio_token().run_sync_soon, scope.cancel))
            await proceed()

    with sync.connect(address, middleware=[forgive]) as connection:
        with connection.stub(Shop).count(1, then) as numbers:
            assert next(numbers) == 0
            if then == "hang":
                assert shop.events.get(timeout=PATIENCE) == "hangs"
                cancels.get()()
            with pytest.raises(error):
                next(numbers)
            list(numbers)
            pytest.fail("the results have ended normally")
        if then == "hang":
            assert shop.events.get(timeout=PATIENCE) == "cancelled"


def test_the_values_before_an_error_arrive(stub):
    read = []
    with stub.count(3, "fail") as numbers, pytest.raises(rpcnet.Aborted):
        read.extend(numbers)
    assert read == [0, 1, 2]


def test_leaving_a_stream_cancels_its_handler(stub, shop):
    with stub.count(1, "hang") as numbers:
        assert next(numbers) == 0
        assert shop.next_event() == "hangs"
    assert shop.next_event() == "cancelled"


def test_the_timeout_covers_a_whole_stream(client):
    with pytest.raises(TimeoutError), client.stub(Shop, timeout=0.05).count(1, "stall") as numbers:
        list(numbers)


def test_a_stream_that_was_read_to_its_end_stays_ended_after_its_block(stub):
    with stub.count(3) as numbers:
        assert list(numbers) == [0, 1, 2]
    assert list(numbers) == []


@pytest.mark.medium
@pytest.mark.parametrize("is_waiting", [True, False])
@pytest.mark.parametrize("is_bidirectional", [False, True])
@pytest.mark.parametrize("has_middleware", [False, True])
def test_leaving_the_block_fails_a_reading_thread(
    stub, shop, with_middleware, is_waiting, is_bidirectional, has_middleware
):
    def requests():
        yield from (0, 1)
        is_left.wait(PATIENCE)

    def show(numbers):
        for number in numbers:
            if number == 2:
                has_read.set()
                assert is_waiting or is_left.wait(PATIENCE)
        return "end"

    has_read, is_left = threading.Event(), threading.Event()
    if has_middleware:
        stub = with_middleware.stub(Shop)
    with ThreadPoolExecutor(1) as pool:
        with stub.doubled(requests()) if is_bidirectional else stub.count(3, "hang") as numbers:
            assert next(numbers) == 0
            showing = pool.submit(show, numbers)
            assert has_read.wait(PATIENCE)
            assert is_bidirectional or shop.events.get(timeout=PATIENCE) == "hangs"
            while is_waiting and not numbers._job.is_reading:  # No event reports that the thread has asked again.
                assert not showing.done()
                time.sleep(0.001)
        is_left.set()
        assert "inside their block" in str(showing.exception(PATIENCE))
        with pytest.raises(RuntimeError, match="inside their block"):
            next(numbers)
    assert is_bidirectional or shop.events.get(timeout=PATIENCE) == "cancelled"


@pytest.mark.medium
@pytest.mark.parametrize("reason", ["the block fails", "the first read is too late", "the values are passed on"])
def test_a_reading_thread_gets_an_error(stub, shop, reason):
    with ThreadPoolExecutor(1) as pool:
        with suppress(KeyError), stub.count(3, "hang") as numbers:
            assert shop.events.get(timeout=PATIENCE) == "hangs"
            if reason != "the first read is too late":
                assert pool.submit(next, numbers).result(PATIENCE) == 0
            if reason == "the block fails":
                raise KeyError
        reading = pool.submit(stub.add_up if reason == "the values are passed on" else sum, numbers)
        with pytest.raises(RuntimeError, match="inside their block"):
            reading.result(PATIENCE)
    assert shop.events.get(timeout=PATIENCE) == "cancelled"


def test_a_stream_explains_wrong_use(stub):
    call = stub.count(3)
    with pytest.raises(TypeError, match="with stub"):
        list(call)
    with call as numbers:
        pass
    with pytest.raises(RuntimeError, match="inside their block"):
        next(numbers)
    with pytest.raises(RuntimeError, match="once"), call:
        pass
    with pytest.raises(rpcnet.InvalidArgument), stub.count("three"):
        pytest.fail("entered")


def test_requests_are_any_iterable_and_are_taken_in_the_calling_thread(stub):
    with closing(sqlite3.connect(":memory:")) as database:
        rows = database.execute("select 1 union select 2")
        assert stub.add_up(numbers=(row[0] for row in rows)) == stub.add_up([1, 2]) == 3


def test_an_error_of_the_requests_is_raised(stub):
    def broken():
        yield 1
        raise KeyError("gone")

    with pytest.raises(KeyError):
        stub.add_up(broken())
    with pytest.raises(KeyError), stub.doubled(broken()) as numbers:
        list(numbers)


def test_requests_can_depend_on_results(stub):
    requests = queue.SimpleQueue()
    requests.put(1)
    seen = []
    with stub.doubled(iter(requests.get, None)) as numbers:
        for number in numbers:
            seen.append(number)
            requests.put(number if number < 8 else None)
    assert seen == [2, 4, 8]


# --- files


@pytest.mark.medium
def test_files_are_sent_and_saved(cluster, tmp_path):
    stub, data, positions = cluster.stub(Shop), bytes(range(256)) * 4000, []
    (tmp_path / "a").write_bytes(data)
    with (tmp_path / "a").open("rb") as file:
        stub.upload(str(tmp_path / "b"), file)
    stub.upload(str(tmp_path / "c"), rpcnet.read_file(tmp_path / "b"))
    with stub.download(str(tmp_path / "c")) as blocks:
        sync.save_file(
            tmp_path / "d",
            blocks,
            sha256=hashlib.sha256(data).hexdigest(),
            progress=lambda position: positions.append((position, threading.get_ident())),
        )
    assert (tmp_path / "d").read_bytes() == data
    assert positions[-1] == (len(data), threading.get_ident())


def test_a_damaged_file_is_not_kept(tmp_path):
    with pytest.raises(rpcnet.DataLoss):
        sync.save_file(tmp_path / "a", [b"tea"], sha256="0" * 64)
    assert list(tmp_path.iterdir()) == []


# --- scatter


@pytest.mark.medium
def test_scatter_returns_results_in_order_with_their_items_and_workers(stub):
    with sync.scatter(functools.partial(stub.double, plus=1), range(200), concurrency=8) as results:
        with pytest.raises(RuntimeError, match="no result"):
            _ = results.item
        assert "Shop.double" in repr(results)
        for number, result in enumerate(results):
            assert (results.item, result) == (number, 2 * number + 1)
            assert results.worker
    assert number == 199


def test_scatter_sends_each_item_as_it_was_and_takes_few_ahead(stub):
    buffer = []

    def items():
        for _ in range(20):
            buffer.append(1)
            yield buffer

    with sync.scatter(stub.total, items(), concurrency=4) as results:
        assert next(results) == 1
        assert len(buffer) == 4
        assert list(results) == list(range(2, 21))


def test_unordered_results_pass_a_slow_call_which_leaving_cancels(stub, shop):
    with sync.scatter(stub.hang, [1, 0], ordered=False) as results:
        assert next(results) == 0
        assert shop.next_event() == "hangs"
    assert shop.next_event() == "cancelled"


@pytest.mark.parametrize(("item", "error"), [(-1, rpcnet.NotFound), ("one", rpcnet.InvalidArgument)])
def test_an_error_ends_scatter_without_waiting_for_its_turn(stub, item, error):
    with pytest.raises(error), sync.scatter(stub.hang, [2, item]) as results:
        next(results)


def test_no_result_of_scatter_follows_an_exit_in_a_middleware(address):
    async def leave(_call, _proceed):
        sys.exit(1)

    with (
        sync.connect(address, middleware=[leave]) as connection,
        sync.scatter(connection.stub(Shop).double, [1]) as results,
    ):
        with pytest.raises(SystemExit):
            next(results)
        assert list(results) == []


def test_scatter_can_return_errors(stub):
    with sync.scatter(stub.double, [1, -1, "one", 2], return_errors=True) as results:
        assert [type(result) for result in results] == [int, rpcnet.NotFound, rpcnet.InvalidArgument, int]


def test_scatter_does_not_try_to_connect_for_every_item(address):
    with sync.connect(address, server="another") as connection:
        block = sync.scatter(connection.stub(Shop).double, [1, 2], return_errors=True)
        with pytest.raises(rpcnet.Unauthenticated), block:
            pytest.fail("entered")


def test_each_call_of_scatter_has_the_timeout(client):
    begun = time.perf_counter()
    with sync.scatter(client.stub(Shop, timeout=0.05).hang, [2, 2, 2], concurrency=1, return_errors=True) as results:
        assert [type(error) for error in results] == [sync.CallTimeout] * 3
    assert time.perf_counter() - begun > 0.14


def test_scatter_takes_a_selector_only_in_a_cluster(cluster, with_middleware):
    with pytest.raises(rpcnet.NoWorkers), sync.scatter(cluster.stub(Shop).double, [1], where="zone=b") as results:
        next(results)
    with pytest.raises(rpcnet.ConfigError, match="one server"):
        sync.scatter(with_middleware.stub(Shop).double, [1], where="zone=b")


# --- calls from plain handlers


@pytest.fixture(params=["its node", "a client", "a client with middleware"])
def inner_stub(request, cluster, with_middleware):
    """Return a function that returns a stub, in a handler."""
    clients = {"a client": lambda: cluster, "a client with middleware": lambda: with_middleware}
    return lambda **options: clients.get(request.param, sync.current_node)().stub(Shop, **options)


def test_the_calls_of_a_handler_inherit_its_deadline(cluster, shop, inner_stub):
    shop.inner = lambda: inner_stub(timeout=9000).time_left()
    assert 900 < cluster.stub(Shop, timeout=1000).relay() <= 1001
    shop.inner = lambda: inner_stub(timeout=500).time_left()
    assert 400 < cluster.stub(Shop, timeout=1000).relay() <= 501


@pytest.mark.medium
def test_the_calls_of_a_batched_handler_inherit_the_deadline_of_its_batch(cluster):
    @rpcnet.service
    class Batched:
        @rpcnet.rpc
        @rpcnet.batched()
        def relay(self, item: list[int]) -> list[float]:
            return [cluster.stub(Shop).time_left()] * len(item)

    with server(Batched()) as front, sync.connect(front.address) as connection:
        assert 900 < connection.stub(Batched, timeout=1000).relay(1) <= 1001


def test_a_detached_call_has_no_deadline(cluster, shop):
    shop.inner = rpcnet.detached()(cluster.stub(Shop).time_left)
    assert cluster.stub(Shop, timeout=1000).relay() == math.inf


def test_cancelling_a_handler_cancels_the_call_that_it_waits_for(cluster, shop, inner_stub):
    shop.inner = lambda: inner_stub().hang()
    with ctrl_c_when_it_hangs(shop):
        cluster.call(Shop.relay)
    events = [shop.next_event(), shop.next_event()]
    events.remove("cancelled")
    assert isinstance(events[0], trio.Cancelled)


@pytest.mark.skipif(sys.platform == "win32", reason="needs signals")
def test_ctrl_c_ends_a_call_even_if_the_signal_does_not_wake_its_thread(cluster, shop):
    def interrupt():
        assert shop.next_event() == "hangs"
        signal.pthread_kill(threading.get_ident(), signal.SIGINT)

    with ThreadPoolExecutor(1) as pool, pytest.raises(KeyboardInterrupt):  # noqa: PT012 - either may be interrupted
        pool.submit(interrupt)
        cluster.call(Shop.hang)
    assert shop.next_event() == "cancelled"


def has_no_node(message):
    with pytest.raises(RuntimeError, match=message):
        sync.current_node()
    return 1.0


@pytest.mark.medium
def test_a_server_has_no_node_to_call_through():
    with server(shop := Shop()) as opened, sync.connect(opened.address) as connection:
        shop.inner = lambda: has_no_node("not part of a cluster")
        assert connection.call(Shop.relay) == 1


@pytest.mark.medium
@pytest.mark.parametrize("connect", [sync.connect, lambda address: sync.connect_cluster([address])])
def test_clients_stubs_and_methods_can_be_pickled_before_and_after_their_first_call(address, connect):
    with connect(address) as client:
        stub = client.stub(Shop)
        for _ in range(2):
            copied_client, copied_stub, copied_method = pickle.loads(pickle.dumps((client, stub, stub.double)))
            with copied_client:
                assert [copied_client.call(Shop.double, 1), copied_stub.double(2), copied_method(3)] == [2, 4, 6]
            assert stub.double(4) == client.call(Shop.double, 4) == 8


def test_a_pickle_of_a_stub_never_holds_a_secret(address):
    with sync.connect(address, security=rpcnet.Security.default()) as connection:
        stub = connection.stub(Shop)
        for _ in range(2):
            with pytest.raises(TypeError, match="holds secrets"):
                pickle.dumps(stub.double)
            assert stub.double(1) == 2


@pytest.mark.parametrize(
    ("asynchronous", "blocking", "omitted"),
    [
        (
            rpcnet.ClusterClient,
            sync.ClusterClient,
            {"call_worker", "events", "keep_warm", "name", "open_nursery", "registry"},
        ),
        (rpcnet.Connection, sync.Connection, {"address", "is_connected", "name", "server"}),
    ],
)
def test_a_public_method_of_an_async_client_is_blocking_too_or_listed_as_omitted(asynchronous, blocking, omitted):
    assert {name for name in dir(asynchronous) if not name.startswith("_")} - set(dir(blocking)) == omitted
