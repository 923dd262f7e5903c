"""A script that starts two worker processes, and makes one call."""

import sys

from shop import Order0, Shop

from rpcnet.ext.sync import start_workers

if __name__ == "__main__":
    with start_workers(Shop, workers=2) as cluster:
        print(cluster.stub(Shop).order0(Order0(item="tea")), flush=True)
        sys.stdin.read()
