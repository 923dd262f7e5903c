"""Runs the method of an alarm inside a block of its key. ``_assembly/alarms.py`` finds the keys that are due.

The block decides whether the method runs. It asks ``at`` again, and compares the answer with its own clock and with the
time that has fired, which the row remembers. So a call that is repeated, early or out of date does nothing.

The commit only stores a time as fired if the value still gives that time. If the method has cleared or moved its time,
the value itself prevents a second run. A later block may then ask for the same time again, and that alarm must run too.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any

from rpcnet._net.environment import is_simulated
from rpcnet._services.alarms import AlarmTime
from rpcnet._store.rows import UNEXAMINED
from rpcnet.errors import ConfigError

from .counters import StoreCounters
from .transactions import StoredKey, Transaction

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)
_ROUNDING = 1e-5


class Alarm:
    """The alarm of one stored name, in one process.

    Args:
        name: of the service and the method.
        at: the function of ``@alarm``.
        method: the bound method, which takes a key and a value.
        key_from: returns the key for the bytes with which the node calls the alarm.
        counters: counts the runs.
    """

    wall_clock: Callable[[], float]

    def __init__(
        self,
        name: str,
        at: AlarmTime,
        method: Callable[[Any, Any], Any],
        key_from: Callable[[bytes], StoredKey],
        counters: StoreCounters,
    ) -> None:
        self.name = name
        self._at = at
        self._method = method
        self._key_from = key_from
        self._counters = counters

    def use_clock(self, wall_clock: Callable[[], float]) -> None:
        """Follow the wall clock of the node, before the first run.

        Raises:
            ConfigError: that clock is simulated, while the application sees the real time.
        """
        self.wall_clock = wall_clock
        if is_simulated() and abs(datetime.now(UTC).timestamp() - wall_clock()) > _ROUNDING:
            raise ConfigError(
                f"{self.name}: this alarm would follow the simulated clock, while datetime.now() gives the real time. "
                "Run the simulation with strict=True, which needs the extra [testing]"
            )

    def time_of(self, value: object, key: StoredKey) -> int | None:
        """Return the time that a value gives, in microseconds since 1970.

        Raises:
            TypeError: ``at`` has returned neither an aware time nor None.
        """
        time: object = self._at(value)
        if time is None:
            return None
        if not isinstance(time, datetime) or time.utcoffset() is None:
            got = "a datetime without a time zone" if isinstance(time, datetime) else type(time).__name__
            raise TypeError(
                f"{key} cannot be stored: the function `at` of {self.name} has returned {got}, but must return None "
                "or an aware datetime, such as datetime.now(UTC) + timedelta(minutes=5)"
            )
        return max((time - _EPOCH) // _MICROSECOND, UNEXAMINED + 1)

    async def run_in_task(self, encoded: bytes) -> None:
        """Be the handler of an async alarm."""
        key = self._key_from(encoded)
        with self._counting(key) as delays:
            async with (block := Transaction([key], is_alarm=True)) as values:
                if values and (time := self._due_time(block, key, values[0], delays)) is not None:
                    awaitable: Awaitable[object] = self._method(key.typed, values[0])
                    self._check_result(await awaitable, values[0])
                    self._note_fired(block, key, values[0], time)

    def run_in_thread(self, encoded: bytes) -> None:
        """Be the handler of a plain alarm."""
        key = self._key_from(encoded)
        with self._counting(key) as delays, (block := Transaction([key], is_alarm=True)) as values:
            if values and (time := self._due_time(block, key, values[0], delays)) is not None:
                self._check_result(self._method(key.typed, values[0]), values[0])
                self._note_fired(block, key, values[0], time)

    def _due_time(self, block: Transaction, key: StoredKey, value: object, delays: list[float]) -> int | None:
        """Return the time for which the method is to run now, and note the delay; None if it is not to run."""
        part: Any = block.part_for(key)
        time = self.time_of(value, key)
        if time is None or time == part.alarm_fired:
            return None
        delay = self.wall_clock() - time / 1e6
        if delay < 0:
            return None
        delays.append(delay)
        return time

    def _check_result(self, result: object, value: object) -> None:
        if type(result) is type(value) and result is not value:
            raise TypeError(f"{self.name} has returned a new value, which would not be stored; change it in place")

    def _note_fired(self, block: Transaction, key: StoredKey, value: object, time: int) -> None:
        """Let the block commit a time as fired, if the method has left that time in the value."""
        part: Any = block.part_for(key)
        if not part.is_deleted and self.time_of(value, key) == time:
            part.alarm_fired = time

    @contextmanager
    def _counting(self, key: StoredKey) -> Generator[list[float]]:
        """Count a run by how its block ends. The list gets the delay of the run if the method is called."""
        delays: list[float] = []
        try:
            yield delays
        except BaseException as error:
            self._counters.note_failed_alarm()
            error.add_note(f"in the alarm of {key}")
            raise
        for delay in delays:
            self._counters.note_alarm(delay)
