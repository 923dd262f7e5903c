"""How the functions, classes and globals of the script get into a worker, and how long they last there.

The *script* is the ``__main__`` module of the user's program. Workers do not run it, so they cannot import what it
defines. Start with ``scopes.py``, which is the worker's side, and ``picklers.py``, which is the script's side.
"""
