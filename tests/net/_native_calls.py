"""Random calls of the native engine: bad arguments, damaged datagrams, calls in any order and after the end.

The bytes of a program choose the calls, so that a fuzzer can write them. The engine may reject a call with an ordinary
exception. It may not panic, and must work as usual afterwards.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Sequence
from random import Random
from typing import TypeVar

from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from rpcnet._net.quic import _native as native
from rpcnet._net.security.identity import Security
from rpcnet._net.security.signatures import is_signed

T = TypeVar("T")

CLIENT, SERVER = ("10.0.0.1", 7946), ("10.0.0.2", 7946)
LIMITS = {
    "max_datagram_bytes": 1200,
    "max_probe_bytes": 1400,
    "window_bytes": 1 << 20,
    "idle_timeout": 60.0,
    "uses_bbr": False,
}
REJECTED = (TypeError, ValueError, OverflowError, KeyError)
DECIDED = "this connection was already accepted or rejected"

_shown = Security.shared_secret("n3Vv8ZyTq0-Lk2wXbR7mHd", cluster="rpcnet").issue("a")
CHAIN = [one.public_bytes(Encoding.DER) for one in (_shown.certificate, *_shown.chain)]
KEY = _shown.private_key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())

NUMBERS = (0, 1, 4, 127, 1 << 16, (1 << 32) - 1, (1 << 62) - 1, 1 << 62, (1 << 64) - 1, 1 << 64, -1)
SECONDS = (1e-9, 1e10, 1e300, -1.0, -1e300, math.nan, math.inf, -math.inf)
ANYTHING = (*NUMBERS, *SECONDS, True, None, b"", b"x" * 3000, "x", "\ud800", [], [b"0"], (), ("host", 1), {})
SETTINGS = (
    {**LIMITS, "uses_bbr": True},
    *({**LIMITS, "idle_timeout": seconds} for seconds in SECONDS),
    *(
        {**LIMITS, name: number}
        for name in ("max_datagram_bytes", "max_probe_bytes", "window_bytes")
        for number in NUMBERS
    ),
)
USUAL: dict[str, tuple[object, ...]] = {
    "address": (CLIENT, SERVER, ("::1", 1), ("fe80::1%eth0", 1)),
    "source": (CLIENT, SERVER, ("::1", 1), ("fe80::1%eth0", 1)),
    "settings": (LIMITS, *SETTINGS),
    "chain": (CHAIN, [], [b"0"]),
    "key": (KEY, KEY[:-1], b""),
    "sign": (bytes, int, None),
    "ticket": (None,),
    "is_early": (False, True),
    "issues_tickets": (False, True),
    "accepts_early_data": (False, True),
    "unidirectional": (False, True),
    "end": (False, True),
    "reason": ("", "enough", "x" * 5000),
    "now": (0.0, 0.5, *SECONDS),
    "wall_now": (1e9, 2e9, *SECONDS),
    "expires_at": (1e9, 2e9, *SECONDS),
    "stream_id": (0, 1, 2, 3, 4, 5, 6, 7, 8, 400, *NUMBERS),
    "data": (b"", b"x" * 3000, b"\xc0" * 1200, b"\x40" * 30),
}
"""Arguments by name; all others are numbers."""


def _parameters(method: Callable[..., object]) -> tuple[list[str], list[str]]:
    """Return the names of a method's arguments: positional ones, and others."""
    found = [each for each in inspect.signature(method).parameters.values() if each.name != "self"]
    return (
        [each.name for each in found if each.kind is not each.KEYWORD_ONLY],
        [each.name for each in found if each.kind is each.KEYWORD_ONLY],
    )


METHODS = {
    kind: [
        (name, _parameters(member))
        for name, member in sorted(vars(kind).items())
        if inspect.isroutine(member) and name[0] != "_" and name != "use_socket"  # a random one may be anybody's
    ]
    for kind in (native.Endpoint, native.Connection)
}
PROPERTIES = {
    kind: [name for name, member in sorted(vars(kind).items()) if inspect.isgetsetdescriptor(member)]
    for kind in (native.Endpoint, native.Connection, native.Incoming)
}


class Calls:
    """Two endpoints, their connections, and a program that says what happens to them."""

    def __init__(self, program: bytes) -> None:
        self._program = iter(program)
        self._rng = Random(program)
        self.now = 0.0
        self.ends = {
            at: native.Endpoint(bytes([at[1] & 1]) * 32, b"reset", 0.0, 1e9, 100, 3600.0, is_signed)
            for at in (CLIENT, SERVER)
        }
        self.connections: dict[tuple[str, int], list[native.Connection]] = {CLIENT: [], SERVER: []}
        self.kept: dict[tuple[str, int], list[object]] = {CLIENT: [], SERVER: []}
        """Datagrams, tickets, first packets and ids, to be passed again at any time."""
        for end in self.ends.values():
            end.set_credentials(CHAIN, KEY, bytes)

    def play(self) -> None:
        """Make the calls of the program."""
        for step in self._program:
            if step < 96:
                self.exchange(damage=step % 4 == 0)
            elif step < 128:
                self.dial()
            else:
                self._call_anything()

    def _pick(self, values: Sequence[T]) -> T:
        return values[next(self._program, 0) % len(values)]

    def _argument(self, name: str, at: tuple[str, int]) -> object:
        choice = next(self._program, 0)
        if choice < 16:
            return self._pick(ANYTHING)
        wanted = {"ticket": native.Ticket, "incoming": native.Incoming, "data": bytes, "connection_id": bytes}.get(name)
        fitting = [each for each in self.kept[at] if wanted is not None and isinstance(each, wanted)]
        return self._pick(fitting if fitting and choice < 192 else USUAL.get(name, NUMBERS))

    def _call_anything(self) -> None:
        at = self._pick((CLIENT, SERVER))
        objects = [self.ends[at], *self.connections[at][-3:]]
        target = self._pick(objects)
        kind = type(target)
        if next(self._program, 0) < 32:
            getattr(target, self._pick(PROPERTIES[kind]))
            return
        name, (positional, keywords) = self._pick(METHODS[kind])
        arguments = [self._argument(each, at) for each in positional]
        options = {each: self._argument(each, at) for each in keywords}
        try:
            result = getattr(target, name)(*arguments, **options)
        except REJECTED:
            return
        except RuntimeError as error:
            if str(error) != DECIDED:
                raise
            return
        self.kept[at] += result if isinstance(result, list) else [result]
        del self.kept[at][:-50]
        if name in {"connect", "accept"} and isinstance(result, int):
            self.connections[at].append(native.Connection(self.ends[at], result))

    def dial(self) -> native.Connection:
        """Open a connection from the client to the server, as the endpoint would."""
        number = self.ends[CLIENT].connect(SERVER, LIMITS, None, False, self.now, 1e9)
        self.connections[CLIENT].append(native.Connection(self.ends[CLIENT], number))
        return self.connections[CLIENT][-1]

    def exchange(self, *, damage: bool = False) -> list[object]:
        """Carry the datagrams of both sides to each other; return the events."""
        self.now += 0.01
        events = []
        for at, other in ((CLIENT, SERVER), (SERVER, CLIENT)):
            for connection in self.connections[at]:
                events += connection.poll().events
                for data, _ in connection.datagrams_to_send(self.now):
                    self.kept[other].append(data)
                    self._deliver(self._damaged(data) if damage else data, other, at)
        return events

    def _damaged(self, data: bytes) -> bytes:
        changed = bytearray(data)
        for _ in range(self._rng.randrange(4)):
            changed[self._rng.randrange(len(changed))] = self._rng.randrange(256)
        return bytes(changed[: self._rng.choice((len(changed), self._rng.randrange(len(changed) + 1)))])

    def _deliver(self, data: bytes, to: tuple[str, int], source: tuple[str, int]) -> None:
        got = self.ends[to].receive(data, source, self.now)
        if isinstance(got, native.Incoming) and next(self._program, 0) < 192:  # others may be decided about later
            number = self.ends[to].accept(got, LIMITS, 1 << 20, True, True, 1e9)
            if isinstance(number, int):
                self.connections[to].append(native.Connection(self.ends[to], number))
        self.kept[to].append(got)

    def check(self) -> None:
        """Open another connection, and send data on it."""
        for at, end in self.ends.items():
            end.set_credentials(CHAIN, KEY, bytes)
            for connection in self.connections[at]:
                connection.release()
            self.connections[at].clear()
        client = self.dial()
        for _ in range(4):
            self.exchange()
        stream = client.open_stream(unidirectional=False)
        assert stream is not None
        assert client.write(stream, b"still here", end=True)
        events = [each for each in self.exchange() + self.exchange() if isinstance(each, native.StreamData)]
        assert (stream, b"still here", True) in [(each.stream_id, each.data, each.is_end) for each in events]


def survive(program: bytes) -> None:
    """Make the calls of a program; fail if the engine panics or stops working."""
    calls = Calls(program)
    calls.play()
    calls.check()
