"""The callers that go through the gateway: threads that speak HTTP over TCP with the standard library."""

import asyncio
import contextlib
import functools
import http.client
import json
import os
import signal
import socket
import urllib.parse

import uvicorn
from starlette.applications import Starlette
from starlette.routing import Mount

import rpcnet.ext.asyncio
from rpcnet.ext.gateway import Gateway, GatewayLimits
from rpcnet.ext.gateway._server import GatewayServer

from .blocking_callers import start_thread, wait_until
from .calls import calls_of
from .plans import METADATA, TOKEN


def from_gateway(client):
    """Call through the server of ``rpcnet gateway``."""

    def follow(url):
        carry_out_plans(client, urllib.parse.urlsplit(url).port)
        os.kill(os.getpid(), signal.SIGTERM)

    gateway_server(client).run(
        lambda: client.connect(rpcnet.ext.asyncio.connect_cluster),
        beside=contextlib.nullcontext(),
        started=functools.partial(start_thread, follow),
        waiting=print,
    )


def gateway_server(client):
    settings = {"drain_timeout": 1, "max_connections": 2048, "keep_alive": 300, "needs_worker": True}
    return GatewayServer(_gateway(client), "127.0.0.1:0", None, **settings)


def from_mounted_gateway(client):
    """Call through a gateway with FastAPI's style of JSON, which is mounted in a Starlette application."""
    gateway = _gateway(client, json_style="fastapi")
    config = uvicorn.Config(Starlette(routes=[Mount("", gateway)]), lifespan="off", ws="none", log_config=None)
    listener = socket.socket(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    listener.bind(("127.0.0.1", 0))
    listener.listen()

    async def serve():
        async with client.connect(rpcnet.ext.asyncio.connect_cluster) as cluster, gateway.serving(cluster):
            serving = asyncio.create_task(uvicorn.Server(config).serve([listener]))
            await asyncio.to_thread(carry_out_plans, client, listener.getsockname()[1])
            serving.cancel()

    asyncio.run(serve())


def _gateway(client, **options):
    limits = GatewayLimits(max_body_bytes=16 << 20, timeout=3600)
    return Gateway(client.services, headers=[METADATA, TOKEN], limits=limits, **options)


def carry_out_plans(client, port):
    for plan in client.plans():
        for call in calls_of(plan):
            start_thread(_make_call, port, call)
        del call


def _make_call(port, call):
    plan = call.plan
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
        _send_request(connection, f"/{plan.service}/{plan.method}", call)
        if plan.interrupted_by == "caller":
            start_thread(_disconnect_as_planned, connection.sock, plan)
        try:
            response = connection.getresponse()
            body = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            has_left = plan.interrupted_by == "caller" and plan.is_interrupted()
            call.answer("GAVE_UP" if has_left else "CUT_OFF", text=repr(error))
            return
    if response.status != 200:
        _fail(call, body)
    elif plan.shape.streams_results:
        _read_events(call, body)
    else:
        call.take(json.loads(body))
        call.answer("OK")


def _send_request(connection, path, call):
    plan = call.plan
    headers = plan.metadata | ({"Connect-Timeout-Ms": str(int(plan.timeout * 1000))} if plan.timeout else {})
    traps = {"traps": [{"pid": 0}]} if plan.has_trap else {}
    if not plan.shape.streams_requests:
        body = json.dumps({"value": plan.value.data(call.number), **traps}).encode()
        connection.request("POST", path, body, headers | {"Content-Type": "application/json"})
        return
    query = urllib.parse.urlencode({name: json.dumps(each) for name, each in {"value": call.number, **traps}.items()})
    connection.putrequest("POST", f"{path}?{query}")
    for name, text in (headers | {"Content-Type": "application/x-ndjson", "Transfer-Encoding": "chunked"}).items():
        connection.putheader(name, text)
    connection.endheaders()
    start_thread(_send_lines, connection.sock.dup(), call)  # results may arrive meanwhile


def _send_lines(sock, call):
    def send(chunk):
        sock.sendall(b"%x\r\n%s\r\n" % (len(chunk), chunk))

    with sock, contextlib.suppress(OSError):  # the gateway need not read what follows its answer
        try:
            for index, number in call.request_numbers():
                wait_until(functools.partial(call.may_send, index))
                send(json.dumps(call.plan.value.data(number)).encode() + b"\n")
        except rpcnet.InvalidArgument:
            send(b"this is not JSON\n")
        send(b"")


def _disconnect_as_planned(sock, plan):
    wait_until(plan.is_interrupted)
    with contextlib.suppress(OSError):  # the call has ended
        sock.shutdown(socket.SHUT_RDWR)


def _read_events(call, body):
    for event in body.split("\n\n"):
        fields = dict(line.split(": ", 1) for line in event.splitlines() if not line.startswith(":"))
        if fields.get("event") == "end":
            call.answer("OK")
            return
        if fields.get("event") == "error":
            _fail(call, fields["data"])
            return
        if "data" in fields:
            call.take(json.loads(fields["data"]))
    call.answer("CUT_OFF", text="the events have no last one")


def _fail(call, body):
    error = json.loads(body)
    field = error["details"][0]["debug"]["value"] if "details" in error else None
    call.answer(error["code"].upper(), text=body, field=field)
