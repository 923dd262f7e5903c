"""The application that the tests deploy."""

import os
import subprocess
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import trio

import rpcnet


@rpcnet.service
class Jobs:
    def __enter__(self):
        return self

    def __exit__(self, *error):
        print("the service has exited")

    @rpcnet.rpc
    async def version(self, seconds: float = 0) -> str:
        """Not idempotent, so that no retry hides a call that was cut."""
        await trio.sleep(seconds)
        return os.environ["VERSION"]

    @rpcnet.rpc
    async def pid(self) -> int:
        return os.getpid()

    @rpcnet.rpc
    async def hang(self) -> None:
        print("a call hangs")
        await trio.sleep_forever()

    @rpcnet.rpc
    async def download(self) -> AsyncIterator[bytes]:
        yield b"data"

    @rpcnet.rpc
    def convert(self, file: str) -> int:
        """Run a program, as a handler would run ffmpeg, and return its exit code."""
        return subprocess.run(["cat", file], check=False).returncode

    @rpcnet.rpc
    def allocate(self, megabytes: int) -> int:
        return len(b"x" * (megabytes << 20))

    @rpcnet.rpc
    def write_files(self) -> list[str]:
        """Write where libraries keep models and temporary files, and return these folders."""
        folders = [Path.home() / ".cache" / "models", Path(tempfile.gettempdir())]
        for folder in folders:
            folder.mkdir(parents=True, exist_ok=True)
            (folder / "file").write_bytes(b"data")
        return [str(folder) for folder in folders]

    @rpcnet.rpc
    def leave_orphan(self) -> bool:
        """Leave a program to process 1, and return whether it disappears after its end."""
        orphan = subprocess.check_output(["sh", "-c", "sleep 1 >/dev/null & echo $!"], text=True).strip()
        for _ in range(300):
            if not Path("/proc", orphan).exists():
                return True
            trio.from_thread.run(trio.sleep, 0.1)
        return False
