"""Transcode clips on this machine, with one node for each stage."""

import argparse
import functools
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory

from examples.launcher import Launcher, launch

from .worker import require_ffmpeg

HERE = "examples.transcoding"


async def example(launcher: Launcher, clips: Path, output: Path) -> int:
    """Start everything; return the exit code of the batch."""
    run = ("rpcnet", "run", f"{HERE}.worker:Transcoder", "--bind", "127.0.0.1:0")
    first = await launcher.serve(*run, "--name", "scaler", "--tag", "scale", "--workers", "1")
    await launcher.serve(*run, "--name", "encoder", "--tag", "encode", "--workers", "2", "--seed", first.address)
    batch = launcher.start(f"{HERE}.submit", "--seed", first.address, "--", str(clips), str(output))
    await batch.ended.wait()
    print(f"the results are in {output}", flush=True)
    return batch.process.returncode


def generate_clips(directory: Path, count: int) -> Path:
    """Fill a directory with test patterns of two seconds, and return it."""
    for number in range(1, count + 1):
        command = f"ffmpeg -nostdin -v error -f lavfi -i testsrc=size=960x540 -f lavfi -i sine={110 * number} -t 2"
        command += f" -preset ultrafast clip-{number:02}.mkv"
        subprocess.run(command.split(), cwd=directory, check=True)  # noqa: S603 - a fixed command
    return directory


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("clips", nargs="?", type=Path, help="a directory with clips (default: generated ones)")
    parser.add_argument("--generate", type=int, default=12, help="how many clips to generate (%(default)s)")
    parser.add_argument("--output", type=Path, default=Path("transcoded"), help="for the results (%(default)s)")
    options = parser.parse_args()
    require_ffmpeg()
    with TemporaryDirectory() as generated:
        clips = options.clips or generate_clips(Path(generated), options.generate)
        launch(functools.partial(example, clips=clips, output=options.output), interrupted_code=130)
