"""Open connections and never complete them: ``python _half_open.py ADDRESS COUNT``, each from its own port.

The rules of this file:

* The first packet is valid. Every second client also returns the token that it is asked for, which proves its address;
  then it is silent as well.
* They come from another address than the real clients, because they use up the share of theirs.
* All stay silent until standard input closes. The replies are summarised in a line of JSON.
"""

from __future__ import annotations

import json
import os
import select
import socket
import sys
import time

from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection

_WAIT = 0.5


def begun(address: tuple[str, int]) -> tuple[socket.socket, QuicConnection]:
    """Send the first packet of a connection."""
    sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    sock.bind(("127.0.0.2", 0))
    sock.connect(address)
    quic = QuicConnection(configuration=QuicConfiguration(alpn_protocols=["rpcnet/1"]))
    quic.connect(address, time.monotonic())
    send(sock, quic)
    return sock, quic


def send(sock: socket.socket, quic: QuicConnection) -> None:
    """Send the pending packets of a connection."""
    for data, _ in quic.datagrams_to_send(time.monotonic()):
        sock.send(data)


def is_retry(data: bytes) -> bool:
    """Return whether a packet requests a token."""
    return data[0] & 0xF0 == 0xF0


def answer(clients: list[tuple[socket.socket, QuicConnection]], address: tuple[str, int]) -> dict[str, int]:
    """Read until nothing more arrives; let every second client return its token."""
    told = {"answers": 0, "retries": 0}
    by_socket = {sock: (number, quic) for number, (sock, quic) in enumerate(clients)}
    while ready := select.select(list(by_socket), [], [], _WAIT)[0]:
        for sock in ready:
            number, quic = by_socket[sock]
            data = sock.recv(65536)
            told["retries" if is_retry(data) else "answers"] += 1
            if is_retry(data) and number % 2:
                quic.receive_datagram(data, address, time.monotonic())
                send(sock, quic)
    return told


def main() -> None:
    """Run with the given arguments."""
    host, _, port = sys.argv[1].rpartition(":")
    address = (host, int(port))
    clients = [begun(address) for _ in range(int(sys.argv[2]))]
    print(json.dumps({"sent": len(clients), **answer(clients, address)}), flush=True)
    while os.read(0, 1):
        pass


if __name__ == "__main__":
    main()
