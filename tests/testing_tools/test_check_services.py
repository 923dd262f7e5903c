"""The check of services with examples passes for correct handlers, and fails for one broken handler per rule."""

from __future__ import annotations

import ipaddress
from collections.abc import AsyncIterator
from typing import Any

import attrs
import pydantic
import pytest
import trio

import rpcnet
from rpcnet import ConfigError
from rpcnet.testing import check_service

_shared = {"calls": 0}


class OutOfPaper(rpcnet.ApplicationError):
    tray: int


class OutOfInk(rpcnet.ApplicationError):
    color: str


@attrs.frozen
class Job:
    id: int
    words: list[str]


@rpcnet.service
class Printing:
    """One correct handler of every shape and kind."""

    def __init__(self) -> None:
        self.printed = 0

    @rpcnet.rpc(raises=[OutOfPaper])
    async def submit(self, job: Job, copies: int = 1) -> int:
        if not job.words:
            raise OutOfPaper(job.id)
        self.printed += copies
        return self.printed

    @rpcnet.rpc(idempotent=True)
    async def find(self, job_id: int) -> Job:
        if job_id < 0:
            raise rpcnet.NotFound(f"no job {job_id}")
        await trio.sleep(1)
        return Job(job_id, ["found"])

    @rpcnet.rpc
    async def progress(self, steps: int) -> AsyncIterator[float]:
        for step in range(steps):
            yield step / steps
            await trio.sleep(1)
        if steps == 3:
            raise rpcnet.DataLoss("three is no good")

    @rpcnet.rpc
    async def upload(self, title: str, pages: AsyncIterator[bytes]) -> int:
        return len(title) + sum([len(page) async for page in pages])

    @rpcnet.rpc
    async def chat(self, lines: AsyncIterator[str]) -> AsyncIterator[str]:
        async for line in lines:
            if line == "bye":
                return
            yield line.upper()

    @rpcnet.rpc
    def render(self, document: bytes) -> bytes:
        return document[::-1]

    @rpcnet.rpc(allow="role=admin")
    async def stop(self) -> None: ...

    @rpcnet.rpc
    async def fails(self) -> None:
        raise KeyError("nobody declared this")


@pytest.mark.slow
def test_correct_handlers_of_every_shape_pass() -> None:
    check_service(
        Printing,
        generated=0,
        tags={"role": "admin"},
        examples={
            "submit": [((Job(1, ["a"]),), 1), ((Job(2, ["a"]), 4), 5), ((Job(7, []),), OutOfPaper(7))],
            "find": [((3,), Job(3, ["found"])), ((-1,), rpcnet.NotFound("no job -1")), ((-2,), rpcnet.NotFound())],
            "progress": [
                ((2,), [0.0, 0.5]),
                ((3,), [0.0, 1 / 3, 2 / 3, rpcnet.DataLoss("three is no good")]),
                ((0,), []),
            ],
            "upload": [(("ab", [b"c", b"de"]), 5), (("", []), 0)],
            "chat": [((["a", "b"],), ["A", "B"]), ((["a", "bye", "c"],), ["A"]), (([],), ...)],
            "render": [((b"abc",), b"cba")],
            "stop": [((), None)],
            "fails": [((), rpcnet.Internal())],
        },
    )


@pytest.mark.slow
def test_an_example_may_have_a_long_string_of_bytes() -> None:
    @rpcnet.service
    class Files:
        @rpcnet.rpc
        async def echo(self, data: bytes) -> bytes:
            return data

        @rpcnet.rpc
        async def count(self, blocks: AsyncIterator[bytes]) -> int:
            return sum([len(block) async for block in blocks])

    data = bytes(100_000)
    check_service(Files, generated=0, examples={"echo": [((data,), data)], "count": [(([data],), len(data))]})


@pytest.mark.slow
def test_who_may_not_call_gets_what_the_example_says() -> None:
    refused = {"stop": [((), rpcnet.PermissionDenied())]}
    check_service(Printing, generated=0, compares_direct=False, examples=refused)
    with pytest.raises(AssertionError, match=r"returned None when called directly, but raised PermissionDenied"):
        check_service(Printing, generated=0, examples=refused)


def test_a_contract_is_checked_with_what_serves_it() -> None:
    @rpcnet.service
    class Contract:
        @rpcnet.rpc
        async def add(self, a: int, b: int) -> int:
            raise NotImplementedError

    class Adder(Contract):
        def __init__(self, more: int) -> None:
            self.more = more
            self.is_open = False

        async def __aenter__(self) -> None:
            self.is_open = True

        async def __aexit__(self, *_: object) -> None:
            self.is_open = False

        async def add(self, a: int, b: int) -> int:
            assert self.is_open
            return a + b + self.more

    check_service(Contract, generated=0, make=lambda: Adder(1), examples={"add": [((1, 2), 4)]})
    nothing: dict[str, object] = {}
    with pytest.raises(ConfigError, match="cannot create a Contract: KeyError: 'no'; pass `make`"):
        check_service(Contract, generated=0, make=lambda: nothing["no"], examples={"add": [((1, 2), 4)]})
    with pytest.raises(ConfigError, match="is not a Contract"):
        check_service(Contract, generated=0, make=Printing, examples={"add": [((1, 2), 4)]})


# --- one broken handler per rule


@rpcnet.service
class Broken:
    def __init__(self) -> None:
        self.calls = 0

    @rpcnet.rpc
    async def add(self, a: int, b: int) -> int:
        return a + b

    @rpcnet.rpc
    async def wrong_type(self) -> int:
        return "three"  # type: ignore[return-value]

    @rpcnet.rpc
    async def subclass(self) -> Job:
        return Urgent(1, [])

    @rpcnet.rpc
    async def sorts_its_argument(self, words: list[str]) -> list[str]:
        words.sort()
        return words

    @rpcnet.rpc
    async def shares(self) -> int:
        _shared["calls"] += 1
        return _shared["calls"]

    @rpcnet.rpc(idempotent=True)
    async def counts(self) -> int:
        self.calls += 1
        return self.calls

    @rpcnet.rpc
    async def undeclared(self) -> int:
        raise OutOfInk("red")

    @rpcnet.rpc
    async def crashes(self) -> int:
        raise KeyError("oh")

    @rpcnet.rpc(raises=[OutOfInk])
    async def unsendable(self) -> int:
        raise OutOfInk(7)  # type: ignore[arg-type]

    @rpcnet.rpc
    async def three(self) -> AsyncIterator[int]:
        for number in range(3):
            yield number

    @rpcnet.rpc
    async def ends_early(self, items: AsyncIterator[int]) -> AsyncIterator[int]:
        async for item in items:
            if item > 2:
                raise rpcnet.OutOfRange("too much")
            yield item

    @rpcnet.rpc
    async def grows(self, words: list[str] = []) -> int:  # noqa: B006 - that is what is broken
        words.append("more")
        return 0

    @rpcnet.rpc
    async def never_ends(self) -> int:
        await trio.sleep(10**9)
        return 1

    @rpcnet.rpc
    async def takes_no_notice(self) -> int:
        with trio.CancelScope(shield=True):
            await trio.sleep(40)
        return 1

    @rpcnet.rpc
    async def streams_without_notice(self) -> AsyncIterator[int]:
        try:
            yield 1
            yield 2
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(40)

    @rpcnet.rpc
    async def asks_who_calls(self) -> str:
        return rpcnet.current_call().peer.name


@attrs.frozen
class Urgent(Job):
    why: str = "now"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "example", "told"),
    [
        (
            "add",
            ((1, 2), 4),
            r"Broken.add\(\), example 1: returned 3: .*; the rule: it must return 4, as the example says",
        ),
        ("add", ((1, 2), rpcnet.NotFound()), r"returned 3: .*the rule: it must raise NotFound, as the example says"),
        ("crashes", ((), 1), r"called directly: raised KeyError: 'oh'; the rule: a handler raises status errors and"),
        (
            "wrong_type",
            ((), 3),
            r"called directly: 'three' cannot be sent: .*expected int, got str; .*returns what its",
        ),
        (
            "subclass",
            ((), Job(1, [])),
            r"called directly: Urgent.* cannot be sent: .*expected Job, got its subclass Urgent, whose own",
        ),
        (
            "sorts_its_argument",
            ((["b", "a"],), ["a", "b"]),
            r"parameter 'words': was changed: .*does not change its arg",
        ),
        ("shares", ((), ...), r"returned 1 when called directly, but returned 2 over the network: .*same outcome as a"),
        ("counts", ((), 2), r"returned 1 the first time, but returned 2 the second time: .*an idempotent call has"),
        ("undeclared", ((), ...), r"raised OutOfInk: OutOfInk\(color='red'\), which raises=\[...\] does not declare"),
        ("undeclared", ((), OutOfInk("red")), r"ends with OutOfInk, which the method does not declare"),
        (
            "unsendable",
            ((), OutOfInk("red")),
            r"but raised .*; the rule: a call over the network has the same outcome",
        ),
        ("three", ((), [0, 1]), r"returned \[0, 1, 2\]: .* is 3 instead of 2; the rule: it must return \[0, 1\]"),
        ("three", ((), [0, 1, 5]), r"result 3 was 5 and arrived as 2; the rule: it must return \[0, 1, 5\]"),
        (
            "ends_early",
            (([1, 2, 3],), [1, 2]),
            r"returned \[1, 2\] and then raised OutOfRange: too much: expected no error, got OutOfRange",
        ),
        (
            "ends_early",
            (([3],), [rpcnet.OutOfRange("other")]),
            r"it must raise OutOfRange: other, as the example says",
        ),
        ("grows", ((), 0), r"Broken.grows: has a different description after the calls; .*none of them changes"),
        (
            "never_ends",
            ((), 1),
            r"called directly: did not end within 60 virtual seconds; the rule: every call must end",
        ),
        (
            "takes_no_notice",
            ((), 1),
            r"was still running 5 virtual seconds after the caller had cancelled it; the rule: canc",
        ),
        (
            "streams_without_notice",
            ((), [1, 2]),
            r"was still running 5 virtual seconds after the caller had cancelled it",
        ),
        ("asks_who_calls", ((), ...), r"called directly: raised RuntimeError: no call is being served here"),
        ("add", ((1, "2"), 3), r"example 1: \(1, '2'\) cannot be sent: InvalidArgument: .*b: expected int, got str"),
        ("add", ((1, 2), "3"), r"example 1: its result: '3' cannot be sent: TypeError"),
    ],
)
def test_a_broken_handler_is_reported_with_its_rule(method: str, example: Any, told: str) -> None:
    _shared["calls"] = 0
    with pytest.raises(AssertionError, match=told):
        check_service(Broken, generated=0, examples={method: [example]})


@pytest.mark.medium
def test_handlers_that_need_a_call_are_not_called_directly_if_one_says_so() -> None:
    check_service(Broken, generated=0, compares_direct=False, examples={"asks_who_calls": [((), "n1")]})


@pytest.mark.slow
def test_an_idempotent_method_may_answer_differently_if_one_says_so() -> None:
    check_service(Broken, generated=0, repeats_idempotent=False, examples={"counts": [((), 1), ((), 2)]})


@pytest.mark.medium
def test_what_is_made_must_have_the_methods_of_the_contract() -> None:
    with pytest.raises(AssertionError, match="the description by the server: differs from the client's"):
        check_service(Printing, generated=0, make=Other, examples={"stop": [((), None)]})


@rpcnet.service(name="Printing")
class Other:
    @rpcnet.rpc
    async def stop(self, why: str = "") -> None: ...


@pytest.mark.parametrize(
    ("examples", "told"),
    [
        ({"print": []}, "examples: Printing has no method 'print'"),
        ({"render": [b"abc"]}, r"example 1 of Printing.render: must be a pair of a tuple of arguments and a result"),
        ({"render": [(b"abc", b"cba")]}, r"example 1 of Printing.render: must be a pair of a tuple of arguments"),
        ({"render": [((), b"cba")]}, r"example 1 of Printing.render: has 0 arguments, which the method does not take"),
        ({"upload": [(("a",), 1)]}, r"example 1 of Printing.upload: argument 2, the stream 'pages', must be a list"),
        ({"upload": [(("a", b"b"), 1)]}, r"argument 2, the stream 'pages', must be a list"),
        (
            {"progress": [((0,), []), ((1,), 0.0)]},
            r"example 2 of Printing.progress: the result is a stream, so it must",
        ),
    ],
)
def test_an_example_that_matches_no_method_is_rejected(examples: Any, told: str) -> None:
    with pytest.raises(ConfigError, match=told):
        check_service(Printing, generated=0, examples=examples)


@rpcnet.service
class Visits:
    @rpcnet.rpc
    async def note(self, page: pydantic.HttpUrl, store: pydantic.RedisDsn, address: ipaddress.IPv6Address) -> str:
        return f"{page} {store} {address}"


@pytest.mark.slow
def test_addresses_are_generated_too() -> None:
    check_service(Visits())
