"""The process of a script that calls a host of its own through a tunnel, and what that host runs."""

import contextlib
import functools
import json
import logging
import os
import sys
from pathlib import Path
from unittest import mock

import trio

import rpcnet
from rpcnet._assembly.local_pool import LocalPool
from rpcnet.ext.sync import Host, start_workers

from .caller_process import CALLERS
from .calls import Client
from .handlers import Inner
from .ledger import LogToLedger, shared
from .memory import answer_censuses
from .middleware import IN_CLIENT
from .node_process import VARIABLE, Setup, classes_of, obey


class ObeyingPool(LocalPool):
    """The pool of `start_workers`. The node of the host unpickles it, and so takes the orders of the test."""

    _kill_cancelled_after = 300  # the test decides when a stubborn handler ends

    @contextlib.asynccontextmanager
    async def served(self, *settings, **options):
        async def take_orders():
            answer_censuses()  # only now has the node turned the garbage collector on
            await obey(node, functools.partial(trio.to_thread.run_sync, abandon_on_cancel=True), nursery.start_soon)

        shared().note("loaded")
        logging.getLogger().addHandler(LogToLedger())
        async with super().served(*settings, **options) as node, trio.open_nursery() as nursery:
            nursery.start_soon(take_orders)
            yield node


def _setup():
    return Setup(**json.loads(os.environ[VARIABLE]))


@functools.cache
def _classes():
    """Return the services by name, as classes that a worker process can import from this module."""
    shared().note("loaded")
    answer_censuses()
    classes = classes_of(_setup())
    for each in classes:
        each.__module__ = __name__
    return {each.__name__: each for each in classes}


def __getattr__(name):
    if "_with_" not in name:
        raise AttributeError(name)
    return _classes()[name]


class Script(Client):
    def connect(self, connect_cluster):
        setup = _setup()
        with (
            mock.patch("rpcnet.ext.sync._workers.LocalPool", ObeyingPool),
            mock.patch("rpcnet._assembly.client.default_name", return_value=self.name),
        ):
            return start_workers(
                *_classes().values(),
                Inner,
                hosts=[Host("server", command=["env"], workers=setup.workers, tags={"role": "server"})],
                config=setup.config().rpc,
                retry=rpcnet.RetryPolicy(max_attempts=self.max_attempts),
                middleware=IN_CLIENT[self.middleware],
            )

    def method(self, cluster, plan, **options):
        return super().method(cluster, plan, where="role=server" if plan.group % 2 else None, **options)


def main(caller, client, setup):
    os.environ[VARIABLE] = json.dumps(setup)
    tests = Path(__file__).parents[1]
    sys.path[:] = [each for each in sys.path if Path(each) not in (tests, Path.cwd())]  # copy only this package
    CALLERS[caller].run(Script(**client))
