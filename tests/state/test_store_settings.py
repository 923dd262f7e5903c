"""How a node gets its store, and how its start fails if that store cannot be used."""

import asyncio
import os
import re
import shutil
import signal
import sys
from pathlib import Path

import pytest
from _bank_app import Bank
from _store_commands import Commands, security
from click.testing import CliRunner

import rpcnet
import rpcnet.ext.asyncio
from _ports import free_address, free_port
from _postgresql import PASSWORD
from rpcnet.cli._store_option import without_store
from rpcnet.cli.app import app

needs_workers = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no worker processes")


@pytest.fixture
def commands(tmp_path):
    with Commands(tmp_path) as commands:
        yield commands


def stores_in(directory):
    return sorted(path.name for path in directory.glob("*.db"))


async def deposit_at(address):
    async with rpcnet.connect(address, security=security()) as client:
        return await client.stub(Bank).deposit("ann", 1, 5)


# --- where the setting comes from


@pytest.mark.parametrize("kind", [rpcnet.Node, rpcnet.Server])
async def test_the_argument_overrides_the_variable(kind, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RPCNET_STORE", "variable.db")
    async with kind(services=[Bank()], store="argument.db"):
        assert stores_in(tmp_path) == ["argument.db"]
    async with kind(services=[Bank()]):
        assert stores_in(tmp_path) == ["argument.db", "variable.db"]


@pytest.mark.parametrize("kind", [rpcnet.ext.asyncio.Node, rpcnet.ext.asyncio.Server])
def test_an_asyncio_program_passes_a_store(kind, tmp_path):
    async def deposit():
        async with (
            kind(services=[Bank()], store=str(tmp_path / "bank.db")) as server,
            rpcnet.ext.asyncio.connect(server.address) as client,
        ):
            return await client.stub(Bank).deposit("ann", 1, 5)

    assert [asyncio.run(deposit()) for _ in range(2)] == [5, 10]


async def test_only_a_new_store_gets_a_warning_and_with_its_absolute_path(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    for _ in range(2):
        async with rpcnet.Node(services=[Bank()], store="bank.db"):
            pass
    [message] = [message for message in caplog.messages if "store" in message]
    assert message.startswith(f"created a new, empty store: {tmp_path / 'bank.db'}")


@pytest.mark.slow
@needs_workers
async def test_worker_processes_use_the_store_of_the_option_and_info_shows_its_counters(commands, tmp_path):
    (tmp_path / "node.toml").write_text('store = "file.db"')
    words = ["--workers=1", "--store=option.db", "--config=node.toml"]
    node = commands.run(*words, RPCNET_STORE="variable.db")
    address = await node.address()
    assert await deposit_at(address) == 5
    assert stores_in(tmp_path) == ["option.db"]
    assert f"created a new, empty store: {tmp_path / 'option.db'}" in node.output
    assert "no effect" not in node.output
    info = commands.start("info", "--node", address)
    assert await info.exit_code() == 0
    assert re.search(r"store\.commits +1\b", info.output)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("application", "variables", "used", "warning"),
    [
        ("Bank", {"RPCNET_CONFIG": "node.toml"}, ["file.db"], None),
        ("bank_with_dotenv", {}, ["late.db"], None),
        ("own_node", {"RPCNET_STORE": "variable.db"}, ["variable.db"], None),
        ("own_node_with_store", {"RPCNET_STORE": "variable.db"}, ["own.db"], "is a Node, whose settings are its own"),
        ("Clock", {"RPCNET_STORE": "variable.db"}, [], "has no method with @rpcnet.stored"),
    ],
)
async def test_a_store_of_the_command_is_used_or_named(commands, tmp_path, application, variables, used, warning):
    (tmp_path / "node.toml").write_text('store = "file.db"')
    node = commands.run(application=application, **variables)
    await node.address()
    assert stores_in(tmp_path) == used
    if warning is None:
        assert "no effect" not in node.output.replace("RPCNET_BIND has no effect", "")
    else:
        assert f"RPCNET_STORE has no effect, because _bank_app:{application} {warning}" in node.output


@pytest.mark.parametrize(
    ("command", "text", "message"),
    [
        (["run", "_bank_app:Bank"], "store = 5", "line 1: store must be text in quotes"),
        (["agent"], 'store = "bank.db"', "line 1: store is only for 'rpcnet run'"),
    ],
)
def test_a_wrong_store_in_the_settings_file_names_its_line(tmp_path, command, text, message):
    (tmp_path / "node.toml").write_text(text)
    result = CliRunner().invoke(app, [*command, "--config", str(tmp_path / "node.toml")])
    assert result.exit_code == 2
    assert message in result.stderr


@pytest.mark.parametrize("words", [["--store", "a.db"], ["--store=a.db"], ["--store", "a.db", "--store=b.db"]])
def test_each_spelling_of_the_option_is_removed_from_a_command_line(words):
    assert without_store(["run", *words, "shop:Shop", "store=x"]) == ["run", "shop:Shop", "store=x"]


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads the command line of a process from /proc")
async def test_the_child_of_reload_gets_the_store_but_not_on_its_command_line(commands, tmp_path, postgresql):
    (tmp_path / "shop.py").write_text("import os\nfrom _bank_app import Bank\nprint('child', os.getpid(), flush=True)")
    node = commands.start("run", "shop:Bank", "--bind=127.0.0.1:0", "--reload", "--store", postgresql.new_database())
    assert await deposit_at(await node.address()) == 5
    child = (await node.says(r"child (\d+)"))[1]
    command_line = Path(f"/proc/{child}/cmdline").read_text()  # noqa: ASYNC240 - in memory
    assert "shop:Bank" in command_line
    assert PASSWORD not in command_line
    node.process.send_signal(signal.SIGTERM)
    assert await node.exit_code() == 0


# --- stores that cannot be used


def _text_file(directory, _):
    (directory / "notes.txt").write_text("These notes are not a database.\n" * 10)
    return str(directory / "notes.txt")


MISTAKES = {
    "no store": (lambda *_: None, r"Bank\.account needs a store: .*--store.*state\.db.*postgresql://"),
    "scheme": (lambda *_: f"mysql://me:{PASSWORD}@127.0.0.1/shop", r"store: must be a path .* or a URL"),
    "directory": (lambda directory, _: str(directory / "gone" / "a.db"), r"gone.a\.db cannot be used: .*directory"),
    "directory as file": (lambda directory, _: str(directory), "cannot be used: .*directory"),
    "no database": (_text_file, r"notes\.txt cannot be used: file is not a database"),
    "password": (lambda _, server: server().url().replace(PASSWORD, f"{PASSWORD}2"), "password authentication failed"),
    "database": (lambda _, server: server().url("shop"), r'/shop cannot be used: .*database "shop" does not exist'),
    "host": (
        lambda *_: f"postgresql://me:{PASSWORD}@127.0.0.1:{free_port()}/shop",
        r"the store postgresql://127\.0\.0\.1:\d+/shop cannot be used: .*refused",
    ),
}
"""For each mistake, a function that returns the setting, and the pattern of the error."""


@pytest.fixture(params=MISTAKES)
def mistake(request, tmp_path):
    make, pattern = MISTAKES[request.param]
    return make(tmp_path, lambda: request.getfixturevalue("postgresql")), pattern


@pytest.mark.medium
async def test_a_wrong_store_only_fails_its_own_start(mistake, tmp_path):
    store, pattern = mistake
    async with rpcnet.Node(services=[Bank()], store=tmp_path / "bank.db") as running:
        with pytest.raises(rpcnet.ConfigError, match=pattern) as raised:
            async with rpcnet.Node(services=[Bank()], seeds=[running.address], store=store):
                pass
        assert PASSWORD not in str(raised.value)
        assert len(running.registry.nodes()) == 1
        assert await running.stub(Bank).deposit("ann", 1, 5) == 5


async def test_a_start_without_psycopg_leaves_no_port_open(monkeypatch):
    monkeypatch.setitem(sys.modules, "psycopg", None)
    monkeypatch.delitem(sys.modules, "rpcnet._store.postgresql", raising=False)
    address = free_address()
    with pytest.raises(rpcnet.ConfigError, match=r"needs the extra \[postgresql\]") as raised:
        async with rpcnet.Node(services=[Bank()], bind=address, store=f"postgresql://127.0.0.1:{free_port()}/shop"):
            pass
    async with rpcnet.Node(bind=address):
        assert raised.traceback  # The error still refers to the first node, so no finalizer has closed its port.


async def check_refusal(command, pattern):
    """Check that a command ends with one line, which matches the pattern."""
    assert await command.exit_code() == 2
    *logged, line = [line for line in command.output.splitlines() if not line.startswith("starting: ")]
    # The node logs the same error for a further worker process.
    assert all(re.search(f"ERROR rpcnet.node: worker process .*{pattern}", record) for record in logged)
    assert re.match(f"rpcnet: .*{pattern}", line)
    assert PASSWORD not in command.output


WITH_AND_WITHOUT_WORKERS = pytest.mark.parametrize(
    "words", [[], pytest.param(["--workers=2"], marks=[needs_workers, pytest.mark.release])], ids=["alone", "workers"]
)


@pytest.mark.release
@WITH_AND_WITHOUT_WORKERS
async def test_the_command_reports_a_wrong_store_in_one_line(commands, mistake, words):
    store, pattern = mistake
    await check_refusal(commands.run(*words, *([] if store is None else ["--store", store])), pattern)


@pytest.mark.slow
@needs_workers
async def test_the_command_reports_that_its_worker_processes_need_a_store(commands):
    await check_refusal(commands.run("--workers=1"), MISTAKES["no store"][1])


@pytest.mark.slow
@WITH_AND_WITHOUT_WORKERS
async def test_the_command_names_the_extra_if_psycopg_is_missing(commands, tmp_path, words):
    (tmp_path / "psycopg.py").write_text("raise ModuleNotFoundError(\"No module named 'psycopg'\")")
    node = commands.run(*words, "--store", f"postgresql://me:{PASSWORD}@127.0.0.1:{free_port()}/shop")
    await check_refusal(node, r"needs the extra \[postgresql\]")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="needs the modes of files")
@WITH_AND_WITHOUT_WORKERS
async def test_the_command_refuses_a_store_that_it_can_only_read(commands, tmp_path, words):
    before = []
    if os.geteuid() == 0:
        if shutil.which("setpriv") is None:
            pytest.skip("root may write to any file, and setpriv is missing")
        before = ["setpriv", "--bounding-set=-dac_override", "--inh-caps=-dac_override"]
    async with rpcnet.Node(services=[Bank()], store=tmp_path / "bank.db"):
        pass
    (tmp_path / "bank.db").chmod(0o400)
    await check_refusal(
        commands.run(*words, "--store=bank.db", before=before), r"bank\.db cannot be used: .*read-?only"
    )
