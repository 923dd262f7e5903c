"""A released node and a current one find an unchanged contract compatible, whichever of them calls."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from test_released_api import LAST_RELEASE, ROOT, unpack_release

PROGRAM = """
import dataclasses, datetime, enum, logging, sys, zoneinfo
from typing import Any, AsyncIterator

import pydantic, rpcnet, trio

Action = enum.Enum("Action", "KEEP ARCHIVE")
Rights = enum.Flag("Rights", "READ WRITE")

@dataclasses.dataclass
class Options:
    dry_run: bool = True
    action: Action = Action.KEEP

@dataclasses.dataclass
class Mail:
    sent: datetime.datetime
    rights: dict[Action, Rights]
    options: Options | None
    rest: Any = None

class Folder(pydantic.BaseModel, extra="forbid"):
    name: str = pydantic.Field(default_factory=lambda: "inbox")

LATE = datetime.datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=zoneinfo.ZoneInfo("Europe/Berlin"))
LATE_TEXT = "2030-10-27T02:30:00+01:00"
ARRIVED = LATE if sys.argv[1] == "zones" else datetime.datetime.fromisoformat(LATE_TEXT)

def check_moments(*moments):
    assert {repr(each) for each in moments} == {repr(ARRIVED)}

class Full(rpcnet.ApplicationError):
    until: datetime.datetime

@rpcnet.service(name="Box")
class LooseBox:
    @rpcnet.rpc
    async def latest(self, moments: list[datetime.datetime], attachment: bytes) -> list[str]: ...

    @rpcnet.rpc
    async def rename(self, folder: Folder) -> dict[str, str]: ...

@rpcnet.service
class Box:
    @rpcnet.rpc
    async def latest(self, moments: list[datetime.datetime], attachment: bytes) -> list[datetime.datetime]:
        check_moments(*moments)
        return [LATE] * len(moments)

    @rpcnet.rpc(raises=[Full])
    async def deliver(self, moments: AsyncIterator[datetime.datetime]) -> AsyncIterator[datetime.datetime]:
        async for moment in moments:
            check_moments(moment)
            yield LATE
        raise Full(LATE)

    @rpcnet.rpc
    async def rename(self, folder: Folder) -> Folder:
        return Folder()

    @rpcnet.rpc
    async def folders(self) -> AsyncIterator[Folder]:
        yield Folder()

    @rpcnet.rpc
    async def echo(self, mail: Mail, count: pydantic.PositiveInt = 1, action: Action = Action.ARCHIVE) -> Mail:
        return mail

async def serve():
    async with rpcnet.Server([Box()]) as server:
        print(rpcnet.__file__, server.address, sep="\\n", flush=True)
        await trio.to_thread.run_sync(sys.stdin.read)

async def call(address):
    mail = Mail(datetime.datetime.now(datetime.UTC), {Action.ARCHIVE: Rights.READ}, Options(), {1: [2]})
    async with rpcnet.connect(address) as connection:
        assert await connection.stub(Box).echo(mail, 2) == mail
        assert await connection.stub(Box).rename(Folder()) == Folder()
        async with connection.stub(Box).folders() as folders:
            assert [each async for each in folders] == [Folder()]
        for count, size in ((1, 0), (10_000, 2 << 20)):
            check_moments(*await connection.stub(Box).latest([LATE] * count, bytes(size)))
        try:
            async with connection.stub(Box).deliver([LATE]) as moments:
                delivered = await anext(moments)
                await anext(moments)
        except Full as error:
            check_moments(delivered, error.until)
        logging.disable(logging.WARNING)  # about the other contract
        assert await connection.stub(LooseBox).latest([LATE], b"") == [LATE_TEXT]
        assert await connection.stub(LooseBox).rename(Folder()) == {"name": "inbox"}
    print(rpcnet.__file__)

logging.basicConfig(level=logging.WARNING)
trio.run(*([call, sys.argv[2]] if sys.argv[2:] else [serve]))
"""


def run_pair(release: str, released: str, tmp_path: Path, *program: str) -> tuple[list[str], str]:
    """Run a program as a server and as its client, and return the client's printed lines and its log."""
    unpack_release(release, tmp_path)
    client, server = (tmp_path, ROOT) if released == "client" else (ROOT, tmp_path)
    command = [sys.executable, "-c", *program]
    env = {**os.environ, "RPCNET_SECRET": "a secret for one test only, long enough", "RPCNET_ENGINE": "aioquic"}
    pipe = subprocess.PIPE
    with subprocess.Popen(command, cwd=server, env=env, stdin=pipe, stdout=pipe, text=True) as serving:
        assert serving.stdout is not None
        package, address = serving.stdout.readline().strip(), serving.stdout.readline().strip()
        done = subprocess.run(
            [*command, address], cwd=client, env=env, capture_output=True, text=True, timeout=60, check=False
        )
    assert done.returncode == 0, done.stderr
    *lines, clients_package = done.stdout.splitlines()
    assert [Path(file).parent.parent for file in (clients_package, package)] == [client, server]
    return lines, done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("released", ["client", "server"])
@pytest.mark.parametrize("release", LAST_RELEASE)
def test_an_unchanged_contract_with_enums_defaults_and_time_zones_is_compatible(
    release: str, released: str, tmp_path: Path
) -> None:
    assert run_pair(release, released, tmp_path, PROGRAM, "zones") == ([], "")
