"""Clients with glibc's resolver and the kernel's NAT. Run by `test_real_dns.py`, with the name of a function.

It runs in isolation: with its own loopback interface, firewall rules, and file that names the DNS servers.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import trio
from _named import HOSTS, NAME, PORT, Server

import rpcnet
import rpcnet.ext.asyncio
import rpcnet.ext.sync

NAMED = f"{NAME}:{PORT}"
SERVICE_IP = "127.0.0.100"


@rpcnet.service
class Shop:
    def __init__(self, name: str = "") -> None:
        self.name = name

    @rpcnet.rpc
    async def who(self) -> str:
        return self.name


def say(label: str, answer: str) -> None:
    """Print a line in one piece, because several threads print."""
    sys.stdout.write(f"{label} {answer}\n")


def node(name: str, ip: str) -> rpcnet.Node:
    return rpcnet.Node(name, bind=f"{ip}:{PORT}", services=[Shop(name)])


@contextlib.contextmanager
def name_server() -> Iterator[None]:
    HOSTS.write_text(f"127.0.0.2 {NAME}\n", encoding="utf-8")
    server = Server()
    try:
        yield
    finally:
        server.end()


def silent_name_server(ip: str) -> socket.socket:
    silent = socket.socket(type=socket.SOCK_DGRAM)
    silent.bind((ip, 53))
    return silent


async def dead_first_name_server() -> None:
    async def with_trio(label: str, opened: contextlib.AbstractAsyncContextManager) -> None:
        async with opened as client:
            say(label, await client.stub(Shop).who())

    async def with_asyncio() -> None:
        async with rpcnet.ext.asyncio.connect(NAMED) as client:
            say("asyncio", await client.stub(Shop).who())

    def blocking() -> None:
        with rpcnet.ext.sync.connect_cluster([NAMED]) as client:
            say("blocking", client.stub(Shop).who())

    async def join() -> None:
        async with rpcnet.Node("b", bind=f"127.0.0.3:{PORT}", seeds=[NAMED]) as joined:
            say("node", await joined.client.stub(Shop).who())

    async def command() -> None:
        words = [sys.executable, "-m", "rpcnet", "call", "--node", NAMED, "Shop.who"]
        done = await trio.run_process(words, capture_stdout=True)
        say("command", done.stdout.decode().strip().strip('"'))

    resolver = "nameserver 127.0.0.53\nnameserver 127.0.0.1\n"
    Path("resolv.conf").write_text(resolver, encoding="utf-8")  # noqa: ASYNC240
    with silent_name_server("127.0.0.53"), name_server():
        async with node("a", "127.0.0.2"), trio.open_nursery() as nursery:
            nursery.start_soon(with_trio, "connect", rpcnet.connect(NAMED))
            nursery.start_soon(with_trio, "cluster", rpcnet.connect_cluster([NAMED]))
            nursery.start_soon(with_trio, "records", rpcnet.connect_cluster([f"dns://{NAMED}"]))
            nursery.start_soon(trio.to_thread.run_sync, lambda: asyncio.run(with_asyncio()))
            nursery.start_soon(trio.to_thread.run_sync, blocking)
            nursery.start_soon(join)
            nursery.start_soon(command)


async def dns_outage() -> None:
    async def call_when_idle(label: str) -> None:
        while connection.is_connected:  # noqa: ASYNC110 - there is no event
            await trio.sleep(0.1)
        print(label, await connection.stub(Shop).who())

    async with node("a", "127.0.0.2"), contextlib.AsyncExitStack() as stack:
        with name_server():
            connection = await stack.enter_async_context(rpcnet.connect(NAMED, config=rpcnet.RpcConfig(idle_timeout=2)))
        await call_when_idle("closed")
        with silent_name_server("127.0.0.1"):
            await call_when_idle("silent")


async def dead_first_address() -> None:
    HOSTS.write_text(f"127.0.0.2 {NAME}\n127.0.0.3 {NAME}\n", encoding="utf-8")
    server = Server()
    try:
        for ip in ("127.0.0.2", "127.0.0.3"):  # Whichever address the resolver puts first, it is dead in one round.
            async with node(ip, ip), rpcnet.connect(NAMED) as connection:
                say("connect", await connection.stub(Shop).who())
    finally:
        server.end()


async def search_domains() -> None:
    host, domain = NAME.split(".", 1)
    resolver = f"search a.{domain} b.{domain} {domain}\nnameserver 127.0.0.53\nnameserver 127.0.0.1\n"
    Path("resolv.conf").write_text(resolver, encoding="utf-8")  # noqa: ASYNC240
    with silent_name_server("127.0.0.53"), name_server():
        async with node("a", "127.0.0.2"), rpcnet.connect(f"{host}:{PORT}") as connection:
            say("connect", await connection.stub(Shop).who())


def translate(ip: str) -> None:
    """Send new flows for the service's address to a host. The kernel keeps the target of existing flows."""
    rules = f"*nat\n-A OUTPUT -p udp -d {SERVICE_IP} -j DNAT --to-destination {ip}\nCOMMIT\n"
    subprocess.run(["iptables-restore"], input=rules, text=True, check=True)


async def replaced_server() -> None:
    async def call_until_answered(label: str, client: rpcnet.Connection | rpcnet.ClusterClient) -> None:
        while True:
            with contextlib.suppress(rpcnet.RpcNetError):
                print(label, await client.stub(Shop, timeout=3).who())
                return
            await trio.sleep(0.5)

    has_connected, has_stopped = trio.Event(), trio.Event()

    async def serve_old(task_status: trio.TaskStatus[None]) -> None:
        async with node("old", "127.0.0.2"):
            task_status.started()
            await has_connected.wait()
        has_stopped.set()

    address = f"{SERVICE_IP}:{PORT}"
    translate("127.0.0.2")
    async with node("new", "127.0.0.3"), trio.open_nursery() as nursery:
        await nursery.start(serve_old)
        async with rpcnet.connect(address) as connection, rpcnet.connect_cluster([address]) as client:
            translate("127.0.0.3")
            has_connected.set()
            await has_stopped.wait()
            with trio.fail_after(60):
                async with trio.open_nursery() as calls:
                    calls.start_soon(call_until_answered, "connect", connection)
                    calls.start_soon(call_until_answered, "cluster", client)


if __name__ == "__main__":
    trio.run(globals()[sys.argv[1]])
