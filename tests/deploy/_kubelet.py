"""A program that stands in for the scheduler and the kubelet, which would change the kernel settings of this machine.

It runs each pod from its image: as process 1, as the pod's user, without capabilities, on a read-only root with the
pod's empty volumes, and in a network of its own. It follows the probes, the preStop sleep and the grace period. It
applies no seccomp profile, resource limit or NetworkPolicy, and restarts nothing.

It prints a line for each pod that ends: ``stopped POD CODE`` after a deletion, and otherwise ``failed POD REASON``.
"""

from __future__ import annotations

import base64
import functools
import itertools
import json
import os
import re
import signal
import subprocess
import sys
import threading
import time
import traceback
from pathlib import Path

import httpx

NODE = "lab"
GATEWAY, TOKEN = sys.argv[1:]
api = httpx.Client(
    base_url=f"https://{GATEWAY}:6443/api/v1", headers={"Authorization": f"Bearer {TOKEN}"}, verify=False, timeout=120
)
prober = httpx.Client(headers={"Connection": "close"})


def run(script):
    return subprocess.run(["sh", "-ec", script], stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


@functools.cache
def unpack(image):
    """Return the root folder and the settings of an image."""
    settings = json.loads(run(f"buildah inspect --type image {image}"))["Docker"]["config"]
    return run(f'buildah mount "$(buildah from --pull-never {image})"'), settings


class Pod:
    def __init__(self, found, number):
        self.name, self.uid, self.spec = found["metadata"]["name"], found["metadata"]["uid"], found["spec"]
        [self.container] = self.spec["containers"]
        self.root, self.image = unpack(self.container["image"])
        self.path = f"/namespaces/default/pods/{self.name}"
        self.network, self.address = f"pod{number}", f"{GATEWAY.rpartition('.')[0]}.{number}"
        self.is_deleted = threading.Event()

    def live(self):
        try:
            binding = {"metadata": {"name": self.name}, "target": {"name": NODE}}
            api.post(f"{self.path}/binding", json=binding).raise_for_status()
            self.connect()
            self.start()
            self.watch()
            print(f"stopped {self.name} {self.stop()}\n", end="", flush=True)
            api.delete(self.path, params={"gracePeriodSeconds": 0}).raise_for_status()
        except Exception as error:  # noqa: BLE001 - the test reads it
            traceback.print_exc()
            print(f"failed {self.name} {error!r}\n", end="", flush=True)

    def connect(self):
        name = self.network
        run(f"""
            ip netns add {name}; ip link add {name} type veth peer eth0 netns {name}; ip link set {name} master pods up
            ip -n {name} address add {self.address}/24 dev eth0; ip -n {name} link set eth0 up
            ip -n {name} link set lo up; ip -n {name} route add default via {GATEWAY}
        """)

    def environment(self):
        values = dict(each.split("=", 1) for each in self.image["Env"]) | {"HOME": self.image["WorkingDir"]}
        for each in self.container["env"]:
            match each:
                case {"value": value}:
                    values[each["name"]] = value
                case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}:
                    values[each["name"]] = self.name
                case {"valueFrom": {"secretKeyRef": {"name": name, "key": key, **options}}}:
                    response = api.get(f"/namespaces/default/secrets/{name}")
                    if response.status_code == httpx.codes.NOT_FOUND and options.get("optional"):
                        continue
                    data = response.raise_for_status().json()["data"]
                    values[each["name"]] = base64.b64decode(data[key]).decode()
                case _:
                    raise NotImplementedError(each)
        return values

    def start(self):
        values, user = self.environment(), self.spec["securityContext"]["runAsUser"]
        command = ["ip", "netns", "exec", self.network, "bwrap", "--unshare-pid", "--as-pid-1", "--unshare-uts"]
        command += ["--hostname", self.name, "--ro-bind", self.root, "/", "--proc", "/proc", "--dev", "/dev"]
        command += ["--ro-bind", "resolv.conf", "/etc/resolv.conf", "--perms", "1777", "--tmpfs", "/dev/shm"]
        empty = {volume["name"] for volume in self.spec.get("volumes", ()) if "emptyDir" in volume}
        for mount in self.container.get("volumeMounts", ()):
            if mount["name"] in empty:
                command += ["--perms", "0777", "--tmpfs", mount["mountPath"]]
        command += ["--chdir", self.image["WorkingDir"], "--clearenv"]
        command += [word for name, value in values.items() for word in ("--setenv", name, value)]
        command += ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", "--inh-caps=-all"]
        command += ["--bounding-set=-all", "--no-new-privs", *self.image["Entrypoint"]]
        command += [re.sub(r"\$\((\w+)\)", lambda name: values[name[1]], word) for word in self.container["args"]]
        with Path(f"{self.network}-{self.name}.log").open("w") as log:
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def report(self, *, is_ready):
        status = {"phase": "Running", "podIP": self.address, "podIPs": [{"ip": self.address}]}
        since = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())  # minReadySeconds counts from it
        status["conditions"] = [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": since}]
        headers = {"Content-Type": "application/merge-patch+json"}
        api.patch(f"{self.path}/status", json={"status": status}, headers=headers).raise_for_status()

    def passes(self, probe):
        [port] = (each["containerPort"] for each in self.container["ports"] if each["name"] == probe["httpGet"]["port"])
        try:
            url = f"http://{self.address}:{port}{probe['httpGet']['path']}"
            return prober.get(url, timeout=probe["timeoutSeconds"]).is_success
        except httpx.TransportError:
            return False

    def watch(self):
        """Probe the container until the pod is deleted."""
        self.report(is_ready=False)  # as with a kubelet, DNS learns the address only after the start
        due, failures, is_ready = {"startupProbe": 0}, {}, False
        while not self.is_deleted.wait(0.2):
            assert self.process.poll() is None, f"it ended with {self.process.returncode}"
            for kind in [kind for kind, at in due.items() if at <= time.monotonic()]:
                probe = self.container[kind]
                due[kind] = time.monotonic() + probe["periodSeconds"]
                failures[kind] = 0 if self.passes(probe) else failures.get(kind, 0) + 1
                has_failed = failures[kind] >= probe["failureThreshold"]
                if kind == "readinessProbe":
                    if has_failed if is_ready else not failures[kind]:
                        is_ready = not is_ready
                        self.report(is_ready=is_ready)
                elif kind == "startupProbe" and not failures[kind]:
                    due = {"readinessProbe": 0, "livenessProbe": 0}
                else:
                    assert not has_failed, f"its {kind} failed"

    def stop(self):
        deadline = time.monotonic() + self.spec["terminationGracePeriodSeconds"]
        if "lifecycle" in self.container:
            time.sleep(self.container["lifecycle"]["preStop"]["sleep"]["seconds"])
        os.kill(int(run(f"pgrep -P {self.process.pid}")), signal.SIGTERM)
        code = self.process.wait(deadline - time.monotonic())
        run(f"ip link delete {self.network}; ip netns delete {self.network}")
        return code


def main():
    search = "default.svc.cluster.local svc.cluster.local cluster.local"
    Path("resolv.conf").write_text(f"nameserver {GATEWAY}\nsearch {search}\noptions ndots:5\n")
    node = {"metadata": {"name": NODE}, "status": {"addresses": [{"type": "InternalIP", "address": GATEWAY}]}}
    # A watch without a version needs a newer etcd than conda-forge has. No pod exists before the node.
    version = api.get("/namespaces/default/pods").raise_for_status().json()["metadata"]["resourceVersion"]
    api.post("/nodes", json=node).raise_for_status()
    pods, numbers = {}, itertools.count(10)
    query = {"watch": 1, "resourceVersion": version}
    with api.stream("GET", "/namespaces/default/pods", params=query, timeout=None) as changes:
        for line in changes.raise_for_status().iter_lines():
            found = json.loads(line)["object"]
            if (uid := found["metadata"]["uid"]) not in pods:
                pods[uid] = Pod(found, next(numbers))
                threading.Thread(target=pods[uid].live, daemon=True).start()
            if "deletionTimestamp" in found["metadata"]:
                pods[uid].is_deleted.set()


main()
