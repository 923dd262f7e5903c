"""A worker: ``rpcnet run examples.transcoding.worker:Transcoder --workers auto --tag scale --tag encode``."""

import os
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from tempfile import TemporaryFile
from typing import Literal

import trio

import rpcnet

Stage = Literal["scale", "encode"]
OPTIONS = {
    "scale": "-vf scale=-2:360 -c:v libx264 -preset ultrafast -crf 10 -c:a flac -sn -f matroska",
    "encode": "-c:v libx264 -pix_fmt yuv420p -c:a aac -f mp4",
}
FORMATS = "mov,matroska,avi,mpeg,mpegts,flv,ogg,asf,gif"  # no playlists, which could name the worker's own files
SHORTAGES = (b"No space left on device", b"Disk quota exceeded", b"Cannot allocate memory")
"""The messages of ffmpeg that blame this machine, and not the clip."""
TIMEOUT = float(os.environ.get("TRANSCODE_TIMEOUT", "3600"))


class BadClip(rpcnet.ApplicationError):
    """ffmpeg has rejected the clip."""

    message: str


@rpcnet.service(concurrency=1)
class Transcoder:
    """Runs one ffmpeg in each worker process."""

    def __init__(self) -> None:
        require_ffmpeg()
        try_encoders()

    @rpcnet.rpc(idempotent=True, timeout=TIMEOUT, raises=[BadClip])
    async def transcode(self, stage: Stage, clip: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        """Receive a clip, run one stage, and send the result."""
        command = f"ffmpeg -nostdin -v error -xerror -format_whitelist {FORMATS} -threads 1 -i /dev/stdin"
        command += f" -threads 1 {OPTIONS[stage]} -y /dev/stdout"
        # ffmpeg needs to seek. These files have no names, so not even SIGKILL leaves them behind.
        with TemporaryFile() as source, TemporaryFile() as result:  # glue
            async for block in clip:  # glue
                await trio.to_thread.run_sync(source.write, block)  # glue
            source.seek(0)  # glue
            # Trio ends the subprocess if the call is cancelled or times out.
            ran = await trio.run_process(command.split(), stdin=source, stdout=result, capture_stderr=True, check=False)
            if ran.returncode:
                # `BadClip` is final, whereas `Unavailable` sends the clip to another machine. So first rule out that
                # this machine is at fault: ffmpeg was killed, lacked space or memory, or fails on a test pattern too.
                if ran.returncode < 0 or any(sign in ran.stderr for sign in SHORTAGES):
                    raise rpcnet.Unavailable(failure_of(ran))
                await trio.to_thread.run_sync(try_encoders)
                raise BadClip(failure_of(ran))
            result.seek(0)  # glue
            while block := await trio.to_thread.run_sync(result.read, 1 << 19):  # glue
                yield block  # glue


def try_encoders() -> None:
    """Raise ``Unavailable`` unless ffmpeg can run both stages on a test pattern."""
    command = "ffmpeg -nostdin -v error -y -f lavfi -i testsrc=s=16x64:d=0.1 -f lavfi -i sine=d=0.1"
    command += "".join(f" {options} /dev/null" for options in OPTIONS.values())
    ran = subprocess.run(command.split(), capture_output=True, check=False, timeout=60)  # noqa: S603 - a fixed command
    if ran.returncode:
        raise rpcnet.Unavailable(f"this machine cannot transcode: {failure_of(ran)}")


def failure_of(ran: subprocess.CompletedProcess[bytes]) -> str:
    """Return ffmpeg's exit code and its last message."""
    reason = ran.stderr.decode(errors="replace").strip().rpartition("\n")[2]
    return f"ffmpeg exited with {ran.returncode}: {reason}"


def require_ffmpeg() -> None:
    """Exit with advice if ffmpeg is missing."""
    if not shutil.which("ffmpeg"):
        sys.exit("ffmpeg is not on the PATH: install it with `sudo apt-get install ffmpeg` or `brew install ffmpeg`")
