"""The parts of worker processes that need no worker."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys

import cbor2
import pytest
import trio
from _pools import PATIENCE, needs_workers, pool_of
from _worker_apps import Work

import rpcnet
from _pki import Files, root
from rpcnet._core.calls.framing import RESULT
from rpcnet._net.security.identity import export_security, import_security
from rpcnet._processes import reaper
from rpcnet._processes.claims import ClaimHolder, ClaimIssuer
from rpcnet._processes.process_socket import ProcessSocket
from rpcnet._processes.socket_reader import SocketReader
from rpcnet.testing import run


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"app": dict}, "app = <class .*: must be an importable name"),
        ({"app": "shop"}, "app = 'shop': write 'module:attribute'"),
        ({"app": "__main__:Shop"}, "worker processes cannot import __main__"),
        ({"workers": 0}, "workers = 0: must be 'auto' or a whole number from 1 to 256"),
        ({"workers": 257}, "workers = 257"),
        ({"workers": True}, "workers = True"),
        ({"kill_after": float("nan")}, "kill_after = nan: must be a number of seconds above 0"),
        ({"max_calls": 0}, "max_calls = 0: must be a whole number above 0"),
        ({"max_memory_bytes": "1G"}, "max_memory_bytes = '1G': must be a whole number"),
        ({"max_calls_jitter": 5}, "max_calls_jitter = 5: .* needs max_calls"),
        ({"middleware": [print]}, "middleware = .*: must be an importable name"),
    ],
)
def test_a_pool_checks_its_arguments(arguments, message):
    with pytest.raises(rpcnet.ConfigError, match=message):
        rpcnet.ProcessPool(**{"app": "shop:Orders", **arguments})


@pytest.mark.slow
def test_a_simulated_cluster_runs_the_handlers_in_the_node(signs):
    async def scenario(cluster):
        pool = pool_of(2, middleware="_worker_apps:middleware")
        _, caller = await cluster.start(2, services=lambda _: [pool])
        work = caller.node.stub(Work, wait_for_worker=PATIENCE)
        assert await work.who() == (-1, os.getpid())
        assert await work.echo(b"caller") == b"caller and worker"
        pool.reload()

    run(scenario)
    assert (signs / f"left {os.getpid()}").exists()


@pytest.mark.parametrize(
    ("app", "error", "message"),
    [
        ("Nothing", rpcnet.ConfigError, "has no attribute 'Nothing'"),
        ("pool", rpcnet.ConfigError, "pools cannot be nested"),
        ("changing", rpcnet.NodeCrashed, "(?s)has failed:.*KeyError: 'WORKER_TEST_FOLDER'"),
    ],
)
def test_a_simulated_cluster_reports_an_application_that_cannot_start(monkeypatch, app, error, message):
    monkeypatch.delenv("WORKER_TEST_FOLDER")

    async def scenario(cluster):
        with pytest.raises(error, match=message):
            await rpcnet.Node(services=[pool_of(1, app)], security=cluster.security).__aenter__()

    run(scenario)


@pytest.mark.skipif(sys.platform != "win32", reason="the other systems have worker processes")
async def test_windows_names_the_alternative():
    with pytest.raises(rpcnet.ConfigError, match="start one node per processor"):
        await rpcnet.Node(services=[pool_of(1)]).__aenter__()


@needs_workers
def test_each_claim_goes_either_to_the_worker_or_back_to_the_node():
    issuer = ClaimIssuer()
    holder = ClaimHolder(issuer.pipe)
    try:
        assert [issuer.issue() for _ in range(4)] == [1, 2, 3, 4]
        holder.drop(2)  # refused before the call that waits in front of it has started
        assert (issuer.unclaimed, issuer.take_back()) == (2, [3, 4])
        assert issuer.issue() == 5
        assert [holder.take(claim) for claim in (1, 3, 4, 5)] == [True, False, False, True]
        issued = list(iter(issuer.issue, None))
        assert issuer.take_back() == issued
    finally:
        issuer.close()


@needs_workers
def test_a_body_above_the_usual_socket_buffer_leaves_before_the_other_side_reads():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        sender = ProcessSocket(ours, waits=False)
        sender.send(RESULT, 1, body=bytes(300_000))
        assert sender.unsent_bytes == 0


@pytest.mark.medium
@needs_workers
async def test_a_channel_sends_what_its_socket_did_not_take_and_survives_the_end_of_the_other_side():
    bodies, received = [os.urandom(size) for size in (10, 12 << 20, 0, 70_000)], []
    ours, theirs = socket.socketpair()
    with ours, theirs, trio.fail_after(PATIENCE):
        sender, receiver = ProcessSocket(ours, waits=False), ProcessSocket(theirs, waits=False)
        for body in bodies:
            sender.send(RESULT, 1, body=body)
        assert sender.unsent_bytes

        def take(frames):
            received.extend(bytes(frame.body) for frame in frames)
            if len(received) == len(bodies):
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(sender.keep_sending)
            await SocketReader().keep_receiving(receiver, take)
        assert received == bodies
        theirs.close()
        sender.send(RESULT, 1, body=b"lost")
        assert (sender.unsent_bytes, sender.receive(), sender.has_ended) == (0, None, True)


@needs_workers
def test_short_frames_stay_whole_and_in_order_when_the_socket_fills_up():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        sender = ProcessSocket(ours, waits=False)
        receiver = ProcessSocket(theirs, waits=False)
        ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        bodies = [os.urandom(60_000) for _ in range(3)]
        received = []
        for body in bodies:
            sender.send(RESULT, 1, body=body)
            assert sender.unsent_bytes
            receiver.receive_rest(received.extend)  # so that the next frame could overtake this one
        while sender.unsent_bytes:
            sender.write_out()
            receiver.receive_rest(received.extend)
        assert [frame.body for frame in received] == bodies


@needs_workers
@pytest.mark.slow
@pytest.mark.parametrize("keeps_pipe_open", [False, True])
def test_the_reaper_kills_the_groups_that_it_was_not_told_to_forget(keeps_pipe_open):
    def waiting():
        return subprocess.Popen([sys.executable, "-S", "-c", "input()"], stdin=subprocess.PIPE, start_new_session=True)

    node = os.getppid() if keeps_pipe_open else os.getpid()  # not its parent, as after the death of the node
    command = [sys.executable, "-P", reaper.__file__, str(node)]
    reading, writing = os.pipe()
    with waiting() as left, waiting() as forgotten, os.fdopen(reading) as lines, os.fdopen(writing, "w") as pipe:
        print(left.pid, forgotten.pid, -forgotten.pid, sep="\n", file=pipe, flush=True)
        if not keeps_pipe_open:
            pipe.close()
        subprocess.run(command, stdin=lines, check=True, timeout=PATIENCE)
        assert left.wait(PATIENCE) == -signal.SIGKILL
        forgotten.communicate(b"\n")
        assert forgotten.returncode == 0


@pytest.mark.parametrize("has_files", [False, True])
def test_a_worker_gets_the_credentials_of_its_node(tmp_path, has_files):
    security = rpcnet.Security.shared_secret(os.urandom(32), cluster="shop")
    if has_files:
        authority = root()
        files = Files(tmp_path / "keys").write(ca=authority.pem, leaf=authority.leaf("front"))
        security = rpcnet.Security.files(ca=files.ca, cert=files.cert, key=files.key)
    copy = import_security(cbor2.loads(cbor2.dumps(export_security(security).reveal())))
    assert security.verify(copy.issue("front").certificate) == "front"
