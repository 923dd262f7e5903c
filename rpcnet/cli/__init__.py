"""The command line: ``rpcnet``, or ``python -m rpcnet``. Needs the extra ``cli``.

``app.py`` is the entry point, and ``_commands.py`` lists the commands. Each command has a module of the same name, and
the docstring of its function is its help text. Modules whose names begin with ``_`` are helpers. A command that asks a
running node something, such as ``members``, builds on ``_asking.py``. A command that runs a node itself, such as
``run``, builds on ``_serving.py``.
"""
