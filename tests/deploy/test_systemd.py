"""The unit under real systemd, changed as the manual says for an application with workers, behind a gateway."""

from __future__ import annotations

import pytest
from _builds import DEPLOY
from _emulator import MACHINE, SECRET

pytestmark = pytest.mark.release

PIPE = "/run/input"
"""A named pipe: the program that a handler runs on it ends when the test writes to it."""
WRITE_TO_PIPE = f"timeout 10 sh -c 'echo > {PIPE}'"


@pytest.fixture(scope="module")
def installed(machine):
    unit = (
        (DEPLOY / "systemd" / "rpcnet.service").read_text().replace("rpcnet agent", "rpcnet run jobs:Jobs --workers 1")
    )
    unit = unit.replace("[Service]\n", "[Service]\nWorkingDirectory=/mnt/app\nExecReload=kill -HUP $MAINPID\n")
    machine.run("cat > /etc/systemd/system/rpcnet.service", stdin=unit)
    variables = f"RPCNET_SECRET={SECRET}\nRPCNET_SEEDS={MACHINE}:7946\n"
    machine.run("mkdir /etc/rpcnet; umask 077; cat > /etc/rpcnet/environment", stdin=variables)
    machine.run(f"mkdir /opt/rpcnet; mount --bind /mnt/venv /opt/rpcnet; mkfifo {PIPE}; systemctl enable --now rpcnet")
    gateway = "/opt/rpcnet/bin/rpcnet gateway --expose Jobs --timeout 600"
    machine.run(f"systemd-run -u gateway -E RPCNET_GATEWAY_TOKEN -p EnvironmentFile=/etc/rpcnet/environment {gateway}")


@pytest.fixture(autouse=True)
def serving(machine, installed):
    machine.run("systemctl start rpcnet")
    machine.wait_until(machine.curl("pid"))
    yield
    print(machine.run("journalctl -u rpcnet -u gateway -o short-monotonic"))


def show(machine, name):
    return machine.run(f"systemctl show --value -p {name} rpcnet")


def test_handlers_can_write_models_and_temporary_files(machine):
    assert machine.call("write_files") == ["/var/cache/rpcnet/.cache/models", "/tmp"]


def test_a_reload_replaces_the_worker_and_lets_a_running_call_finish(machine):
    node, worker = show(machine, "MainPID"), machine.call("pid")
    conversion = machine.start_call("convert", file=PIPE)
    machine.wait_until("pgrep -x cat")
    machine.run("systemctl reload rpcnet")
    machine.wait_until(f'pid=$({machine.curl("pid")}) || exit 1; [ "$pid" != {worker} ]')
    machine.run(WRITE_TO_PIPE)
    assert conversion() == 0
    machine.wait_until(f"[ ! -e /proc/{worker} ]")
    assert show(machine, "MainPID") == node


def test_the_node_outlives_a_worker_that_runs_out_of_memory(machine):
    node, worker = show(machine, "MainPID"), machine.call("pid")
    machine.run("systemctl set-property --runtime rpcnet MemoryMax=300M")
    assert machine.start_call("allocate", megabytes=400)()["code"] == "unavailable"
    machine.wait_until(f"journalctl -k | grep 'out of memory: Killed process {worker} '")
    machine.wait_until(machine.curl("pid"))
    assert (show(machine, "MainPID"), show(machine, "ActiveState")) == (node, "active")


def test_a_stop_lets_programs_finish_and_ends_in_time_although_a_call_hangs(machine):
    journal = f"journalctl _SYSTEMD_INVOCATION_ID={show(machine, 'InvocationID')} -o cat"
    conversion, hanging = machine.start_call("convert", file=PIPE), machine.start_call("hang")
    machine.wait_until(f"pgrep -x cat && {journal} | grep 'a call hangs'")
    machine.run("systemctl stop --no-block rpcnet")
    machine.wait_until(f"{journal} | grep 'draining after SIGTERM'")
    machine.run(WRITE_TO_PIPE)
    assert conversion() == 0
    assert hanging()["code"] == "unavailable"
    machine.wait_until("! systemctl is-active rpcnet | grep deactivating")
    assert (show(machine, "Result"), show(machine, "ExecMainStatus")) == ("exit-code", "1")  # not "timeout"
    machine.run("journalctl --sync")
    assert "the service has exited" in machine.run(journal).partition("draining after SIGTERM")[2]


def test_the_watchdog_restarts_a_node_that_stands_still(machine):
    node = show(machine, "MainPID")
    machine.run(f"kill -STOP {node}")
    machine.wait_until(f"[ ! -e /proc/{node} ]")
    machine.wait_until("journalctl -u rpcnet | grep 'Watchdog timeout'")
    machine.wait_until(machine.curl("pid"))


def test_quick_failures_are_restarted_forever_and_the_node_starts_when_a_late_file_is_there(machine):
    machine.run("systemctl stop rpcnet; cp /etc/rpcnet/environment /root/environment")
    try:
        machine.run("echo PYTHONHOME=/missing >> /etc/rpcnet/environment; systemctl start --no-block rpcnet")
        machine.wait_until('[ "$(systemctl show --value -p NRestarts rpcnet)" -ge 8 ]')  # the default limit is 5
        machine.run("sed -i 's|^PYTHONHOME=.*|RPCNET_CONFIG=/etc/late.toml|' /etc/rpcnet/environment")
        machine.wait_until("[ $(journalctl -u rpcnet | grep -c 'status=2/INVALIDARGUMENT') -ge 2 ]")
        machine.run("echo 'profile = \"lan\"' > /etc/late.toml")
        machine.wait_until("systemctl is-active rpcnet")
        machine.wait_until(machine.curl("pid"))
    finally:
        machine.run("cp /root/environment /etc/rpcnet/environment")


def test_a_node_returns_with_the_new_address_of_its_machine(machine):
    def lease(ip):
        """Give the machine's name an address of a second interface, because the tests come through the first one."""
        machine.run(f"ip address flush dev lease; ip address add {ip}/24 dev lease")
        machine.run(f"printf '127.0.0.1 localhost\\n{ip} lab\\n' > /etc/hosts")

    machine.run("cp /etc/hosts /root/hosts; ip link add lease type veth peer name far; ip link set lease up")
    try:
        lease("10.78.0.3")
        machine.run("systemctl restart rpcnet")
        machine.wait_until("journalctl -u rpcnet | grep 'ready: lab at 10.78.0.3:7946'")
        lease("10.78.0.33")
        machine.wait_until("journalctl -u rpcnet | grep 'ready: lab at 10.78.0.33:7946'")
        machine.wait_until(machine.curl("pid"))
        assert show(machine, "NRestarts") == "1"
    finally:
        machine.run("cp /root/hosts /etc/hosts; ip link delete lease; systemctl restart rpcnet")
