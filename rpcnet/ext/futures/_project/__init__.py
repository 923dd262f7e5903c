"""The project's files, for tasks on hosts.

In a worker, ``paths.py`` and ``texts.py`` translate paths into the mirror, and ``watch.py`` notes which files tasks
use. In the script, ``strays.py`` warns where those are not the script's, and ``outputs.py`` where a mirror is not
enough. ``files.py`` connects the dispatcher with ``_hosts/mirror/``, and ``parcels.py`` has the outcomes that wait.
"""
