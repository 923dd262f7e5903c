"""``python -m _stack_reporter COMMAND``: rpcnet under an error reporter that sees as much as one can.

Each log record is written to a file in the directory ``REPORTS``, with the variables of its stack and its tracebacks,
and so is each event of Sentry, if it is installed. SIGUSR1 adds the frames of all threads and suspended tasks.
"""

import gc
import json
import logging
import os
import signal
import sys
import types
from collections.abc import AsyncIterator
from importlib.util import find_spec
from pathlib import Path

import trio
from _stacks import text_of_frames, text_of_record

import rpcnet
from rpcnet.__main__ import main

log = logging.getLogger("shop")


def write(text):
    with Path(os.environ["REPORTS"], str(os.getpid())).open("a", encoding="utf-8") as file:
        file.write(f"{text}\n")


def record_with_stack(*args, **kwargs):
    record = logging.LogRecord(*args, **kwargs)
    write(text_of_record(record))
    return record


def write_all_frames(*_):
    names = {types.CoroutineType: "cr_frame", types.GeneratorType: "gi_frame", types.AsyncGeneratorType: "ag_frame"}
    gc.unfreeze()
    suspended = [getattr(each, names[type(each)]) for each in gc.get_objects() if type(each) in names]
    write(text_of_frames([*sys._current_frames().values(), *suspended]))
    Path(os.environ["REPORTS"], f"{os.getpid()}.done").touch()


def start_sentry():
    import sentry_sdk  # noqa: PLC0415 - optional
    from sentry_sdk.integrations.logging import LoggingIntegration  # noqa: PLC0415

    class Sink(sentry_sdk.Transport):
        def capture_envelope(self, envelope):
            if event := envelope.get_event():
                write(f"event of Sentry: {json.dumps(event, default=repr)}")

    sentry_sdk.init(
        "http://key@127.0.0.1/1",
        integrations=[LoggingIntegration(event_level=logging.INFO)],
        default_integrations=False,
        transport=Sink,
        attach_stacktrace=True,
    )


@rpcnet.service
class Shop:
    def __init__(self, password: str) -> None:
        del password
        log.warning("created")

    async def __aenter__(self):
        log.warning("entered")

    async def __aexit__(self, *_): ...

    @rpcnet.rpc
    async def pid(self) -> int:
        log.warning("called")
        return os.getpid()

    @rpcnet.rpc
    def fail(self) -> None:
        raise KeyError("stock")

    @rpcnet.rpc
    async def wait(self) -> AsyncIterator[int]:
        yield 1
        await trio.sleep_forever()


@rpcnet.service
class Carts:
    def __init__(self) -> None:
        log.warning("created")

    @rpcnet.stored("carts")
    def cart(self, user: str) -> list[str]:
        return []

    @rpcnet.rpc(key="user")
    async def add(self, user: str) -> int:
        async with self.cart(user) as cart:
            log.warning("called")
            cart.append("tea")
        return os.getpid()


logging.setLogRecordFactory(record_with_stack)
logging.getLogger("rpcnet").setLevel(logging.DEBUG)
signal.signal(signal.SIGUSR1, write_all_frames)
if find_spec("sentry_sdk"):
    start_sentry()

if __name__ == "__main__":
    main()
