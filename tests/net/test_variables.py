"""Environment variables: values as ``docker --env-file`` and editors leave them, and unknown names."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import rpcnet
from rpcnet._net import variables
from rpcnet._net.variables import ignored_variables
from rpcnet.errors import SecurityError

SECRET = "kh2OhM8AnJ0b7vIfVxyDzqEEJ3n5pJ5C"


@pytest.fixture(autouse=True)
def told(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(variables, "_told", set())


@pytest.mark.parametrize(
    ("name", "hint"),
    [
        ("RPCNET_SEEDZ", "did you mean RPCNET_SEEDS?"),
        ("rpcnet_name", "did you mean RPCNET_NAME?"),
        ("RPCNETBIND", "did you mean RPCNET_BIND?"),
        ("\ufeffRPCNET_SECRET", "did you mean RPCNET_SECRET?"),
        ("export RPCNET_TAGS", "did you mean RPCNET_TAGS?"),
        ("RPCNET_PORT", "rpcnet reads: RPCNET_NAME, "),
    ],
)
def test_a_variable_that_nobody_reads_is_reported_once(monkeypatch: pytest.MonkeyPatch, name: str, hint: str) -> None:
    monkeypatch.setenv(name, "7946")
    [problem] = ignored_variables()
    assert problem.startswith(f"the environment variable {name!r} has no effect; {hint}")
    assert list(ignored_variables()) == []


def test_variables_of_services_and_of_other_programs_are_not_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("SERVICE_HOST", "SERVICE_PORT", "SERVICE_PORT_GOSSIP", "PORT", "PORT_7946_UDP", "PORT_7946_UDP_ADDR"):
        monkeypatch.setenv(f"RPCNET_{name}", "udp://10.0.0.1:7946")
        monkeypatch.setenv(f"RPCNET_METRICS_{name}", "tcp://10.0.0.1:9464")
    monkeypatch.setenv("MY_RPCNET_SEEDZ", "x")
    assert list(ignored_variables()) == []


def test_a_name_after_the_option_counts_unless_the_usual_one_is_set(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RPCNET_SEED", "10.0.0.1:7946")
    assert list(ignored_variables()) == []
    monkeypatch.setenv("RPCNET_SEEDS", "10.0.0.2:7946")
    assert list(ignored_variables()) == [
        "the environment variable RPCNET_SEED has no effect, because RPCNET_SEEDS is set too"
    ]


@pytest.mark.medium
def test_every_variable_that_the_source_reads_is_known() -> None:
    source = "".join(path.read_text(encoding="utf-8") for path in Path(rpcnet.__file__).parent.rglob("*.py"))
    named = set(re.findall(r'"(RPCNET_[A-Z_]+)"', source)) - variables.ALIASES.keys() - {"RPCNET_PORT"}
    assert named == set(variables.VARIABLES)


def test_stray_characters_around_the_secret_count_and_are_reported(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    for secret, what in ((f'"{SECRET}"', "quotes"), (f"{SECRET}\n", "spaces or a line end")):
        monkeypatch.setattr(variables, "_told", set())
        monkeypatch.setenv("RPCNET_SECRET", secret)
        here, there = rpcnet.Security.default(), rpcnet.Security.shared_secret(secret)
        assert here.gossip_keys == there.gossip_keys
        assert caplog.messages.pop() == f"RPCNET_SECRET has {what} around it, which count as part of the secret"


def test_the_library_reports_a_secret_under_a_misspelt_name(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, tmp_path: Path
) -> None:
    monkeypatch.delenv("RPCNET_SECRET", raising=False)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.setenv("RPCNET_SECERT", SECRET)
    monkeypatch.setenv("RPCNET_COLOUR", "blue")
    with pytest.raises(SecurityError, match="loopback"):
        rpcnet.Security.default().check_bind("0.0.0.0:7946")
    assert caplog.messages == ["the environment variable 'RPCNET_SECERT' has no effect; did you mean RPCNET_SECRET?"]


@pytest.mark.parametrize(("secret", "mistake"), [(f"\ufeff{SECRET}", "byte-order mark"), (f"{SECRET}\r", "line end")])
def test_what_saving_adds_to_a_secret_counts_and_is_reported(secret, mistake, monkeypatch, caplog) -> None:
    monkeypatch.setenv("RPCNET_SECRET", secret)
    keys = rpcnet.Security.default().gossip_keys
    assert keys == rpcnet.Security.shared_secret(secret.encode()).gossip_keys
    assert keys != rpcnet.Security.shared_secret(SECRET).gossip_keys
    assert mistake in caplog.text


def test_a_secret_that_a_shell_has_read_from_utf_16_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RPCNET_SECRET", f"\udcff\udcfe{SECRET}\r")
    with pytest.raises(SecurityError, match="RPCNET_SECRET is not UTF-8; if it comes from a file in UTF-16"):
        rpcnet.Security.default()


def test_random_bytes_are_not_taken_for_a_mistake(caplog: pytest.LogCaptureFixture) -> None:
    for start in (b"\xff\xfe", b"\r", b"a\0"):
        rpcnet.Security.shared_secret(start + bytes(range(128, 160)))
    assert not caplog.messages
