"""Puts the parts of rpcnet together, and runs them for the duration of a block or a process.

An *assembly* is the object behind a public class such as ``Node``: it checks the settings, creates the parts, and
starts and stops them in the right order. There is one for each role: ``server.py``, ``node.py``, ``client.py``,
``relay.py`` and ``worker_process.py``. ``lifetime.py`` runs an assembly beside the body of the user's block.
"""
