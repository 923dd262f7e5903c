"""Write the files that the imported rpcnet stores, with what it reads from them; see README.md.

Usage: PYTHONPATH=RELEASE python write.py DIRECTORY
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import attrs
import trio

import rpcnet
import rpcnet.testing
from rpcnet.cli import _settings

CLUSTER = "shop"
ENCODINGS = ("utf-8", "utf-8-sig", "utf-16", "utf-16-le")


@rpcnet.service
class Till:
    @rpcnet.rpc
    async def total(self, prices: list[int]) -> int:
        return sum(prices)


def keys_of(security):
    """Return the public parts of the keys that a secret gives."""
    authority = security._authority.public_key().public_bytes_raw()
    return {"gossip": [key.fingerprint for key in security.gossip_keys], "authority": authority.hex()}


def write_secret(directory):
    """Let rpcnet create the user's secret. Return its keys, for each encoding in which an editor may save it."""
    os.environ.pop("RPCNET_SECRET", None)
    with tempfile.TemporaryDirectory() as data_home:
        os.environ["XDG_DATA_HOME"] = data_home
        rpcnet.Security.default(cluster=CLUSTER)
        path = Path(data_home, "rpcnet", "secret")
        (directory / "secret").write_bytes(path.read_bytes())
        text = path.read_text().strip()
        keys = {}
        for encoding in ENCODINGS:
            path.write_bytes(f"{text}\r\n".encode(encoding))
            keys[encoding] = keys_of(rpcnet.Security.default(cluster=CLUSTER))
    return keys


def write_certificates(directory):
    """Create an authority and the certificate of a node. Return the fingerprints of the gossip keys."""
    pki = directory / "pki"
    for command in (["init", "--cluster", CLUSTER, "--days", "36500"], ["issue", "till", "--days", "36000"]):
        subprocess.run([sys.executable, "-m", "rpcnet", "cert", *command, "--dir", pki], check=True)
    security = rpcnet.Security.files(
        ca=pki / "ca.pem", cert=pki / "till.pem", key=pki / "till.key", gossip_keys=pki / "gossip.keys"
    )
    return [key.fingerprint for key in security.gossip_keys]


async def write_snapshot(directory):
    """Let a node join another one and write its snapshot. Return that peer."""
    security = rpcnet.Security.shared_secret((directory / "secret").read_text().strip(), cluster=CLUSTER)
    path = trio.Path(directory / "till.snapshot")
    async with (
        rpcnet.Node("seed", bind="127.0.0.1:0", security=security) as seed,
        rpcnet.Node("till", bind="127.0.0.1:0", security=security, seeds=[seed.address], snapshot=str(path)),
    ):
        while not await path.exists() or seed.address.encode() not in await path.read_bytes():  # noqa: ASYNC110
            await trio.sleep(0.1)
        return [seed.id, seed.name, seed.address]


def write_settings(directory):
    """Write a file with every setting that has a plain value. Return the names that a file may have outside tables."""
    lines = []
    for part in _settings._PARTS:
        lines.append(f"[{part}]")
        for name, value in attrs.asdict(getattr(rpcnet.NodeConfig.wan(), part), recurse=False).items():
            if isinstance(value, bool | int | float | str):
                lines.append(f"{name} = {json.dumps(value).replace('Infinity', 'inf')}")
    (directory / "node.toml").write_text("\n".join(lines) + "\n")
    _settings.configured(rpcnet.NodeConfig.local(), directory / "node.toml")
    return list(_settings._KNOWN)


def write_trace(directory):
    """Save the trace of a run with a call and several faults. Return the number of its entries."""

    async def scenario(cluster):
        first, second, third = await cluster.start(3, services=lambda *_: [Till()])
        await cluster.converged()
        await first.node.stub(Till).total([1, 2])
        cluster.pause(second)
        await trio.sleep(1)
        cluster.resume(second)
        cluster.partition([first], [second])
        await trio.sleep(1)
        cluster.repair()
        await cluster.crash(third)
        await trio.sleep(1)

    trace = rpcnet.testing.run(scenario, trace_messages=True)
    trace.save(directory / "trace.jsonl")
    return len(trace)


def main():
    directory = Path(sys.argv[1]).resolve()
    directory.mkdir()
    expected = {
        "secret": write_secret(directory),
        "gossip_keys": write_certificates(directory),
        "peer": trio.run(write_snapshot, directory),
        "settings": write_settings(directory),
        "entries": write_trace(directory),
    }
    (directory / "expected.json").write_text(json.dumps(expected, indent=2) + "\n")


if __name__ == "__main__":
    main()
