"""Fetches the JSON description of a large service from a worker process, when a gateway asks the node for it.

A JSON description says how the values of a service look in JSON, in one of several styles. Only a worker process can
compute it, because the node does not import the application. The description of a small service is sent at the start.

The rules of this file:

* Describing a large service can take seconds, so a worker process does that on demand, in a thread.
* The node asks its newest worker process, because a reload can change the description. That process may be blocked,
  so the node asks one more process at intervals, and takes the first response.
* A worker process is asked only once for each description. The node keeps the response as long as that process lives.
"""

from __future__ import annotations

import functools
import logging
import math
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

import trio

from rpcnet._core.schemas.contracts import contract_of
from rpcnet._json.describing import describe_json
from rpcnet._json.styles import Style
from rpcnet._util.concurrency.threads import run_in_thread
from rpcnet.errors import Internal, Unavailable
from rpcnet.services import ServiceDefinition

from .process_socket import Message, ProcessSocket

if TYPE_CHECKING:
    from .process import WorkerProcess

log = logging.getLogger("rpcnet.node")
_ASK_INTERVAL = 3.0
"""Seconds without a response after which the node asks one more process."""
_Description = dict[str, Any]


class JsonDescriptions:
    """The node's side: asks the worker processes, and keeps their responses.

    Args:
        processes: the live list of the worker processes of a pool.
    """

    def __init__(self, processes: Sequence[WorkerProcess]) -> None:
        self._processes = processes
        self._responses: WeakKeyDictionary[WorkerProcess, dict[tuple[str, str], _Description | str | None]]
        self._responses = WeakKeyDictionary()
        """By process, then by service and style: a description, the name of an error, or None while it is pending."""
        self._waiting = trio.lowlevel.ParkingLot()

    def provide(self, definitions: Iterable[ServiceDefinition]) -> None:
        """Let each service call :meth:`_fetch` when it lacks a JSON description."""
        for definition in definitions:
            contract_of(definition).fetch_json_description = functools.partial(self._fetch, definition.name)

    def take(self, process: WorkerProcess, service: str, style: str, response: _Description | str) -> None:
        """Store the response of a worker process: a description, or the name of the error that it has raised."""
        self._responses[process][service, style] = response
        self._waiting.unpark_all()

    async def _fetch(self, service: str, style: str) -> _Description:
        """Return a description, from the first process that responds."""
        asked: list[WorkerProcess] = []
        key = service, style
        while running := [process for process in self._processes if process.has_entered and not process.failure]:
            not_asked = [process for process in running if process not in asked]
            if not_asked:
                newest = max(not_asked, key=lambda process: process.ready_since or -math.inf)
                asked.append(newest)
                responses = self._responses.setdefault(newest, {})
                if key not in responses:  # otherwise an earlier fetch has sent the request already
                    responses[key] = None
                    newest.tell(Message.DESCRIBE_JSON, key)
            with trio.move_on_after(_ASK_INTERVAL):
                response = await self._first_response(asked, key)
                if isinstance(response, str):
                    raise Internal(f"describing the JSON of {service} failed with {response}")
                return response
        raise Unavailable(f"no worker process is running that could describe {service}")

    async def _first_response(self, asked: Sequence[WorkerProcess], key: tuple[str, str]) -> _Description | str:
        """Wait until one of the asked processes has responded, and return its response."""
        while True:
            for process in asked:
                if response := self._responses[process][key]:
                    return response
            await self._waiting.park()


class JsonDescriber:
    """The worker process's side: computes the descriptions that the node asks for."""

    def __init__(self, definitions: Iterable[ServiceDefinition], sock: ProcessSocket) -> None:
        self._definitions = {definition.name: definition for definition in definitions}
        self._socket = sock
        # The node asks for each description at most once, so the channel never overflows.
        capacity = len(self._definitions) * len(Style)
        self._send, self._requests = trio.open_memory_channel[tuple[str, str]](capacity)

    def take(self, service: str, style: str) -> None:
        """Take a request of the node."""
        self._send.send_nowait((service, style))

    async def run(self) -> None:
        """Respond to requests until cancelled."""
        async for service, style in self._requests:
            response: _Description | str
            try:
                response = await run_in_thread(describe_json, self._definitions[service], Style(style))
            except Exception as error:  # the application's hooks for schemas must not end the process
                log.exception("describing the JSON of %s failed", service)
                response = type(error).__name__
            self._socket.tell(Message.DESCRIBE_JSON, (service, style, response))
