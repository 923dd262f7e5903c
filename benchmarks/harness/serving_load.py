"""The HTTP clients of ``serving.py``, which verify every response."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import http.client
import json
import statistics
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from harness import serving_models as models
from harness.session import PeerFailed

TEXT = "A short sentence about the weather."
_BODY = json.dumps({"text": TEXT})
_TIMEOUT = 60
_END_OF_EVENTS = b"event: end\ndata: {}\n\n"


class Load(NamedTuple):
    """The result of one run of wrk."""

    requests: int
    seconds: float
    p99_seconds: float


@functools.cache
def expected(method: str) -> Any:
    """Return the right result of a method."""
    if method == "model":
        return models.model([TEXT])[0].tolist()
    results = {"echo": TEXT, "batch": models.VECTOR, "burst": models.WORDS, "paced": models.PACED_WORDS}
    return results[method.removeprefix("plain_")]


def is_stream(method: str) -> bool:
    """Return whether a method responds with events."""
    return method.endswith(("burst", "paced"))


def is_right(method: str, body: bytes) -> bool:
    """Return whether a response has the right values. Those of the real model vary slightly with the batch."""
    try:
        if is_stream(method):
            events = body.removesuffix(_END_OF_EVENTS).split(b"\n\n")
            words = [json.loads(event.removeprefix(b"data: ")) for event in events if event not in (b"", b":")]
            return words == expected(method)
        if method == "model":
            return np.allclose(json.loads(body), expected(method), atol=1e-5)
        return json.loads(body) == expected(method)
    except ValueError, TypeError:
        return False


def responds(method: str) -> bool:
    """Return whether one request gets the right response."""
    try:
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", models.PORT, timeout=_TIMEOUT)) as client:
            client.request("POST", f"/Models/{method}", _BODY, {"Content-Type": "application/json"})
            return is_right(method, client.getresponse().read())
    except OSError, http.client.HTTPException:
        return False


def run_wrk(method: str, connections: int, seconds: float) -> Load:
    """Send requests for some time, and wait for all responses.

    Raises:
        PeerFailed: a response was wrong or missing.
    """
    script, url = Path(__file__).with_suffix(".lua"), f"http://127.0.0.1:{models.PORT}/Models/{method}"
    options = ["-t1", f"-c{connections}", f"-d{seconds + _TIMEOUT:.0f}s", f"--timeout={_TIMEOUT}s", f"-s{script}"]
    with tempfile.NamedTemporaryFile() as responses:
        command = ["wrk", *options, url, "--", _BODY, str(seconds), str(connections), responses.name]
        report = subprocess.run(command, capture_output=True, text=True, check=False)
        for body in responses.read().split(b"\0")[:-1]:
            if not is_right(method, body):
                raise PeerFailed(f"wrong response: {body[:300]!r}")
    if report.returncode:
        raise PeerFailed(f"wrk failed: {report.stderr}")
    requests, errors, elapsed, p99 = map(float, report.stdout.splitlines()[-1].split())
    if errors or not elapsed:
        raise PeerFailed(f"requests failed or did not end:\n{report.stdout}")
    return Load(int(requests), elapsed, p99)


async def time_to_first_token(method: str, connections: int, seconds: float) -> float:
    """Return the median time from a request to its first word, which wrk cannot see."""
    head = f"POST /Models/{method} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    request = f"{head}Content-Length: {len(_BODY)}\r\n\r\n{_BODY}".encode()
    times = []

    async def keep_asking(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, delay: float) -> None:
        with contextlib.closing(writer):
            await asyncio.sleep(delay)  # users do not all start at the same moment
            while (start := time.monotonic()) < until or not times:
                writer.write(request)
                await reader.readuntil(models.WORDS[0].encode())
                times.append(time.monotonic() - start)
                await reader.readuntil(b"\r\n0\r\n\r\n")

    async with asyncio.timeout(seconds + _TIMEOUT):
        clients = [await asyncio.open_connection("127.0.0.1", models.PORT) for _ in range(connections)]
        until = time.monotonic() + seconds
        await asyncio.gather(*(keep_asking(*client, number / 1000) for number, client in enumerate(clients)))
    return statistics.median(times)
