"""Methods with ``@loaded``, in virtual time. Each kind of method meets each kind of handler."""

from __future__ import annotations

import asyncio
import decimal
import functools
import gc
import json
import traceback
import weakref
from collections.abc import Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager

import attrs
import pydantic
import pytest
import trio

import rpcnet
from rpcnet._services.loaded import LoadedStatistics, served_caches
from rpcnet.testing import call_plain, run

pytestmark = pytest.mark.traced
KINDS = ["plain", "trio", "asyncio"]


class Model:
    def __init__(self, name):
        self.name, self.is_open = name, True


@contextmanager
def opened(log, name):
    if name.startswith("missing"):
        log.append(f"fail {name}")
        raise rpcnet.NotFound(f"no {name}")
    model = Model(name)
    log.append(f"open {name}")
    try:
        yield model
    finally:
        model.is_open = False
        log.append(f"close {name}")
    if name == "stuck":
        raise OSError("cannot close")


def models(kind="trio", **options):
    """Return a service class. Async loads take ten seconds, and plain ones the simulated time of a thread."""
    sleep = asyncio.sleep if kind == "asyncio" else trio.sleep

    def in_thread(self, name):
        with opened(self.log, name) as model:
            yield model

    async def in_task(self, name):
        await sleep(10)
        with opened(self.log, name) as model:
            yield model
            await sleep(1)

    @rpcnet.service(asyncio=kind == "asyncio")
    class Models:
        model = rpcnet.loaded(**options)(in_thread if kind == "plain" else in_task)

        def __init__(self):
            self.log = []

        @rpcnet.rpc
        async def hold(self, name: str, seconds: float = 0) -> str:
            async with self.model(name) as model:
                await sleep(seconds)
                assert model.is_open
                return model.name

        @rpcnet.rpc
        def ask(self, name: str) -> str:
            with self.model(name=name) as model:
                assert model.is_open
                return model.name

        @rpcnet.rpc
        def tokens(self, name: str) -> Iterator[bytes]:
            with self.model(name) as model:
                while model.is_open:
                    yield bytes(20_000)

        @rpcnet.rpc
        @rpcnet.batched()
        def ask_many(self, name: list[str]) -> list[str]:
            return [self.ask(one) for one in name]

    return Models


@asynccontextmanager
async def serving(service, **rpc):
    """Yield a stub, and a function that returns the statistics."""
    async with rpcnet.Node(
        services=[service], config=rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(stream_window_bytes=65536, **rpc))
    ) as node:
        yield node.stub(type(service)), lambda: node.statistics().loaded["Models.model"]


def simulated(test):
    @functools.wraps(test)
    def plain(**fixtures):
        run(lambda _: test(**fixtures))
        assert not served_caches

    return plain


@pytest.mark.medium
@pytest.mark.parametrize("kind", KINDS)
@simulated
async def test_calls_of_every_kind_share_one_load(kind):
    service = models(kind)()
    async with serving(service) as (stub, counts):
        async with trio.open_nursery() as nursery:
            for method in (stub.hold, stub.ask, stub.ask_many) * 3:
                nursery.start_soon(method, "a")
        hits = counts().hits
        assert [await stub.ask("a"), await stub.hold("a")] == ["a", "a"]
        assert attrs.evolve(counts(), load_seconds=0) == LoadedStatistics(hits=hits + 2, loads=1, items=1)
        assert counts().load_seconds > 0
        assert service.log == ["open a"]
    assert service.log == ["open a", "close a"]


@pytest.mark.medium
@pytest.mark.parametrize("kind", KINDS)
@simulated
async def test_the_least_recently_used_value_is_closed_before_the_next_is_opened(kind):
    service = models(kind, max_items=2)()
    async with serving(service) as (stub, counts):
        for name in "abacab":
            assert await stub.ask(name) == name
        assert service.log == ["open a", "open b", "close b", "open c", "close c", "open b"]
        assert (counts().hits, counts().loads, counts().evictions, counts().items) == (2, 4, 2, 2)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@simulated
async def test_a_call_waits_until_its_deadline_while_all_values_are_in_use(kind):
    service = models(kind)()
    async with serving(service) as (stub, counts), trio.open_nursery() as nursery:
        async with stub.tokens("a") as tokens:
            await anext(tokens)
            for number, method in enumerate((stub.ask, stub.hold)):
                with trio.move_on_after(100), pytest.raises(rpcnet.DeadlineExceeded):
                    await method(f"gives up {number}")
            nursery.start_soon(stub.ask, "b")
            await trio.sleep(100)
            assert await stub.hold("a") == "a"
            assert (service.log, counts().waiting) == (["open a"], 1)
        await trio.sleep(20)
        assert (service.log, counts().waiting) == (["open a", "close a", "open b"], 0)


@pytest.mark.slow
@simulated
async def test_queue_timeout_limits_the_wait_for_room_but_not_for_a_load():
    async with serving(models()(), queue_timeout=2) as (stub, _), trio.open_nursery() as nursery:
        nursery.start_soon(stub.hold, "a", 100)
        await trio.sleep(1)
        with pytest.raises(rpcnet.ResourceExhausted, match=r"Models.model got no room within 2 s \(queue_timeout\)"):
            await stub.ask("b")


@pytest.mark.medium
@pytest.mark.parametrize("kind", KINDS[1:])
@simulated
async def test_a_caller_that_gives_up_does_not_cancel_the_load(kind):
    service = models(kind)()
    async with serving(service) as (stub, counts):
        for method in (stub.hold, stub.ask):
            with trio.move_on_after(3), pytest.raises(rpcnet.DeadlineExceeded):
                await method("a")
        with trio.fail_after(5):
            assert await stub.hold("a") == "a"
        assert counts().loads == 1


@pytest.mark.medium
@pytest.mark.parametrize("kind", KINDS)
@simulated
async def test_a_failed_load_fails_its_callers_and_is_not_kept(kind):
    async def fail(method):
        with pytest.raises(rpcnet.NotFound, match="no missing"):
            await method("missing")

    async with serving(models(kind)()) as (stub, counts):
        async with trio.open_nursery() as nursery:
            for method in (stub.ask, stub.hold, stub.hold):
                nursery.start_soon(fail, method)
        failures = counts().failures
        assert failures == 1 or kind == "plain"  # which may fail before the next call arrives
        await fail(stub.ask)
        assert (counts().failures, counts().items) == (failures + 1, 0)
        assert await stub.ask("a") == "a"


class MissingFileError(Exception):
    __slots__ = ("path",)

    def __init__(self, *, path):
        super().__init__("a file is missing")
        self.path = path

    def __str__(self):
        return f"{self.args[0]}: {self.path}"


@pytest.mark.medium
@pytest.mark.parametrize(
    "make_error",
    [
        lambda: FileNotFoundError(2, "No such file", "tokenizer.json"),
        lambda: MissingFileError(path="tokenizer.json"),
        lambda: ExceptionGroup("shards", [KeyError(1), KeyError(2)]),
        lambda: json.JSONDecodeError("no value", "{", 1),
        lambda: pydantic.ValidationError.from_exception_data("Settings", []),
    ],
)
@simulated
async def test_each_caller_of_a_failed_load_gets_the_same_report_without_the_frames_of_others(make_error):
    original, reports = make_error(), []

    class Failing(models()):
        @rpcnet.loaded()
        async def model(self, name):
            await trio.sleep(1)
            raise original from EOFError("the cause")

    async def use():
        with pytest.raises(type(original)) as caught:
            await service.hold("a")
        assert (str(caught.value), vars(caught.value)) == (str(original), vars(original))
        reports.append("".join(traceback.format_exception(caught.value)))

    async with serving(service := Failing()), trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(use)
    [report] = set(reports)
    assert "raise original from" in report
    assert "EOFError: the cause" in report


@pytest.mark.slow
@simulated
async def test_errors_that_no_call_reports_are_logged(caplog):
    async with serving(models()()) as (stub, _):
        with trio.move_on_after(1), pytest.raises(rpcnet.DeadlineExceeded):
            await stub.hold("missing")
        assert [await stub.hold("stuck"), await stub.hold("a")] == ["stuck", "a"]
    assert caplog.messages == ["Models.model failed to load", "Models.model failed after its value was open"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@simulated
async def test_a_value_is_closed_when_it_was_unused_for_its_idle_timeout(kind):
    service = models(kind, idle_timeout=30)()
    async with serving(service) as (stub, counts):
        await stub.hold("a", 100)
        for _ in range(3):
            await trio.sleep(25)
            await stub.ask("a")
        assert service.log == ["open a"]
        await trio.sleep(32)
        assert (service.log, counts().items, counts().evictions) == (["open a", "close a"], 0, 1)


@simulated
async def test_a_key_whose_value_is_being_closed_waits_for_that():
    service = models(max_items=2, idle_timeout=5)()
    async with serving(service) as (stub, _):
        await stub.hold("a")
        await trio.sleep(5.5)
        await stub.hold("a")
        assert service.log == ["open a", "close a", "open a"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_random_calls_never_exceed_the_limit_or_see_a_closed_value(kind):
    service = models(kind, max_items=3, idle_timeout=4)()

    async def scenario(cluster):
        rng = rpcnet.testing.current_environment().rng()

        async def caller(stub):
            for _ in range(8):
                name = rng.choice([*"abcdef", "missing"])
                with trio.move_on_after(rng.choice([0.01, 5, 500])):
                    try:
                        assert await (stub.ask(name) if rng.random() < 0.3 else stub.hold(name, rng.random())) == name
                    except rpcnet.NotFound, rpcnet.DeadlineExceeded:
                        continue

        async with serving(service, refuse_late_calls=False) as (stub, counts):
            async with trio.open_nursery() as nursery:
                for _ in range(8):
                    nursery.start_soon(caller, stub)
            await trio.sleep(60)
            assert (counts().items, counts().waiting, counts().evictions) == (0, 0, counts().loads)

    run(scenario)
    held, most = set(), 0
    for verb, name in map(str.split, service.log):
        assert (name in held) is (verb == "close")
        held ^= set() if verb == "fail" else {name}
        most = max(most, len(held))
    assert (most, held) == (3, set())


@pytest.mark.medium
@simulated
async def test_a_returned_value_is_dropped_before_the_next_is_loaded():
    made = []

    def make(name):
        assert all(earlier() is None for earlier in made)
        made.append(weakref.ref(model := Model(name)))
        return model

    class Returning(models()):
        @rpcnet.loaded()
        def model(self, name):
            return make(name)

    class Awaiting(models()):
        @rpcnet.loaded()
        async def model(self, name):
            return make(name)

    gc.disable()
    try:
        for service in (Returning(), Awaiting()):
            async with serving(service) as (stub, _):
                assert [await stub.ask("a"), await stub.hold("b"), await stub.ask("c")] == ["a", "b", "c"]
    finally:
        gc.enable()


@pytest.mark.medium
@simulated
async def test_a_generator_may_be_decorated_as_a_context_manager():
    class Plain(models()):
        @rpcnet.loaded()
        @contextmanager
        def model(self, name):
            with opened(self.log, name) as model:
                yield model

    class Async(models()):
        @rpcnet.loaded()
        @asynccontextmanager
        async def model(self, name):
            with opened(self.log, name) as model:
                yield model

    for service in (Plain(), Async()):
        async with serving(service) as (stub, _):
            assert await stub.ask("a") == "a"
        assert await service.hold("b") == "b"
        assert service.log == ["open a", "close a", "open b", "close b"]


@simulated
async def test_values_can_be_used_from_the_start_of_a_service_to_its_end():
    class Preloading(models(max_items=3)):
        @rpcnet.loaded()
        def adapter(self):
            with self.model("base"):
                yield
                self.log.append("close adapter")

        async def __aenter__(self):
            self.stack = AsyncExitStack()
            await self.stack.enter_async_context(self.model("pinned"))
            async with self.adapter():
                pass

        async def __aexit__(self, *error):
            self.log.append("exit")
            await self.stack.aclose()

    service = Preloading()
    async with serving(service) as (stub, _):
        with trio.move_on_after(1), pytest.raises(rpcnet.DeadlineExceeded):
            await stub.hold("cancelled by the end")
    assert service.log == ["open pinned", "open base", "close adapter", "close base", "exit", "close pinned"]


@simulated
async def test_a_load_has_the_context_of_the_start_and_not_that_of_its_caller():
    class Precise(models()):
        def __enter__(self):
            decimal.setcontext(decimal.Context(prec=50))

        def __exit__(self, *error):
            pass

        @rpcnet.loaded()
        def model(self, name):
            with pytest.raises(RuntimeError, match="no call is being served"):
                rpcnet.current_call()
            return Model(f"{decimal.getcontext().prec} digits")

    async with serving(Precise()) as (stub, _):
        assert await stub.hold("a") == "50 digits"


@simulated
async def test_a_failed_start_closes_the_values_and_raises_its_own_error():
    class Failing(models("plain")):
        def __enter__(self):
            with self.model("a"), self.model("a"):
                raise ValueError("no licence")

        def __exit__(self, *error):
            pass

    service = Failing()
    with pytest.raises(ValueError, match="no licence"):
        async with serving(service):
            pass
    assert service.log == ["open a", "close a"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_each_node_has_its_own_values_through_a_partition_and_a_kill(kind):
    service = models(kind)()

    async def scenario(cluster):
        config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(stream_window_bytes=65536))
        one, two = await cluster.start(2, services=lambda _: [service], config=config)
        [client] = await cluster.start(config=config)
        await cluster.converged()
        stubs = [client.node.stub(type(service), node=each.name, wait_for_worker=60) for each in (one, two)]
        with pytest.raises(rpcnet.Unavailable):  # noqa: PT012 - the stream is open meanwhile
            async with stubs[0].tokens("a") as tokens:
                await anext(tokens)
                assert await stubs[1].ask("b") == "b"
                cluster.partition(client, [one, two])
                async for _ in tokens:
                    pass
        await trio.sleep(30)
        cluster.repair()
        await cluster.converged(within=120)
        assert await stubs[0].ask("c") == "c"  # the lost stream no longer holds its value
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fails, stubs[0].hold, "c", 100)
            nursery.start_soon(fails, stubs[0].ask, "d")
            await trio.sleep(5)
            await cluster.kill(one)
        assert await stubs[1].ask("b") == "b"
        assert service.log[:4] == ["open a", "open b", "close a", "open c"]
        assert service.log.count("open b") == 1

    async def fails(method, *arguments):
        await trio.sleep(0 if arguments[0] == "c" else 1)
        with pytest.raises(rpcnet.Unavailable):
            await method(*arguments)

    run(scenario)
    assert not served_caches


def test_without_a_node_each_block_has_a_value_of_its_own():
    plain, in_trio = models("plain")(), models()()
    assert [call_plain(plain.ask, "a"), trio.run(plain.hold, "a")] == ["a", "a"]
    assert plain.log == ["open a", "close a"] * 2
    run(lambda _: in_trio.hold("b"))
    assert in_trio.log == ["open b", "close b"]
    with pytest.raises(RuntimeError, match="is async, and no node serves this object"):
        call_plain(in_trio.ask, "a")


async def test_a_wrong_use_is_explained():
    class Helper:
        @rpcnet.loaded()
        def model(self):
            yield

    service = models("plain")()
    with pytest.raises(RuntimeError, match="`with` would block the event loop"), service.model("a"):
        pass
    with pytest.raises(TypeError, match="its arguments are the key of the value, and must be hashable"):
        service.model(["a"])
    with pytest.raises(rpcnet.ConfigError, match=r"Helper.model: @loaded is for methods of a class with @rpcnet.serv"):
        Helper().model()
    async with (block := service.model("a")):
        with pytest.raises(RuntimeError, match="can be entered once"):
            await block.__aenter__()


def method(self): ...
def without_self(*names): ...
def with_keywords(self, **options): ...


@pytest.mark.parametrize(
    ("declare", "message"),
    [
        (lambda: rpcnet.loaded(method), "method: write @loaded.max_items=2., with parentheses"),
        (lambda: rpcnet.loaded(max_items=0)(method), "method: max_items = 0: must be a whole number from 1"),
        (lambda: rpcnet.loaded(idle_timeout=-1)(method), "method: idle_timeout = -1: must be None or a number"),
        (lambda: rpcnet.loaded()(staticmethod(method)), "is not a method written with def"),
        (lambda: rpcnet.loaded()(without_self), "without_self: the first parameter must be self"),
        (lambda: rpcnet.loaded()(with_keywords), r"with_keywords: \*\*kwargs is not supported"),
        (lambda: rpcnet.rpc(rpcnet.loaded()(method)), "method: @loaded must be its only decorator of rpcnet"),
        (lambda: rpcnet.loaded()(models().ask), "Models.ask: @loaded must be its only decorator of rpcnet"),
    ],
)
def test_a_wrong_declaration_is_rejected(declare, message):
    with pytest.raises(rpcnet.ConfigError, match=message):
        declare()
