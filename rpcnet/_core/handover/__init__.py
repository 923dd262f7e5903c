"""The protocol that keeps the value of a key open in one process of the cluster. Begin with ``machine.py``."""

EXCLUSIVE_TAG = "rpcnet.exclusive"
"""The tag with the names of a node's methods that have ``@loaded(exclusive=True)``, separated by commas."""
