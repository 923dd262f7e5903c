"""Saving a file harms nothing else: permissions, links, pipes, and transfers of other processes."""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from pathlib import Path

import pytest
import trio

import rpcnet
from rpcnet.files import BLOCK_BYTES

posix = pytest.mark.skipif(sys.platform == "win32", reason="needs the permissions, links and pipes of POSIX")
as_root = pytest.mark.skipif(sys.platform == "win32" or os.geteuid() != 0, reason="gives files to another user")
OTHER_USER = 54321
BLOCK = b"A" * BLOCK_BYTES


async def blocks(*steps: bytes | Callable[[], Awaitable[object]]) -> AsyncIterator[bytes]:
    """Yield the bytes, and run the functions in between."""
    for step in steps:
        if isinstance(step, bytes):
            yield step
        else:
            await step()


def names(folder: Path) -> list[str]:
    return [path.name for path in folder.iterdir()]


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


@posix
@pytest.mark.parametrize("mode", [0o600, 0o640, 0o755, 0o400])
async def test_a_file_keeps_its_permissions_and_its_part_is_as_private(tmp_path: Path, mode: int) -> None:
    path = tmp_path / "a"
    path.touch()
    path.chmod(mode)
    if os.getuid() == 0:
        os.chown(path, 12345, 23456)
    before = path.stat()

    async def check_part() -> None:
        assert mode_of(tmp_path / "a.part") == mode | 0o600

    await rpcnet.save_file(path, blocks(check_part, b"new"))
    after = path.stat()
    assert (path.read_bytes(), mode_of(path)) == (b"new", mode)
    assert (after.st_uid, after.st_gid) == (before.st_uid, before.st_gid)


@posix
async def test_a_new_file_has_the_usual_permissions(tmp_path: Path) -> None:
    (tmp_path / "usual").touch()
    await rpcnet.save_file(tmp_path / "a", blocks(b"new"))
    assert mode_of(tmp_path / "a") == mode_of(tmp_path / "usual")


@posix
async def test_a_link_is_followed_also_to_resume(tmp_path: Path) -> None:
    (tmp_path / "disk").mkdir()
    link, real = tmp_path / "link", tmp_path / "disk/real"
    link.symlink_to("disk/real")
    with trio.move_on_after(60) as scope:

        async def interrupt() -> None:
            scope.cancel()
            await trio.lowlevel.checkpoint()

        await rpcnet.save_file(link, blocks(BLOCK, interrupt))
    assert rpcnet.partial_size(link) == rpcnet.partial_size(real) == len(BLOCK)
    await rpcnet.save_file(link, blocks(b"end"), start=len(BLOCK))
    assert (link.is_symlink(), real.read_bytes() == BLOCK + b"end") == (True, True)


@posix
@pytest.mark.parametrize("link", [Path.symlink_to, Path.hardlink_to])
async def test_nothing_is_written_through_the_name_of_the_part(
    tmp_path: Path, link: Callable[[Path, Path], None]
) -> None:
    other = tmp_path / "other"
    other.write_bytes(b"precious")
    link(tmp_path / "a.part", other)
    with pytest.raises(rpcnet.FailedPrecondition, match=r"a\.part is a link"):
        await rpcnet.save_file(tmp_path / "a", blocks(b"new"))
    assert other.read_bytes() == b"precious"


async def test_a_folder_is_refused_before_the_transfer(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    with pytest.raises((IsADirectoryError, PermissionError)):
        await rpcnet.save_file(tmp_path / "a", blocks(trio.sleep_forever))
    assert names(tmp_path) == ["a"]


@posix
async def test_a_pipe_is_written_and_read(tmp_path: Path) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(rpcnet.save_file, pipe, blocks(BLOCK, b"end"))
        assert [block async for block in rpcnet.read_file(pipe)] == [BLOCK, b"end"]
    assert pipe.is_fifo()
    with pytest.raises(rpcnet.OutOfRange, match="pipe: is not a regular file"):
        await rpcnet.save_file(pipe, blocks(b"end"), start=5)


@posix
@pytest.mark.parametrize("is_open", [False, True])
async def test_waiting_for_a_pipe_can_be_cancelled(tmp_path: Path, is_open: bool) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    descriptors = [os.open(pipe, os.O_RDWR)] if is_open else []
    if is_open or sys.platform == "linux":
        reader = rpcnet.read_file(pipe)
        with pytest.raises(trio.TooSlowError), trio.fail_after(0.05):
            await anext(reader)
        await reader.aclose()  # type: ignore[attr-defined]
    async with aclosing(blocks(BLOCK)) as source:
        with pytest.raises(trio.TooSlowError), trio.fail_after(0.05):
            await rpcnet.save_file(pipe, source)
    for descriptor in descriptors:
        os.close(descriptor)


SECOND = """
import sys, rpcnet, trio
async def blocks():
    yield b"other"
trio.run(rpcnet.save_file, sys.argv[1], blocks())
"""


@pytest.mark.slow
async def test_another_process_cannot_save_the_same_file(tmp_path: Path) -> None:
    async def second() -> None:
        command = [sys.executable, "-c", SECOND, str(tmp_path / "a")]
        done = await trio.run_process(command, check=False, capture_stderr=True)
        assert b"Aborted: a: is already being saved" in done.stderr

    await rpcnet.save_file(tmp_path / "a", blocks(BLOCK, second, b"end"))
    assert (tmp_path / "a").read_bytes() == BLOCK + b"end"


@posix
@pytest.mark.parametrize("is_replaced", [False, True])
async def test_a_part_that_something_else_has_changed_is_not_saved(tmp_path: Path, is_replaced: bool) -> None:
    part = tmp_path / "a.part"

    async def meddle() -> None:
        await (rpcnet.save_file(part, blocks(b"other")) if is_replaced else trio.Path(part).write_bytes(b"other"))

    with pytest.raises(rpcnet.DataLoss, match=r"a\.part was changed by something else"):
        await rpcnet.save_file(tmp_path / "a", blocks(BLOCK, meddle, b"end"))
    assert names(tmp_path) == ["a.part"] * is_replaced


async def test_a_buffer_is_saved_as_it_was_yielded(tmp_path: Path) -> None:
    async def reused() -> AsyncIterator[bytes]:
        buffer = bytearray(2)
        for letter in b"abc":
            buffer[:] = [letter] * 2
            yield buffer  # type: ignore[misc]

    await rpcnet.save_file(tmp_path / "a", reused())
    assert (tmp_path / "a").read_bytes() == b"aabbcc"


# --- folders that other users can write to


@pytest.fixture
def shared(tmp_path: Path) -> Path:
    folder = tmp_path / "shared"
    folder.mkdir()
    folder.chmod(0o1777)
    return folder


@as_root
@pytest.mark.parametrize("name", ["upload", "own link"])
@pytest.mark.parametrize("exists", [False, True])
async def test_a_link_of_another_user_only_leads_to_their_own_files(tmp_path: Path, name: str, exists: bool) -> None:
    private = tmp_path / "private"
    private.mkdir()
    if exists:
        (private / "keys").write_bytes(b"old")
    (tmp_path / "own link").symlink_to("upload")
    (tmp_path / "upload").symlink_to("private/keys")
    os.lchown(tmp_path / "upload", OTHER_USER, -1)
    with pytest.raises(rpcnet.FailedPrecondition, match="link of another user"):
        await rpcnet.save_file(tmp_path / name, blocks(b"new"))
    assert [path.read_bytes() for path in private.iterdir()] == [b"old"] * exists
    os.chown(private / "keys" if exists else private, OTHER_USER, -1)
    await rpcnet.save_file(tmp_path / name, blocks(b"new"))
    assert (private / "keys").read_bytes() == b"new"


@as_root
@pytest.mark.parametrize("name", ["report", "report.part"], ids=["pipe", "part"])
async def test_what_another_user_has_put_into_a_shared_folder_gets_no_data(shared: Path, name: str) -> None:
    (os.mkfifo if name == "report" else Path.touch)(shared / name)
    os.chown(shared / name, OTHER_USER, -1)
    with trio.fail_after(30), pytest.raises((rpcnet.FailedPrecondition, PermissionError)):  # Linux may refuse it first
        await rpcnet.save_file(shared / "report", blocks(b"secret"))
    assert (names(shared), (shared / name).stat().st_size) == ([name], 0)


@as_root
async def test_another_user_cannot_choose_the_permissions_of_a_file_in_a_shared_folder(shared: Path) -> None:
    report = shared / "report"
    report.touch()
    report.chmod(0o666)
    os.chown(report, OTHER_USER, -1)
    await rpcnet.save_file(report, blocks(b"secret"))
    assert (report.stat().st_uid, mode_of(report)) == (0, 0o600)
