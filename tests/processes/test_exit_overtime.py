"""``rpcnet run`` only waits beyond its exit limit if it may be saving data, and if that wait cannot last forever."""

from __future__ import annotations

import signal
from contextlib import suppress

import pytest
import trio
from _pools import command, connected, needs_workers, until
from test_exit_limit import LATE, NO_TIME_AFTER_THE_DRAIN, RUN, SHOP, WAITS, Shop

import rpcnet

pytestmark = [needs_workers, pytest.mark.slow]

READS_A_QUEUE = """
async def until_exists(name):
    while not os.path.exists(name):
        await asyncio.sleep(0.01)

def checkpoint():
    while not os.path.exists("go on"):
        time.sleep(0.01)
    audit.write(", saved")

@rpcnet.service(asyncio=True)
class Mailer:
    @rpcnet.rpc
    async def send(self) -> None: ...

    async def __aenter__(self):
        self.tasks = await asyncio.TaskGroup().__aenter__()
        self.reading = self.tasks.create_task(asyncio.to_thread(forever))
        self.watching = self.tasks.create_task(self.watch())
        return self

    async def watch(self):
        await until_exists("crash")
        raise ConnectionError("the database is gone")

    async def __aexit__(self, *error):
        self.reading.cancel()
        self.watching.cancel()
        return await self.tasks.__aexit__(*error)

@rpcnet.service(asyncio=True)
class Model:
    @rpcnet.rpc
    async def train(self) -> None: ...

    async def __aenter__(self):
        return self

    async def __aexit__(self, *error):
        await asyncio.to_thread(checkpoint)

both = [Model(), Mailer()]
"""


def serving(application, directory, *options, source=READS_A_QUEUE):
    (directory / "shop.py").write_text(SHOP + NO_TIME_AFTER_THE_DRAIN + source, "utf-8")
    return command(*RUN, f"shop:{application}", "--drain-timeout=0.2", *options, directory=directory)


async def test_a_crashed_node_does_not_wait_for_a_thread_that_its_services_have_left_behind(tmp_path):
    async with serving("Mailer", tmp_path) as (process, output):
        await until(lambda: "ready:" in output())
        (tmp_path / "crash").touch()
        assert await process.wait() == 1
        assert (LATE in output(), WAITS in output()) == (True, False)
    assert (tmp_path / "audit.txt").read_text("utf-8") == "started, ended"


async def test_a_crashed_node_waits_for_a_service_that_is_still_saving_but_not_forever(tmp_path):
    source = READS_A_QUEUE + "rpcnet._processes.exit_limit._LIMITED_OVERTIME = 5"
    async with serving("both", tmp_path, source=source) as (process, output):
        await until(lambda: "ready:" in output())
        (tmp_path / "crash").touch()
        await until(lambda: WAITS in output())
        (tmp_path / "go on").touch()
        assert await process.wait() == 1
        assert LATE in output()
        assert "ConnectionError: the database is gone" in output()
    assert (tmp_path / "audit.txt").read_text("utf-8") == "started, saved, ended"


NEVER_STARTS = """
@rpcnet.service(OPTIONS)
class Shop:
    @rpcnet.rpc
    async def work(self) -> None: ...

    ENTER:
        print("connecting", flush=True)
        WAIT

    def __exit__(self, *error): ...
    async def __aexit__(self, *error): ...
"""


@pytest.mark.parametrize(
    ("options", "enter", "wait"),
    [
        ("", "def __enter__(self)", "forever()"),
        ("", "async def __aenter__(self)", "forever()"),
        ("asyncio=True", "async def __aenter__(self)", "await asyncio.to_thread(forever)"),
    ],
    ids=["thread", "blocked loop", "to_thread"],
)
async def test_a_node_that_has_never_been_ready_obeys_sigterm(options, enter, wait, tmp_path):
    source = NEVER_STARTS.replace("OPTIONS", options).replace("ENTER", enter).replace("WAIT", wait)
    async with serving("Shop", tmp_path, source=source) as (process, output):
        await until(lambda: "connecting" in output())
        process.terminate()
        assert await process.wait() == 1
        assert (LATE in output(), WAITS in output()) == (True, False)


@pytest.mark.parametrize("save", ["await asyncio.to_thread(checkpoint)", "checkpoint()"])
async def test_a_service_may_finish_its_save_although_the_node_has_never_been_ready(save, tmp_path):
    loading = NEVER_STARTS.replace("OPTIONS", "asyncio=True").replace("ENTER", "async def __aenter__(self)")
    source = READS_A_QUEUE.replace("await asyncio.to_thread(checkpoint)", save)
    source += loading.replace("WAIT", "await asyncio.Event().wait()") + "both = [Model(), Shop()]"
    async with serving("both", tmp_path, source=source) as (process, output):
        await until(lambda: "connecting" in output())
        process.terminate()
        await until(lambda: WAITS in output())
        (tmp_path / "go on").touch()
        assert await process.wait() == 0
    assert (tmp_path / "audit.txt").read_text("utf-8") == "started, saved, ended"


async def test_a_changed_file_replaces_a_process_whose_thread_never_ends_but_ctrl_c_waits_for_it(tmp_path):
    async with serving("Mailer", tmp_path, "--reload") as (process, output):
        await until(lambda: "ready:" in output())
        (tmp_path / "other.py").touch()
        await until(lambda: output().count("ready:") == 2)
        assert (LATE in output(), WAITS in output()) == (True, False)
        process.send_signal(signal.SIGINT)
        await until(lambda: WAITS in output())
        process.send_signal(signal.SIGTERM)
        with trio.fail_after(60):
            await process.wait()


SAVES_SLOWLY = """
import trio
import rpcnet._assembly.server
from rpcnet._util.lost_work import note_lost_work

rpcnet._assembly.server.CLEANUP_TIMEOUT = 0.2
signal.signal(signal.SIGUSR1, lambda *_: sys.exit(0))

def checkpoint():
    print("saving", flush=True)
    while not os.path.exists("go on"):
        time.sleep(0.01)
    audit.write(", saved")

@rpcnet.service
class Shop:
    @rpcnet.rpc
    async def work(self) -> int:
        print("working", flush=True)
        await trio.sleep_forever()

    def __enter__(self):
        return self

    def __exit__(self, *error):
        checkpoint()
"""


@pytest.mark.parametrize(
    ("number", "options"),
    [(signal.SIGTERM, ()), (signal.SIGTERM, ("--workers=1",)), (getattr(signal, "SIGUSR1", 0), ())],
    ids=["node", "worker process", "sys.exit"],
)
@pytest.mark.parametrize("has_call", [False, True], ids=["idle", "a call is cut"])
async def test_after_a_signal_a_service_saves_for_as_long_as_it_needs(number, options, has_call, tmp_path):
    async def call(connection):
        with pytest.raises(rpcnet.Unavailable):
            await connection.stub(Shop).work()

    source = SAVES_SLOWLY + "rpcnet._processes.exit_limit._THREAD_SECONDS = 17"
    async with serving("Shop", tmp_path, *options, source=source) as (process, output):
        async with connected(process, output) as connection, trio.open_nursery() as nursery:
            if has_call:
                nursery.start_soon(call, connection)
                await until(lambda: "working" in output())
            process.send_signal(number)
        await until(lambda: "saving" in output())
        # No event says that a limit has not struck. A node with worker processes does not load the shorter limit.
        await trio.sleep(6 if options else 1)
        (tmp_path / "go on").touch()
        assert await process.wait() == (1 if has_call else 0)
    assert (tmp_path / "audit.txt").read_text("utf-8") == "started, saved, ended"


async def test_a_replaced_worker_process_saves_for_longer_than_the_drain_timeout(tmp_path):
    async with serving("Shop", tmp_path, "--workers=1", source=SAVES_SLOWLY) as (process, output):
        await until(lambda: "ready:" in output())
        process.send_signal(signal.SIGHUP)
        await until(lambda: "saving" in output())
        await trio.sleep(6)  # No event says that a limit has not struck.
        (tmp_path / "go on").touch()
        await until(lambda: "saved" in (tmp_path / "audit.txt").read_text("utf-8") or "killed" in output())
        assert "killed" not in output()


@pytest.mark.parametrize(
    ("ending", "options", "message"),
    [
        ("threading.Thread(target=forever, daemon=False).start()", ("--workers=1",), "did not stop in time"),
        ("raise OSError('the disk is full')", ("--workers=1",), "the disk is full"),
        ("note_lost_work()", ("--workers=1",), "exited with code 1"),
        ("note_lost_work()", (), "stopped"),
    ],
)
async def test_a_node_that_has_lost_work_exits_with_1(ending, options, message, tmp_path):
    source = SAVES_SLOWLY.replace("        checkpoint()", f"        {ending}")
    async with serving("Shop", tmp_path, *options, source=source) as (process, output):
        await until(lambda: "ready:" in output())
        process.terminate()
        assert await process.wait() == 1
        assert message in output()


LEAVES = """
import trio

@rpcnet.service
class Shop:
    @rpcnet.rpc
    async def work(self) -> int:
        trio.lowlevel.spawn_system_task(rpcnet.current_node().leave)
        LOSS
        return 0
"""


@pytest.mark.parametrize("loss", ["await trio.sleep_forever()", "threading.Thread(target=forever).start()"])
async def test_a_node_that_was_told_to_leave_has_its_own_code_for_lost_work(loss, tmp_path):
    source = LEAVES.replace("LOSS", loss) + "rpcnet._processes.exit_limit._THREAD_SECONDS = 4"
    async with serving("Shop", tmp_path, source=source) as (process, output):
        async with connected(process, output) as connection:
            with suppress(rpcnet.Unavailable):
                await connection.stub(Shop).work()
        assert await process.wait() == 3


async def test_a_node_that_was_told_to_leave_has_that_code_if_its_exit_fails(tmp_path):
    source = LEAVES.replace("LOSS", "pass") + "    def __enter__(self): ...\n    def __exit__(self, *_): 1 / 0"
    async with serving("Shop", tmp_path, source=source) as (process, output):
        async with connected(process, output) as connection:
            with suppress(rpcnet.Unavailable):
                await connection.stub(Shop).work()
        assert await process.wait() == 3
        assert "ZeroDivisionError" in output()


HOLDS_A_VALUE = """
import rpcnet._handlers.loaded.loaded_values

rpcnet._handlers.loaded.loaded_values.CLEANUP_TIMEOUT = 0.2
rpcnet._processes.exit_limit._THREAD_SECONDS = 17
atexit.register(print, "the exit handlers run", flush=True)

@rpcnet.service
class Shop:
    @rpcnet.loaded(OPTIONS)
    def model(self, name: str):
        KEYWORD [name]

    @rpcnet.rpc(key="name")
    def work(self, name: str = "tiny") -> int:
        with self.model(name):
            print("working", flush=True)
            forever()
"""


@pytest.mark.parametrize(
    ("keyword", "loaded", "options"),
    [("return", "", ()), ("yield", "", ()), ("yield", "", ("--workers=1",)), ("return", "exclusive=True", ())],
)
async def test_a_stuck_handler_that_uses_a_loaded_value_does_not_prevent_the_exit(keyword, loaded, options, tmp_path):
    async def call(connection):
        with pytest.raises(rpcnet.Unavailable):
            await connection.stub(Shop).work()

    source = HOLDS_A_VALUE.replace("KEYWORD", keyword).replace("OPTIONS", loaded)
    async with serving("Shop", tmp_path, *options, source=source) as (process, output):
        async with connected(process, output) as connection, trio.open_nursery() as nursery:
            nursery.start_soon(call, connection)
            await until(lambda: "working" in output())
            process.terminate()
        with trio.fail_after(60):
            assert await process.wait() == 1
        assert ("a value of Shop.model is not closed" in output()) == (keyword == "yield")
        assert "the exit handlers run" in output()


CALLS_IN_THE_BACKGROUND = """
import rpcnet._assembly.server
import rpcnet.ext.asyncio

rpcnet._assembly.server.CLEANUP_TIMEOUT = 0.2
rpcnet._processes.exit_limit._THREAD_SECONDS = 17

@rpcnet.service
class Post:
    @rpcnet.rpc
    async def mail(self) -> None: ...

@rpcnet.service(asyncio=True)
class Shop:
    @rpcnet.rpc
    async def work(self) -> int:
        stub = rpcnet.ext.asyncio.current_node().stub(Post, wait_for_worker=60)
        await stub.mail()
        self.tasks.create_task(self.send_receipt(stub))
        return 0

    async def send_receipt(self, stub):
        await self.is_exiting.wait()
        try:
            await stub.mail()
        except rpcnet.Unavailable:
            audit.write(", kept for later")

    async def __aenter__(self):
        self.is_exiting = asyncio.Event()
        self.tasks = await asyncio.TaskGroup().__aenter__()

    async def __aexit__(self, *error):
        self.is_exiting.set()
        await self.tasks.__aexit__(*error)
"""


@rpcnet.service
class Post:
    @rpcnet.rpc
    async def mail(self) -> None: ...


async def test_an_exit_does_not_wait_forever_for_a_task_that_calls_through_the_stopped_node(tmp_path):
    async with serving("Shop", tmp_path, source=CALLS_IN_THE_BACKGROUND) as (process, output):
        await until(lambda: "ready:" in output())
        seed = output().partition("--seed ")[2].split()[0]
        async with rpcnet.Node("post", seeds=[seed], services=[Post()]) as post:
            await post.stub(Shop, wait_for_worker=60).work()
            process.terminate()
            with trio.fail_after(60):
                assert await process.wait() == 0
    assert (tmp_path / "audit.txt").read_text("utf-8") == "started, kept for later, ended"
