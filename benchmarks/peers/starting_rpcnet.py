"""The application whose start ``stable.py`` counts. As a script, it is a client that makes one blocking call."""

from __future__ import annotations

import sys
from dataclasses import dataclass

import rpcnet

PATIENCE = 300.0
"""Seconds that no connection takes, even under valgrind."""


@dataclass
class Person:
    """The argument of the call."""

    name: str


@rpcnet.service
class Greeter:
    """The only service of the node."""

    @rpcnet.rpc
    def hello(self, person: Person) -> str:
        """Return a greeting."""
        return f"Hello, {person.name}!"


def call_once(seed: str) -> None:
    """Connect to a cluster, make one call, and print its result."""
    config = rpcnet.RpcConfig(connect_timeout=PATIENCE, silence_timeout=PATIENCE)
    with rpcnet.ext.sync.connect_cluster([seed], config=config) as cluster:
        print(cluster.stub(Greeter).hello(Person("Ada")))


if __name__ == "__main__":
    call_once(sys.argv[1])
