"""Which files of a command follow the symbolic link of a deployment."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from _pki import GOSSIP_KEY, Files, root
from rpcnet._net.security.identity import files_of
from rpcnet.cli._options import security_of


@pytest.mark.skipif(sys.platform == "win32", reason="needs symbolic links")
@pytest.mark.parametrize("is_shared", [True, False])
def test_gossip_keys_follow_the_link_only_to_a_file_that_the_releases_share(is_shared, tmp_path, monkeypatch):
    authority = root()
    (tmp_path / "release").mkdir()
    folder = tmp_path / "pki" if is_shared else tmp_path / "release" / "pki"
    files = Files(folder).write(ca=authority.pem, leaf=authority.leaf("till"), keys=GOSSIP_KEY)
    if is_shared:
        (tmp_path / "release" / "pki").symlink_to(folder)
    current = tmp_path / "current"
    current.symlink_to("release")
    monkeypatch.chdir(current)
    monkeypatch.setenv("PWD", str(current))
    *certificates, keys = (Path("pki", file.name) for file in (files.ca, files.cert, files.key, files.gossip))
    paths = files_of(security_of(None, *certificates, keys))
    assert paths.pop("gossip_keys") == (current / keys if is_shared else keys)
    assert list(paths.values()) == [current / file for file in certificates]
