"""Calls the service of ``lost_rpcnet.py`` through a gateway: ``ADDRESS SHAPE...``."""

from __future__ import annotations

import contextlib
import socket
import sys
import threading
import time

from peers.lost_journal import INTERVAL, record, recorded

_LAST_CHUNK = b"0\r\n\r\n"


def send_ticks(connection: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while True:
            connection.sendall(b"2\r\n1\n\r\n")
            time.sleep(INTERVAL)


def call(address: str, shape: str) -> None:
    host, port = address.split(":")
    head = f"POST /Endless/{shape} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n"
    with (
        socket.create_connection((host, int(port))) as connection,
        recorded("caller", shape),
        contextlib.suppress(OSError),
    ):
        if shape in ("upload", "both"):
            head += "Content-Type: application/x-ndjson\r\nTransfer-Encoding: chunked\r\n\r\n"
            connection.sendall(head.encode())
            threading.Thread(target=send_ticks, args=(connection,)).start()
        else:
            head += "Content-Type: application/json\r\nConnect-Timeout-Ms: 3600000\r\nContent-Length: 2\r\n\r\n{}"
            connection.sendall(head.encode())
        while (data := connection.recv(65536)) and not data.endswith(_LAST_CHUNK):
            record("caller", shape, "value")


if __name__ == "__main__":
    for each_shape in sys.argv[2:]:
        threading.Thread(target=call, args=(sys.argv[1], each_shape)).start()
