"""Importing the services that ``module:app`` names."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

import rpcnet
from rpcnet._services.application import (
    ApplicationConfigError,
    ApplicationFailure,
    import_application,
    make_application,
    users_traceback,
)

pytestmark = pytest.mark.quick

HERE = Path(__file__).parent


@pytest.fixture(autouse=True)
def directory(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(HERE)
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield
    sys.modules.pop("_served", None)


async def served(attribute: str) -> list[str]:
    """Return the classes of what is served under a name."""
    found = await make_application(f"_served:{attribute}", import_application(f"_served:{attribute}"))
    assert isinstance(found, list)
    return [type(service).__name__ for service in found]


@pytest.mark.parametrize(
    ("attribute", "classes"),
    [
        ("door", ["Door"]),
        ("Door", ["Door"]),
        ("Holder.door", ["Door"]),
        ("several", ["Door", "Greeter"]),
        ("make", ["Door", "Greeter"]),
        ("make_slowly", ["Greeter"]),
    ],
)
async def test_an_application_is_a_service_in_any_form(attribute: str, classes: list[str]) -> None:
    assert await served(attribute) == classes


async def test_an_application_may_be_a_node_that_has_not_been_entered() -> None:
    found = import_application("_served:node")
    assert isinstance(found, rpcnet.Node)
    assert await make_application("_served:node", found) is found


async def test_a_function_may_return_a_node() -> None:
    found = rpcnet.Node("made")
    assert await make_application("m:make", lambda: found) is found


@pytest.mark.parametrize(
    ("spec", "words"),
    [
        ("_served", ["'_served'", "module:attribute"]),
        ("_served:", ["module:attribute"]),
        (":door", ["module:attribute"]),
        ("_served:door()", ["module:attribute"]),
        ("./_served.py:door", ["module:attribute"]),
        ("_served:gate", ["_served has no attribute 'gate'"]),
        ("_served:Holder.gate", ["_served.Holder has no attribute 'gate'"]),
        ("_missing:door", ["no module '_missing'", str(HERE)]),
        ("_served.inner:door", ["no module '_served.inner'"]),
    ],
)
def test_an_unknown_name_is_reported_with_the_part_that_does_not_exist(spec: str, words: list[str]) -> None:
    with pytest.raises(ApplicationConfigError) as caught:
        import_application(spec)
    assert all(word in str(caught.value) for word in words), str(caught.value)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("attribute", "words"),
    [
        ("Greeter", ["_served:Greeter: the class Greeter requires greeting"]),
        ("Contract", ["the class Contract is only a contract"]),
        ("Plain", ["_served:Plain: is the class Plain", "service object"]),
        ("empty", ["_served:empty: is empty"]),
        ("mixed", ["_served:mixed[1]: is of type int"]),
        ("make_a_function", ["_served:make_a_function(): is of type function"]),
        ("make_with", ["the function requires number, other:"]),
        ("TEXT", ["_served:TEXT: is of type str"]),
    ],
)
async def test_an_object_that_cannot_be_served_is_reported_with_the_rule(attribute: str, words: list[str]) -> None:
    with pytest.raises(ApplicationConfigError) as caught:
        await served(attribute)
    assert all(word in str(caught.value) for word in words), str(caught.value)


def test_a_node_for_asyncio_programs_is_rejected_with_what_to_pass() -> None:
    async def in_asyncio() -> object:
        return import_application("_served:asyncio_node")()

    with pytest.raises(ApplicationConfigError, match=r"is for an asyncio program of your own; pass an rpcnet\.Node"):
        trio.run(make_application, "_served:asyncio_node", asyncio.run(in_asyncio()))
    with pytest.raises(ApplicationFailure, match=r"'rpcnet run' takes an rpcnet\.Node"):
        trio.run(served, "asyncio_node")


async def test_a_function_that_fails_shows_its_own_traceback_only() -> None:
    with pytest.raises(ApplicationFailure) as caught:
        await served("fail")
    lines = str(caught.value).splitlines()
    assert lines[0] == "Traceback (most recent call last):"
    assert lines[1].startswith(f'  File "{HERE / "_served.py"}"')
    assert lines[-1] == "LookupError: no services today"


@rpcnet.service
class PlainStart:
    def __enter__(self):
        raise LookupError("no model")

    def __exit__(self, *error): ...

    @rpcnet.rpc
    def work(self) -> None: ...


@rpcnet.service
class AsyncStart:
    async def __aenter__(self):
        raise LookupError("no model")

    async def __aexit__(self, *error): ...

    @rpcnet.rpc
    def work(self) -> None: ...


@pytest.mark.medium
@pytest.mark.parametrize(("service", "method"), [(PlainStart, "__enter__"), (AsyncStart, "__aenter__")])
async def test_the_traceback_of_a_failed_start_begins_in_the_service(service: type, method: str) -> None:
    with pytest.raises(LookupError) as caught:
        await rpcnet.Server([service()]).__aenter__()
    error = caught.value.with_traceback(caught.tb.tb_next)  # without the frame of this test
    frames = [line for line in users_traceback(error).splitlines() if line.startswith("  File")]
    assert [frame.rpartition(" in ")[2] for frame in frames] == [method]


def test_an_error_outside_the_application_keeps_its_frames() -> None:
    with pytest.raises(rpcnet.ConfigError) as caught:
        rpcnet.ProcessPool("shop:Orders", workers=0)
    assert "processes.py" in users_traceback(caught.value.with_traceback(caught.tb.tb_next))


@pytest.mark.parametrize(
    ("source", "last"),
    [
        ("import nothing_of_this_name\n", "ModuleNotFoundError: No module named 'nothing_of_this_name'"),
        ("def f():\n    raise OSError('broken')\nf()\n", "OSError: broken"),
        ("def f(:\n", "SyntaxError: invalid syntax"),
    ],
)
def test_a_module_that_cannot_be_imported_shows_its_own_traceback_only(
    source: str, last: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "_broken.py").write_text(source)
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ApplicationFailure) as caught:
        import_application("_broken:app")
    text = str(caught.value)
    assert text.splitlines()[-1] == last
    assert str(tmp_path / "_broken.py") in text
    assert "importlib" not in text
    assert import_application.__code__.co_filename not in text


async def test_ctrl_c_in_user_code_ends_the_process() -> None:
    def interrupt() -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        await make_application("m:interrupt", interrupt)


async def test_an_async_function_can_be_cancelled() -> None:
    with trio.move_on_after(0) as scope:
        await make_application("m:sleep_forever", trio.sleep_forever)
    assert scope.cancelled_caught


@pytest.mark.parametrize("name", ["Shop", "make"])
async def test_annotations_may_name_what_only_type_checkers_import(name: str) -> None:
    source = (
        "import rpcnet\n"
        "@rpcnet.service\n"
        "class Shop:\n"
        "    def __init__(self, database: Database | None = None) -> None: ...\n"
        "    @rpcnet.rpc\n"
        "    async def buy(self) -> None: ...\n"
        "def make() -> Sequence[Shop]:\n"
        "    return [Shop()]\n"
    )
    names = {"__name__": "shop"}
    exec(compile(source, "shop.py", "exec", dont_inherit=True), names)
    [service] = await make_application(f"shop:{name}", names[name])
    assert type(service) is names["Shop"]
