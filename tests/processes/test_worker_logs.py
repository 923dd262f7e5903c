"""What a worker process logs reaches the handlers of its node as if it had been logged there."""

from __future__ import annotations

import datetime as dt
import logging
import socket
import traceback
from collections import OrderedDict
from decimal import Decimal

import pytest
from _pools import needs_workers

from rpcnet._processes import logs
from rpcnet._processes.process_socket import ProcessSocket, message_of
from rpcnet._util.default_log import set_default_log, start_default_log

pytestmark = needs_workers
log = logging.getLogger("shop")


class OutOfStock(LookupError):
    def __init__(self, *, item):
        super().__init__(f"no {item}")


class Unprintable:
    def __str__(self):
        raise RuntimeError


@pytest.fixture
def passed_on(caplog):
    """Return a function that takes the last record through a socket, and returns it as it was and as it arrives."""
    ours, theirs = socket.socketpair()

    def pass_on():
        sent = caplog.records[-1]
        logs._Sender(ProcessSocket(theirs, waits=True)).handle(sent)
        [frame] = ProcessSocket(ours, waits=False).receive()
        logs.log_received(message_of(frame)[1])
        assert caplog.records[-1] is not sent
        return sent, caplog.records[-1]

    with ours, theirs:
        yield pass_on


def test_extra_fields_keep_their_types(passed_on):
    kept = {"items": [1, (2.5, None)], "by": {"a": {b"x"}}, "price": Decimal("2.50"), "at": dt.datetime.now(dt.UTC)}
    loop = []
    loop.append(loop)
    others = {"ordered": OrderedDict(a=1), "error": OutOfStock(item="tea"), "loop": loop, "bad": Unprintable()}
    log.warning("%d%% of \udc80", 5, extra=kept | others)
    _, record = passed_on()
    assert record.getMessage() == "5% of \udc80"
    assert {name: getattr(record, name) for name in kept} == kept
    assert [getattr(record, name) for name in others] == [{"a": 1}, "no tea", ["[[...]]"], "<unprintable Unprintable>"]


def fail(error):
    try:
        {}["tea"]
    except KeyError as cause:
        error.add_note("a note")
        raise error from cause


@pytest.mark.parametrize(
    "error",
    [
        OutOfStock(item="tea"),
        FileNotFoundError(2, "No such file", "menu.txt"),
        ValueError(object),
        ExceptionGroup("several", [OutOfStock(item="tea"), TypeError("x")]),
    ],
    ids=lambda error: type(error).__name__,
)
def test_an_exception_keeps_its_name_text_cause_and_frames(passed_on, error):
    def shown(record):
        lines = "".join(traceback.format_exception(*record.exc_info)).splitlines()
        return [line for line in lines if line.strip(" |^~")]  # without the marks below the source

    try:
        fail(error)
    except type(error):
        log.exception("failed")
    sent, record = passed_on()
    assert shown(record) == shown(sent)
    assert logging.Formatter().format(record) == logging.Formatter().format(sent)
    assert isinstance(record.exc_info[1], LookupError if isinstance(error, OutOfStock) else type(error))


@pytest.mark.parametrize(
    ("while_loading", "later", "keeps_default"),
    [
        (lambda: None, lambda: logging.warning("careless"), True),  # noqa: LOG015
        (lambda: logging.warning("careless"), lambda: None, True),  # noqa: LOG015
        (lambda: logging.basicConfig(format="%(message)s"), lambda: None, False),
        (lambda: None, lambda: logging.basicConfig(format="%(message)s"), False),
        (lambda: logging.root.addHandler(logging.NullHandler()), lambda: None, False),
    ],
)
def test_the_default_log_yields_only_to_a_configuration_of_the_application(while_loading, later, keeps_default):
    default, before, configure = logging.NullHandler(), logging.root.handlers, logging.basicConfig
    logging.root.handlers = []
    undo = set_default_log(default)
    try:
        while_loading()
        start_default_log()
        later()
        [handler] = logging.root.handlers
    finally:
        undo()
        logging.root.handlers = before
    assert (handler is default, logging.basicConfig) == (keeps_default, configure)
