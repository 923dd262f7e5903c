"""The campaign: random clusters, faults and loads against rpcnet, with checkers that know what must never happen.

A run is one seed. It draws a plan, which is data, and plays it through :func:`rpcnet.testing.run` on the whole stack.
``make campaign`` plays many; see ``README.md``.
"""
