"""Names from a real DNS server, whose answers change or stop, and addresses that the kernel translates."""

from __future__ import annotations

import os
import secrets
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

SETTING = "ip link set lo up && mount --bind resolv.conf /etc/resolv.conf && exec"
MISSING = [name for name in ("dnsmasq", "unshare", "ip") if shutil.which(name) is None]

pytestmark = [
    pytest.mark.skipif(
        bool(MISSING), reason=f"no DNS server to ask: needs {' and '.join(MISSING)} (Debian: dnsmasq-base)"
    ),
    pytest.mark.skipif(os.geteuid() != 0, reason="no DNS server to ask: needs root, for a network of its own"),
]


def run_isolated(directory: Path, program: str, *words: str) -> list[str]:
    """Run a program in a network of its own, and return the lines of its output."""
    (directory / "resolv.conf").write_text("nameserver 127.0.0.1\n", encoding="utf-8")
    path = Path(__file__).with_name(program)
    done = subprocess.run(
        ["unshare", "--net", "--mount", "sh", "-c", f'{SETTING} "$@"', "sh", sys.executable, str(path), *words],
        cwd=directory,
        env={**os.environ, "RPCNET_SECRET": secrets.token_urlsafe(32), "PATH": f"{os.environ['PATH']}:/usr/sbin:/sbin"},
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def test_nodes_follow_changes_in_dns(tmp_path: Path) -> None:
    assert run_isolated(tmp_path, "_named.py") == [
        "joined by name and by service: a b",
        "named only itself: c",
        "found after the answer changed: a b c",
    ]


def test_every_kind_of_client_connects_by_name_while_the_first_name_server_is_dead(tmp_path: Path) -> None:
    kinds = ("asyncio", "blocking", "cluster", "command", "connect", "node", "records")
    assert sorted(run_isolated(tmp_path, "_dialling.py", "dead_first_name_server")) == [f"{kind} a" for kind in kinds]


def test_an_idle_client_reconnects_while_its_name_server_is_closed_or_silent(tmp_path: Path) -> None:
    assert run_isolated(tmp_path, "_dialling.py", "dns_outage") == ["closed a", "silent a"]


def test_a_client_tries_every_address_of_a_name(tmp_path: Path) -> None:
    assert run_isolated(tmp_path, "_dialling.py", "dead_first_address") == ["connect 127.0.0.2", "connect 127.0.0.3"]


def test_a_name_in_the_third_search_domain_resolves_while_the_first_name_server_is_dead(tmp_path: Path) -> None:
    assert run_isolated(tmp_path, "_dialling.py", "search_domains") == ["connect a"]


@pytest.mark.skipif(shutil.which("iptables-restore") is None, reason="no address translation: needs iptables")
def test_clients_reach_a_replaced_server_behind_address_translation(tmp_path: Path) -> None:
    assert sorted(run_isolated(tmp_path, "_dialling.py", "replaced_server")) == ["cluster new", "connect new"]
