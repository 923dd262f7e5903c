"""The protocol that keeps the value of a key open in one process of the cluster. Begin with ``machine.py``."""

EXCLUSIVE_TAG = "rpcnet.exclusive"
"""The tag with the names under which a node hands keys over, separated by commas.

Such a name is ``Service.method`` for a method with ``@loaded(exclusive=True)``.
"""
STORED_PREFIX = "stored:"
"""For a method with ``@stored``, the name is this prefix, followed by its stored name."""
