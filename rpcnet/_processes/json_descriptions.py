"""Fetch the description of a large service's JSON from a worker process, when a gateway asks for it.

The rules of this file:

* Such a description takes up to seconds, so a worker process computes it on demand, in a thread.
* The node asks its newest worker process, because a reload can change the description. That process may be blocked,
  so the node asks one more at intervals, and takes the first response.
* A worker process is asked once for each description, and the node keeps the response for as long as it lives.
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
from rpcnet._util.threads import run_in_thread
from rpcnet.errors import Internal, Unavailable
from rpcnet.service import ServiceDefinition

from .process_socket import Message, ProcessSocket

if TYPE_CHECKING:
    from .process import WorkerProcess

log = logging.getLogger("rpcnet.node")
_ASK_INTERVAL = 3.0
_Description = dict[str, Any]


class JsonDescriptions:
    """The node's side.

    Args:
        processes: the live list of the worker processes of a pool.
    """

    def __init__(self, processes: Sequence[WorkerProcess]) -> None:
        self._processes = processes
        self._responses: WeakKeyDictionary[WorkerProcess, dict[tuple[str, str], _Description | str | None]]
        self._responses = WeakKeyDictionary()
        """By service and style: a description, the name of an error, or None while the response is pending."""
        self._waiting = trio.lowlevel.ParkingLot()

    def provide(self, definitions: Iterable[ServiceDefinition]) -> None:
        """Become the source of the descriptions that the services of the pool lack."""
        for definition in definitions:
            contract_of(definition).fetch_json_description = functools.partial(self._fetch, definition.name)

    def take(self, process: WorkerProcess, service: str, style: str, response: _Description | str) -> None:
        """Take the response of a worker process."""
        self._responses[process][service, style] = response
        self._waiting.unpark_all()

    async def _fetch(self, service: str, style: str) -> _Description:
        asked: list[WorkerProcess] = []
        key = service, style
        while running := [one for one in self._processes if one.has_entered and not one.failure]:
            if others := [one for one in running if one not in asked]:
                asked.append(newest := max(others, key=lambda one: one.ready_since or -math.inf))
                if key not in self._responses.setdefault(newest, {}):
                    self._responses[newest][key] = None
                    newest.tell(Message.DESCRIBE_JSON, key)
            with trio.move_on_after(_ASK_INTERVAL):
                while not (responses := [found for one in asked if (found := self._responses[one][key])]):
                    await self._waiting.park()
                if isinstance(responses[0], str):
                    raise Internal(f"describing the JSON of {service} failed with {responses[0]}")
                return responses[0]
        raise Unavailable(f"no worker process is running that could describe {service}")


class JsonDescriber:
    """The side of a worker process."""

    def __init__(self, definitions: Iterable[ServiceDefinition], sock: ProcessSocket) -> None:
        self._definitions = {definition.name: definition for definition in definitions}
        self._socket = sock
        self._send, self._requests = trio.open_memory_channel[tuple[str, str]](len(self._definitions) * len(Style))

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
