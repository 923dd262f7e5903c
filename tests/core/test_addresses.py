"""Parsing and formatting addresses, and classifying their hosts."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rpcnet._core.addresses import (
    check_setting,
    format_address,
    is_link_local,
    is_literal,
    is_loopback,
    is_own_host,
    is_wildcard,
    parse_address,
)
from rpcnet._core.membership.members import is_address
from rpcnet.errors import ConfigError


@pytest.mark.parametrize(
    ("text", "parsed"),
    [
        ("10.0.0.1:7946", ("10.0.0.1", 7946)),
        ("localhost:0", ("localhost", 0)),
        ("[::1]:65535", ("::1", 65535)),
        ("node-a.example:1", ("node-a.example", 1)),
        ("[fe80::1%eth0]:7946", ("fe80::1%eth0", 7946)),
    ],
)
def test_an_address_can_be_split_and_joined(text: str, parsed: tuple[str, int]) -> None:
    assert parse_address(text) == parsed
    assert format_address(parsed) == text


@pytest.mark.parametrize(
    ("text", "rule"),
    [
        ("", "has no port"),
        ("10.0.0.1", "has no port"),
        ("::1:7946", "in brackets"),
        ("[::1]", "in brackets"),
        ("[10.0.0.1]:1", "only an IPv6 address"),
        ("[::1:7946", "in brackets"),
        (":7946", "no usable host"),
        ("a b:7946", "no usable host"),
        ("user@host:7946", "no usable host"),
        ("a/b:7946", "no usable host"),
        ("x" * 254 + ":1", "no usable host"),
        ("host:", "from 0 to 65535"),
        ("host:65536", "from 0 to 65535"),
        ("host:-1", "from 0 to 65535"),
        ("host:+1", "from 0 to 65535"),
        ("host:1_0", "from 0 to 65535"),
        ("host:\u0661", "from 0 to 65535"),
        ("host:http", "from 0 to 65535"),
    ],
)
def test_an_invalid_address_is_rejected_with_the_rule(text: str, rule: str) -> None:
    with pytest.raises(ConfigError, match=rule) as caught:
        parse_address(text)
    assert repr(text) in str(caught.value)


def test_an_address_must_be_a_string() -> None:
    with pytest.raises(ConfigError, match="must be a string"):
        parse_address(("10.0.0.1", 7946))


@given(st.text(max_size=30))
def test_any_text_is_split_or_rejected(text: str) -> None:
    try:
        host, port = parse_address(text)
    except ConfigError:
        return
    assert parse_address(format_address((host, port))) == (host, port)


@given(st.one_of(st.ip_addresses(v=4), st.ip_addresses(v=6)), st.integers(0, 65535))
def test_every_ip_address_can_be_formatted_and_parsed(ip: object, port: int) -> None:
    assert parse_address(format_address((str(ip), port))) == (str(ip), port)


@given(st.text(alphabet="a0:.[]/@% fe1", max_size=20))
def test_advertised_addresses_can_be_dialled(text: str) -> None:
    if is_address(text):
        check_setting("address", text, is_dialled=True)


@pytest.mark.parametrize(
    ("address", "rule"),
    [
        (7946, "bind: address 7946: must be a string"),
        ("10.0.0.1", "bind: address '10.0.0.1': has no port"),
        ("10.0.0.1:0", "cannot be dialled"),
        ("[::]:7946", "cannot be dialled"),
    ],
)
def test_an_invalid_setting_is_rejected_by_name(address: object, rule: str) -> None:
    with pytest.raises(ConfigError, match=rule):
        check_setting("bind", address, is_dialled=True)


@pytest.mark.parametrize("address", ["10.0.0.1:0", "[::]:7946"])
def test_a_wildcard_address_may_be_bound_but_not_dialled(address: str) -> None:
    check_setting("bind", address, is_dialled=False)


@pytest.mark.parametrize("host", ["127.0.0.1", "127.8.0.9", "::1", "localhost"])
def test_loopback_hosts_are_recognized(host: str) -> None:
    assert is_loopback(host)


@pytest.mark.parametrize("host", ["10.0.0.1", "0.0.0.0", "::", "fe80::1", "example.org", "127.0.0.1.example.org"])
def test_other_hosts_are_not_loopback(host: str) -> None:
    assert not is_loopback(host)


def test_wildcards_and_literals_are_recognized() -> None:
    assert is_wildcard("0.0.0.0")
    assert is_wildcard("::")
    assert not is_wildcard("10.0.0.1")
    assert not is_wildcard("any")
    assert is_literal("::1")
    assert not is_literal("localhost")


def test_a_relay_is_not_the_address_of_a_node_and_its_password_is_not_shown():
    with pytest.raises(ConfigError, match=r"address 'wss://relay\.example': is a relay, which only clients"):
        parse_address("wss://user:secret@relay.example")


@pytest.mark.parametrize(
    ("host", "expected"), [("fe80::1", True), ("fd00::1", False), ("169.254.0.1", False), ("fe80.example", False)]
)
def test_only_addresses_of_ipv6_are_link_local(host, expected):
    assert is_link_local(host) is expected


@pytest.mark.parametrize("header", ["LocalHost:80", "127.0.0.1", "[::1]:8080", "listed.example"])
def test_a_host_header_may_name_this_machine_or_a_listed_name(header):
    assert is_own_host(header, ("listed.example",))


@pytest.mark.parametrize("header", ["other.example", "localhost.other.example", "127.0.0.1.other.example", "", "a b"])
def test_any_other_host_header_is_foreign(header):
    assert not is_own_host(header, ("listed.example",))
