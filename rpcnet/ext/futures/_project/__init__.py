"""The project's files, for tasks on hosts.

In a worker, ``paths.py`` translates paths into the mirror, and ``watch.py`` notes which files tasks use. In the script,
``strays.py`` warns where those are not the script's, ``outputs.py`` where it gets them late or merged, and
``files.py`` connects the dispatcher with ``_hosts/mirror/``.
"""
