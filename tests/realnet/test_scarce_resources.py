"""Exhausted resources: disk space for the snapshot, descriptors, ports, socket buffers."""

from __future__ import annotations

import contextlib
import logging
import os
import secrets
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import attrs
import pytest
import trio
from _fork_server import ForkServer
from _member_group import Member
from _stage import PATIENCE, Stage, member_processes, stage

import rpcnet
from _ports import free_port
from rpcnet._net.environment import set_environment
from rpcnet._net.seeds.snapshot_file import decode_snapshot
from rpcnet._net.udp.udp import RealEnvironment

SECRET = secrets.token_urlsafe(32)
TINY = "16k"
MINIMAL = 1 << 14
"""More than the smallest buffer of a socket that a kernel allows, and less than any that works well."""
IS_LINUX = sys.platform == "linux"


@pytest.fixture(scope="module")
def forks() -> Iterator[ForkServer]:
    with member_processes() as opened:
        yield opened


# --- disks


def why_no_disks() -> str | None:
    """Return why no file system can be mounted here; None if it is possible."""
    if not IS_LINUX:
        return "needs Linux, where a file system can be in memory"
    if os.geteuid():
        return "needs root, to mount a file system"
    place = Path(os.environ.get("TMPDIR", "/tmp")) / f"rpcnet-test-{os.getpid()}"
    place.mkdir()
    try:
        with tiny_disk(place):
            return None
    except (OSError, subprocess.CalledProcessError) as error:
        return f"this machine does not allow to mount a file system: {error}"
    finally:
        place.rmdir()


@contextmanager
def tiny_disk(place: Path) -> Iterator[Path]:
    """Mount a very small file system; it is removed after the block."""
    _run("mount", "-t", "tmpfs", "-o", f"size={TINY},mode=700", "rpcnet-test", str(place))
    try:
        yield place
    finally:
        _run("umount", str(place))


def _run(*command: str) -> None:
    subprocess.run(command, check=True, capture_output=True, timeout=30)


NO_DISKS = why_no_disks()
needs_disks = pytest.mark.skipif(NO_DISKS is not None, reason=f"no full disk: {NO_DISKS}")


class CountingEnvironment(RealEnvironment):
    """The machine; counts successful and failed writes of the file."""

    def __init__(self) -> None:
        super().__init__()
        self.written = self.failed = 0
        self.moved = trio.Event()

    async def write_file(self, path: str, data: bytes) -> None:
        try:
            await super().write_file(path, data)
        except OSError:
            self.failed += 1
            raise
        else:
            self.written += 1
        finally:
            self.moved.set()
            self.moved = trio.Event()

    async def until(self, *, written: int = 0, failed: int = 0) -> None:
        """Wait until this many more writes have succeeded, or failed."""
        written, failed = self.written + written, self.failed + failed
        while self.written < written or self.failed < failed:
            await self.moved.wait()


def node(name: str, *seeds: str, snapshot: Path | None = None) -> rpcnet.Node:
    security = rpcnet.Security.shared_secret(SECRET)
    config = attrs.evolve(rpcnet.NodeConfig.local(), leave_timeout=0.2, drain_timeout=1.0)
    path = None if snapshot is None else str(snapshot)
    return rpcnet.Node(name, seeds=seeds, security=security, config=config, snapshot=path)


def fill(disk: Path) -> Path:
    """Fill the disk completely; return the file to remove in order to free it."""
    file = disk / "filling"
    with contextlib.suppress(OSError), file.open("wb", buffering=0) as filling:
        while True:
            filling.write(bytes(512))
    return file


def remembered(file: Path) -> set[str]:
    """Return the names of the peers in a snapshot file of node ``a``."""
    return {peer.name for peer in decode_snapshot(file.read_bytes(), "rpcnet", "a").peers}


@needs_disks
@pytest.mark.parametrize("fault", ["full", "read-only"])
async def test_a_node_with_a_full_disk_keeps_running_logs_it_once_and_keeps_its_old_file(
    fault: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    environment = CountingEnvironment()
    set_environment(environment)
    caplog.set_level(logging.WARNING, "rpcnet")
    with tiny_disk(tmp_path) as disk, trio.fail_after(PATIENCE):
        file = disk / "snapshot"
        async with node("a", snapshot=file) as a, node("b", a.address):
            while not remembered(file):
                await environment.until(written=1)
            before = file.read_bytes()
            filling = fill(disk) if fault == "full" else None
            if filling is None:
                _run("mount", "-o", "remount,ro", str(disk))
            async with node("c", a.address) as c:
                await environment.until(failed=2)
                await c.registry.wait_for(3)
                assert file.read_bytes() == before
                lines = [each.getMessage() for each in caplog.records if "snapshot" in each.getMessage()]
                why = "No space left on device" if fault == "full" else "Read-only file system"
                assert lines == [f"snapshot file {file} cannot be written: {why}"]
                if filling is None:
                    _run("mount", "-o", "remount,rw", str(disk))
                else:
                    filling.unlink()
                while remembered(file) != {"b", "c"}:
                    await environment.until(written=1)
        assert {each.name for each in disk.iterdir()} == {"snapshot"}


# --- descriptors


@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="no descriptors run out: needs Linux, which lists them")
async def test_a_node_without_free_descriptors_keeps_serving_reports_failures_and_recovers(
    forks: ForkServer, tmp_path: Path
) -> None:
    async with stage(forks, "wan") as play:
        poor = await play.start("poor", snapshot=str(tmp_path / "snapshot"))
        await play.ready(poor)
        other = await play.start("other", seeds=[poor])
        await play.ready(other)
        await play.group.until(play.group.all_alive(), PATIENCE, "both to know each other")
        await works(play, other, node="poor")
        await play.ask(poor, "use up descriptors")
        await works(play, other, node="poor")
        newcomer = await play.start("newcomer", seeds=[poor])
        client = await play.start("client", "connection", [poor])
        await play.ready(newcomer, client)
        await play.group.until(play.group.all_alive([poor, other, newcomer]), PATIENCE, "the newcomer to be known")
        await works(play, client)
        await works(play, poor, node="newcomer")
        refusal = await play.ask(poor, "open", address=other.address)
        assert refusal == "ConfigError: bind address '127.0.0.1:0': too many open files"
        await play.settled(
            lambda: play.ask(poor, "logged"),
            lambda lines: any("cannot be written: Too many open files" in line for line in lines),
            "the snapshot to fail",
        )
        await play.ask(poor, "give descriptors back")
        assert await play.ask(poor, "open", address=other.address) == ""
        await works(play, poor, address=other.address)
        census = await play.ask(poor, "census")
        assert set(census["restarts"].values()) == {0}
        assert play.group.failed() == set()


async def works(play: Stage, actor: Member, **target: str) -> None:
    """Make calls of every kind, all of which succeed."""
    await play.ask(actor, "load", name="some", tasks=2, deadline=PATIENCE, **target)
    await play.settled(
        lambda: play.ask(actor, "load so far", name="some"), lambda told: sum(told["endings"].values()) >= 20, "answers"
    )
    told = await play.ask(actor, "stop load", name="some")
    assert set(told["endings"]) == {"ok"}


# --- ports


@pytest.mark.parametrize("command", ["agent", "run"])
async def test_a_port_in_use_ends_a_command_with_exit_code_1_and_the_address(command: str) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken:
        taken.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        arguments = [command, "_work:Work", "--bind", address] if command == "run" else [command, "--bind", address]
        with trio.fail_after(PATIENCE):
            done = await trio.run_process(
                [sys.executable, "-m", "rpcnet", *arguments],
                env={**os.environ, "RPCNET_SECRET": SECRET, "PYTHONPATH": str(Path(__file__).parent)},
                check=False,
                capture_stdout=True,
                capture_stderr=True,
            )
    assert done.returncode == 1  # with 2, systemd would not restart it
    assert f"bind address '{address}': address already in use" in done.stderr.decode()
    assert "Traceback" not in done.stderr.decode()


async def test_a_port_can_be_bound_immediately_after_its_release() -> None:
    with trio.fail_after(PATIENCE):
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken:
            taken.bind(("127.0.0.1", free_port()))
            address = f"127.0.0.1:{taken.getsockname()[1]}"
            security = rpcnet.Security.shared_secret(SECRET)
            for make in (
                lambda: rpcnet.Node("a", bind=address, security=security),
                lambda: rpcnet.Server([], name="a", bind=address, security=security),
            ):
                with pytest.raises(rpcnet.ConfigError, match=f"'{address}': address already in use"):
                    async with make():
                        pass
        async with rpcnet.Node("a", bind=address, security=security) as freed:
            assert freed.address == address


# --- buffers


async def test_nodes_with_the_smallest_socket_buffers_serve_calls_and_find_each_other(forks: ForkServer) -> None:
    async with stage(forks, "wan") as play:
        nodes = await play.nodes(2)
        for actor in nodes:
            granted = await play.ask(actor, "shrink buffers")
            assert max(granted.values()) < MINIMAL, f"the kernel does not give small buffers: {granted}"
        nodes.append(await play.start("n3", seeds=[nodes[0]]))
        await play.ready(nodes[2])
        await play.ask(nodes[2], "shrink buffers")
        await play.group.until(play.group.all_alive(nodes), PATIENCE, "all to know the newcomer")
        for actor, called in zip(nodes, (*nodes[1:], nodes[0]), strict=True):
            await works(play, actor, node=called.name)
        for actor in nodes:
            await play.ask(actor, "publish", event=f"by {actor.name}")
        await play.group.until(
            lambda: all(len(actor.told("UserEvent")) >= len(nodes) for actor in nodes), PATIENCE, "events to be heard"
        )
        assert play.group.failed() == set()
