"""The service of ``jobs.py``: the function of the batch that the variable ``BATCH`` names."""

import os
from typing import get_type_hints

import numpy as np
from harness.real_jobs import ALL_BATCHES, fit

import rpcnet

function = ALL_BATCHES[os.environ["BATCH"]].function
Item, *_, Result = get_type_hints(function).values()


@rpcnet.service(concurrency=1)
class Jobs:
    """Runs one job in each worker process."""

    @rpcnet.rpc(idempotent=True)
    def work(self, item: Item) -> Result:
        """Run a job without shared arguments."""
        return function(item)

    @rpcnet.rpc(idempotent=True)
    def fit(self, number: int, data: np.ndarray) -> int:
        """Run a job of the sweep."""
        return fit(number, data)
