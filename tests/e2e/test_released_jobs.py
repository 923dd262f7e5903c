"""The retries and the cooldown of a current client's jobs, with nodes of the last release as the workers."""

import secrets
from contextlib import asynccontextmanager

import pytest
import trio
from _peer import PATIENCE
from _processes import processes

import rpcnet
from rpcnet._core.balancing import cooldown
from rpcnet._core.balancing.places import Places
from test_released_api import RELEASES, unpack_release

pytestmark = [pytest.mark.slow, pytest.mark.trio]
RELEASE, JOBS, LONG = RELEASES[-1], range(24), 1000
PROGRAM = f"""
import sys
from pathlib import Path
import rpcnet, trio

assert Path(rpcnet.__file__).parent.samefile("rpcnet")
name, *seeds = sys.argv[1:]

@rpcnet.service
class Squares:
    @rpcnet.rpc(idempotent=True, concurrency=2)
    async def square(self, number: int) -> int:
        fails = number < 0 or Path("broken " + name).exists()
        with open(("failed " if fails else "worked ") + name, "a") as file:
            print(number, file=file)
        assert not fails
        while number == {LONG} and not Path("go").exists():
            await trio.sleep(0.01)
        return number**2

async def main():
    rpc = rpcnet.RpcConfig(connect_timeout={PATIENCE}, silence_timeout={PATIENCE})
    detector = rpcnet.DetectorConfig(probe_interval=10, pause_tolerance={PATIENCE})
    config = rpcnet.NodeConfig(join_timeout={PATIENCE}, rpc=rpc, detector=detector)
    async with rpcnet.Node(name, bind="127.0.0.1:0", seeds=seeds, services=[Squares()], config=config) as node:
        print(node.address, flush=True)
        await trio.to_thread.run_sync(sys.stdin.read)

trio.run(main)
"""


@rpcnet.service
class Squares:
    @rpcnet.rpc(idempotent=True, concurrency=2)
    async def square(self, number: int) -> int:
        raise NotImplementedError


class Farm:
    """The released nodes ``a`` and ``b``, which note their jobs in a folder."""

    def __init__(self, folder, started):
        self.folder, self.started, self.results = folder, started, {}

    @asynccontextmanager
    async def connected(self):
        seeds, config = [], rpcnet.RpcConfig(connect_timeout=PATIENCE, silence_timeout=PATIENCE)
        async with trio.open_nursery() as watchdog:  # the jobs would inherit a deadline, which prevents a cooldown
            watchdog.start_soon(give_up)
            for name in "ab":
                seeds.append(await self.started.start(name, *seeds, program=("-c", PROGRAM)).address())
            async with rpcnet.connect_cluster(seeds, config=config) as self.client, trio.open_nursery() as nursery:
                for name in "ab":
                    assert await self.client.stub(Squares, node=name, wait_for_worker=PATIENCE).square(2) == 4
                    (self.folder / f"worked {name}").unlink()
                yield nursery
            watchdog.cancel_scope.cancel()

    async def call(self, number):
        try:
            self.results[number] = await self.client.stub(Squares).square(number)
        except rpcnet.Internal:
            self.results[number] = None

    def noted(self, pattern):
        return sorted(int(each) for file in self.folder.glob(pattern) for each in file.read_text("utf-8").split())


@pytest.fixture
def farm(tmp_path, monkeypatch):
    unpack_release(RELEASE, tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RPCNET_SECRET", secret := secrets.token_urlsafe(32))
    with processes(secret) as started:
        started.environment["RPCNET_ENGINE"] = "aioquic"
        yield Farm(tmp_path, started)


async def give_up():
    await trio.sleep(3 * PATIENCE)
    raise trio.TooSlowError


async def until(condition):
    while not condition():  # noqa: ASYNC110 - there is no event
        await trio.sleep(0.01)


async def test_a_broken_node_and_invalid_inputs_cost_no_good_job(farm):
    invalid = range(-4, 0)
    async with farm.connected() as nursery:
        (farm.folder / "broken a").touch()
        for number in [*JOBS, *invalid]:
            nursery.start_soon(farm.call, number)
    assert farm.results == {each: each**2 for each in JOBS} | dict.fromkeys(invalid)
    assert farm.noted("worked b") == list(JOBS)
    assert farm.noted("failed a")
    assert {farm.noted("failed *").count(each) for each in invalid} <= {2, 3}


async def test_retries_wait_in_an_outage_until_a_new_job_succeeds(farm, monkeypatch):
    def all_wait_or_have_ended():
        return farm.client.statistics().waiting_reasons.get("backoff", 0) + len(farm.results) == len(JOBS)

    # However busy the machine is, each failure counts as quick, and the cooldown does not run out.
    monkeypatch.setattr(Places, "job_seconds", property(lambda _: 10.0 * PATIENCE))
    monkeypatch.setattr(cooldown, "_MAX_SECONDS", 10.0 * PATIENCE)
    async with farm.connected() as nursery:
        nursery.start_soon(farm.call, LONG)
        await until(lambda: farm.noted("worked *"))
        await trio.sleep(1)  # it only counts as an earlier job once it has outlasted the failures
        for name in "ab":
            (farm.folder / f"broken {name}").touch()
        for number in JOBS:
            nursery.start_soon(farm.call, number)
        await until(all_wait_or_have_ended)
        await trio.sleep(1)  # longer than an ordinary backoff
        await until(all_wait_or_have_ended)
        held = [each for each in JOBS if each not in farm.results]  # the others have revealed the outage
        assert len(held) >= 4
        for name in "ab":
            (farm.folder / f"broken {name}").unlink()
        await farm.call(100)
        await until(lambda: farm.results.keys() >= set(held))
        (farm.folder / "go").touch()
    assert farm.results == dict.fromkeys(JOBS) | {each: each**2 for each in [*held, 100, LONG]}
    assert farm.noted("worked *") == [*held, 100, LONG]
