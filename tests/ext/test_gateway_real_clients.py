"""``rpcnet gateway`` with urllib, curl and ``fetch``: directly, and behind nginx with two kinds of settings."""

from __future__ import annotations

import hashlib
import http.client
import json
import re
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
from _gateway_processes import (
    AUTHORIZATION,
    TOKEN,
    client_of,
    default_nginx,
    gateway,
    needs_nginx,
    needs_program,
    nginx,
    run,
    slow,
    store_node,
    wait_for_history,
)
from _store import BLOCK

from _stepping import PATIENCE

pytestmark = slow
MANUAL = Path(__file__).parents[2] / "docs" / "gateway.md"
DATA = b"".join(bytes([number]) * BLOCK for number in range(12))
"""Below the limit of nginx for a body."""
DIGEST = hashlib.sha256(DATA).hexdigest()


def published_nginx(url: str):
    text = re.search(r"```nginx\n(.*?)```", MANUAL.read_text(), re.DOTALL)[1]
    upstream, location = (re.search(rf"{name} \S+ {{.*?}}", text, re.DOTALL)[0] for name in ("upstream", "location"))
    return nginx(location, upstream.replace("127.0.0.1:8080", url.removeprefix("http://")))


@pytest.fixture(scope="module")
def direct() -> Iterator[str]:
    with store_node() as (_, node), gateway(node, "--max-upload-bytes", str(40 << 20)) as (_, url):
        yield url


PROXIES = [pytest.param(proxy, marks=needs_nginx) for proxy in (default_nginx, published_nginx)]


@pytest.fixture(scope="module", params=[pytest.param(None, id="direct"), *PROXIES])
def url(request, direct) -> Iterator[str]:
    if request.param is None:
        yield direct
    else:
        with request.param(direct) as url:
            yield url


def post(url: str, body, kind: str = "json", token: str = TOKEN):
    data = json.dumps(body).encode() if isinstance(body, dict) else body
    headers = {"Content-Type": f"application/{kind}", "Authorization": f"Bearer {token}"}
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        return opener.open(urllib.request.Request(url, data, headers), timeout=PATIENCE)
    except urllib.error.HTTPError as error:
        return error


def answer(*args, **kwargs) -> tuple[int, bytes]:
    with post(*args, **kwargs) as response:
        return response.status, response.read()


def test_urllib(url):
    assert answer(f"{url}/Types/order", {"item": {"name": "thé", "count": 2}}) == (200, b"5.0")
    status, body = answer(f"{url}/Types/order", {"item": {"name": "tea", "count": 11}})
    assert (status, json.loads(body)["details"][0]["debug"]) == (400, {"left": 10})
    assert answer(f"{url}/Store/download", {"count": 12}) == (200, DATA)
    assert json.loads(answer(f"{url}/Store/upload?name=a", DATA, "octet-stream")[1])[2] == DIGEST
    events = answer(f"{url}/Store/totals", b'{"name": "a"}\n' * 2, "x-ndjson")[1]
    assert events.replace(b":\n\n", b"") == b"data: 1\n\ndata: 2\n\nevent: end\ndata: {}\n\n"
    assert b"event: error" in answer(f"{url}/Store/news", {"count": 1, "then": "fail"})[1]
    with pytest.raises((http.client.HTTPException, ConnectionError)):
        answer(f"{url}/Store/download", {"count": 12, "then": "fail"})


@pytest.mark.parametrize(
    ("method", "start"), [("news", b"data: 0\n\n"), ("download", bytes(BLOCK))], ids=["news", "bytes"]
)
def test_a_stream_arrives_while_it_runs_and_a_disconnect_cancels_it(url, method, start):
    with post(f"{url}/Store/{method}", {"count": 1, "then": "wait"}) as response:
        received = b""
        while start not in received:
            received += response.read1() or pytest.fail("the stream has ended")
        wait_for_history(url, "waiting")
    wait_for_history(url, "cancelled")


def test_a_refused_upload_gets_its_answer(url):
    assert answer(f"{url}/Store/refuse", DATA, "octet-stream")[0] == 409
    assert answer(f"{url}/Store/refuse", DATA, "octet-stream", token="wrong")[0] == 401


def test_a_client_that_only_reads_after_a_long_upload_gets_its_answer(direct):
    long = bytes(30 << 20)
    assert answer(f"{direct}/Store/refuse", long, "octet-stream")[0] == 409
    assert answer(f"{direct}/Store/refuse", long, "octet-stream", token="wrong")[0] == 401
    assert answer(f"{direct}/Store/history", long)[0] == 413
    assert answer(f"{direct}/Store/upload?name=a", iter([long, long]), "octet-stream")[0] == 413  # in chunks
    with client_of(direct) as kept_alive:
        kept_alive.headers["content-type"] = "application/octet-stream"
        assert [kept_alive.post("/Store/refuse", content=long).status_code for _ in range(2)] == [409, 409]


@needs_nginx
def test_the_published_settings_pass_long_uploads_and_pages_of_the_same_origin(direct):
    with published_nginx(direct) as url, client_of(url) as client:
        stored = answer(f"{url}/Store/upload?name=a", DATA * 20, "octet-stream")[1]
        assert json.loads(stored)[2] == hashlib.sha256(DATA * 20).hexdigest()
        assert client.post("/Store/history", json={}, headers={"origin": url}).status_code == 200
        assert client.post("/Store/history", json={}, headers={"origin": "http://a.example"}).status_code == 403


@needs_program("curl")
@pytest.mark.parametrize("version", ["--http1.1", "--http2"])
def test_curl(url, version):
    def curl(path, *options, kind="json", **more) -> subprocess.CompletedProcess[bytes]:
        headers = ("-H", AUTHORIZATION, "-H", f"Content-Type: application/{kind}")
        return run("curl", "-sS", version, *headers, url + path, *options, **more)

    if version == "--http2" and b"HTTP2" not in run("curl", "--version").stdout:
        pytest.skip("curl has no HTTP/2")
    assert curl("/Types/vector", "-d", '{"values": [1, 0.5]}').stdout == b"[1.0,0.5]"
    events = curl("/Store/news", "-d", '{"count": 1, "then": "end"}').stdout
    assert events.replace(b":\n\n", b"") == b"data: 0\n\nevent: end\ndata: {}\n\n"
    assert curl("/Store/download", "-d", '{"count": 12}').stdout == DATA
    upload = {"kind": "octet-stream", "input": DATA}
    assert json.loads(curl("/Store/upload?name=a", "-X", "POST", "-T", "-", **upload).stdout)[2] == DIGEST
    assert b"already_exists" in curl("/Store/refuse", "--data-binary", "@-", **upload).stdout
    assert curl("/Store/download", "-d", '{"count": 12, "then": "fail"}').returncode == 18  # a partial file


FETCH = """
const post = (path, body, kind = "json") => fetch(process.argv[1] + path, {
  method: "POST", body: kind === "json" ? JSON.stringify(body) : body,
  headers: {"content-type": `application/${kind}`, authorization: `Bearer ${process.env.RPCNET_GATEWAY_TOKEN}`},
});
const price = await (await post("/Types/order", {item: {name: "thé", count: 2}})).json();
const refusal = await post("/Types/order", {item: {name: 7}});
const data = await (await post("/Store/download", {count: 12})).arrayBuffer();
const [, , digest] = await (await post("/Store/upload?name=a", data, "octet-stream")).json();
const taken = (await post("/Store/refuse", data, "octet-stream")).status;
const failed = await post("/Store/download", {count: 12, then: "fail"})
  .then(response => response.arrayBuffer()).then(() => "complete", () => "broken");
const news = await post("/Store/news", {count: 1, then: "wait"});
const events = news.body.pipeThrough(new TextDecoderStream()).getReader();
for (let text = ""; !text.includes("data: 0\\n\\n"); ) text += (await events.read()).value;
while ((await (await post("/Store/history", {})).json()).at(-1) !== "waiting");
await events.cancel();
console.log(JSON.stringify([price, refusal.status, (await refusal.json()).message, digest, taken, failed]));
"""


@needs_program("node")
def test_the_fetch_of_node(url):
    done = run("node", "--input-type=module", "-e", FETCH, url)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == [5, 400, "item.name: expected str, got 7", DIGEST, 409, "broken"]
    wait_for_history(url, "cancelled")
