"""A script that makes one blocking call to the node at an address."""

import sys

from shop import Order0, Shop

from rpcnet.ext.sync import connect_cluster

with connect_cluster([sys.argv[1]]) as cluster:
    print(cluster.stub(Shop).order0(Order0(item="tea")), flush=True)
    sys.stdin.read()
