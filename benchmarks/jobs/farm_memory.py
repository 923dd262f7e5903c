"""The peak memory of a job farm, on Linux: for a large file, and for a ``scatter`` over a long generator.

The file passes both stages of examples/transcoding, with ``cat`` in place of ffmpeg, so it is sent twice each way.
"""

from __future__ import annotations

import argparse
import filecmp
import os
import re
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness.launcher import Launcher

import rpcnet

RUN = [sys.executable, "-m", "rpcnet", "run", "--bind", "127.0.0.1:0"]
SUBMIT = """
import atexit, examples.transcoding.submit as submit
atexit.register(lambda: print(open("/proc/self/status").read()))
submit.main()
"""


@rpcnet.service
class Echo:
    """Empty jobs."""

    @rpcnet.rpc(idempotent=True, concurrency=64)
    async def echo(self, number: int) -> int:
        """Return the argument."""
        return number


def megabytes(status: str) -> float:
    """Return the peak resident memory in the status of a process."""
    return int(re.search(r"VmHWM:\s*(\d+)", status)[1]) * 1024 / 1e6


def peak_with_children(pid: int) -> float:
    """Return the sum of the peaks of a process and its children, in MB."""
    statuses = []
    for path in Path("/proc").glob("[0-9]*/status"):
        with suppress(OSError):
            statuses.append(path.read_text())
    return sum(megabytes(status) for status in statuses if re.search(rf"^P?Pid:\s*{pid}$", status, re.MULTILINE))


def large_file(size: int) -> None:
    """Print the peaks after an empty file, and after one of ``size`` MB."""
    with tempfile.TemporaryDirectory() as name, Launcher() as launcher:
        root = Path(name)
        (root / "in").mkdir()
        (root / "ffmpeg").write_text("#!/bin/sh\nexec cat\n")
        (root / "ffmpeg").chmod(0o755)
        options = ["examples.transcoding.worker:Transcoder", "--workers", "1", "--tag", "scale", "--tag", "encode"]
        node = launcher.start([*RUN, *options], PATH=f"{root}:{os.environ['PATH']}")
        seed = node.line("ready:").split()[-1]
        for each in (0, size):
            clip = root / "in" / f"{each}.mkv"  # The example skips files that lack the suffix of a video.
            with clip.open("wb") as file:
                file.writelines(os.urandom(10**6) for _ in range(each))
            caller = launcher.start([sys.executable, "-c", SUBMIT, "--seed", seed, root / "in", root])
            peaks = megabytes(caller.line("VmHWM", timeout=3600)), peak_with_children(node.process.pid)
            if not filecmp.cmp(clip, root / f"{clip.name}.mp4", shallow=False):
                sys.exit("the file has changed")
            print(f"file of {each} MB: caller {peaks[0]:.0f} MB, node with its processes {peaks[1]:.0f} MB")


async def many_items(count: int) -> None:
    """Print the caller's peak after a tenth of the items, and after all of them."""
    with Launcher() as launcher:
        seed = launcher.start([*RUN, "jobs.farm_memory:Echo"]).line("ready:").split()[-1]
        async with (
            rpcnet.connect_cluster([seed], security=rpcnet.Security.shared_secret(launcher.secret)) as cluster,
            rpcnet.scatter(cluster.stub(Echo).echo, (number + 1 for number in range(count))) as results,
        ):
            async for number in results:
                if number != results.item:
                    sys.exit("a result is wrong")
                if number in (count // 10, count):
                    print(
                        f"{number:,} items: caller {megabytes(await trio.Path('/proc/self/status').read_text()):.0f} MB"
                    )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=1000, help="the size of the file (%(default)s)")
    parser.add_argument("--items", type=int, default=1_000_000, help="the length of the generator (%(default)s)")
    arguments = parser.parse_args()
    os.chdir(Path(__file__).resolve().parents[2])
    large_file(arguments.megabytes)
    trio.run(many_items, arguments.items)
