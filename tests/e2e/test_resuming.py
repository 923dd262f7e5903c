"""``rpcnet call --continue`` resumes interrupted transfers of files, between processes."""

from __future__ import annotations

import hashlib
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from _commands import SECRET, Runner, Server, process, serving

import rpcnet

FILM = bytes(range(256)) * 12_000
"""A film of about three blocks."""
pytestmark = [pytest.mark.medium, pytest.mark.traced]


@pytest.fixture(scope="module")
def cinema() -> Iterator[Server]:
    with serving("--name", "cinema", application="_films:services") as server:
        yield server


@pytest.fixture
def run(capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Runner:
    monkeypatch.setenv("RPCNET_SECRET", SECRET)
    return Runner(capfd)


@pytest.fixture
def film(tmp_path: Path) -> Path:
    path = tmp_path / "long"
    path.write_bytes(FILM)
    return path


@pytest.mark.slow
def test_an_interrupted_download_is_resumed(cinema: Server, run: Runner, film: Path, tmp_path: Path) -> None:
    copy = tmp_path / "copy"
    download = ["call", "--node", cinema.address, "Films.download", f"path={film}", "--output", str(copy)]
    with process(*download, "start=0") as interrupted:
        while not rpcnet.partial_size(copy):
            assert interrupted.poll() is None
            time.sleep(0.01)  # nothing tells when a file grows
        interrupted.send_signal(signal.SIGINT)
        assert interrupted.wait() == 128 + signal.SIGINT
    saved = rpcnet.partial_size(copy)
    assert 0 < saved < len(FILM)
    assert not copy.exists()

    assert run(*download, "--continue").code == 0
    assert copy.read_bytes() == FILM
    again = run(*download, "-c")
    assert (again.code, again.complained) == (0, f"{copy} is already complete\n")
    film.write_bytes(FILM[::-1])
    copy.with_name("copy.part").write_bytes(FILM[:saved])
    refused = run(*download, "--continue")
    assert "the SHA-256 is" in refused.complained
    assert rpcnet.partial_size(copy) == 0
    assert copy.read_bytes() == FILM


@pytest.mark.slow
def test_a_failed_download_can_be_resumed(cinema: Server, run: Runner, film: Path, tmp_path: Path) -> None:
    torn, copy = film.rename(tmp_path / "torn"), tmp_path / "copy"
    download = ["call", "--node", cinema.address, "Films.download", f"path={torn}", "--output", str(copy)]
    failed = run(*download, "start=0")
    saved = rpcnet.partial_size(copy)
    assert 0 < saved < len(FILM)
    advice = f"{saved} bytes were saved: repeat the command with --continue to get the rest"
    assert failed.complained == f"ABORTED: the film is torn; {advice}\n"
    assert run(*download, "--continue").code == 0
    assert copy.read_bytes() == FILM


def test_files_can_be_piped(cinema: Server, run: Runner, tmp_path: Path) -> None:
    saved, content = tmp_path / "saved", b"a line\n" * 30_000
    call = ["call", "--node", cinema.address]
    assert run(*call, "Films.upload", f"path={saved}", "--input", "-", stdin=content).code == 0
    assert saved.read_bytes() == content
    piped = run(*call, "Plain.download", f"path={saved}", "--output", "-")
    assert (piped.code, piped.said.encode()) == (0, content)
    refused = run(*call, "Films.upload", "--data", "-", "--input", "-", stdin=b'{"path": "x"}')
    assert "standard input has its stream of requests" in refused.complained


def test_nothing_is_called_if_the_file_cannot_be_saved(cinema: Server, run: Runner, tmp_path: Path) -> None:
    folder = tmp_path / "missing"
    refused = run("call", "--node", cinema.address, "Plain.whole", "path=x", "--output", str(folder / "copy"))
    assert refused.code == 2
    assert refused.complained == f"rpcnet: --output {folder / 'copy'}: there is no folder {folder}\n"


def test_an_interrupted_upload_is_resumed(cinema: Server, run: Runner, film: Path, tmp_path: Path) -> None:
    saved = tmp_path / "saved"
    saved.with_name("saved.part").write_bytes(FILM[:1_000_000])
    upload = ["call", "--node", cinema.address, "Films.upload", f"path={saved}", "--input", str(film)]
    assert run(*upload, "--continue").value == hashlib.sha256(FILM).hexdigest()
    assert saved.read_bytes() == FILM


@pytest.mark.parametrize("saved", [1000, 2_000_000, len(FILM)])
def test_a_download_is_resumed_without_a_hash(cinema: Server, run: Runner, film: Path, saved: int) -> None:
    copy = film.with_name("copy")
    copy.with_name("copy.part").write_bytes(FILM[:saved])
    done = run("call", "--node", cinema.address, "Plain.download", f"path={film}", "--output", str(copy), "-c")
    assert (done.code, copy.read_bytes() == FILM) == (0, True)
    unchecked = f"rpcnet: cannot check the first {saved - (1 << 20)} of the {saved} bytes that were saved"
    assert done.complained == (f"{unchecked}: there is no method Plain.sha256\n" if saved > 1000 else "")


@pytest.mark.parametrize("part", [b"x" * 1000, FILM + b"more"], ids=["different", "longer"])
def test_the_part_of_another_file_is_not_continued(cinema: Server, run: Runner, film: Path, part: bytes) -> None:
    copy = film.with_name("copy")
    copy.with_name("copy.part").write_bytes(part)
    download = ["call", "--node", cinema.address, "Plain.download", f"path={film}", "--output", str(copy), "-c"]
    refused = run(*download)
    assert (refused.code, "the saved part belongs to another file" in refused.complained) == (79, True)
    assert not copy.exists()
    assert run(*download).code == 0
    assert copy.read_bytes() == FILM


def test_a_file_that_cannot_be_checked_is_downloaded_again(cinema: Server, run: Runner, film: Path) -> None:
    copy = film.with_name("copy")
    copy.write_bytes(FILM[:100])
    done = run("call", "--node", cinema.address, "Plain.download", f"path={film}", "--output", str(copy), "-c")
    assert (done.code, "cannot check whether" in done.complained) == (0, True)
    assert copy.read_bytes() == FILM


def test_an_upload_without_a_hash_says_what_it_cannot_check(cinema: Server, run: Runner, film: Path) -> None:
    saved = film.with_name("saved")
    saved.with_name("saved.part").write_bytes(FILM[:1000])
    done = run("call", "--node", cinema.address, "Films.put", f"path={saved}", "--input", str(film), "-c")
    assert done.complained == "rpcnet: cannot check the 1000 bytes that were saved: Films.put has no parameter sha256\n"
    assert saved.read_bytes() == FILM


@pytest.mark.skipif(not hasattr(os, "mkfifo"), reason="needs named pipes")
def test_a_pipe_cannot_be_resumed(cinema: Server, run: Runner, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    refused = run("call", "--node", cinema.address, "Films.download", "path=x", "--output", f"{tmp_path}/pipe", "-c")
    assert (refused.code, "not of a pipe or a device" in refused.complained) == (2, True)


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (
            ["Plain.whole", "path=x", "--output", "x"],
            "--continue needs a parameter for the position to start from: an int called start, offset or position",
        ),
        (["Plain.upload", "--input", __file__], "Plain.upload: --continue needs a method Plain.partial_size"),
        (["Plain.download", "path=x", "start=5", "--output", "x"], "Plain.download: start: is given twice"),
        (["Plain.download", "path=x"], "--continue resumes the transfer of one file: give either --input or --output"),
        (
            ["Plain.download", "path=x", "--output", "-"],
            "--continue resumes the transfer of a file, not of standard input",
        ),
    ],
)
def test_the_reason_why_a_transfer_cannot_be_resumed_is_reported(
    cinema: Server, run: Runner, arguments: list[str], problem: str
) -> None:
    refused = run("call", "--node", cinema.address, *arguments, "--continue")
    assert (refused.code, problem in refused.complained) == (2, True), refused.complained
