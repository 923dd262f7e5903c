"""A caller that goes through a gateway with two processes. As a program, this module is one of those."""

import contextlib
import logging
import socket
import sys

import trio

import rpcnet.ext.asyncio
from rpcnet.ext.gateway._child import GatewayChild
from rpcnet.ext.gateway._parent import GatewayParent

from .blocking_callers import start_thread
from .calls import Client
from .http_callers import carry_out_plans, gateway_server
from .ledger import LogToLedger, shared
from .memory import answer_censuses


def main(client):
    listener = socket.create_server(("127.0.0.1", 0))

    def started():
        start_thread(carry_out_plans, Client(**client), listener.getsockname()[1])

    parent = GatewayParent(listener, 2, main=__name__, settings=client, drain_timeout=1, started=started, waiting=print)
    trio.run(parent.run, contextlib.nullcontext())


def _serve_as_child():
    child = GatewayChild(*map(int, sys.argv[-2:]))
    client = Client(**child.settings)
    logging.basicConfig(handlers=[LogToLedger()], format="%(message)s")
    answer_censuses()
    shared().note("gateway_child")
    child.run(gateway_server(client), lambda: client.connect(rpcnet.ext.asyncio.connect_cluster), list)


if __name__ == "__main__":
    _serve_as_child()
