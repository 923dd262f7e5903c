"""Users who share a gateway, its connections and a worker process never get each other's token or context."""

import itertools
import json
import random
import re
import socket
from concurrent.futures import ThreadPoolExecutor
from http.client import parse_headers
from types import SimpleNamespace

import pytest
from _gateway_processes import TOKEN, connect, gateway, needs_module, posix, started

pytestmark = [posix, pytest.mark.slow, needs_module("sentry_sdk")]
LOGS = ("--access-log", "--log-metadata=x-request-id")
NODE = (
    *("run", "_users_app:Users", "--bind=127.0.0.1:0", "--json", "--workers=1", *LOGS),
    *("--middleware=_users_app:authenticate", "--propagate-metadata=authorization,x-request-id"),
)
GATEWAY = (
    *("--expose=Users", "--token-header=x-door", "--client-middleware=_users_app:remember", *LOGS),
    *("--forward-header=authorization", "--forward-header=x-request-id"),
)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    log = tmp_path_factory.mktemp("users") / "log"
    with log.open("a") as file, started(*NODE, stderr=file) as (node, line):
        events = map(json.loads, itertools.chain([line], node.stdout))
        address = next(each["address"] for each in events if each["event"] == "ready")
        with gateway(address, *GATEWAY, stderr=file) as (_, url):
            yield SimpleNamespace(url=url, port=int(address.rpartition(":")[2]), log=log)


def request(method, user, door=TOKEN, **arguments):
    body = json.dumps(arguments)
    headers = ["host: localhost", "content-type: application/json", f"content-length: {len(body)}", f"x-door: {door}"]
    headers += [f"x-request-id: id-{user}", *([f"authorization: Bearer sesame-{user}"] if user else [])]
    return "\r\n".join([f"POST /Users/{method} HTTP/1.1", *headers, "", body]).encode()


def response(file):
    """Return the request id, and the result or the status of an error."""
    status, headers = int(file.readline().split()[1]), parse_headers(file)
    body = json.loads(file.read(int(headers["content-length"])))
    return headers["x-request-id"], body if status == 200 else status


def test_tokens_stay_with_their_requests_among_aborted_refused_and_malformed_ones(site):
    def visit(number):
        rng = random.Random(number)
        with connect(site.url) as aborted, socket.socket(type=socket.SOCK_DGRAM) as noise:
            aborted.sendall(request("outer", f"gone{number}", seconds=rng.choice([0, 0.01, 600])))
            with connect(site.url) as malformed:
                malformed.sendall(request("outer", f"cut{number}")[: rng.randrange(200)] + b"\0\r\n\r\n")
            noise.sendto(rng.randbytes(1200), ("127.0.0.1", site.port))
            users = rng.sample([f"ann{number}", f"bob{number}", f"expired{number}", ""], 4)
            data = b"".join(request("outer", user, seconds=rng.random() / 50) for user in users)
            data += request("outer", "stranger", door="wrong", seconds=0)
            cut = data.index(b"sesame", data.index(b"POST", 1))
            with connect(site.url) as shared, shared.makefile("rb") as file:
                shared.sendall(data[:cut])  # the first response is written while a token is half read
                seen = [response(file)]
                aborted.close()
                shared.sendall(data[cut:])
                seen += [response(file) for _ in users]
        assert seen == [*((f"id-{user}", 401 if "expired" in user else user) for user in users), ("id-stranger", 401)]

    with ThreadPoolExecutor(10) as threads:
        list(threads.map(visit, range(30)))
    log = site.log.read_text()
    served = re.findall(r"serving <(\w*)>(.*)", log)
    assert served
    assert served == [(user, f" [x_request_id=id-{user}]") for user, _ in served]
    assert not [text for text in ("sesame", TOKEN, "<expired", "<stranger", "Traceback") if text in log]


@pytest.mark.parametrize(("at_once", "padding"), [(1, 0), (1, 900_000), (2, 0)], ids=["small", "large", "pipelined"])
def test_a_request_inherits_no_context_from_earlier_ones_on_its_connection(site, at_once, padding):
    with connect(site.url) as shared, shared.makefile("rb") as file:
        for user in ("ann", "bob", "eve"):
            shared.sendall(request("left", user, padding="x" * padding) * at_once)
            assert [response(file)[1] for _ in range(at_once)] == [""] * at_once
