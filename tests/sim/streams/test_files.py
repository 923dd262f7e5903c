"""Files are sent as streams of bytes, and saved completely or not at all."""

from __future__ import annotations

import hashlib
import io
import os
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import IO

import pytest
import trio

import rpcnet
from rpcnet import files
from rpcnet._util.system import file_system
from rpcnet.testing import SimulatedCluster, run

pytestmark = pytest.mark.traced

CONTENT = bytes(range(256)) * 20
SHA256 = hashlib.sha256(CONTENT).hexdigest()


@rpcnet.service(name="store")
class Store:
    """Keeps files in a folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.opened: list[IO[bytes]] = []

    @rpcnet.rpc
    async def put(self, name: str, content: AsyncIterator[bytes], start: int = 0, sha256: str | None = None) -> None:
        await rpcnet.save_file(self.folder / name, content, start=start, sha256=sha256)

    @rpcnet.rpc
    async def get(self, name: str, start: int = 0) -> AsyncIterator[bytes]:
        return rpcnet.read_file(self.folder / name, start=start)

    @rpcnet.rpc
    def get_open(self, name: str) -> Iterator[bytes]:
        self.opened.append((self.folder / name).open("rb"))
        return self.opened[-1]

    @rpcnet.rpc
    async def get_trio(self, name: str) -> AsyncIterator[bytes]:
        file = await trio.open_file(self.folder / name, "rb")
        self.opened.append(file.wrapped)
        return file

    @rpcnet.rpc
    def sizes(self, content: Iterator[bytes]) -> list[int]:
        return [len(block) for block in content]


@pytest.fixture(autouse=True)
def _small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "BLOCK_BYTES", 1000)


async def started(cluster: SimulatedCluster, folder: Path) -> tuple[Store, Store]:
    """Return the service, and a stub of it."""
    store = Store(folder)
    client, _ = await cluster.start(2, services=lambda name: [store] if name == "n1" else [])
    await cluster.converged()
    return store, client.node.stub(Store)


def names(folder: Path) -> list[str]:
    """Return the sorted names of the files in a folder."""
    return sorted(path.name for path in folder.iterdir())


@pytest.mark.slow
def test_open_files_are_sent_in_blocks(tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(CONTENT)

    async def scenario(cluster: SimulatedCluster) -> None:
        _, stub = await started(cluster, tmp_path)
        blocks = [1000] * 5 + [120]
        with (tmp_path / "a").open("rb") as file:
            assert await stub.sizes(file) == blocks
            file.seek(4500)  # it is still open
            assert await stub.sizes(file) == [620]
        async with await trio.open_file(tmp_path / "a", "rb") as trio_file:
            assert await stub.sizes(trio_file) == blocks  # type: ignore[arg-type]
        assert await stub.sizes(io.BytesIO(CONTENT)) == blocks
        assert await stub.sizes(rpcnet.read_file(tmp_path / "a", start=5000)) == [120]  # type: ignore[arg-type]
        assert await stub.sizes(line for line in io.BytesIO(b"a\nbc\n")) == [2, 3]

    run(scenario)


def test_files_are_saved_in_both_directions(tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(CONTENT)

    async def scenario(cluster: SimulatedCluster) -> None:
        store, stub = await started(cluster, tmp_path)
        sent: list[int] = []
        await stub.put("b", rpcnet.read_file(tmp_path / "a", progress=sent.append), sha256=SHA256)
        assert (tmp_path / "b").read_bytes() == CONTENT
        assert sent == [1000, 2000, 3000, 4000, 5000, 5120]
        for get in (stub.get, stub.get_open, stub.get_trio):
            (tmp_path / "c").write_bytes(b"replaced")
            saved: list[int] = []
            async with get("b") as blocks:
                await rpcnet.save_file(tmp_path / "c", blocks, sha256=SHA256.upper(), progress=saved.append)
            assert (tmp_path / "c").read_bytes() == CONTENT
            assert saved == sent
        assert [file.closed for file in store.opened] == [True, True]
        assert names(tmp_path) == ["a", "b", "c"]

    run(scenario)


@pytest.mark.medium
def test_an_interrupted_transfer_can_be_resumed(tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(CONTENT)

    async def scenario(cluster: SimulatedCluster) -> None:
        _, stub = await started(cluster, tmp_path)
        target = tmp_path / "b"

        def fail(position: int) -> None:
            if position == 3000:
                raise KeyError("unplugged")

        assert rpcnet.partial_size(target) == 0
        with pytest.raises(KeyError, match="unplugged"):
            await stub.put("b", rpcnet.read_file(tmp_path / "a", progress=fail))
        await trio.sleep(1)
        assert not target.exists()
        start = rpcnet.partial_size(target)
        assert start == 3000
        await stub.put("b", rpcnet.read_file(tmp_path / "a", start=start), start, SHA256)
        assert target.read_bytes() == CONTENT
        assert rpcnet.partial_size(target) == 0

    run(scenario)


def test_a_transfer_that_fails_at_once_leaves_no_file(tmp_path: Path) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, stub = await started(cluster, tmp_path)
        with pytest.raises(rpcnet.OutOfRange):
            async with stub.get("a", start=9) as blocks:
                await rpcnet.save_file(tmp_path / "b", blocks)
        assert names(tmp_path) == ["a"]
        await stub.put("c", io.BytesIO())  # type: ignore[arg-type]
        assert (tmp_path / "c").read_bytes() == b""
        assert names(tmp_path) == ["a", "c"]

    (tmp_path / "a").write_bytes(b"short")
    run(scenario)


def test_a_damaged_file_is_not_kept(tmp_path: Path) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, stub = await started(cluster, tmp_path)
        with pytest.raises(rpcnet.DataLoss, match=f"a: the SHA-256 is [0-9a-f]* instead of {SHA256}"):
            await stub.put("a", io.BytesIO(CONTENT[1:]), sha256=SHA256)  # type: ignore[arg-type]
        assert names(tmp_path) == []

    run(scenario)


@pytest.mark.slow
def test_a_file_that_shrinks_is_reported_on_both_sides(tmp_path: Path) -> None:
    source = tmp_path / "a"

    async def scenario(cluster: SimulatedCluster) -> None:
        _, stub = await started(cluster, tmp_path)
        source.write_bytes(CONTENT)
        with pytest.raises(rpcnet.DataLoss, match="a: became shorter while it was sent: 4096 bytes instead of 5120"):
            await stub.put("b", rpcnet.read_file(source, progress=lambda _: _truncate(source, 4096)))
        source.write_bytes(bytes(1_000_000))
        with pytest.raises(rpcnet.DataLoss, match="a: became shorter while it was sent"):  # noqa: PT012
            async with stub.get_open("a") as blocks:
                await anext(blocks)
                _truncate(source, 2000)
                async for _ in blocks:
                    pass
        await trio.sleep(1)
        assert not (tmp_path / "b").exists()

    run(scenario)


def _truncate(path: Path, size: int) -> None:
    with path.open("r+b") as file:
        file.truncate(size)


@pytest.mark.medium
def test_a_full_disk_is_reported_to_the_sender(tmp_path: Path) -> None:
    resource = pytest.importorskip("resource")
    most = 1 << 30  # the limit applies to all files of this process; the part is sparse
    (tmp_path / "a.part").touch()
    _truncate(tmp_path / "a.part", most)

    async def scenario(cluster: SimulatedCluster) -> None:
        _, stub = await started(cluster, tmp_path)
        for content in (b"small", bytes(100_000)):
            with pytest.raises(rpcnet.ResourceExhausted, match="a: File too large"):
                await stub.put("a", io.BytesIO(content), most)  # type: ignore[arg-type]
        assert names(tmp_path) == ["a.part"]

    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (most, limits[1]))
    try:
        run(scenario)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


def test_invalid_positions_and_hashes_are_rejected(tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(CONTENT)
    (tmp_path / "b.part").write_bytes(b"1234")

    async def scenario(cluster: SimulatedCluster) -> None:
        _, stub = await started(cluster, tmp_path)
        with pytest.raises(rpcnet.OutOfRange, match="a: has 5120 bytes, and is to be sent from 6000"):
            async with stub.get("a", 6000) as blocks:
                await anext(blocks)
        with pytest.raises(rpcnet.InvalidArgument, match="start = -1: must be at least 0"):
            rpcnet.read_file("a", start=-1)
        for start, sha256, error, problem in (
            (-1, None, rpcnet.InvalidArgument, "start = -1: must be at least 0"),
            (5, None, rpcnet.OutOfRange, "b: 4 bytes were saved, and the stream starts at 5"),
            (0, "abc", rpcnet.InvalidArgument, "sha256 = 'abc': must be 64 hex digits"),
        ):
            with pytest.raises(error, match=problem):
                await stub.put("b", io.BytesIO(), start, sha256)  # type: ignore[arg-type]
        assert (tmp_path / "b.part").read_bytes() == b"1234"

    run(scenario)


@pytest.mark.medium
@pytest.mark.parametrize("has_locks", [True, False])
def test_a_file_is_saved_by_one_transfer_at_a_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_locks: bool
) -> None:
    if not has_locks:
        monkeypatch.setattr(file_system, "try_lock", lambda _: True)

    async def scenario(cluster: SimulatedCluster) -> None:
        _, stub = await started(cluster, tmp_path)
        send, receive = trio.open_memory_channel[bytes](0)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stub.put, "a", receive)
            await send.send(CONTENT)
            await trio.sleep(1)
            with pytest.raises(rpcnet.Aborted, match="a: is already being saved"):
                await stub.put("a", io.BytesIO(b"other"))  # type: ignore[arg-type]
            await send.aclose()
        assert (tmp_path / "a").read_bytes() == CONTENT

    run(scenario)


@pytest.mark.medium
def test_an_upload_can_be_resumed_soon_after_its_sender_was_killed(tmp_path: Path) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        store, stub = await started(cluster, tmp_path)
        send, receive = trio.open_memory_channel[bytes](1)
        await send.send(CONTENT[:2000])  # to the handler, a dead sender is one that sends nothing more

        async def first() -> None:
            with pytest.raises(rpcnet.Aborted, match="a: no data arrived, and another transfer has taken over"):
                await stub.put("a", receive)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(first)
            await trio.sleep(3.5)
            start = rpcnet.partial_size(store.folder / "a")
            await stub.put("a", iter([CONTENT[start:]]), start, SHA256)  # type: ignore[arg-type]
        assert (start, names(tmp_path), (tmp_path / "a").read_bytes()) == (2000, ["a"], CONTENT)

    run(scenario)


def test_slow_transfers_do_not_displace_each_other_forever(tmp_path: Path) -> None:
    async def slowly() -> AsyncIterator[bytes]:
        await trio.sleep(10)
        yield CONTENT

    async def scenario(_: SimulatedCluster) -> None:
        async def retry() -> None:
            while not nursery.cancel_scope.cancel_called:
                try:
                    await rpcnet.save_file(tmp_path / "a", slowly())
                    nursery.cancel_scope.cancel()
                except rpcnet.Aborted:
                    await trio.sleep(1)

        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(retry)
                nursery.start_soon(retry)
        assert (tmp_path / "a").read_bytes() == CONTENT

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize("size", [len(CONTENT), 2 * len(CONTENT)])
def test_a_file_that_is_overwritten_meanwhile_is_not_saved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int, is_old: bool
) -> None:
    source = tmp_path / "a"
    source.write_bytes(CONTENT)
    os.utime(source, (1e9, 1e9))
    if is_old:
        monkeypatch.setattr(files, "_TIMESTAMP_RESOLUTION", -1.0)

    def overwrite(position: int) -> None:
        if position == 2000:
            with source.open("r+b") as file:
                file.write(b"N" * size)

    async def scenario(cluster: SimulatedCluster) -> None:
        _, stub = await started(cluster, tmp_path)
        with pytest.raises(rpcnet.DataLoss, match="a: was changed while it was sent"):
            await stub.put("b", rpcnet.read_file(source, progress=overwrite))
        await trio.sleep(1)
        assert names(tmp_path) == ["a"]  # resuming the part would mix two versions as well

    run(scenario)


@pytest.mark.medium
def test_a_file_that_only_grows_is_sent(tmp_path: Path) -> None:
    source = tmp_path / "a"
    source.write_bytes(CONTENT)

    def append(position: int) -> None:
        if position == 2000:
            with source.open("ab") as file:
                file.write(b"one more line")

    async def scenario(cluster: SimulatedCluster) -> None:
        _, stub = await started(cluster, tmp_path)
        await stub.put("b", rpcnet.read_file(source, progress=append))
        assert (tmp_path / "b").read_bytes() == CONTENT + b"one more line"

    run(scenario)


@pytest.mark.medium
def test_a_stream_that_was_closed_does_not_pass_for_a_complete_file(tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(CONTENT)

    async def scenario(cluster: SimulatedCluster) -> None:
        _, stub = await started(cluster, tmp_path)
        async with stub.get("a") as blocks:
            pass
        with pytest.raises(rpcnet.Aborted, match="b: the stream was closed before its end"):
            await rpcnet.save_file(tmp_path / "b", blocks)
        used = rpcnet.read_file(tmp_path / "a")
        await stub.put("c", used)
        with pytest.raises(trio.ClosedResourceError, match="this stream has been used"):
            await stub.put("c", used)
        await trio.sleep(1)
        assert (names(tmp_path), (tmp_path / "c").read_bytes()) == (["a", "c"], CONTENT)

    run(scenario)
