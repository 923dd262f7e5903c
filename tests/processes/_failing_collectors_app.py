"""An application whose first collector fails during an outage, which each worker process learns of by a call."""

import os
import threading

from prometheus_client import REGISTRY, Counter
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

import rpcnet


class Database:
    def __init__(self):
        self.state = "up"
        self.queries = 0

    def collect(self):
        yield CounterMetricFamily("db_queries", "", value=self.queries)
        if self.state == "raises":
            raise ConnectionRefusedError("the database is down")
        if self.state == "hangs":
            threading.Event().wait()
        yield GaugeMetricFamily("db_rows", "", value=None if self.state == "null" else 7)


database = Database()
REGISTRY.register(database)
orders = Counter("orders", "")


@rpcnet.service
class Outage:
    @rpcnet.rpc
    def order(self, state: str) -> int:
        database.state = state
        if state == "up":
            database.queries += 1
        orders.inc()
        return os.getpid()
