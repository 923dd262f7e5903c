"""A running cluster does not hide old code: digests, the warning of ``scatter``, and ``rpcnet reload``."""

from __future__ import annotations

import importlib
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import pytest
import trio
from _pools import command, config, connected, needs_workers, pids, states, until

import rpcnet
from rpcnet._clients.scatter import code as scatter_code
from rpcnet._services import code
from rpcnet.ext import sync
from test_released_api import LAST_RELEASE, unpack_release

pytestmark = needs_workers
PRICES = """
import os, pathlib, time
import rpcnet
import shop_rates

@rpcnet.service
class Prices:
    def __init__(self):
        while pathlib.Path(__file__).with_name("hold").exists():
            time.sleep(0.01)

    @rpcnet.rpc(idempotent=True, concurrency=1)
    def of(self, count: int, padding: bytes = b"") -> tuple[int, int, bytes]:
        time.sleep(0.01)
        return count * shop_rates.RATE, os.getpid(), padding

if __name__ == "__main__":
    print("a script")
"""
CONTRACT = """
import rpcnet

@rpcnet.service
class Prices:
    @rpcnet.rpc(idempotent=True, concurrency=1)
    def of(self, count: int, padding: bytes = b"") -> tuple[int, int, bytes]:
        "Return the price."
        {body}
"""


def write(directory, rate, text=PRICES):
    directory.mkdir(exist_ok=True)
    (directory / "shop_prices.py").write_bytes(text.encode())
    (directory / "shop_rates.py").write_text(f"RATE = {rate}" + " " * rate, "utf-8")  # another size renews the bytecode
    return directory


@pytest.fixture
def load(monkeypatch):
    """Yield a function that imports the service from a directory, in place of an earlier copy."""

    def forget():
        for name in ("shop_prices", "shop_rates"):
            sys.modules.pop(name, None)

    def load(directory):
        forget()
        monkeypatch.syspath_prepend(directory)
        return importlib.import_module("shop_prices").Prices

    scatter_code._warned_at.clear()
    yield load
    forget()


@asynccontextmanager
async def cluster_of(load, **directories):
    """Yield a client of nodes in this process, each of which has imported its own copy."""
    async with AsyncExitStack() as stack:
        seeds = []
        for name, directory in directories.items():
            options = {"services": [load(directory)()], "seeds": seeds[:1], "tags": {"is": name}, "config": config()}
            seeds.append((await stack.enter_async_context(rpcnet.Node(name, bind="127.0.0.1:0", **options))).address)
        client = await stack.enter_async_context(rpcnet.connect_cluster(seeds))
        await until(lambda: len(client.registry.alive()) == len(seeds))
        yield client


def seeds_of(client):
    return [node.address for node in client.registry.alive()]


async def prices(method, count=20, **options):
    async with rpcnet.scatter(method, [1] * count, **options) as results:
        return {price async for price, *_ in results}


def warnings_in(caplog):
    found = [message.partition("different code. ")[2] for message in caplog.messages if "different code" in message]
    return [message.partition(". Copy")[0] for message in found]


@pytest.mark.slow
@pytest.mark.parametrize("way", ["method", "function", "large", "blocking", "blocking function"])
async def test_a_scatter_warns_once_with_the_nodes_and_files_that_differ(way, load, tmp_path, caplog):
    new, old = write(tmp_path / "new", 2), write(tmp_path / "old", 1)
    async with cluster_of(load, a=new, b=old) as client:
        service = load(new)
        method = client.stub(service).of

        def blocking(seeds):
            with sync.connect_cluster(seeds) as cluster:
                of = cluster.method(service.of)
                with sync.scatter(of if way == "blocking" else lambda item: of(item), [1] * 20) as results:  # noqa: PLW0108
                    return {price for price, *_ in results}

        ways = {"method": method, "function": lambda item: method(item), "large": partial(method, padding=bytes(10**5))}  # noqa: PLW0108
        assert await (prices(ways[way]) if way in ways else trio.to_thread.run_sync(blocking, seeds_of(client))) == {
            1,
            2,
        }
    assert warnings_in(caplog) == ["Of shop_rates.py, there is one version in b; another in this program and a"]


@pytest.mark.medium
async def test_a_single_item_is_enough_and_the_warning_is_not_repeated_at_once(load, tmp_path, caplog):
    async with cluster_of(load, a=write(tmp_path / "old", 1)) as client:
        method = client.stub(load(write(tmp_path / "new", 2))).of
        for _ in range(2):
            await prices(method, count=1)
            assert warnings_in(caplog) == ["Of shop_rates.py, there is one version in a; another in this program"]
        scatter_code._warned_at.clear()
        await prices(method, count=1)
        assert len(warnings_in(caplog)) == 2


@pytest.mark.slow
async def test_a_long_scatter_warns_before_its_end(load, tmp_path, caplog):
    async with cluster_of(load, a=write(tmp_path / "old", 1)) as client:

        async def items():
            yield 1
            await until(lambda: warnings_in(caplog))

        async with rpcnet.scatter(client.stub(load(write(tmp_path / "new", 2))).of, items()) as results:
            assert len([each async for each in results]) == 1
    assert len(warnings_in(caplog)) == 1


@pytest.mark.medium
async def test_line_endings_and_the_main_block_are_no_difference(load, tmp_path, caplog):
    other = PRICES.replace("a script", "another script").replace("\n", "\r\n")
    async with cluster_of(load, a=write(tmp_path / "a", 1), b=write(tmp_path / "b", 1, other)) as client:
        await prices(client.stub(load(tmp_path / "a")).of)
    assert warnings_in(caplog) == []


@pytest.mark.medium
@pytest.mark.parametrize("body", ["...", "raise NotImplementedError('a contract')"])
async def test_a_caller_with_a_contract_only_compares_the_nodes_that_it_calls(body, load, tmp_path, caplog):
    async with cluster_of(load, a=write(tmp_path / "a", 1), b=write(tmp_path / "b", 2)) as client:
        method = client.stub(load(write(tmp_path / "caller", 3, CONTRACT.format(body=body)))).of
        async with trio.open_nursery() as nursery:
            for name in "ab":
                nursery.start_soon(partial(prices, method, where=f"is={name}"))
        assert warnings_in(caplog) == []
        assert await prices(method) == {1, 2}
    assert warnings_in(caplog) == ["Of shop_rates.py, there is one version in a; another in b"]


@pytest.mark.medium
async def test_any_node_lists_the_digests_of_all_but_reloads_only_worker_processes(load, tmp_path):
    new, old = write(tmp_path / "new", 2), write(tmp_path / "old", 1)
    async with cluster_of(load, a=new, b=new, c=old) as client:
        admin, reflection = client.stub(rpcnet.Admin, node="a"), client.stub(rpcnet.Reflection, node="c")
        found = await admin.code_digests()
        a, b, (c,) = (found[client.registry.get(name).id] for name in "abc")
        assert a == b != [c]
        assert list((await admin.code_digests("is=c")).values()) == [[c]]
        described = await reflection.describe_code(c)
        assert described["services"] == {"Prices": "shop_prices.py:Prices"}
        assert "shop_rates.py" in described["files"]
        assert not [file for file in described["files"] if file.startswith(("rpcnet/", "trio/", "json/"))]
        with pytest.raises(rpcnet.NotFound):
            await reflection.describe_code(a[0])
        with pytest.raises(rpcnet.FailedPrecondition, match="a has no worker processes; restart it"):
            await admin.reload()


def test_an_installed_package_counts_if_it_has_the_service(load, tmp_path):
    files = code.code_of([load(write(tmp_path / "site-packages", 1))()]).files
    assert ("shop_prices.py" in files, "shop_rates.py" in files) == (True, False)


@pytest.mark.parametrize("listed", ["shop_rates.py", "other.py"])
def test_a_library_that_pip_has_put_beside_the_application_does_not_count(listed, load, tmp_path):
    (record := tmp_path / "rates-1.dist-info/RECORD").parent.mkdir()
    record.write_bytes(b"\xff,,\r\n%s,sha256=x,9\r\nshop_prices.py,,\r\n" % listed.encode())
    files = code.code_of([load(write(tmp_path, 1))()]).files
    assert ("shop_prices.py" in files, "shop_rates.py" in files) == (True, listed == "other.py")
    assert os.fsencode(record) in code.stamps()


def test_a_link_to_an_installed_library_does_not_count(load, tmp_path):
    (tmp_path / "vendor").symlink_to(write(tmp_path / "site-packages", 1))
    assert "shop_rates.py" not in code.code_of([load(tmp_path / "vendor")()]).files


@pytest.mark.medium
def test_a_file_that_is_saved_while_a_worker_starts_is_a_version_of_its_own(load, tmp_path):
    service = load(write(tmp_path, 1))()
    assert (
        code.code_of([service]).files["shop_rates.py"] != code.code_of([service], is_worker=True).files["shop_rates.py"]
    )
    assert code.has_changed(code.stamps())
    code._sources.clear()


@pytest.mark.slow
@pytest.mark.parametrize(
    "line",
    [
        'PASSWORD = "@"',
        "URL = b'postgres://ana:\\'#@/shop'",
        'SETTINGS = """\n"user" = ana\npassword = @\n"""',
        "SETTINGS = f'''{RATE}\n@'''",
        """URL = f"{{" + f"{quote("@")}" + '}'""",
        "PASSWORD = 'a\\\n@'",
        r'PATTERN = rf"\{quote("@")}"',
        'URL = f"{quote(\n"ana")}" + "@"',
        "UNFINISHED = '@",
        "# it's @",
        "URL = 'host-$:@/shop-$'",
        "PIN = 0x@",
    ],
)
def test_no_number_of_versions_lets_a_client_confirm_the_guess_of_a_password(line):
    def seen(password):
        versions = (f"RATE = {rate}\n{line}\nNAME = 'v{rate}'\n".replace("$", str(rate)) for rate in range(3))
        return tuple(code._digest_of_source(text.replace("@", f"a{password}").encode()) for text in versions)

    fitting = Counter(map(seen, range(100_000, 103_000)))
    assert len(fitting) <= 251
    assert fitting[seen(101_234)] >= 5


def test_any_one_changed_character_changes_the_digest():
    text = b"""def price(row):  # in cents\n    return row["net"] * 1000 + len(f'{row["tax"]}%') - 7"""
    edits = {text[:at] + bytes([new]) + text[at + 1 :] for at in range(len(text)) for new in b"a0#'\"+"} - {text}
    assert code._digest_of_source(text) not in set(map(code._digest_of_source, edits))


@pytest.mark.parametrize(
    "edits",
    [
        [(f"LIMIT = {limit}", f"LIMIT = {limit + 500}") for limit in range(1000, 99_000, 500)],
        [(f"RATE = '0.{rate:03}'", f"RATE = '0.{rate + 5:03}'") for rate in range(0, 990, 5)],
        [(f"SQL = '{n} a{' ' * 24}b'", f"SQL = '{n} b{' ' * 24}a'") for n in range(200)],
    ],
    ids=["round numbers", "steps of five", "swaps"],
)
def test_no_ordinary_kind_of_edit_is_missed_more_often_than_by_chance(edits):
    assert sum(code._digest_of_source(old.encode()) == code._digest_of_source(new.encode()) for old, new in edits) < 6


def test_a_line_that_begins_with_a_string_is_no_part_of_the_main_block():
    text = b'if __name__ == "__main__":\n    main()\n# a comment\n    rest()\n"a b".split(sep=first)\n'
    assert code._digest_of_source(text) != code._digest_of_source(text.replace(b"first", b"second"))
    assert code._digest_of_source(text) == code._digest_of_source(text.replace(b"rest", b"more"))


@pytest.mark.medium
@pytest.mark.parametrize("part", [b'\\"', b'\\"""\n', b'{f"}'])
def test_strings_without_an_end_do_not_take_quadratic_time(part):
    began = time.process_time()
    code._digest_of_source(part * 30_000)
    assert time.process_time() - began < 5


def on_a_terminal(*arguments):
    ours, theirs = os.openpty()
    with os.fdopen(ours, "rb", buffering=0) as screen, os.fdopen(theirs, "wb") as terminal:
        words, environment = [sys.executable, "-m", "rpcnet", *arguments], os.environ | {"COLUMNS": "200"}
        subprocess.run(words, stdout=terminal, env=environment, check=True)
        return screen.read(65536).decode()


async def run_command(*arguments, address):
    words = [sys.executable, "-m", "rpcnet", *arguments, "--node", address]
    done = await trio.run_process(words, capture_stdout=True, stderr=subprocess.STDOUT, check=False)
    return done.returncode, done.stdout.decode()


@pytest.mark.release
async def test_reload_waits_for_the_new_code_or_says_why_not(load, tmp_path, caplog):
    app = write(tmp_path / "app", 1)
    arguments = ("-m", "rpcnet", "run", "shop_prices:Prices", "--workers", "2", "--name", "a")
    async with command(*arguments, directory=app) as (process, output), connected(process, output) as connection:
        ask = partial(run_command, address=re.search(r"ready: a at ([\d.:]+)", output())[1])
        method = connection.stub(load(write(tmp_path / "caller", 2))).of
        (before,) = json.loads((await ask("members", "--json"))[1])["code"]
        assert await prices(method) == {1}
        assert warnings_in(caplog) == ["Of shop_rates.py, there is one version in a; another in this program"]

        write(app, 2, PRICES + "def half_saved(:\n")
        status, text = await ask("reload", "--wait")
        assert status != 0
        assert "has failed with SyntaxError, whose traceback is in the node's log" in text

        write(app, 2)
        (app / "hold").touch()
        status, text = await ask("reload", "--wait", "--timeout", "5")
        assert status != 0
        assert "the reload goes on" in text or "has not answered" in text  # on a busy machine, it may not even connect
        (app / "hold").unlink()
        status, text = await ask("reload", "--wait")
        scatter_code._warned_at.clear()
        assert (status, await prices(method), len(warnings_in(caplog))) == (0, {2}, 1)
        after = re.match(r"reloaded, with the code (\w{8})", text)[1]
        assert after != before
        assert (await ask("members", "--code"))[1].split()[-2:] == ["Prices", after]
        header, row = (await ask("members"))[1].splitlines()  # as in 0.5.0, a program finds the services at the end
        assert row[header.index("services") :] == "Prices"
        assert after in await trio.to_thread.run_sync(on_a_terminal, "members", "--node", ask.keywords["address"])
        await until(lambda: f"were reloaded, with the code {after}" in output())
        assert "the reload of shop_prices:Prices begins" in output()


@pytest.mark.slow
async def test_a_reload_needs_permission_and_ends_when_the_node_stops(load, tmp_path):
    load(write(tmp_path, 1))
    pool = rpcnet.ProcessPool("shop_prices:Prices", workers=1)
    async with rpcnet.Node(bind="127.0.0.1:0", config=rpcnet.NodeConfig(admins=())) as node:
        with pytest.raises(rpcnet.PermissionDenied):
            await node.stub(rpcnet.Admin, node=node.id).reload()
    async with (
        rpcnet.Node(bind="127.0.0.1:0", services=[pool], config=config()) as node,
        trio.open_nursery() as nursery,
    ):

        async def drain():
            await until(lambda: "starting" in states(node))
            await node.drain()

        (tmp_path / "hold").touch()
        nursery.start_soon(drain)
        with pytest.raises(rpcnet.FailedPrecondition, match="the node stops before the end of the reload"):
            await node.stub(rpcnet.Admin, node=node.id).reload(wait=True)


@pytest.mark.slow
@pytest.mark.parametrize("broken", ["shop_prices.py", "shop_rates.py"])
async def test_worn_out_processes_go_on_while_the_code_on_disk_cannot_start(broken, load, tmp_path, caplog):
    service, pool = load(write(tmp_path, 1)), rpcnet.ProcessPool("shop_prices:Prices", workers=3, max_calls=2)
    async with rpcnet.Node(bind="127.0.0.1:0", services=[pool], config=config()) as node:
        await until(lambda: states(node) == ["ready"] * 3)
        first = set(pids(node))
        with (tmp_path / broken).open("a") as file:
            file.write("\ndef half_saved(:\n")
        async with rpcnet.scatter(node.stub(service).of, range(30)) as results:
            assert {pid async for _, pid, _ in results} == first
        assert "SyntaxError" in caplog.text
        assert {each.pid for each in node.statistics().processes if each.state == "ready"} == first


@pytest.mark.parametrize("commit", LAST_RELEASE)
async def test_nodes_and_callers_of_a_release_work_and_warn_only_of_known_code(commit, load, tmp_path, caplog):
    old = write(tmp_path / "old", 1)
    unpack_release(commit, old)
    arguments = ("-m", "rpcnet", "run", "shop_prices:Prices", "--workers", "1")
    async with (
        command(*arguments, directory=old, environment={"RPCNET_ENGINE": "aioquic"}) as (process, output),
        connected(process, output) as connection,
    ):
        assert await prices(connection.stub(load(write(tmp_path / "new", 2))).of) == {1}
        ask = partial(run_command, address=re.search(r"ready: \S+ at ([\d.:]+)", output())[1])
        assert json.loads((await ask("members", "--json"))[1])["code"]
        await ask("reload")
        process.send_signal(signal.SIGTERM)
    assert warnings_in(caplog)
    script = (
        "import sys, shop_prices; from rpcnet.ext.sync import connect_cluster, scatter\n"
        "with connect_cluster(sys.argv[1:]) as it, scatter(it.method(shop_prices.Prices.of), [1, 2]) as results:\n"
        "    print([price for price, *_ in results])"
    )
    async with cluster_of(load, a=tmp_path / "new") as client:
        words, environment = [sys.executable, "-c", script, *seeds_of(client)], {"RPCNET_ENGINE": "aioquic"}
        done = await trio.run_process(words, cwd=old, env=os.environ | environment, capture_stdout=True)
    assert done.stdout == b"[2, 4]\n"
