"""A decorator that has no effect, and middleware that would fail every call, are reported at the start."""

import functools
import sys
import types

import pytest

import rpcnet
import rpcnet.ext.asyncio

PROGRAM = """
import contextlib, functools, rpcnet
from rpcnet import around_calls, batched, hook, loaded, periodic, rpc, service

def hiding(function):
    return lambda *args: function(*args)

@service
class Contract:
    @rpc
    def salaries(self) -> int: ...

class Payroll(Contract):
    pass
"""


@pytest.fixture
def warnings_of(caplog, monkeypatch):
    def start(rest, middleware=lambda _: ()):
        monkeypatch.setitem(sys.modules, "payroll", module := types.ModuleType("payroll"))
        exec(PROGRAM + rest.replace(";", "\n"), vars(module))
        service = module.Payroll()
        rpcnet.Server([service], middleware=middleware(service))
        return caplog.messages

    return start


@pytest.fixture
def report_of(warnings_of):
    """Returns the only error or warning, and checks that the mistakes that no call would reveal are errors."""

    def start(rest):
        if not any(word in rest for word in ("hook", "middleware", "around_calls", "periodic")):
            [warning] = warnings_of(rest)
            return warning
        with pytest.raises(rpcnet.ConfigError) as refusal:
            warnings_of(rest)
        return str(refusal.value)

    return start


@pytest.mark.parametrize(
    ("decorators", "method", "advice"),
    [
        ("hook", "def check(self, call): ...", "middleware="),
        ("staticmethod hook", "def check(call): ...", "middleware="),
        ("hiding hook", "def check(self, call): ...", "middleware="),
        ("hook around_calls", "def check(self): yield", "middleware="),
        ("rpcnet.ext.asyncio.middleware", "async def check(self, call, proceed): ...", "middleware="),
        ("rpc", "def check(self): ...", "add @service"),
        ("batched()", "def check(self, items: list[int]): ...", "without @rpc"),
        ("hiding loaded()", "def check(self): ...", "on top"),
        *[
            (f"{outer} around_calls", "def check(self): yield", "on top")
            for outer in ("hiding", "staticmethod", "classmethod", "property", "functools.cache")
        ],
    ],
)
def test_a_method_whose_decorator_has_no_effect_is_named(report_of, decorators, method, advice):
    report = report_of("".join(f"    @{each};" for each in decorators.split()) + f"    {method}")
    assert report.startswith("Payroll.check: ")
    assert advice in report


@pytest.mark.parametrize("decorator", ["around_calls", "rpc", "periodic(every=1)", "loaded()"])
@pytest.mark.parametrize(
    "place",
    [
        "@{};def check(self): ...",
        "    def __init__(self): self.guard = Guard();class Guard:;    @{};    def check(self): ...",
    ],
)
def test_a_decorator_beside_the_service_is_named(report_of, decorator, place):
    report = report_of(place.format(decorator))
    assert f"check: @{decorator.partition('(')[0]} has no effect outside" in report


@pytest.mark.parametrize(("kind", "skipped"), [("async def", "salaries"), ("def", "pay")])
def test_the_handlers_that_around_calls_leaves_out_are_named(report_of, kind, skipped):
    periodic = "    @periodic(every=1);    async def pay(self): ...;"
    report = report_of(f"{periodic}    @around_calls;    {kind} check(self): yield")
    assert f"check would not run for {skipped};" in report


def test_decorators_that_have_an_effect_are_not_reported(warnings_of):
    program = """
    @hook
    def check(self, call): ...
    @hook
    def add_token(self, call): ...
    def __enter__(self):
        self.client = rpcnet.ClusterClient(rpcnet.current_node(), middleware=[self.add_token])
    @contextlib.contextmanager
    @around_calls
    def session(self): yield

@around_calls
def shared(self): yield
Payroll.shared = shared
"""
    assert not warnings_of(program, lambda service: [service.check])


def test_a_listed_hook_stands_for_the_hook_that_it_overrides(warnings_of):
    program = (
        "    @hook;    def check(self, call): ...;class Payroll(Payroll):;    @hook;    def check(self, call): ..."
    )
    assert not warnings_of(program, lambda service: [service.check])


class Checks:
    @rpcnet.hook
    def unbound(self, call): ...

    async def yields(self, call, proceed):
        yield


@pytest.mark.parametrize(
    "wrong",
    [
        lambda call: None,
        rpcnet.hook(lambda: None),
        rpcnet.hook(lambda call, proceed: None),
        rpcnet.hook(functools.partial(lambda token: None, "s3cret")),
        rpcnet.around_calls(lambda self: None),
        rpcnet.ext.asyncio.middleware(lambda call: None),
        Checks,
        Checks.unbound,
        Checks().yields,
    ],
)
def test_middleware_of_a_wrong_form_is_refused(wrong):
    with pytest.raises(rpcnet.ConfigError, match=r"middleware\[1\] = .*: must be an async def") as refusal:
        rpcnet.Server([], middleware=[Checks().unbound, wrong])
    assert "s3cret" not in str(refusal.value)
