"""Lookups by the system's resolver."""

from __future__ import annotations

import socket
import threading

import pytest
import trio
import trio.testing

from rpcnet._net.udp import system_resolver
from rpcnet._net.udp.udp import RealEnvironment


def entry(ip):
    return socket.AF_INET, socket.SOCK_DGRAM, 0, "", (ip, 0)


async def test_a_name_resolves_while_all_threads_of_the_application_are_busy():
    database_answers = threading.Event()
    threads = trio.to_thread.current_default_thread_limiter()
    threads.total_tokens = 1
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.to_thread.run_sync, database_answers.wait)
        await trio.testing.wait_all_tasks_blocked()
        try:
            assert threads.available_tokens == 0
            with trio.fail_after(30):
                assert {"127.0.0.1", "::1"} & set(await RealEnvironment().resolve("localhost"))
        finally:
            database_answers.set()


async def test_a_custom_resolver_of_trio_is_used_and_stays_installed():
    class Resolver(trio.abc.HostnameResolver):
        async def getaddrinfo(self, host, port, family=0, type=0, proto=0, flags=0):  # noqa: A002
            return [entry({b"shop.test": "10.0.0.7"}[host])]

        async def getnameinfo(self, sockaddr, flags):
            raise NotImplementedError

    resolver = Resolver()
    trio.socket.set_custom_hostname_resolver(resolver)
    assert await RealEnvironment().resolve("shop.test") == ["10.0.0.7"]
    assert trio.socket.set_custom_hostname_resolver(None) is resolver


@pytest.mark.parametrize(
    ("host", "failing", "errno"),
    [
        ("db.eu", b"db.eu.shop.test.", socket.EAI_AGAIN),
        ("db.eu", b"db.eu.former.test.", socket.EAI_NONAME),
        ("db.eu.", b"db.eu.shop.test.", socket.EAI_NONAME),
    ],
    ids=["a search domain fails", "the name is deleted", "the name is absolute"],
)
async def test_a_failing_search_domain_is_a_temporary_failure(host, failing, errno, tmp_path, monkeypatch):
    def getaddrinfo(name, *_, **__):
        """Like glibc, report "no such name" for a relative name with a dot, whatever its search domains answer."""
        raise socket.gaierror(socket.EAI_AGAIN if name == failing else socket.EAI_NONAME, "no address")

    settings = tmp_path / "resolv.conf"
    settings.write_text("domain former.test\nsearch other.test shop.test.\noptions ndots:1\n", "utf-8")
    monkeypatch.setattr(system_resolver, "_RESOLV_CONF", settings)
    monkeypatch.delenv("LOCALDOMAIN", raising=False)
    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    with pytest.raises(socket.gaierror) as caught:
        await RealEnvironment().resolve(host)
    assert caught.value.errno == errno


@pytest.mark.parametrize("host", ["Shop.test", "my_shop", "straße.test", "Bücher.test."])
async def test_a_name_is_encoded_as_trio_encodes_it(host, monkeypatch):
    def getaddrinfo(name, port, family=0, type=0, proto=0, flags=0):  # noqa: A002
        if flags & socket.AI_NUMERICHOST:
            raise socket.gaierror(socket.EAI_NONAME, "not a number")
        asked.append(name)
        return [entry("10.0.0.7")]

    asked = []
    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    await trio.socket.getaddrinfo(host, None)
    await RealEnvironment().resolve(host)
    by_trio, by_rpcnet = asked
    assert by_rpcnet == by_trio
