"""Streams keep their values and their endings from a handler to an HTTP client, whatever else the ports receive."""

import itertools
import json
import random
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest
from _gateway_processes import TOKEN, gateway, posix, started
from _tokens_app import tokens_of

pytestmark = [posix, pytest.mark.slow]
HEADERS = {"authorization": f"Bearer {TOKEN}", "content-type": "application/json"}


@pytest.fixture(scope="module", params=[(), ("--workers=1",)], ids=["node", "worker process"])
def site(request):
    with started("run", "_tokens_app:services", "--bind=127.0.0.1:0", "--json", *request.param) as (node, line):
        lines = map(json.loads, itertools.chain([line], node.stdout))
        address = next(each["address"] for each in lines if each["event"] == "ready")
        with gateway(address, "--expose=Tokens", "--expose=TrioTokens") as (_, url):
            yield SimpleNamespace(host=urlsplit(url).netloc, port=int(address.rpartition(":")[2]))


@contextmanager
def posted(site, method, service="Tokens", **arguments):
    with closing(HTTPConnection(site.host, timeout=60)) as connection:
        connection.request("POST", f"/{service}/{method}", json.dumps(arguments), HEADERS)
        with connection.getresponse() as response:
            yield response


def call(site, method):
    with posted(site, method) as response:
        assert response.status == 200


def events(response):
    """Yield the values, and then the name of the last event."""
    if response.status == 409:  # it has failed before its first value
        yield "error"
    for line in response:
        if line.startswith(b"data: "):
            yield json.loads(line[6:])
        elif line.startswith(b"event: "):
            yield line[7:].strip().decode()
            return


def test_streams_stay_exact_among_failing_and_abandoned_ones_calls_and_noise(site):
    def visit(seed):
        rng, ending = random.Random(seed), ("end", "error", "disconnect")[seed % 3]
        expected = [*tokens_of(seed), "last" if ending == "disconnect" else ending]
        if ending == "disconnect":
            del expected[rng.randint(1, len(expected)) :]
        with posted(site, "generate", seed=seed, ending=ending) as body, socket.socket(type=socket.SOCK_DGRAM) as noise:
            received = events(body)
            for value in expected:
                assert next(received) == value
                if rng.random() < 0.05:
                    noise.sendto(rng.randbytes(1200), ("127.0.0.1", site.port))
        call(site, "wait_closed")

    with ThreadPoolExecutor(12) as threads:
        list(threads.map(visit, range(48)))


@pytest.mark.parametrize("method", ["blocking", "awaiting"])
def test_no_token_waits_for_a_later_one(site, method):
    with posted(site, method) as response:
        received = events(response)
        for number in range(3):
            assert next(received) == number
            call(site, "acknowledge")
        assert list(received) == ["end"]


@pytest.mark.parametrize("service", ["Tokens", "TrioTokens"])
def test_no_token_waits_for_an_async_generator_that_blocks_the_event_loop(site, service, tmp_path):
    with posted(site, "computing", service, folder=str(tmp_path)) as response:
        received = events(response)
        for number in range(3):
            assert next(received) == number
            (tmp_path / str(number)).touch()
        assert list(received) == ["end"]
