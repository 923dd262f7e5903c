"""Send garbage to a UDP port at a given rate: ``python _flood.py ADDRESS RATE SECONDS``, with real datagrams as input.

The rules of this file:

* Real datagrams, to be truncated and replayed, are read from standard input as lines of hexadecimal digits.
* All datagrams are created before sending: some thousands, alternating between all kinds.
* They are sent in batches by ``sendmmsg`` where available (Linux), because one call for each costs more than the rest.
* The achieved rate is printed at the end as a line of JSON. Datagrams dropped by a full socket count as sent.
"""

from __future__ import annotations

import ctypes
import json
import random
import socket
import sys
import time
from collections.abc import Callable, Sequence

from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection

KINDS = ("random", "cut short", "repeated", "initial", "forged", "handshake")
"""Noise; real datagrams cut short; real ones once more; packets that look as if they opened a connection; datagrams
that look like membership's, of senders unknown so far; and packets that begin a connection that nobody goes on with."""
_TEMPLATES = 4000
_HANDSHAKES = 300
_CHUNK = 32
_SEED = 7
_SAFE_BYTES = 1200
_LONGEST_SLEEP = 0.05


class _Vector(ctypes.Structure):
    _fields_ = [("base", ctypes.c_void_p), ("size", ctypes.c_size_t)]


class _Header(ctypes.Structure):
    _fields_ = [
        ("name", ctypes.c_void_p),
        ("name_size", ctypes.c_uint32),
        ("vectors", ctypes.POINTER(_Vector)),
        ("vector_count", ctypes.c_size_t),
        ("control", ctypes.c_void_p),
        ("control_size", ctypes.c_size_t),
        ("flags", ctypes.c_int),
    ]


class _Message(ctypes.Structure):
    _fields_ = [("header", _Header), ("sent", ctypes.c_uint32)]


def garbage(real: Sequence[bytes], kinds: Sequence[str], rng: random.Random, count: int = _TEMPLATES) -> list[bytes]:
    """Return datagrams of these kinds, in turn.

    Args:
        real: datagrams sent by a node; without them nothing can be truncated, replayed or forged.
        kinds: from ``KINDS``.
        rng: the source of randomness.
        count: the number of datagrams.
    """
    sealed = [data for data in real if data[0] == 0x20]
    first = [_first_packet() for _ in range(_HANDSHAKES)] if "handshake" in kinds else []
    made = []
    for number in range(count):
        kind = kinds[number % len(kinds)]
        if kind == "initial":
            made.append(_initial(rng))
        elif kind == "handshake":
            made.append(first[number // len(kinds) % len(first)])
        elif kind == "cut short" and real:
            data = rng.choice(real)
            made.append(data[: rng.randrange(len(data))])
        elif kind == "repeated" and real:
            made.append(rng.choice(real))
        elif kind == "forged" and sealed:
            data = rng.choice(sealed)
            made.append(data[:6] + rng.randbytes(len(data) - 6))
        else:
            made.append(rng.randbytes(rng.randrange(1, _SAFE_BYTES)))
    return made


def _first_packet() -> bytes:
    """Return a real first packet of a connection."""
    quic = QuicConnection(configuration=QuicConfiguration(alpn_protocols=["rpcnet/1"]))
    quic.connect(("127.0.0.1", 1), 0.0)
    data: bytes = quic.datagrams_to_send(0.0)[0][0]
    return data


def _initial(rng: random.Random) -> bytes:
    """Return a datagram with the form of a first QUIC version 1 packet and random content."""
    head = (
        bytes([0xC0 | rng.randrange(16)])
        + b"\0\0\0\1"
        + b"\x08"
        + rng.randbytes(8)
        + b"\x08"
        + rng.randbytes(8)
        + b"\0"
    )
    length = _SAFE_BYTES - len(head) - 2
    return head + (0x4000 | length).to_bytes(2, "big") + rng.randbytes(length)


def sender(sock: socket.socket, datagrams: Sequence[bytes]) -> Callable[[int], int]:
    """Return a function that sends the next datagrams on each call, and returns their number."""
    try:
        send_many = ctypes.CDLL(None, use_errno=True).sendmmsg
    except AttributeError:
        return _one_by_one(sock, datagrams)
    buffers = [ctypes.create_string_buffer(data, len(data)) for data in datagrams]
    vectors = (_Vector * len(buffers))(*(_Vector(ctypes.addressof(each), len(each)) for each in buffers))
    messages = (_Message * len(buffers))()
    for number in range(len(buffers)):
        messages[number].header.vectors = ctypes.pointer(vectors[number])
        messages[number].header.vector_count = 1
    size, descriptor, at = ctypes.sizeof(_Message), sock.fileno(), 0
    keep = (buffers, vectors)

    def send(count: int) -> int:
        nonlocal at
        count = min(count, len(keep[0]) - at)
        sent = int(send_many(descriptor, ctypes.byref(messages, at * size), count, 0))
        if sent < 0:  # ECONNREFUSED from an earlier datagram, or a full buffer: this one is skipped
            sent = 1
        at = (at + sent) % len(buffers)
        return sent

    return send


def _one_by_one(sock: socket.socket, datagrams: Sequence[bytes]) -> Callable[[int], int]:
    at = 0

    def send(count: int) -> int:
        nonlocal at
        for _ in range(count):
            at = (at + 1) % len(datagrams)
            try:
                sock.send(datagrams[at])
            except OSError:
                continue
        return count

    return send


def flood(address: str, datagrams: Sequence[bytes], rate: float, seconds: float) -> dict[str, float]:
    """Send datagrams at a rate, as far as the CPU allows; return the achieved rate."""
    host, _, port = address.rpartition(":")
    sent = 0
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.connect((host, int(port)))
        send = sender(sock, datagrams)
        began = now = time.monotonic()
        while now < began + seconds:
            due = int((now - began) * rate) - sent
            if due < _CHUNK:
                time.sleep(min(_CHUNK / rate / 2, _LONGEST_SLEEP))
            else:
                sent += send(min(due, _CHUNK))
            now = time.monotonic()
    return {"sent": sent, "seconds": now - began, "rate": sent / (now - began), "cpu": time.process_time()}


def main() -> None:
    """Run with the given arguments."""
    address, rate, seconds, *kinds = sys.argv[1:]
    real = [bytes.fromhex(line) for line in sys.stdin.read().split()]
    datagrams = garbage(real, kinds or KINDS, random.Random(_SEED))
    print(json.dumps(flood(address, datagrams, float(rate), float(seconds))))


if __name__ == "__main__":
    main()
