"""Secret files as saved by editors, and as provided by Kubernetes and systemd."""

from __future__ import annotations

from pathlib import Path

import pytest

from _pki import GOSSIP_KEY, Files, root
from rpcnet._net.security.secrets_file import read_or_create_secret
from rpcnet.errors import SecurityError

SECRET = "kh2OhM8AnJ0b7vIfVxyDzqEEJ3n5pJ5C"


@pytest.fixture
def files(tmp_path: Path) -> Files:
    authority = root()
    return Files(tmp_path / "node").write(ca=authority.pem, leaf=authority.leaf(), keys=GOSSIP_KEY)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_keys_and_certificates_may_have_a_byte_order_mark(files: Files, encoding: str) -> None:
    before = files.security()
    for path in (files.ca, files.cert, files.key, files.gossip):
        files.put(path, path.read_text().replace("\n", "\r\n").encode(encoding))
    after = files.security()
    assert (after.name, after.gossip_keys) == (before.name, before.gossip_keys)


@pytest.mark.parametrize("line", ['"{}"', "  {}  # the first one", "\n\n{}\r\n"])
def test_gossip_keys_may_have_quotes_and_spaces_and_comments(files: Files, line: str) -> None:
    before = files.security().gossip_keys
    files.put(files.gossip, line.format(GOSSIP_KEY).encode())
    assert files.security().gossip_keys == before


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_the_users_secret_does_not_depend_on_the_encoding_of_its_file(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "secret"
    path.touch(mode=0o600)
    path.write_bytes(f"{SECRET}\r\n".encode(encoding))
    assert read_or_create_secret(path) == SECRET.encode()


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_a_secret_in_utf_16_without_a_mark_keeps_its_keys(tmp_path: Path, encoding: str) -> None:
    path, content = tmp_path / "secret", f"{SECRET}\r\n".encode(encoding)
    path.touch(mode=0o600)
    path.write_bytes(content)
    assert read_or_create_secret(path) == content.strip()


def test_random_bytes_that_resemble_a_mark_are_kept(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    path.touch(mode=0o600)
    secret = b"\xff\xfe" + bytes(range(128, 160))
    path.write_bytes(secret)
    assert read_or_create_secret(path) == secret


def test_a_readable_kubernetes_secret_is_rejected_with_the_setting_to_change(files: Files) -> None:
    version = files.folder / "..2026_01_01"
    version.mkdir()
    files.gossip.rename(version / "gossip.keys").chmod(0o644)
    (files.folder / "..data").symlink_to(version.name)
    files.gossip.symlink_to("..data/gossip.keys")
    with pytest.raises(
        SecurityError, match="must not be accessible to others; mount the Secret with `defaultMode: 0440`"
    ):
        files.security()
    (version / "gossip.keys").chmod(0o440)
    assert files.security().has_gossip_keys
