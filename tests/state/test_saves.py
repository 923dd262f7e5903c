"""The end of a block of an exclusive value with `save=`."""

import math

import trio

import rpcnet


@rpcnet.service
class Lists:
    def __init__(self):
        self.saved = []

    async def save(self, key: str, items: list[int]) -> None:
        self.saved.append(items)

    @rpcnet.loaded(exclusive=True, save=save)
    async def items(self, key: str) -> list[int]:
        return []

    @rpcnet.rpc
    async def ping(self) -> None:
        pass


class Watchdog(trio.abc.Instrument):
    """Moves a deadline as soon as the current task waits. A task would only do that in some of Trio's schedules."""

    def __init__(self, scope):
        self._scope = scope

    def after_task_step(self, task):
        self._scope.deadline = math.inf
        trio.lowlevel.remove_instrument(self)


async def test_a_block_whose_passed_deadline_is_moved_during_its_end_saves_its_value():
    service = Lists()
    async with rpcnet.Node(services=[service]):
        with trio.CancelScope() as scope:
            async with service.items("key") as items:
                items.append(1)
                scope.deadline = trio.current_time()
                trio.lowlevel.add_instrument(Watchdog(scope))
    assert not scope.cancelled_caught
    assert service.saved == [[1]]
