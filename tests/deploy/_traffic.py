"""A program that calls Jobs.version through a gateway until its input ends, and prints each outcome as a line."""

from __future__ import annotations

import sys
import threading

import httpx

URL, TOKEN = sys.argv[1:]
has_ended = threading.Event()


def keep_calling(seconds):
    headers = {"Authorization": f"Bearer {TOKEN}", "Connection": "close"}  # so the Service chooses for each request
    with httpx.Client(headers=headers, timeout=120) as client:
        while not has_ended.is_set():
            try:
                answer = client.post(f"{URL}/Jobs/version", json={"seconds": seconds})
                outcome = f"{answer.status_code} {answer.text.strip()}"
            except httpx.TransportError as error:
                outcome = repr(error)
            print(f"{outcome}\n", end="", flush=True)
            has_ended.wait(0.02)


for seconds in (0.05, 0.2, 1, 1, 3, 3):  # quick calls meet each change, and slow ones run across it
    threading.Thread(target=keep_calling, args=[seconds]).start()
sys.stdin.read()
has_ended.set()
