"""A fake disk learns what its host has lost."""

from __future__ import annotations

import random

import pytest
import trio

import rpcnet
from rpcnet.testing import (
    Bounce,
    FaultSchedule,
    HostGone,
    ProcessKilled,
    Restart,
    SimulatedCluster,
    on_disk_loss,
    on_exit,
    run,
)


class Disk:
    def __init__(self) -> None:
        self.losses: list[str] = []

    def lose(self, loss: str) -> None:
        self.losses.append(loss)


async def use(disk: Disk) -> None:
    on_disk_loss(disk.lose)
    await trio.sleep_forever()


@pytest.mark.parametrize(
    ("operations", "losses"),
    [
        (["kill", "bounce"], []),
        (["stop", "bounce"], []),
        (["crash"], ["unsynced"]),
        (["bounce", "bounce"], ["unsynced", "unsynced"]),  # The second registration has replaced the first.
        (["kill", "crash"], ["unsynced"]),
        (["wipe"], ["unsynced", "everything"]),
        (["kill", "wipe"], ["everything"]),
    ],
)
def test_only_crashes_and_wipes_lose_data(operations: list[str], losses: list[str]) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        disk, other_disk = Disk(), Disk()
        host = await cluster.spawn(use, disk)
        await cluster.spawn(use, other_disk)
        for operation in operations:
            await trio.sleep(1)
            if operation == "wipe":
                await cluster.bounce(host, wipe=True)
            else:
                await getattr(cluster, operation)(host)
        assert (disk.losses, other_disk.losses) == (losses, [])

    run(scenario)


@pytest.mark.parametrize(
    ("fault", "losses"),
    [
        (Bounce(at=1, node=0, down=1), ["unsynced"]),
        (Bounce(at=1, node=0, down=1, wipe=True), ["unsynced", "everything"]),
        (HostGone(at=1, node=0), ["unsynced"]),
        (ProcessKilled(at=1, node=0), []),
        (Restart(at=1, within=2, down=1), []),
    ],
)
def test_the_faults_of_a_schedule_lose_data(fault, losses: list[str]) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        disk = Disk()
        await cluster.spawn(use, disk)
        await cluster.spawn(use, Disk())
        await cluster.play(FaultSchedule(nodes=2, faults=[fault]))
        assert disk.losses == losses

    run(scenario)


def test_a_wipe_reaches_a_disk_that_the_last_process_never_opened() -> None:
    async def start_slowly(disk: Disk) -> None:
        await trio.sleep(5)
        await use(disk)

    async def scenario(cluster: SimulatedCluster) -> None:
        disk = Disk()
        host = await cluster.spawn(start_slowly, disk)
        await trio.sleep(6)
        await cluster.kill(host)
        await cluster.bounce(host)
        await cluster.bounce(host, wipe=True)
        assert disk.losses == ["unsynced", "everything"]

    run(scenario)


def test_data_is_lost_after_the_exit_callbacks_even_if_a_program_crashes_its_own_host() -> None:
    async def crash_itself(cluster: SimulatedCluster, events: list[str]) -> None:
        on_exit(lambda: events.append("exit"))
        on_disk_loss(events.append)
        await cluster.crash(cluster.nodes[0])

    async def scenario(cluster: SimulatedCluster) -> None:
        events: list[str] = []
        await cluster.spawn(crash_itself, cluster, events)
        await trio.sleep(1)
        assert events == ["exit", "unsynced"]

    run(scenario)


def test_a_service_registers_when_it_is_entered() -> None:
    disk = Disk()

    @rpcnet.service
    class Store:
        async def __aenter__(self) -> None:
            on_disk_loss(disk.lose)

        async def __aexit__(self, *_: object) -> None:
            pass

        @rpcnet.rpc
        async def get(self) -> None:
            pass

    async def scenario(cluster: SimulatedCluster) -> None:
        disk.losses.clear()
        (node,) = await cluster.start(services=lambda _: [Store()])
        await cluster.crash(node)
        assert disk.losses == ["unsynced"]

    run(scenario)


def test_the_randomness_of_a_callback_follows_the_seed() -> None:
    draws = []

    async def program() -> None:
        on_disk_loss(lambda _: draws.append(random.random()))
        await trio.sleep_forever()

    async def scenario(cluster: SimulatedCluster) -> None:
        host = await cluster.spawn(program)
        await trio.sleep(1)
        await cluster.crash(host)

    for seed in (1, 1, 2):
        run(scenario, seed=seed, check_determinism=False)
    assert draws[0] == draws[1] != draws[2]


def test_an_error_in_a_callback_fails_the_run() -> None:
    async def program() -> None:
        on_disk_loss({}.__getitem__)
        await trio.sleep_forever()

    async def scenario(cluster: SimulatedCluster) -> None:
        host = await cluster.spawn(program)
        await trio.sleep(1)
        await cluster.crash(host)

    with pytest.raises(KeyError, match="a callback of on_disk_loss"):
        run(scenario)


def test_invalid_registrations_are_refused() -> None:
    async def scenario(_: SimulatedCluster) -> None:
        with pytest.raises(RuntimeError, match="only works on a simulated host"):
            on_disk_loss(print)
        with pytest.raises(rpcnet.ConfigError, match="must be a plain function"):
            on_disk_loss(trio.sleep)

    run(scenario)
    with pytest.raises(RuntimeError, match="only works on a simulated host"):
        on_disk_loss(print)
