"""``rpcnet gateway --processes``, with real processes."""

from __future__ import annotations

import http.client
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import pytest
from _gateway_processes import ENVIRONMENT, TOKEN, client_of, connect, https_settings, needs_program, run, started
from click.testing import CliRunner
from prometheus_client.parser import text_string_to_metric_families

from _ports import free_address
from _stepping import PATIENCE
from rpcnet._processes.stop_signals import COPY_SECONDS
from rpcnet.cli.app import app

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")]

HEADERS = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
METRICS = ("--metrics", "127.0.0.1:0")
END_OF_STREAM = b"data: 0\n\nevent: end\n"
CUT_OFF = (ConnectionError, http.client.HTTPException)


def until(condition):
    deadline = time.monotonic() + PATIENCE
    while not (result := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.02)
    return result


def status_of(pid):
    """Return the state of a process and the id of its parent. One that is gone counts as a zombie."""
    with suppress(OSError):
        state, parent = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b") ")[2].split()[:2]
        return state.decode(), int(parent)
    return "Z", 0


def children_of(pid):
    return [int(path.name) for path in Path("/proc").glob("[0-9]*") if status_of(path.name)[1] == pid]


def have_ended(pids):
    return all(status_of(pid)[0] == "Z" for pid in pids)


def freeze(pid):
    os.kill(pid, signal.SIGSTOP)
    until(lambda: status_of(pid)[0] == "T")


class Command(ExitStack):
    """A gateway with two processes."""

    def __init__(self, directory, seed, *options, before=(), **variables):
        super().__init__()
        self.url = None
        self._release = directory / "release"
        self._log = directory / f"{id(self)}.log"
        shutil.copy(Path(__file__).with_name("_turnstile.py"), directory)
        words = ["gateway", "--processes=2", "--expose=Turnstile", "--bind=127.0.0.1:0", "--drain-timeout=300"]
        variables = {"RPCNET_SEEDS": seed, "RPCNET_CLIENT_MIDDLEWARE": "_turnstile:add_pid", **variables}
        with self._log.open("w", encoding="utf-8") as log:
            self.process = subprocess.Popen(
                [*before, sys.executable, "-m", "rpcnet", *words, *options],
                cwd=directory,
                env=ENVIRONMENT | variables,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.callback(lambda: sys.stderr.write(self.output))
        self.enter_context(self.process)
        self.callback(self.process.kill)

    @property
    def output(self):
        return self._log.read_text("utf-8")

    def wait_for(self, pattern):
        until(lambda: self.process.poll() is not None or re.search(pattern, self.output))
        return re.findall(pattern, self.output)[0]

    def exit_code(self):
        return self.process.wait(PATIENCE)

    def connection(self):
        self.url = self.url or self.wait_for(r"(\S+) offers Turnstile")
        return closing(http.client.HTTPConnection(self.url.removeprefix("http://"), timeout=PATIENCE))

    def send(self, method="enter", **arguments):
        connection = self.enter_context(self.connection())
        connection.request("POST", f"/Turnstile/{method}", json.dumps(arguments), HEADERS)
        return connection

    def next_pid(self, **arguments):
        with self.connection() as connection:
            return call(connection, **arguments)

    def open_stream(self):
        response = self.enter_context(self.send("stay", until=str(self._release)).getresponse())
        first = next(line for line in response if line.startswith(b"data:"))
        return int(first.split()[1]), response

    def end_streams(self):
        self._release.touch()

    def refuses_connections(self):
        with suppress(ConnectionError), connect(self.url):
            return False
        return True

    def scrape(self, name):
        """Return the values of a metric by their label `process`."""
        with client_of(self.wait_for(r"metrics at (\S+)/metrics")) as client:
            families = text_string_to_metric_families(client.get("/metrics").raise_for_status().text)
        values = Counter()
        for sample in (sample for family in families for sample in family.samples if sample.name == name):
            values[sample.labels.get("process")] += sample.value
        return dict(values)


def call(connection, **arguments):
    connection.request("POST", "/Turnstile/enter", json.dumps(arguments), HEADERS)
    return pid_in_response(connection)


def pid_in_response(connection):
    with connection.getresponse() as response:
        body = response.read()
    assert response.status == 200, body
    return int(body)


@contextmanager
def load(gateway, ledger):
    """Call over eight connections until each is cut off. Yield the process of each response, and of each such end."""
    answered = []
    cut_off = []
    done = threading.Event()

    def keep_calling(connection, pid):
        try:
            while not done.is_set():
                answered.append(call(connection, ledger=str(ledger)))
        except CUT_OFF:
            cut_off.append(pid)

    connections = [gateway.enter_context(gateway.connection()) for _ in range(8)]
    pids = [call(connection) for connection in connections]
    with ThreadPoolExecutor(len(connections)) as threads:
        results = threads.map(keep_calling, connections, pids)
        try:
            until(lambda: len(answered) >= 50)
            yield answered, cut_off
        finally:
            done.set()
        list(results)


@contextmanager
def turnstile_node(bind="127.0.0.1:0"):
    with started("run", "_turnstile:Turnstile", "--bind", bind, "--json") as (process, line):
        yield process, json.loads(line)["address"]


@pytest.fixture(scope="module")
def node():
    with turnstile_node() as (_, address):
        yield address


def test_a_drain_loses_no_request_and_no_stream(node, tmp_path):
    with Command(tmp_path, node) as gateway:
        streams = dict(gateway.open_stream() for _ in range(2))
        assert len(streams) == 2
        children = children_of(gateway.process.pid)
        with load(gateway, tmp_path / "ledger") as (answered, cut_off):
            gateway.process.terminate()
            until(lambda: len(cut_off) == 8)
        assert gateway.refuses_connections()
        gateway.end_streams()
        assert all(END_OF_STREAM in stream.read() for stream in streams.values())
        assert gateway.exit_code() == 0
        assert len(answered) == len((tmp_path / "ledger").read_bytes())
        assert have_ended(children)
        assert gateway.output.count("offers") == 1
        assert not re.search("Traceback|gateway process", gateway.output)


def test_a_killed_process_fails_only_its_own_requests_and_is_replaced(node, tmp_path):
    with Command(tmp_path, node) as gateway:
        victim, lost_stream = gateway.open_stream()
        survivor, stream = gateway.open_stream()
        with load(gateway, tmp_path / "ledger") as (_, cut_off):
            freeze(victim)
            # Every second one waits for the victim. The last does not, so its response shows that all are passed on.
            *earlier, last = [gateway.send() for _ in range(6)]
            assert pid_in_response(last) == survivor
            os.kill(victim, signal.SIGKILL)
            assert [pid_in_response(connection) for connection in earlier] == [survivor] * 5
            until(lambda: gateway.next_pid() != survivor)  # and none of these fails
        assert cut_off == [victim] * 4
        gateway.end_streams()
        assert END_OF_STREAM in stream.read()
        with pytest.raises(CUT_OFF):
            lost_stream.read()
        assert "was killed by SIGKILL" in gateway.output


def test_a_process_that_keeps_failing_is_replaced_with_backoff(node, tmp_path):
    with Command(tmp_path, node) as gateway:
        victim = gateway.next_pid()
        survivor = gateway.next_pid()
        (tmp_path / "broken").touch()
        os.kill(victim, signal.SIGKILL)
        gateway.wait_for(r"(?s)code 1; it is replaced in 0\.2 s.*code 1; it is replaced in 0\.4 s")
        (tmp_path / "broken").unlink()
        until(lambda: gateway.next_pid() != survivor)


def test_the_command_fails_if_no_process_can_start(node, tmp_path):
    (tmp_path / "broken").touch()
    with Command(tmp_path, node) as gateway:
        assert gateway.exit_code() == 1
        assert "this release is broken" in gateway.output


def test_a_hangup_drains_the_children(node, tmp_path):
    with Command(tmp_path, node) as gateway:
        _, stream = gateway.open_stream()
        gateway.process.send_signal(signal.SIGHUP)
        until(gateway.refuses_connections)
        gateway.end_streams()
        assert END_OF_STREAM in stream.read()
        assert gateway.exit_code() == 128 + signal.SIGHUP


def test_no_process_outlives_the_parent_even_if_it_is_blocked(node, tmp_path):
    with Command(tmp_path, node) as gateway:
        streams = dict(gateway.open_stream() for _ in range(2))
        children = children_of(gateway.process.pid)
        assert set(streams) < set(children)
        freeze(min(streams))
        gateway.process.kill()
        assert gateway.exit_code() == -signal.SIGKILL
        assert gateway.refuses_connections()
        until(lambda: have_ended(children))


def test_one_scrape_shows_all_processes_and_counters_outlast_them(node, tmp_path):
    with Command(tmp_path, node, *METRICS) as gateway:
        served = Counter(gateway.next_pid() for _ in range(10))
        assert list(served.values()) == [5, 5]
        until(lambda: gateway.scrape("rpcnet_gateway_requests_total") == {None: 10})
        assert gateway.scrape("rpcnet_gateway_request_duration_seconds_count") == {None: 10}
        assert gateway.scrape("rpcnet_gateway_workers") == {"0": 1, "1": 1}
        drained = gateway.next_pid()
        [killed] = set(served) - {drained}
        freeze(killed)
        os.kill(drained, signal.SIGTERM)
        gateway.wait_for("exited with code 0")
        assert gateway.scrape("rpcnet_gateway_requests_total") == {None: 11}
        os.kill(killed, signal.SIGKILL)
        assert gateway.next_pid() not in served
        until(lambda: gateway.scrape("rpcnet_gateway_requests_total") == {None: 12})


def test_without_a_cluster_probes_are_answered_and_requests_can_wait_for_it(tmp_path):
    seed = free_address()
    bind = free_address()
    with Command(tmp_path, seed, "--bind", bind, "--wait-for-worker=300", "--timeout=300", *METRICS) as gateway:
        gateway.url = f"http://{bind}"
        gateway.wait_for("metrics at")
        waiting = gateway.send()
        until(lambda: sum(gateway.scrape("rpcnet_client_calls_waiting").values()) == 1)
        with client_of(gateway.url) as client:
            assert client.get("/livez").text == "live\n"
        assert "offers" not in gateway.output
        with turnstile_node(seed):
            assert pid_in_response(waiting) in children_of(gateway.process.pid)
            assert gateway.wait_for(r"(\S+) offers Turnstile") == gateway.url


def test_a_process_that_reaches_no_seed_gets_no_request_while_another_knows_the_cluster(node, tmp_path):
    with (
        started("agent", "--bind", free_address(), "--seed", node, "--json") as (seed, line),
        Command(tmp_path, json.loads(line)["address"]) as gateway,
    ):
        victim = gateway.next_pid()
        survivor = gateway.next_pid()
        seed.terminate()
        seed.wait(PATIENCE)
        os.kill(victim, signal.SIGKILL)
        gateway.wait_for("waits: no node")
        assert [gateway.next_pid() for _ in range(4)] == [survivor] * 4


def test_ctrl_c_drains_and_a_second_one_ends_the_requests(node, tmp_path):
    with Command(tmp_path, node) as gateway:
        _, stream = gateway.open_stream()
        idle = gateway.next_pid()
        os.killpg(gateway.process.pid, signal.SIGINT)
        until(lambda: have_ended([idle]))
        time.sleep(COPY_SECONDS)
        assert gateway.process.poll() is None
        os.killpg(gateway.process.pid, signal.SIGINT)
        assert gateway.exit_code() == 1
        with pytest.raises(CUT_OFF):
            stream.read()
        assert "Traceback" not in gateway.output


@pytest.mark.parametrize("is_blocked", [False, pytest.param(True, marks=pytest.mark.release)])
def test_the_command_fails_if_a_process_exceeds_the_drain_timeout(node, tmp_path, is_blocked):
    with Command(tmp_path, node, "--drain-timeout=1") as gateway:
        pid, stream = gateway.open_stream()
        if is_blocked:
            freeze(pid)
        gateway.process.terminate()
        assert gateway.exit_code() == 1
        assert is_blocked or b"the gateway is shutting down" in stream.read()


def test_ctrl_c_during_the_start_ends_it_quietly(node, tmp_path):
    with Command(tmp_path, node, *METRICS) as gateway:
        gateway.wait_for("metrics at")
        os.killpg(gateway.process.pid, signal.SIGINT)
        assert gateway.exit_code() == 130
        assert "Traceback" not in gateway.output


@needs_program("unshare")
def test_it_drains_as_process_one(node, tmp_path):
    unshare = ["unshare", "--pid", "--kill-child"]
    if run(*unshare, "true").returncode:
        pytest.skip("needs the right to create a PID namespace")
    with Command(tmp_path, node, before=unshare) as gateway:
        _, stream = gateway.open_stream()
        [first] = children_of(gateway.process.pid)
        assert len(children_of(first)) == 1, "it only waits for orphans, and passes signals on"
        os.kill(first, signal.SIGTERM)
        until(gateway.refuses_connections)
        gateway.end_streams()
        assert END_OF_STREAM in stream.read()
        assert gateway.exit_code() == 0


@needs_program("openssl")
def test_each_process_has_the_options_and_shows_no_secret(node, tmp_path):
    options, trusted = https_settings(tmp_path)
    with Command(tmp_path, node, *options, "--max-body-bytes=50", RPCNET_ACCESS_LOG="1") as gateway:
        shown = {}
        for _ in range(2):
            with client_of(gateway.wait_for(r"(https\S+) offers"), verify=trusted) as client:
                pid = client.post("/Turnstile/enter", json={}).json()
                shown[pid] = Path(f"/proc/{pid}/cmdline").read_text("utf-8")
                assert client.get("/readyz").text == "ready\n"
                assert client.get("/openapi.json", headers={"authorization": "Bearer other"}).status_code == 401
                assert client.post("/Turnstile/enter", json={"other": "x" * 50}).status_code == 413
        assert len(shown) == 2
        until(lambda: gateway.output.count("rpcnet.access") == 6)
        for secret in (TOKEN, ENVIRONMENT["RPCNET_SECRET"]):
            assert secret not in "".join([gateway.output, *shown.values()])


def test_the_middleware_can_change_the_directory(node, tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "moving.py").write_text("import os\nfrom _turnstile import add_pid\nos.chdir('data')\n", "utf-8")
    with Command(tmp_path, node, RPCNET_CLIENT_MIDDLEWARE="moving:add_pid") as gateway:
        assert Path(f"/proc/{gateway.next_pid()}/cwd").samefile(tmp_path / "data")


AUDITING = """
audit = open("audit.txt", "a")

async def record(call, proceed):
    audit.write("called")
    return await proceed()
"""


@pytest.mark.parametrize("count", [1, 2])
def test_a_file_that_the_middleware_leaves_open_is_flushed(count, node, tmp_path):
    (tmp_path / "auditing.py").write_text(AUDITING, "utf-8")
    middleware = ("--client-middleware=_turnstile:add_pid", "--client-middleware=auditing:record")
    with Command(tmp_path, node, f"--processes={count}", *middleware, RPCNET_CLIENT_MIDDLEWARE="") as gateway:
        gateway.next_pid()
        gateway.process.terminate()
        assert gateway.exit_code() == 0
    assert (tmp_path / "audit.txt").read_text("utf-8") == "called"


def test_a_second_gateway_cannot_share_the_port(node, tmp_path):
    with Command(tmp_path, node) as first:
        address = first.wait_for(r"http://(\S+) offers")
        for count in (1, 2):
            with Command(tmp_path, node, "--bind", address, f"--processes={count}") as second:
                assert second.exit_code() == 1
                assert second.output.startswith(f"rpcnet: --bind {address}: Address already in use")


def test_a_mistake_is_reported_once(node, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        for options, variables, code, text in [
            (["--metrics", f"127.0.0.1:{taken.getsockname()[1]}"], {}, 1, "already in use"),
            ([], {"RPCNET_CLIENT_MIDDLEWARE": "_turnstile:missing"}, 2, "--client-middleware"),
            ([], {"RPCNET_SECRET": "short"}, 2, "RPCNET_SECRET"),
        ]:
            with Command(tmp_path, node, *options, **variables) as gateway:
                assert gateway.exit_code() == code
                [line] = gateway.output.splitlines()
                assert text in line


def test_other_systems_get_a_clear_error(monkeypatch):
    monkeypatch.setattr("rpcnet.cli.gateway.sys", type("OtherSystem", (), {"platform": "darwin"}))
    places = ["--bind", free_address(), "--seed", free_address()]
    result = CliRunner().invoke(app, ["gateway", "--expose", "Turnstile", "--processes", "2", *places])
    assert result.exit_code == 2
    assert "--processes needs Linux" in result.stderr
