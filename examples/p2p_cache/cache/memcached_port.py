"""The TCP port of one node for memcached clients.

``memcached_requests.py`` parses the bytes of a connection into requests. This file executes them on the cache, and
sends the replies that ``memcached_replies.py`` formats.

The rules of this file:

* Every node answers for the whole cache, so a client may connect to any of them, and to another one if that fails.
* The protocol has neither passwords nor encryption. By default, only programs on the same machine can connect. Traffic
  between the nodes is always encrypted.
* Requests are answered in *portions* of a few keys. So a client that does not read its answers holds only one portion
  in memory, and delays no other client.
"""

from __future__ import annotations

import itertools
import logging
import os
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from importlib.metadata import version
from typing import Any, TypeAlias

import attrs
import trio

import rpcnet

from . import memcached_replies as replies
from .contract import Change, Outcome
from .memcached_requests import Ask, Flush, Read, Refuse, Request, RequestParser, Write
from .service import Cache

__all__ = ["Answerer", "Counters", "MemcachedPort"]

Send: TypeAlias = Callable[[bytes], Awaitable[None]]

_FAILURES = (Outcome.HALTED, Outcome.UNREACHABLE, Outcome.UNKNOWN)
"""The outcomes which mean that no node could apply a change."""
_PORTION = 50
"""The number of keys or changes in one portion."""


@attrs.define
class Counters:
    """The counters of one port."""

    gets: int = 0
    """Keys that were read."""
    hits: int = 0
    """Keys that had a value."""
    writes: int = 0
    """Requested changes."""
    failures: int = 0
    """Changes that no node could apply."""


class Answerer:
    """Answers reads and changes.

    Args:
        cache: executes them.
    """

    def __init__(self, cache: Cache) -> None:
        self.counters = Counters()
        """The counters since the start or the last reset."""
        self._cache = cache

    async def read(self, reads: Sequence[Read], send: Send) -> None:
        """Answer reads. A checkpoint."""
        touches: list[Change] = [touch for read in reads for touch in read.touches]
        if touches:
            await self._cache.apply(touches)
        # Take the keys of all reads in one sequence, so that a portion may serve several reads, or a part of one.
        positions = [(read, number) for read in reads for number in range(len(read.keys))]
        for portion in _portions(positions):
            found = await self._cache.find(list(dict.fromkeys(read.keys[number] for read, number in portion)))
            answer = []
            for read, number in portion:
                key = read.keys[number]
                self.counters.gets += 1
                if key in found:
                    self.counters.hits += 1
                    answer.append(replies.value(key, found[key], with_token=read.with_token))
                if number == len(read.keys) - 1:
                    answer.append(replies.END)
            await send(b"".join(answer))

    async def write(self, writes: Sequence[Write], send: Send) -> None:
        """Apply changes, and send the answers that clients want. A checkpoint."""
        for portion in _portions(writes):
            results = await self._cache.apply([write.change for write in portion])
            self.counters.writes += len(results)
            self.counters.failures += sum(result.outcome in _FAILURES for result in results)
            pairs = zip(portion, results, strict=True)
            await send(b"".join([replies.written(write.verb, result) for write, result in pairs if not write.is_quiet]))


def _portions[T](items: Sequence[T]) -> Iterator[Sequence[T]]:
    return (items[start : start + _PORTION] for start in range(0, len(items), _PORTION))


log = logging.getLogger("p2p_cache")

_CHUNK = 64 << 10
"""The most bytes that are read from a connection in one step."""


class MemcachedPort:
    """Serves memcached clients.

    Args:
        cache: the cache.
        nursery: runs delayed ``flush_all`` commands, whose client may have disconnected.
        max_connections: the maximum number of connections; further clients get an error.
        wall_clock: returns the seconds since 1970, which are needed for lifetimes beyond 30 days.
    """

    def __init__(
        self,
        cache: Cache,
        nursery: trio.Nursery,
        *,
        max_connections: int = 1024,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        self._cache = cache
        self._nursery = nursery
        self._max_connections = max_connections
        self._wall_clock = wall_clock
        self._answerer = Answerer(cache)
        self._connections = 0
        self._connections_ever = 0
        self._started_at = trio.current_time()
        self._flushing = trio.CancelScope()
        """Cancels the delayed ``flush_all`` that is waiting, if any."""

    async def serve(
        self,
        port: int = 11211,
        *,
        host: str = "127.0.0.1",
        task_status: trio.TaskStatus[list[trio.SocketListener]] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Listen and serve until cancelled; reports its listeners when started.

        Raises:
            OSError: the port is in use.
        """
        await trio.serve_tcp(self.talk, port, host=host, task_status=task_status)

    async def talk(self, stream: trio.abc.Stream) -> None:
        """Serve one connection until either side closes it."""
        self._connections += 1
        self._connections_ever += 1
        try:
            async with stream:
                if self._connections > self._max_connections:
                    await stream.send_all(b"ERROR Too many open connections\r\n")
                else:
                    await self._converse(stream)
        except trio.BrokenResourceError, trio.ClosedResourceError:
            pass  # the client has disconnected
        except Exception:
            log.exception("a connection of a memcached client failed")
        finally:
            self._connections -= 1

    async def _converse(self, stream: trio.abc.Stream) -> None:
        """Answer the requests of a connection. Consecutive requests of one kind are executed together."""
        parser = RequestParser(self._cache.max_value_bytes)
        while data := await stream.receive_some(_CHUNK):
            for kind, group in itertools.groupby(parser.feed(bytes(data), self._wall_clock()), type):
                try:
                    goes_on = await self._do(kind, list(group), stream)
                except rpcnet.RpcNetError as error:  # Part of an answer may have been sent, so the connection must end.
                    await stream.send_all(replies.server_error(error))
                    return
                if not goes_on:
                    return

    async def _do(self, kind: type[Request], requests: Sequence[Any], stream: trio.abc.Stream) -> bool:
        """Answer requests of one kind; return whether the connection continues."""
        if kind is Read:
            await self._answerer.read(requests, stream.send_all)
        elif kind is Write:
            await self._answerer.write(requests, stream.send_all)
        else:
            for request in requests:
                reply = await self._answer(request)
                if reply and not request.is_quiet:
                    await stream.send_all(reply)
                if not reply or (isinstance(request, Refuse) and request.closes):
                    return False
        return True

    async def _answer(self, request: Flush | Ask | Refuse) -> bytes:
        """Return the answer to a command about the port itself; empty to close the connection."""
        match request:
            case Refuse(reply=reply):
                return reply
            case Flush(seconds=seconds):
                await self._flush(seconds)
                return replies.OK
            case Ask(verb="version"):
                return f"VERSION rpcnet-{version('rpcnet')}\r\n".encode()
            case Ask(verb="stats"):
                return replies.statistics(self._statistics())
            case Ask(verb="stats reset"):
                self._answerer.counters = Counters()
                return b"RESET\r\n"
            case Ask(verb="quit"):
                return b""
        return replies.OK  # the command `verbosity` has no effect here, because the logging configuration decides that

    async def _flush(self, seconds: float) -> None:
        """Delete everything, now or later; as in memcached, the latest command replaces earlier ones."""
        self._flushing.cancel()
        if seconds:
            self._flushing = trio.CancelScope()
            self._nursery.start_soon(self._flush_later, seconds, self._flushing)
        else:
            await self._cache.clear()

    async def _flush_later(self, seconds: float, scope: trio.CancelScope) -> None:
        with scope:
            await trio.sleep(seconds)
            await self._cache.clear()

    def _statistics(self) -> dict[str, object]:
        """Return the counters of this node, with their names in memcached."""
        counters = self._answerer.counters
        store = self._cache.statistics()
        return {
            "pid": os.getpid(),
            "uptime": int(trio.current_time() - self._started_at),
            "time": int(self._wall_clock()),
            "version": version("rpcnet"),
            "curr_connections": self._connections,
            "total_connections": self._connections_ever,
            "cmd_get": counters.gets,
            "cmd_set": counters.writes,
            "get_hits": counters.hits,
            "get_misses": counters.gets - counters.hits,
            "curr_items": store.entries,
            "bytes": store.bytes,
            "limit_maxbytes": store.max_bytes,
            "evictions": store.evictions,
            "failed_writes": counters.failures,
        }
