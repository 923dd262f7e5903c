"""An asyncio event loop without I/O, for the asyncio programs and services of a simulation.

A real asyncio loop reads the real clock and blocks in ``select``, so it cannot run in virtual time. ``SimulatedLoop``
keeps its own callbacks and timers instead, and an ordinary Trio task runs them. Each simulated process that uses
asyncio gets such a loop through ``open_loop``. A simulated *process* is the tree of Trio tasks that runs one node or
one program of the user. A *bridge* (``AsyncioBridge``) lets Trio code and asyncio code call each other. Its names call
asyncio the *host* and Trio the *guest*, as in Trio's guest mode, although here it is Trio that runs asyncio.

The rules of this file:

* The Trio task belongs to the simulated process, and runs one iteration of the loop in each of its steps. So the loop
  pauses, lags, drifts and dies with its process, without any code for that here.
* Nothing depends on memory addresses, which differ between two runs with one seed. Timers with the same time fire in
  the order of their creation, and the hash of a task is its sequence number.
* The loop holds strong references to its tasks, unlike a real loop. Otherwise the garbage collector would decide when
  a forgotten task unwinds, and when its exception is reported.
* Only this file uses private names of asyncio's loops and tasks. ``test_asyncio_in_simulations.py`` tests each name.
"""

# ruff: noqa: SLF001 - see above

from __future__ import annotations

import asyncio
import heapq
import math
import signal
import sys
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import Context, copy_context
from functools import partial
from itertools import count
from typing import Any, NoReturn
from weakref import WeakKeyDictionary

import sniffio
import trio
from outcome import Error

from rpcnet._asyncio.bridge import AsyncioBridge, BridgedTask
from rpcnet._asyncio.host import run_in_host
from rpcnet._simulator.net.memory_threads import let_thread_wait
from rpcnet._util.trio_internals import keep_forever

from ._nodes import Process

Report = Callable[[BaseException, str], None]
"""Reports an exception that nothing has handled. The second argument says where the exception was raised."""
_UNWINDING_ITERATIONS = 100
"""How many iterations the remaining tasks get to end, before the loop closes without them."""


class _Task(asyncio.Task[Any]):
    """A task whose position in a set is reproducible. ``TaskGroup`` and ``asyncio.wait`` keep their tasks in sets."""

    def __init__(self, number: int, coroutine: Any, **options: Any) -> None:
        self._number = number
        super().__init__(coroutine, **options)

    def __hash__(self) -> int:
        return self._number


def _refuse(*_: object, **__: object) -> NoReturn:
    """Replace a method of the loop that would need real I/O."""
    raise RuntimeError(  # not an OSError, which clients would retry
        "a simulated asyncio loop has no sockets, DNS, pipes or subprocesses: pass a fake to the code that needs them, "
        "or test it with rpcnet.testing.local_cluster"
    )


class SimulatedLoop(asyncio.BaseEventLoop):
    """The asyncio loop of one simulated process.

    Args:
        process: the process that owns the loop.
        report: gets the exceptions that nothing has handled.
        nursery: runs the Trio functions that asyncio code starts.
    """

    create_connection = create_server = create_unix_connection = create_unix_server = _refuse
    create_datagram_endpoint = connect_accepted_socket = getaddrinfo = getnameinfo = add_reader = add_writer = _refuse
    sock_connect = sock_accept = sock_sendall = sock_sendto = sock_sendfile = _refuse
    sock_recv = sock_recv_into = sock_recvfrom = sock_recvfrom_into = _refuse
    subprocess_exec = subprocess_shell = connect_read_pipe = connect_write_pipe = _refuse
    _default_executor: Any

    def __init__(self, process: Process, report: Report, nursery: trio.Nursery) -> None:
        self.bridge = _Bridge(self, nursery)
        self._process = process
        self._report = report
        self._clock = trio.lowlevel.current_clock()
        self._token = trio.lowlevel.current_trio_token()
        self._numbers = count()
        """Sequence numbers for timers and tasks."""
        self._idle = trio.lowlevel.ParkingLot()
        """Where :meth:`run` waits while the loop has nothing to do."""
        self._soon: deque[asyncio.Handle] = deque()
        """The callbacks that are ready to run."""
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        """A heap of (time, sequence number, timer)."""
        self._tasks: dict[asyncio.Task[Any], None] = {}
        """The unfinished tasks, in the order of their creation."""
        self._to_cancel: set[asyncio.Task[Any]] = set()
        """The tasks that Trio has cancelled since the last iteration; see ``_Bridge.cancel``."""
        self._failed: list[tuple[asyncio.Task[Any], float]] = []
        """The tasks whose exception nothing has retrieved yet, each with the time of its failure."""
        self._generators: WeakKeyDictionary[AsyncGenerator[Any, Any], None] = WeakKeyDictionary()
        """The async generators that have started, as an ordered set."""
        self._limiters: WeakKeyDictionary[object, trio.CapacityLimiter] = WeakKeyDictionary()
        """For each thread pool that was passed to ``run_in_executor``, a limiter of the same size."""
        super().__init__()

    # --- the interface of an asyncio loop

    def time(self) -> float:
        return self._clock.current_time()

    def is_running(self) -> bool:
        return self in self._process.loops  # The loop counts as running from `open_loop` until `unwind`.

    def call_soon(self, callback: Any, *args: Any, context: Context | None = None) -> asyncio.Handle:  # type: ignore[override]
        handle = asyncio.Handle(callback, args, self, context)
        self._soon.append(handle)
        self._idle.unpark_all()
        return handle

    def call_at(self, when: float, callback: Any, *args: Any, context: Context | None = None) -> asyncio.TimerHandle:  # type: ignore[override]
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        heapq.heappush(self._timers, (when, next(self._numbers), timer))
        self._idle.unpark_all()
        return timer

    def call_soon_threadsafe(self, callback: Any, *args: Any, context: Context | None = None) -> asyncio.Handle:  # type: ignore[override]
        # The caller may be a simulated thread, which may now block until the callback has run. Tell the simulation, so
        # that it lets this loop run during that wait.
        let_thread_wait()
        handle = asyncio.Handle(callback, args, self, context)
        self._soon.append(handle)
        self._token.run_sync_soon(self._idle.unpark_all)
        return handle

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        """Create a task with a reproducible hash, unless the user has set a task factory, and keep a reference."""
        if self.get_task_factory() is None and not self.is_closed():
            task: asyncio.Task[Any] = _Task(next(self._numbers), coro, loop=self, **options)
        else:
            task = super().create_task(coro, **options)
        self._tasks[task] = None
        task.add_done_callback(self._on_task_done)
        return task

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        """Run a function in a simulated thread. The executor itself is not used, except for its size."""
        executor = executor or self._default_executor
        limiter = None
        if isinstance(executor, ProcessPoolExecutor):
            _refuse()
        if hasattr(executor, "_max_workers"):
            limiter = self._limiters.setdefault(executor, trio.CapacityLimiter(executor._max_workers))
        return self.trio_as_future(partial(trio.to_thread.run_sync, func, *args, limiter=limiter))

    def add_signal_handler(self, sig: int, callback: Any, *args: Any) -> None:  # type: ignore[override]
        """Register a handler for the SIGTERM that ``SimulatedCluster.stop`` sends. No other signal is simulated."""
        if sig == signal.SIGTERM and self._process.is_program:
            # Only a program from `spawn` gets the signal, and not a node from `start`. To send the signal,
            # `SimulatedCluster.stop` calls `on_sigterm`.
            self._process.on_sigterm = partial(self.call_soon, callback, *args, context=copy_context())

    def remove_signal_handler(self, sig: int) -> bool:
        was_set = sig == signal.SIGTERM and self._process.on_sigterm is not None
        if was_set:
            self._process.on_sigterm = None
        return was_set

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        """Log an unhandled exception as asyncio does, and also report it to the simulation."""
        if self.bridge.is_ending:
            return
        super().default_exception_handler(context)
        error = context.get("exception")
        future = context.get("future")
        if not error or isinstance(error, asyncio.CancelledError):
            return
        if isinstance(future, _Task):
            return  # `report_failed_tasks` reports it when the loop ends.
        if type(future) is asyncio.Future and not isinstance(error, AssertionError):
            # Libraries leave expected errors in plain futures, so these are only logged. A failed `assert` is never
            # expected, and is reported below.
            return
        self._report(error, "an asyncio callback" if future is None else "an asyncio future, never awaited")

    # --- the interface of a trio-asyncio loop, because the services of a Trio program may use that library

    def trio_as_future(self, function: Callable[..., Awaitable[Any]], *args: Any) -> asyncio.Future[Any]:
        """Start a Trio function, and return a future for its result. Cancelling the future cancels the function."""

        def deliver() -> None:
            """Pass the outcome of the Trio function to the future. This is called when the function has ended."""
            if future.done() or isinstance(task.failure, asyncio.CancelledError | trio.Cancelled):
                future.cancel()
            elif task.failure is not None:
                future.set_exception(task.failure)
            elif task.outcome is not None:
                future.set_result(task.outcome.unwrap())
            task.on_done = bool  # `bool()` serves as a callback that does nothing, and does not refer to the future.
            task.forget()  # Drop the outcome, whose traceback would form a reference cycle with the task.

        future = self.create_future()
        # A `BridgedTask` runs a Trio function for asyncio code; `math.inf` is its deadline. When the function has
        # ended, the task stores the result or error in `outcome`, shows an error as `failure` too, and calls `on_done`.
        task = BridgedTask(lambda _: function(*args), math.inf)
        task.on_done = deliver
        future.add_done_callback(lambda _: task.cancel())
        self.bridge._spawn(task, "a function for asyncio")
        return future

    run_trio_task = trio_as_future

    async def run_aio_coroutine(self, coroutine: Awaitable[Any]) -> Any:
        """Run an asyncio coroutine in this loop, and wait for its result in Trio."""
        return await run_in_host(self.bridge, lambda: coroutine)

    run_aio_future = run_aio_coroutine

    # --- running

    async def run(self, outer: trio.Nursery) -> None:
        """Run the loop until the calling Trio task is cancelled.

        ``SystemExit`` and ``KeyboardInterrupt`` would end a real loop. Here they are raised in the nursery ``outer``
        instead, and the loop keeps running, so that its tasks can still clean up.
        """
        while True:
            # Drop cancelled timers, so that the loop does not wake up for them.
            while self._timers and self._timers[0][2].cancelled():
                heapq.heappop(self._timers)

            # Wait until there is work.
            if self._soon or self._to_cancel:
                await trio.lowlevel.checkpoint()
            else:
                next_timer_at = self._timers[0][0] if self._timers else math.inf
                with trio.move_on_at(next_timer_at):
                    await self._idle.park()

            # Queue the timers that are due, and run all callbacks.
            while self._timers and self._timers[0][0] <= self.time():
                self._soon.append(heapq.heappop(self._timers)[2])
            try:
                self._iterate()
            except (SystemExit, KeyboardInterrupt) as error:
                outer.start_soon(_unwrap, Error(error))

    def _iterate(self) -> None:
        """Run one iteration: deliver the cancellations from Trio, and then run the callbacks that are ready."""
        with self._as_running_loop():
            if self._to_cancel:
                for task in self._tasks:  # This order is reproducible, unlike the order of the set.
                    if task in self._to_cancel:
                        task.cancel()
                self._to_cancel.clear()
            for _ in range(len(self._soon)):  # Callbacks that are added meanwhile wait for the next iteration.
                handle = self._soon.popleft()
                if not handle.cancelled():
                    handle._run()
        # Forget the failed tasks whose exception was retrieved meanwhile; see `_on_task_done`.
        self._failed = [(task, failed_at) for task, failed_at in self._failed if task._log_traceback]

    @contextmanager
    def _as_running_loop(self) -> Iterator[None]:
        """Make the code inside the block see this loop, and not Trio, as the running event loop."""
        # Save what is replaced below. `sniffio` is how libraries find out whether they run in Trio or in asyncio.
        outer_hooks = sys.get_asyncgen_hooks()
        outer_library = sniffio.thread_local.name
        outer_loop = asyncio._get_running_loop()
        outer_as_completed = asyncio.as_completed
        self.bridge.make_current()
        # Python calls `firstiter` with each async generator that starts, and `setdefault` adds it to the ordered set.
        sys.set_asyncgen_hooks(firstiter=self._generators.setdefault, finalizer=self._close_generator)
        asyncio._set_running_loop(self)
        sniffio.thread_local.name = "asyncio"
        asyncio.as_completed = _as_completed
        try:
            yield
        finally:
            sniffio.thread_local.name = outer_library
            asyncio.as_completed = outer_as_completed
            asyncio._set_running_loop(outer_loop)
            sys.set_asyncgen_hooks(*outer_hooks)

    def _close_generator(self, generator: AsyncGenerator[Any, Any]) -> None:
        """Close an async generator that was garbage collected before its end, in a task, as asyncio does."""
        if not self.is_closed():
            self.call_soon_threadsafe(lambda: self.create_task(_close(generator)))

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        if task._log_traceback:  # asyncio sets this flag on a failed task, until the exception is retrieved.
            self._failed.append((task, self.time()))

    # --- the end

    def report_failed_tasks(self) -> None:
        """Report the exceptions of tasks that nothing has retrieved."""
        for task, at in self._failed:
            if task._log_traceback and (error := task.exception()) and not isinstance(error, SystemExit):
                name = getattr(task.get_coro(), "__qualname__", "")
                self._report(error, f"the asyncio task {name}, which failed at {at:.3f} s and was never awaited")
                message = "Task exception was never retrieved"
                # Log it now, as asyncio would when it collects the task. The handler does not report a `_Task` again.
                self.call_exception_handler({"message": message, "exception": error, "future": task})

    async def end_tasks(self) -> None:
        """Cancel the other tasks and close async generators, as ``asyncio.run`` does. Called from asyncio."""
        current = asyncio.current_task()
        cancelled = [task for task in self._tasks if task is not current and task.cancel()]
        if cancelled:
            await asyncio.wait(cancelled)
        closing = [self.create_task(_close(generator)) for generator in list(self._generators)]
        if closing:
            await asyncio.wait(closing)

    def unwind(self) -> None:
        """Cancel every await of the remaining tasks, without letting time pass, and close the loop."""
        for _ in range(_UNWINDING_ITERATIONS):
            # `all_tasks` adds the tasks that were created with `asyncio.Task(...)`, and so bypassed `create_task`.
            tasks = dict.fromkeys([*self._tasks, *asyncio.all_tasks(self)])
            if not tasks and not self._soon:
                break
            for task in tasks:
                task.cancel()
            with suppress(SystemExit):
                self._iterate()
        for task in asyncio.all_tasks(self):
            keep_forever(task)  # The task ignores cancellation, and would run again if it were garbage collected.
        self.remove_signal_handler(signal.SIGTERM)
        self._process.loops.remove(self)
        self._timers.clear()
        self.close()


class _Bridge(AsyncioBridge):
    """The bridge between Trio and a ``SimulatedLoop``."""

    loop: SimulatedLoop
    is_ending = False
    """Whether the loop is shutting down. Exceptions are no longer logged or reported then."""

    def __init__(self, loop: SimulatedLoop, nursery: trio.Nursery) -> None:
        super().__init__(loop)
        self._nursery = nursery

    def make_current(self) -> None:
        """Make this bridge the one that the running code finds, also through the library trio-asyncio."""
        super().make_current()
        if (trio_asyncio := sys.modules.get("trio_asyncio")) is not None:
            trio_asyncio.current_loop.set(self.loop)

    def cancel(self, task: asyncio.Task[Any]) -> None:
        """Cancel an asyncio task because the Trio task that waits for it was cancelled.

        Trio cancels the tasks of a scope in no reproducible order. So this only notes the task, and the next iteration
        of the loop cancels all noted tasks in the order of their creation.
        """
        self.loop._to_cancel.add(task)
        self.loop._idle.unpark_all()

    async def run_program(self, program: Callable[[], Awaitable[object]]) -> None:
        """Run the main function of a program. If the program cancels its own main task, that is a normal exit."""

        async def main() -> None:
            try:
                await program()
            except asyncio.CancelledError:
                # `cancelling` counts the calls of `cancel` on this task. If there were none, the error has come from
                # something else that the program awaited, and is a failure.
                if (task := asyncio.current_task()) is None or not task.cancelling():
                    raise

        await run_in_host(self, main)

    def _spawn(self, guest_task: BridgedTask[Any], name: str) -> None:
        """Start the Trio task for a Trio function that asyncio code has called."""
        self._nursery.start_soon(guest_task.run_or_cancel, name=name)


def _as_completed(fs: Iterable[Any], **options: Any) -> Any:
    """Replace ``asyncio.as_completed``, which starts coroutines in the order of a set, to start them as given."""
    futures = [asyncio.ensure_future(awaitable) for awaitable in dict.fromkeys(fs)]
    return asyncio.tasks.as_completed(futures, **options)


async def _unwrap(error: Error) -> None:
    """Raise an error. As a task, this makes the error appear in that task's nursery."""
    error.unwrap()


async def _close(generator: AsyncGenerator[Any, Any]) -> None:
    await generator.aclose()


@asynccontextmanager
async def open_loop(process: Process, report: Report, cleanup_timeout: float) -> AsyncGenerator[AsyncioBridge]:
    """Run a simulated loop for the duration of a block, and yield its bridge.

    Tasks that are still running when the block ends are cancelled, and get ``cleanup_timeout`` seconds to end.

    There are three nested nurseries, so that each task outlives the tasks that need it:

    * ``outer`` surrounds the caller's block, and contains the task ``serve``.
    * ``running`` contains the task that runs the loop.
    * ``for_asyncio`` contains the Trio functions that asyncio code has started.
    """
    block_ended = trio.Event()

    async def serve(task_status: trio.TaskStatus[AsyncioBridge]) -> None:
        try:
            async with trio.open_nursery() as running:
                # The loop must keep running when the block is cancelled, because its tasks need it to clean up. The
                # shield covers the code below too, so only `block_ended` begins the shutdown.
                running.cancel_scope.shield = True
                async with trio.open_nursery() as for_asyncio:
                    loop = SimulatedLoop(process, report, for_asyncio)
                    process.loops.append(loop)
                    running.start_soon(loop.run, outer, name="asyncio loop")
                    task_status.started(loop.bridge)
                    try:
                        # When the caller's block has ended, end the asyncio tasks in the way that `asyncio.run` does.
                        await block_ended.wait()
                        with trio.move_on_after(cleanup_timeout):
                            await run_in_host(loop.bridge, loop.end_tasks)
                        loop.report_failed_tasks()
                    finally:
                        loop.bridge.is_ending = True
                    for_asyncio.cancel_scope.cancel()
                running.cancel_scope.cancel()
        finally:
            # `_watchdog.py` may abandon a run that is stuck. This code then runs outside of Trio, and cannot unwind.
            if trio.lowlevel.in_trio_task():
                loop.unwind()

    async with trio.open_nursery() as outer:
        try:
            with trio.CancelScope(shield=True):
                # Even if the caller is cancelled, `serve` must get far enough to create the loop that it unwinds.
                bridge = await outer.start(serve)
            yield bridge
        finally:
            block_ended.set()
