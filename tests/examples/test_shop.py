"""The shop, started as its README says, with the real exporters of OpenTelemetry and Sentry."""

import json
import os
import re
import secrets
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import httpx
import jwt
import pytest

from _telemetry import Collected, collecting

pytestmark = [pytest.mark.slow, pytest.mark.untraced]

ROOT = Path(__file__).parents[2]
KEY = secrets.token_urlsafe(32)
PARENT = "00f067aa0ba902b7"
BUGS = {1: "Billing.checkout", 2: "Pricing.price", 3: "Orders.create"}


def token_of(user, key=KEY, seconds=3600):
    return jwt.encode({"sub": user, "exp": int(time.time()) + seconds}, jwt.Key.load(key, "HS256"))


class User:
    def __init__(self, number):
        self.name, self.item, self.request = f"user-{number}", f"item-{number}", f"request-{number}"
        self.trace, self.token, self.bug = f"{number + 1:032x}", token_of(self.name), BUGS.get(number % 10)

    def buy(self, client):
        body = {
            "months": 0 if self.bug == "Billing.checkout" else 1,
            "region": "moon" if self.bug == "Pricing.price" else "eu",
            "line": {"item": self.item, "count": 0 if self.bug == "Orders.create" else 2},
        }
        ids = {"x-request-id": self.request, "traceparent": f"00-{self.trace}-{PARENT}-01"}
        return client.post("/Billing/checkout", json=body, headers={"authorization": f"Bearer {self.token}", **ids})


@contextmanager
def running_shop(environment, lines):
    """Yield a client of the gateway, and collect the output until all processes have ended."""
    command = [sys.executable, "-m", "examples.shop", "--port", "0"]
    environment = os.environ | environment | {"SHOP_JWT_KEY": KEY, "RPCNET_SECRET": secrets.token_urlsafe(32)}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, cwd=ROOT, env=environment, text=True, **pipes) as process:
        reader = threading.Thread(target=lines.extend, args=[process.stdout])
        try:
            while not (line := process.stdout.readline()).startswith("TOKEN="):
                assert line, "".join(lines)
                lines.append(line)
            reader.start()
            url = re.search(r"http://127\.0\.0\.1:\d+", "".join(lines))[0]
            demo = {"authorization": f"Bearer {line.removeprefix('TOKEN=').strip()}"}
            limits = httpx.Limits(max_keepalive_connections=0)
            with httpx.Client(base_url=url, headers=demo, timeout=120, limits=limits) as client:
                yield client
        finally:
            process.terminate()
            if reader.is_alive():
                reader.join()
    assert process.returncode == 0


def test_a_hundred_concurrent_users_are_never_mixed_up():
    """One test, because the shop takes seconds to start, and its exporters are only complete when it has ended."""
    users, lines = [User(number) for number in range(100)], []
    failing = [user for user in users if user.bug]
    with collecting() as collected, running_shop(collected.environment, lines) as client:
        with ThreadPoolExecutor(len(users)) as threads:
            responses = list(threads.map(lambda user: user.buy(client), users))
        answers = [(response.status_code, response.json().get("user")) for response in responses]
        assert answers == [(500, None) if user.bug else (200, user.name) for user in users], "".join(lines)
        check_tokens(client, users[0], responses[0].json())
        with collected.changed:  # at exit, Sentry waits for only two seconds
            collected.changed.wait_for(lambda: len(collected.events) >= len(failing), 60)
    check_traces(users, collected)
    check_log(users, lines)
    check_events(failing, collected.events)
    everything = "".join(lines).encode() + b"".join(collected.bodies)
    assert [user.name for user in users if user.token.rpartition(".")[2].encode() in everything] == []
    assert KEY.encode() not in everything


def check_tokens(client, owner, receipt):
    def cancel(token):
        return client.post("/Billing/cancel", json=order, headers={"authorization": f"Bearer {token}"})

    order = {"order": receipt["order"]}
    for invalid in ("nonsense", token_of(owner.name, key="x" * 32), token_of(owner.name, seconds=-1)):
        assert cancel(invalid).status_code == 401
    assert client.post("/Billing/cancel", json=order).json()["code"] == "not_found"  # with the printed token
    assert cancel(owner.token).status_code == 200
    assert cancel(owner.token).status_code == 404


def check_traces(users, collected: Collected):
    documented = (ROOT / "examples/shop/README.md").read_text("utf-8").partition("```text\n")[2].partition("```")[0]
    by_id, sizes = {span.id: span for span in collected.spans}, Counter(span.trace for span in collected.spans)
    for user in users:
        tree = collected.tree(user.trace, PARENT)
        assert len(tree) == sizes[user.trace]
        stops_early = user.bug in ("Billing.checkout", "Pricing.price")
        whole = documented.splitlines()
        assert tree == (whole[:2] + whole[-2:] if stops_early else whole)
        [call] = [span for span in collected.spans if span.trace == user.trace and span.links]
        [batch] = [by_id[link] for link in call.links]
        assert call.id in batch.links
        assert "      shop client SELECT" in collected.tree(batch.trace)
    assert not [span for span in collected.spans if span.name.startswith("rpcnet.")]


def check_log(users, lines):
    records = [json.loads(line) for line in lines if line.startswith("{")]
    for user in users:
        own = [each for each in records if each["x_request_id"] == user.request]
        assert own == [each for each in records if each["trace_id"] == user.trace]
        assert {each["user"] for each in own if each["name"] not in ("rpcnet.access", "rpcnet.gateway")} == {user.name}
        assert [each["method"] for each in own if "Traceback" in each["text"]] == ([user.bug] if user.bug else [])
        said = [each["text"] for each in own if each["name"].startswith("shop.")]
        assert said == [f"checkout of {user.item}", f"order of {user.item}"][: 1 if user.bug else 2]
        accesses = [each["text"] for each in own if each["name"] == "rpcnet.access"]
        assert [sum(name in text for text in accesses) for name in ("/Billing/checkout", "Billing.checkout")] == [1, 1]
    batches = [each for each in records if each["name"] == "shop.pricing"]
    assert {(each["user"], each["x_request_id"], len(each["trace_id"])) for each in batches} == {("", "", 32)}


def check_events(users, events):
    assert sorted(event.get("user", {}).get("id", "") for event in events) == sorted(user.name for user in users)
    by_user = {event["user"]["id"]: event for event in events}
    for user in users:
        event = by_user[user.name]
        assert event["transaction"] == user.bug
        assert (event["extra"]["x_request_id"], event["extra"]["trace_id"]) == (user.request, user.trace)
        assert set(re.findall(r"(?:user|request)-\d+", json.dumps(event))) == {user.name, user.request}
