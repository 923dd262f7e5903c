"""The files that earlier releases have written still open, and give the same values."""

import json
import shutil
import tomllib
from pathlib import Path

import attrs
import pytest
import time_machine
from write import CLUSTER, keys_of

import rpcnet
from rpcnet._net.seeds.snapshot_file import decode_snapshot
from rpcnet._simulator.traces.timeline import Timeline
from rpcnet._simulator.traces.timeline_drawing import draw_timeline
from rpcnet.cli._settings import _KNOWN, configured
from rpcnet.testing import Trace

STORED = sorted(path.parent for path in Path(__file__).parent.glob("*/expected.json"))


@pytest.fixture(params=STORED, ids=lambda directory: directory.name)
def stored(request, tmp_path):
    """A private copy of the files of one commit. Git does not keep the modes that keys need."""
    copy = shutil.copytree(request.param, tmp_path / "rpcnet")
    for path in copy.rglob("*"):
        path.chmod(0o700 if path.is_dir() else 0o600)
    return copy


@pytest.fixture
def expected(stored):
    return json.loads((stored / "expected.json").read_text())


def test_a_secret_gives_the_same_keys_in_every_encoding(stored, expected, monkeypatch):
    monkeypatch.delenv("RPCNET_SECRET", raising=False)
    monkeypatch.setenv("XDG_DATA_HOME", str(stored.parent))
    assert keys_of(rpcnet.Security.default(cluster=CLUSTER)) == expected["secret"]["utf-8"]
    text = (stored / "secret").read_text().strip()
    assert keys_of(rpcnet.Security.shared_secret(text, cluster=CLUSTER)) == expected["secret"]["utf-8"]
    for encoding, keys in expected["secret"].items():
        (stored / "secret").write_bytes(f"{text}\r\n".encode(encoding))
        assert keys_of(rpcnet.Security.default(cluster=CLUSTER)) == keys


@time_machine.travel("2100-01-01")
def test_certificates_and_gossip_keys_are_accepted(stored, expected):
    pki = stored / "pki"
    security = rpcnet.Security.files(
        ca=pki / "ca.pem", cert=pki / "till.pem", key=pki / "till.key", gossip_keys=pki / "gossip.keys"
    )
    assert (security.cluster, security.name) == (CLUSTER, "till")
    assert [key.fingerprint for key in security.gossip_keys] == expected["gossip_keys"]


def test_a_snapshot_names_its_peer(stored, expected):
    snapshot = decode_snapshot((stored / "till.snapshot").read_bytes(), CLUSTER, "till")
    assert [[peer.id, peer.name, peer.address] for peer in snapshot.peers] == [expected["peer"]]
    assert snapshot.boot_id > 0


def test_every_setting_is_read(stored, expected):
    assert set(expected["settings"]) <= set(_KNOWN)
    config = configured(rpcnet.NodeConfig.local(), stored / "node.toml")
    written = tomllib.loads((stored / "node.toml").read_text())
    assert sum(map(len, written.values())) > 40
    for part, table in written.items():
        assert table.items() <= attrs.asdict(getattr(config, part), recurse=False).items()


def test_a_trace_keeps_its_entries_and_shows_its_pause(stored, expected):
    trace = Trace.load(stored / "trace.jsonl")
    assert len(trace) == expected["entries"]
    assert trace.nodes == ("n0", "n1", "n2")
    assert ">paused<" in draw_timeline(Timeline(trace))
