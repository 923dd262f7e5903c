"""The blocking client in programs that fork, exit, use gevent or run in a notebook."""

from __future__ import annotations

import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import sysconfig
import threading
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
from _shop import PATIENCE, Shop, server

from rpcnet.ext.sync._threads import _RecordingEnvironment

HERE = Path(__file__).parent
pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="needs fork and signals")]


@pytest.fixture
def shop():
    return Shop()


@pytest.fixture
def address(shop):
    with server(shop) as opened:
        yield opened.address


def python(*arguments, **environment):
    return started([sys.executable, *arguments], **environment)


@contextmanager
def started(command, **environment):
    """Start a program in a process group of its own, which is killed at the end."""
    with subprocess.Popen(
        command,
        cwd=HERE,
        env={**os.environ, **environment},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)


class Relay:
    """Forwards datagrams to a server, and records the port that each one came from."""

    def __init__(self, stack, address):
        self._stack, self._server = stack, ("127.0.0.1", int(address.rpartition(":")[2]))
        self._front, self._control = self._socket(), self._socket()
        self._backs, self._has_passed = {}, threading.Semaphore(0)
        self.address = f"127.0.0.1:{self._front.getsockname()[1]}"
        self._ports = []

    def _socket(self):
        opened = self._stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        opened.bind(("127.0.0.1", 0))
        return opened

    def take_ports(self):
        """Return the source ports of all datagrams that were sent since the last call."""
        while True:  # the marker queues behind them, and is lost if the buffer is full
            self._control.sendto(b"mark", self._front.getsockname())
            if self._has_passed.acquire(timeout=PATIENCE / 4):
                ports, self._ports = self._ports, []
                return set(ports)

    def stop(self):
        self._control.sendto(b"stop", self._control.getsockname())

    def run(self):
        while self._control not in (
            ready := select.select([self._control, self._front, *self._backs.values()], [], [])[0]
        ):
            for readable in ready:
                data, source = readable.recvfrom(65536)
                if readable is not self._front:
                    self._front.sendto(data, next(peer for peer, back in self._backs.items() if back is readable))
                elif source == self._control.getsockname():
                    self._has_passed.release()
                else:
                    self._ports.append(source[1])
                    if source not in self._backs:
                        self._backs[source] = self._socket()
                    self._backs[source].sendto(data, self._server)


@pytest.fixture
def relay(address):
    with ExitStack() as stack:
        relay = Relay(stack, address)
        thread = threading.Thread(target=relay.run)
        thread.start()
        yield relay
        relay.stop()
        thread.join()


@pytest.mark.parametrize("engine", ["aioquic", "native"])
def test_a_forked_child_sends_nothing_on_the_connection_of_its_parent(relay, engine):
    if engine == "native":
        pytest.importorskip("rpcnet._net.quic._native")
    with python("_forking.py", relay.address, RPCNET_ENGINE=engine) as process:
        assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1]), process.stderr.read()
        [parents_port] = relay.take_ports()
        process.stdin.write("go\n")
        process.stdin.flush()
        [said] = process.stderr.read().splitlines()  # ends when the child has exited
        assert "belongs to the parent process" in said
        ports = relay.take_ports()
        assert len(ports) == 1
        assert parents_port not in ports
        process.send_signal(signal.SIGCONT)
        assert (process.stdout.read(), process.wait()) == ("42\n", 0)
        assert parents_port in relay.take_ports()


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere, the locks of Python do not survive such a fork")
def test_a_child_that_was_forked_without_telling_python_does_not_wait_for_the_threads_of_its_parent(address):
    program = """
import ctypes, os, sys, time, rpcnet, trio
from _shop import PATIENCE, Shop
async def in_thread(call, proceed):  # as for looking up a host name
    await trio.to_thread.run_sync(int)
    return await proceed()
def sleeps(thread):
    return open(f"/proc/self/task/{thread}/stat").read().rpartition(") ")[2][0] == "S"
shop = rpcnet.ext.sync.connect(sys.argv[1], timeout=PATIENCE / 2, middleware=[in_thread]).stub(Shop)
trio.run(trio.to_thread.run_sync, int)
others, looks = set(os.listdir("/proc/self/task")) - {str(os.getpid())}, 0
while looks < 5:  # no thread may wait for the GIL during the fork
    time.sleep(0.01)
    looks = looks + 1 if all(map(sleeps, others)) else 0
if ctypes.PyDLL(None).fork() == 0:  # as uWSGI does
    print(shop.double(21), flush=True)
    os._exit(0)
os.wait()
"""
    with python("-c", program, address) as process:
        assert process.stdout.readline() == "42\n"


def test_a_program_closes_its_client_when_it_ends(address, shop):
    program = """
import sys, threading, rpcnet
from _shop import Shop
shop = rpcnet.ext.sync.connect(sys.argv[1]).stub(Shop)
numbers = shop.count(1, "hang").__enter__()
sys.stdin.readline()
"""
    with python("-X", "dev", "-c", program, address) as process:
        assert shop.next_event() == "hangs"
        assert process.communicate("\n", PATIENCE) == ("", "")
        assert process.returncode == 0
    assert shop.events.get(timeout=PATIENCE / 4) == "cancelled"  # a lost connection would take longer


@pytest.mark.parametrize("reconnects", [False, True])
def test_a_call_in_a_finalizer_at_the_end_fails_at_once(address, reconnects):
    program = """
import atexit, contextlib, sys

def call_after_the_clients_have_closed():
    with contextlib.suppress(RuntimeError):  # newer Pythons start no thread at this point
        job.client.call("Shop.double", 1)

if sys.argv[2] == "True":
    atexit.register(call_after_the_clients_have_closed)

import rpcnet.ext.sync

class Job:
    def __del__(self):
        try:
            self.client.call("Shop.double", 2)
        except Exception as error:
            print(error, flush=True)
        self.client.close()

job = Job()
job.client = rpcnet.ext.sync.connect(sys.argv[1])
job.client.call("Shop.double", 1)
"""
    with python("-c", program, address, str(reconnects)) as process:
        output, errors = process.communicate(timeout=PATIENCE)
    assert "Python is shutting down" in output, errors
    assert process.returncode == 0


UWSGI_APPLICATION = """
import os, uwsgi, rpcnet.ext.sync
connection = rpcnet.ext.sync.connect(os.environ["ADDRESS"])
try:
    outcome = connection.call("Shop.double", 21)
except rpcnet.ConfigError as error:
    outcome = error
os.write(1, f"outcome: {outcome}\\n".encode())
application = print
"""


@pytest.mark.untraced
@pytest.mark.parametrize(
    ("options", "outcome"),
    [("--master", "--lazy-apps"), ("--processes 2", "--lazy-apps"), ("--master --lazy-apps", "42"), ("", "42")],
)
def test_a_call_before_uwsgi_forks_names_the_option_that_it_needs(address, options, outcome):
    program = shutil.which("pyuwsgi", path=sysconfig.get_path("scripts"))
    if program is None:
        pytest.skip("needs pyuwsgi, from the extra 'interop'")
    command = [program, "--http-socket", "127.0.0.1:0", "--enable-threads", "--need-app", "--eval", UWSGI_APPLICATION]
    with started([*command, *options.split()], ADDRESS=address) as process:
        said = next((line for line in process.stdout if line.startswith("outcome")), None)
        assert outcome in (said or process.stderr.read())


def test_under_gevent_a_call_says_why_it_cannot_work(address):
    pytest.importorskip("gevent")
    program = """
from gevent import monkey; monkey.patch_all()
import sys, rpcnet
connection = rpcnet.ext.sync.connect(sys.argv[1])
print("imported")
connection.call("Shop.double", 1)
"""
    with python("-c", program, address) as process:
        output, errors = process.communicate(timeout=2 * PATIENCE)
    assert output == "imported\n", errors
    assert "--worker-class gthread" in errors


@pytest.mark.untraced
def test_a_notebook_calls_is_interrupted_and_calls_again(address, shop, tmp_path):
    program = """
import sys
from jupyter_client.manager import start_new_kernel

manager, kernel = start_new_kernel(startup_timeout=200)
def cell(code):
    shown = []
    reply = kernel.execute_interactive(code, timeout=200, output_hook=lambda message: shown.append(message["content"]))
    return [one["data"]["text/plain"] for one in shown if "data" in one] or reply["content"].get("ename")
try:
    cell("import asyncio, rpcnet; from _shop import Shop")
    cell(f"shop = rpcnet.ext.sync.connect({sys.argv[1]!r}).stub(Shop)")
    print(cell("asyncio.get_running_loop() and shop.double(1)"))
    kernel.execute("shop.hang()", stop_on_error=False)
    sys.stdin.readline()
    manager.interrupt_kernel()
    print(kernel.get_shell_msg(timeout=200)["content"]["ename"])
    print(cell("shop.double(2)"), flush=True)
    sys.stdin.readline()
finally:
    kernel.stop_channels()
    manager.shutdown_kernel(now=True)
"""
    folders = dict.fromkeys(("IPYTHONDIR", "JUPYTER_RUNTIME_DIR", "JUPYTER_DATA_DIR"), str(tmp_path))
    with python("-c", program, address, **folders) as process:
        assert shop.events.get(timeout=4 * PATIENCE) == "hangs"
        process.stdin.write("\n")
        process.stdin.flush()
        assert shop.next_event() == "cancelled"
        output, errors = process.communicate("\n", 4 * PATIENCE)
    assert output.split() == ["['2']", "KeyboardInterrupt", "['4']"], errors


async def test_a_port_that_is_bound_while_a_tunnel_opens_is_recorded_for_a_fork(nursery):
    async def note_tunnel():
        environment.note_connection(tunnel)

    environment = _RecordingEnvironment()
    with socket.socket() as tunnel:
        nursery.start_soon(note_tunnel)
        port = await environment.bind("localhost:0")  # The lookup of the name lets the other task run.
        port.close()
    assert environment.ports == [tunnel, port]
