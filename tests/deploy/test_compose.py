"""The Compose file under real Docker, with an application that has workers, and the gateway."""

from __future__ import annotations

import json

import pytest

pytestmark = pytest.mark.release

COMPOSE = "docker compose -f /mnt/deploy/compose.yml -f /mnt/deploy/application.yml --profile gateway"
APPLICATION = """
services:
  jobs:
    extends: {file: compose.yml, service: node}
    image: jobs:1
    command: [run, "jobs:Jobs", --workers, "1", --drain-timeout, "30"]
"""


def states(machine):
    return [each["State"] for each in json.loads(machine.run("docker inspect $(docker ps -aq)"))]


def test_containers_form_a_cluster_serve_through_the_gateway_and_stop_cleanly(machine):
    machine.run("cat > /mnt/deploy/application.yml", stdin=APPLICATION)
    machine.run("sed -i 's/--expose, Shop/--expose, Jobs/' /mnt/deploy/compose.yml")
    machine.run("systemctl start docker")
    machine.run("docker load -i /mnt/jobs.tar; docker tag jobs:1 deploy-node; docker tag jobs:1 deploy-gateway")
    try:
        machine.run(f"{COMPOSE} up -d --no-build --scale node=3")
        machine.wait_until(machine.curl("version"), seconds=180)
        assert machine.call("write_files") == ["/app/.cache/models", "/tmp"]
        machine.wait_until(f'[ "$({COMPOSE} exec -T node rpcnet members | grep -c alive)" = 4 ]', seconds=30)
        machine.wait_until('[ "$(docker ps -q --filter health=healthy | wc -l)" = 5 ]')
        assert machine.run("docker inspect -f '{{.RestartCount}}' $(docker ps -aq)").split() == ["0"] * 5
        machine.run(f"{COMPOSE} stop")
        assert [state["ExitCode"] for state in states(machine)] == [0] * 5
    finally:
        print(machine.run(f"{COMPOSE} logs --timestamps"))
