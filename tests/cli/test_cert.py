"""``rpcnet cert`` creates a small public key infrastructure that nodes accept."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

import rpcnet
from rpcnet.cli.app import app


def cert(*arguments: str) -> Result:
    return CliRunner().invoke(app, ["cert", *arguments])


@pytest.fixture
def pki(tmp_path: Path) -> Path:
    made = cert("init", "--cluster", "shop", "--dir", str(tmp_path / "pki"))
    assert made.exit_code == 0, made.stderr
    return tmp_path / "pki"


def security(pki: Path, name: str) -> rpcnet.Security:
    return rpcnet.Security.files(
        ca=pki / "ca.pem", cert=pki / f"{name}.pem", key=pki / f"{name}.key", gossip_keys=pki / "gossip.keys"
    )


def test_nodes_with_certificates_of_one_authority_trust_each_other(pki: Path) -> None:
    issued = cert("issue", "till", "web/1", "--dir", str(pki))
    assert issued.stdout.split() == [
        str(pki / f"{name}") for name in ("till.key", "till.pem", "web%2F1.key", "web%2F1.pem")
    ]
    till, web = security(pki, "till"), security(pki, "web%2F1")
    assert (till.cluster, till.name, web.name, till.has_gossip_keys) == ("shop", "till", "web/1", True)
    assert till.verify(web.issue("web/1").certificate) == "web/1"


def test_an_old_and_a_new_authority_of_one_cluster_are_trusted_side_by_side(pki: Path, tmp_path: Path) -> None:
    new = tmp_path / "new"
    assert cert("init", "--cluster", "shop", "--dir", str(new)).exit_code == 0
    both = (pki / "ca.pem").read_bytes() + (new / "ca.pem").read_bytes()
    for directory in (pki, new):
        assert cert("issue", "till", "--dir", str(directory)).exit_code == 0
        (directory / "ca.pem").write_bytes(both)
    old_till, new_till = security(pki, "till"), security(new, "till")
    assert old_till.verify(new_till.issue("till").certificate) == "till"
    assert new_till.verify(old_till.issue("till").certificate) == "till"


def test_private_files_are_readable_only_by_their_owner_and_no_file_is_overwritten(pki: Path) -> None:
    modes = {path.name: path.stat().st_mode & 0o077 for path in pki.iterdir()}
    assert (modes["ca.key"], modes["gossip.keys"]) == (0, 0)
    before = (pki / "ca.key").read_bytes()
    again = cert("init", "--dir", str(pki))
    assert (again.exit_code, again.stderr) == (2, f"rpcnet: {pki / 'ca.key'}: already exists, and is not overwritten\n")
    assert (pki / "ca.key").read_bytes() == before


def test_show_prints_subject_and_validity(pki: Path) -> None:
    assert cert("issue", "till", "--dir", str(pki), "--days", "30", "--json").exit_code == 0
    files = [str(pki / name) for name in ("ca.pem", "till.pem")]
    shown = cert("show", *files)
    authority, till = shown.stdout.splitlines()
    assert shown.exit_code == 0
    assert authority.startswith(f"{files[0]}: authority rpcnet shop of cluster shop; valid, from ")
    assert till.startswith(f"{files[1]}: node till of cluster shop; valid, from ")
    assert till.endswith("; issued by rpcnet shop")
    told = json.loads(cert("show", files[1], "--json").stdout)
    assert (told["kind"], told["name"], told["state"]) == ("node", "till", "valid")


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("init --cluster a/b --dir {}/other", "cluster = 'a/b': must be 1 to 64 letters"),
        ("issue till --dir {}/nowhere", "nowhere/ca.pem: No such file"),
        ("show {}/ca.key", "must hold certificates as PEM"),
        ("issue {} --dir {}", "has a malformed name"),
    ],
)
def test_errors_are_one_line(pki: Path, arguments: str, words: str) -> None:
    name = "x" * 300 if arguments.startswith("issue {}") else str(pki)
    failed = cert(*arguments.format(name, pki).split())
    assert (failed.exit_code, words in failed.stderr, failed.stderr.count("\n")) == (2, True, 1), failed.stderr


@pytest.mark.medium
def test_only_the_option_makes_a_certificate_for_a_prefix(pki: Path) -> None:
    assert cert("issue", "web-", "--prefix", "--dir", str(pki)).exit_code == 0
    assert ": prefix web- of cluster shop; valid" in cert("show", str(pki / "web-.pem")).stdout
    assert "use --prefix" in cert("issue", "web-*", "--dir", str(pki)).stderr
    shown, starred = security(pki, "web-").issue("web-7"), security(pki, "web-%2A")
    assert (starred.name, starred.verify(shown.certificate, shown.chain)) == ("web-*", "web-7")
    assert cert("issue", "", "--prefix", "--dir", str(pki)).exit_code == 2


def test_a_certificate_of_another_cluster_than_the_named_one_is_an_error(pki: Path) -> None:
    cert("issue", "till", "--dir", str(pki))
    files = [f"--ca={pki}/ca.pem", f"--cert={pki}/till.pem", f"--key={pki}/till.key"]
    failed = CliRunner().invoke(app, ["agent", "--bind=127.0.0.1:0", "--cluster=bank", *files])
    assert (failed.exit_code, "belongs to cluster 'shop'" in failed.stderr) == (2, True)
