"""An application with metrics of its own, and a leak."""

import os
import time

from prometheus_client import Counter, Gauge, Histogram

import rpcnet

orders = Counter("shop_orders", "Orders.", ["item"])
sizes = Histogram("shop_order_size", "Sizes.", buckets=[1, 10])
last = Gauge("shop_last_size", "The last size.")
leaked = []


@rpcnet.service
class Measured:
    @rpcnet.rpc
    def order(self, size: int) -> int:
        orders.labels("tea").inc()
        sizes.observe(size)
        last.set(size)
        return os.getpid()

    @rpcnet.rpc
    def leak(self, size: int) -> int:
        leaked.append(b"x" * size)
        return os.getpid()

    @rpcnet.loaded()
    def model(self, size: int) -> bytes:
        weights = b"x" * size
        time.sleep(0.6)  # two measurements
        return weights

    @rpcnet.rpc
    def predict(self, size: int) -> int:
        with self.model(size):
            time.sleep(0.6)
        return os.getpid()
