"""A Debian machine under QEMU's software emulation, with its own kernel, systemd, control groups and Docker.

While the machine works, its clock counts instructions. So it seems to have a processor of an ordinary speed, and the
timeouts of deploy/ hold as they are, however slow the emulation is. For that, its clients must run inside it too.
"""

from __future__ import annotations

import json
import secrets
import shlex
from contextlib import contextmanager

from _builds import DEPLOY, HERE
from _sandbox import ADDRESS, sandbox, wait_for

MACHINE = "10.77.0.2"
SECRET, TOKEN = secrets.token_hex(32), secrets.token_hex(32)


class Machine:
    """Its /mnt has deploy/, the application in app/, the image's /opt/rpcnet in venv/, and jobs:1 in jobs.tar."""

    def __init__(self, box, key):
        self.box = box
        options = ["StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "LogLevel=ERROR", "BatchMode=yes"]
        options += ["ControlMaster=auto", "ControlPath=/run/ssh", "ControlPersist=yes", "ConnectTimeout=120"]
        self._ssh = ["ssh", "-F", "none", "-i", key, *(f"-o{option}" for option in options), f"root@{MACHINE}"]

    def _command(self, script):
        return [*self._ssh, f"set -e; export RPCNET_SECRET={SECRET} RPCNET_GATEWAY_TOKEN={TOKEN}; {script}"]

    def succeeds(self, script):
        return self.box.attempt(self._command(script)).returncode == 0

    def run(self, script, stdin=""):
        return self.box.run(self._command(script), stdin)

    def wait_until(self, script, seconds=120):
        """Repeat a command until it succeeds, for about that long on the machine's clock."""
        self.run(f"for _ in $(seq {seconds}); do if {script}; then exit; fi; sleep 1; done; exit 1")

    def curl(self, method, **arguments):
        """Return the command that calls a method of Jobs through the gateway."""
        words = ["curl", "-sS", "--fail-with-body", "-H", f"Authorization: Bearer {TOKEN}"]
        return shlex.join([*words, f"127.0.0.1:8080/Jobs/{method}", "--json", json.dumps(arguments)])

    def call(self, method, **arguments):
        return json.loads(self.run(self.curl(method, **arguments)))

    def start_call(self, method, **arguments):
        """Start a call, and return a function that waits for its result, or for the body of its error."""
        process = self.box.start(method, self._command(f"{self.curl(method, **arguments)} 2>/dev/null"))

        def finish():
            wait_for(lambda: process.poll() is not None, f"the end of {method}")
            return json.loads(self.box.log(method))

        return finish


@contextmanager
def booted(parts, images, folder):
    """Boot the machine whose parts are in a folder. What it writes to its disks is dropped at the end."""
    with sandbox(folder, images) as box:
        box.run(["mkdir", "/run/files"])
        box.run(["cp", "-r", DEPLOY, HERE / "app", "/run/files"])
        image = box.run('buildah mount "$(buildah from --pull-never rpcnet)"')
        box.run(["cp", "-a", f"{image}/opt/rpcnet", "/run/files/venv"])
        box.run(["cp", "-a", f"{image}/usr/local/python", "/run/files/python"])
        box.run("buildah push --quiet jobs:1 docker-archive:/run/files/jobs.tar:jobs:1")
        box.run("mkfs.ext4 -q -d /run/files /run/files.img 2G")
        box.run(f"ip tuntap add tap0 mode tap; ip address add {ADDRESS}/24 dev tap0; ip link set tap0 up")
        command = ["qemu-system-x86_64", "-accel", "tcg", "-icount", "shift=0", "-rtc", "clock=vm", "-cpu", "Westmere"]
        command += ["-m", "3G", "-display", "none", "-serial", "file:console.log", "-no-reboot", "-snapshot"]
        command += ["-kernel", parts / "kernel", "-initrd", parts / "initrd", "-device", "virtio-rng-pci"]
        command += ["-append", "root=/dev/vda rw console=ttyS0 mitigations=off cryptomgr.notests panic=-1"]
        for disk in (parts / "disk", "/run/files.img"):
            command += ["-drive", f"file={disk},format=raw,if=virtio"]
        command += ["-nic", "tap,ifname=tap0,script=no,downscript=no,model=virtio-net-pci"]
        qemu, machine = box.start("qemu", command), Machine(box, parts / "key")
        wait_for(lambda: qemu.poll() is not None or machine.succeeds("true"), "the machine", interval=3)
        assert qemu.poll() is None, box.log("qemu") + box.log("console")[-4000:]
        machine.run("mount /dev/vdb /mnt; mount --bind /mnt/python /usr/local/python")
        yield machine
