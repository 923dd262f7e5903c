"""The transcoding farm, with real processes and real ffmpeg, under faults."""

import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

import rpcnet
from examples.transcoding.submit import find_clips
from examples.transcoding.worker import OPTIONS, Transcoder

ROOT = Path(__file__).parents[2]
FFMPEG = shutil.which("ffmpeg")
PATIENCE = 120
needs_ffmpeg = pytest.mark.skipif(not FFMPEG or sys.platform != "linux", reason="needs ffmpeg and Linux")
pytestmark = pytest.mark.untraced

FAULTY_FFMPEG = f"""#!/bin/sh
case "$*" in *lavfi*) exec {FFMPEG} "$@" ;; esac
echo $$ >> "$FARM/pids"
hang() {{ touch "$FARM/$1"; exec {FFMPEG} -nostdin -v error -re -f lavfi -i nullsrc=s=16x16:r=1:d=600 -f null -; }}
case $(head -c 5 /dev/stdin) in
    hangs) hang hangs ;;
    crash) kill -9 $PPID; hang crashed ;;
esac
[ $NODE = killed ] && hang killed.works
touch "$FARM/$NODE.works"
while [ -e "$FARM/$NODE.hold" ]; do sleep 0.05; done
exec {FFMPEG} "$@"
"""
"""Runs the real ffmpeg. Some clips make it hang or kill its worker process, and the test can delay it."""


def wait_until(condition):
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def is_running(pid):
    with suppress(OSError):
        return b"ffmpeg" in Path(f"/proc/{pid}/cmdline").read_bytes()
    return False


def probe(path):
    options = "-v error -count_frames -select_streams v -show_entries stream=codec_name,height,nb_read_frames -of csv"
    return subprocess.check_output(["ffprobe", *options.split(), path], text=True).strip()


class Farm(ExitStack):
    def __init__(self, root):
        super().__init__()
        self.root, self.clips, self.output, self.seed = root, root / "clips", root / "out put", []
        self.clips.mkdir()
        (root / "tmp").mkdir()
        (root / "ffmpeg").write_text(FAULTY_FFMPEG)
        (root / "ffmpeg").chmod(0o755)

    def add_clips(self, names):
        """Make clips of 1, 2, 3 and more frames."""
        outputs = [word for n, name in enumerate(names, 1) for word in ("-frames", str(n), self.clips / name)]
        subprocess.check_call([FFMPEG, "-nostdin", "-v", "error", "-f", "lavfi", "-i", "testsrc=s=16x64", *outputs])

    def start(self, *command, **variables):
        variables |= {"PATH": f"{self.root}:{os.environ['PATH']}", "FARM": self.root, "TMPDIR": self.root / "tmp"}
        process = subprocess.Popen(
            [sys.executable, "-m", *command],
            cwd=ROOT,
            env={**os.environ, **variables},
            stdout=subprocess.PIPE,
            text=True,
        )
        self.enter_context(process)
        self.callback(process.kill)
        return process

    def node(self, name, stage, workers=1, timeout="3600"):
        command = f"rpcnet run examples.transcoding.worker:Transcoder --name {name} --tag {stage} --workers {workers}"
        process = self.start(
            *command.split(), "--bind", "127.0.0.1:0", *self.seed, NODE=name, TRANSCODE_TIMEOUT=timeout
        )
        ready = next(line for line in process.stdout if line.startswith("ready:"))
        self.seed = self.seed or ["--seed", ready.split()[-1]]
        return process

    def submit(self):
        return self.start("examples.transcoding.submit", *self.seed, self.clips, self.output)

    def check_only(self, names):
        wait_until(lambda: not any(map(is_running, (self.root / "pids").read_text().split())))
        assert sorted(path.name for path in self.output.iterdir()) == sorted(f"{name}.mp4" for name in names)
        assert [path for path in (self.root / "tmp").rglob("*") if path.is_file()] == []


@needs_ffmpeg
@pytest.mark.release
def test_good_clips_arrive_and_bad_ones_are_reported_while_nodes_come_and_go(tmp_path):
    good = ["-i.mkv", "a b.mkv", "a b.mp4", "concat:$(x) ü.avi"]
    with Farm(tmp_path) as farm:
        farm.add_clips(good)
        for name in ("corrupt\udce9", "crash", "hangs"):
            (farm.clips / f"{name}.mp4").write_text(name[:5])
        (tmp_path / "stopped.hold").touch()
        farm.node("large", "scale", workers=3, timeout="10")
        stopped, killed = farm.node("stopped", "encode"), farm.node("killed", "encode")
        batch = farm.submit()
        wait_until(lambda: (tmp_path / "stopped.works").exists() and (tmp_path / "killed.works").exists())
        killed.kill()
        stopped.terminate()
        (tmp_path / "stopped.hold").unlink()
        assert stopped.wait(PATIENCE) == 0
        farm.node("late", "encode")
        *failures, summary = batch.communicate(timeout=PATIENCE)[0].splitlines()
        assert sorted(line.split(": ")[1:3] for line in failures) == [
            [r"corrupt\xe9.mp4", "BadClip"],
            ["crash.mp4", "Unavailable"],
            ["hangs.mp4", "DeadlineExceeded"],
        ], failures
        assert (summary, batch.returncode) == ("4 transcoded, 0 skipped, 3 failed", 1)
        assert (tmp_path / "late.works").exists()
        farm.check_only(good)
        assert [probe(farm.output / f"{name}.mp4") for name in good] == [f"stream,h264,360,{n}" for n in (1, 2, 3, 4)]

        for name in ("crash", "hangs"):
            (farm.clips / f"{name}.mp4").unlink()
        assert farm.submit().communicate(timeout=PATIENCE)[0].endswith("0 transcoded, 4 skipped, 1 failed\n")

        # Ctrl-C in the second stage, whose timeout would not end ffmpeg.
        farm.add_clips(["interrupted.mkv"])
        (tmp_path / "late.works").rename(tmp_path / "late.hold")
        batch = farm.submit()
        wait_until((tmp_path / "late.works").exists)
        batch.send_signal(signal.SIGINT)
        assert batch.wait(PATIENCE) == 130
        farm.check_only(good)


@needs_ffmpeg
@pytest.mark.release
def test_one_command_transcodes_generated_clips(tmp_path):
    command = [sys.executable, "-m", "examples.transcoding", "--generate", "1", "--output", tmp_path]
    subprocess.run(command, cwd=ROOT, check=True, timeout=PATIENCE)
    assert probe(tmp_path / "clip-01.mkv.mp4") == "stream,h264,360,50"


@needs_ffmpeg
@pytest.mark.release
def test_that_command_fails_if_it_is_interrupted(tmp_path):
    command = [sys.executable, "-m", "examples.transcoding", "--generate", "1", "--output", tmp_path]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as launcher:
        next(line for line in launcher.stdout if "ready: " in line)
        launcher.send_signal(signal.SIGINT)
        launcher.communicate(timeout=PATIENCE)
    assert launcher.returncode == 130


def test_without_ffmpeg_a_worker_says_how_to_install_it(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SystemExit, match="apt-get install ffmpeg"):
        Transcoder()


@needs_ffmpeg
@pytest.mark.slow
async def test_a_clip_is_not_blamed_for_a_missing_encoder(monkeypatch):
    async def clip():
        yield b"a clip"

    transcoder = Transcoder()
    monkeypatch.setitem(OPTIONS, "encode", "-c:v missing -f mp4")
    with pytest.raises(rpcnet.Unavailable, match="this machine cannot transcode"):
        Transcoder()
    with pytest.raises(rpcnet.Unavailable, match="this machine cannot transcode"):
        async with transcoder.transcode("encode", clip()) as blocks:
            await anext(blocks)


def test_every_file_gets_an_output_or_is_named(tmp_path, capsys):
    videos = [".hidden.mkv", "trip/a.MOV", "a.MOV", "x" * 249 + ".mkv", "x" * 249 + ".avi"]
    others = ["._a.MOV", "Thumbs.db", "a.srt"]
    for name in (*videos, *others, "out/trip/earlier.mp4"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    outputs = find_clips(tmp_path, tmp_path / "out")
    assert set(outputs) == {tmp_path / name for name in videos}
    for output in outputs.values():
        output.touch(exist_ok=False)
    assert capsys.readouterr().out.splitlines() == [f"not a video: {name}" for name in others]
