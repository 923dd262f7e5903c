"""A laptop without a route to the cluster uses it through ``ssh -L``, nginx with TLS, and an HTTP proxy.

The bastion is in both networks, forwards no packets and drops UDP.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import attrs
import pytest
from _lab import Host, hosts, run, why_not

PATIENCE = 90
PROGRAM = (sys.executable, str(Path(__file__).with_name("_relayed_traffic.py")))
RPCNET = (sys.executable, "-m", "rpcnet")
RELAY, BASTION, LAPTOP = "10.77.0.1:7947", "10.78.0.2", "10.78.0.3"
RPCNET_ON_SIGNAL = """
import runpy, rpcnet._assembly.relay, rpcnet.cli.relay

input("loaded\\n")
runpy.run_module("rpcnet", run_name="__main__")
"""


def find(program):
    found = shutil.which(program, path=f"{os.environ.get('PATH', '')}{os.pathsep}/usr/sbin")
    if found is None:
        pytest.skip(f"needs {program}")
    return found


def wait_until(what, condition):
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, f"waited in vain until {what}"
        time.sleep(0.1)


@attrs.define
class Site:
    cluster: Host
    bastion: Host
    laptop: Host
    folder: Path
    stack: contextlib.ExitStack
    environment: dict[str, str]

    def start(self, host, *command, port=None):
        """Start a program, and wait until it listens at a TCP port."""
        pipe = subprocess.PIPE
        popen = subprocess.Popen([*host.prefix, *command], stdin=pipe, stdout=pipe, env=self.environment, text=True)
        self.stack.enter_context(popen)
        self.stack.callback(popen.kill)
        if port is not None:
            listeners = (*host.prefix, "ss", "-Hltn", f"sport = :{port}")
            wait_until(f"{command} listens", lambda: popen.poll() is not None or run(*listeners))
            assert popen.poll() is None
        return popen

    def command(self, *words):
        command = [*self.laptop.prefix, *RPCNET, *words]
        return subprocess.run(
            command, env=self.environment, capture_output=True, text=True, timeout=PATIENCE, check=False
        )

    def write(self, name, text):
        (self.folder / name).write_text(text)
        return str(self.folder / name)


@pytest.fixture
def site(tmp_path):
    if reason := why_not():
        pytest.skip(reason)
    environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    environment["RPCNET_SECRET"] = "the secret of the tests of relays 0123456789"
    with hosts(3) as (cluster, bastion, laptop), contextlib.ExitStack() as stack:
        run("ip", "-n", laptop.name, "address", "flush", "dev", "eth0")
        run("ip", "-n", laptop.name, "address", "add", f"{LAPTOP}/24", "dev", "eth0")
        run("ip", "-n", bastion.name, "address", "add", f"{BASTION}/24", "dev", "eth0")
        bastion.rule(("-p", "udp"))
        cluster.rule(("-s", LAPTOP))
        yield Site(cluster, bastion, laptop, tmp_path, stack, environment)


def through_ssh(site):
    """Return the address of the relay, and a function that starts the program that carries the connection."""
    sshd, ssh, keygen = find("sshd"), find("ssh"), find("ssh-keygen")
    for name in "host", "user":
        run(keygen, "-q", "-t", "ed25519", "-N", "", "-f", str(site.folder / name))
    settings = site.write(
        "sshd_config",
        f"ListenAddress {BASTION}:2222\nHostKey {site.folder}/host\nAuthorizedKeysFile {site.folder}/user.pub\n"
        f"StrictModes no\nPidFile none\nAuthenticationMethods publickey\nPermitOpen {RELAY}\nForceCommand false\n",
    )
    private_run = f"mount -t tmpfs none /run && mkdir -m 755 /run/sshd && exec {sshd} -D -e -f {settings}"
    site.start(site.bastion, "unshare", "--mount", "sh", "-c", private_run, port=2222)
    known = site.write("known_hosts", f"[{BASTION}]:2222 {(site.folder / 'host.pub').read_text()}")
    options = [f"-o{each}" for each in (f"UserKnownHostsFile={known}", "BatchMode=yes", "IdentitiesOnly=yes")]
    command = [ssh, "-F", "none", *options, "-i", f"{site.folder}/user", "-p", "2222", "-N", "-L", f"7947:{RELAY}"]
    return "ws://localhost:7947", lambda: site.start(site.laptop, *command, BASTION, port=7947)


def through_nginx(site):
    nginx, cert, key = find("nginx"), site.folder / "tls.pem", site.folder / "tls.key"
    request = f"req -x509 -newkey ed25519 -nodes -days 1 -subj /CN=ingress -addext subjectAltName=IP:{BASTION}"
    run(find("openssl"), *request.split(), "-keyout", str(key), "-out", str(cert))
    site.environment["SSL_CERT_FILE"] = str(cert)
    folders = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    settings = site.write(
        "nginx.conf",
        f"""daemon off; master_process off; pid nginx.pid; events {{}}
        http {{ access_log off; {folders}
            server {{
                listen {BASTION}:443 ssl; ssl_protocols TLSv1.3; ssl_certificate {cert}; ssl_certificate_key {key};
                location /rpcnet {{
                    proxy_pass http://{RELAY};
                    proxy_http_version 1.1;
                    proxy_set_header Upgrade $http_upgrade;
                    proxy_set_header Connection upgrade;
                }}
            }}
        }}""",
    )
    command = [nginx, "-e", "stderr", "-p", str(site.folder), "-c", settings]
    return f"wss://{BASTION}/rpcnet", lambda: site.start(site.bastion, *command, port=443)


def through_proxy(site):
    tinyproxy = find("tinyproxy")
    settings = f"Listen {BASTION}\nPort 3128\nConnectPort 7947\nBasicAuth me password\nTimeout 600\nLogLevel Critical\n"
    command = [tinyproxy, "-d", "-c", site.write("tinyproxy.conf", settings)]
    site.environment["HTTPS_PROXY"] = f"http://me:password@{BASTION}:3128"
    return f"ws://{RELAY}", lambda: site.start(site.bastion, *command, port=3128)


def kill(popen):
    popen.kill()
    popen.wait()


@pytest.mark.parametrize("through", [through_ssh, through_nginx, through_proxy])
def test_calls_outlast_a_cut_connection_a_restarted_relay_and_a_killed_worker(site, through):
    url, start_carrier = through(site)
    seed, workers = site.cluster.address, {}
    for name, *addresses in ("a", seed), ("b", f"{site.cluster.ip}:7078", seed):
        workers[name] = site.start(site.cluster, *PROGRAM, "worker", name, *addresses)
        assert workers[name].stdout.readline() == "ready\n"

    words = "relay", "--bind", RELAY, "--seed", seed
    # On a busy machine, loading Python can take longer than a client waits for a tunnel.
    next_relay = site.start(site.cluster, sys.executable, "-c", RPCNET_ON_SIGNAL, *words)
    relay, carrier = site.start(site.cluster, *RPCNET, *words, port=7947), start_carrier()
    assert next_relay.stdout.readline() == "loaded\n"
    assert site.command("members", "--node", seed).returncode == 78
    wait_until(
        "a command gets through", lambda: f"{site.cluster.ip}:7078" in site.command("members", "--node", url).stdout
    )
    client = site.start(site.laptop, *PROGRAM, "client", url)

    def seen():
        print(file=client.stdin, flush=True)
        report = json.loads(client.stdout.readline())
        assert report["faults"] == []
        return Counter(report["seen"])

    def wait_for_traffic(names):
        before, keys = seen(), [f"{kind} {name}" for kind in ("calls", "values") for name in names]
        wait_until(f"there are more {keys}", lambda: min((seen() - before)[key] for key in keys) > 20)

    wait_for_traffic("ab")
    kill(carrier)
    start_carrier()
    wait_for_traffic("ab")
    kill(relay)
    print(file=next_relay.stdin, flush=True)
    wait_for_traffic("ab")
    before = seen()
    kill(workers["a"])
    wait_until("the stream of the dead worker fails", lambda: (seen() - before)["broken a"])
    wait_for_traffic("b")
