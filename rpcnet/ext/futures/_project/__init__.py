"""Deals with the files of the user's program (the *script*) when its tasks run on other hosts.

With ``mirror=``, each host has a copy of some of those files, called the *mirror*, and its changes come back.

* In a worker, ``paths.py`` and ``texts.py`` translate the script's paths into paths of that copy.
* In a worker, ``watch.py`` notes which files tasks use, in the form that ``accesses.py`` defines. ``announcer.py``
  tells the mirror which files they change, and ``outdated.py`` keeps them from reading an old copy.
* In the script, ``strays.py`` warns if a task has used other files than it would on the script's machine.
* In the script, ``files.py`` connects the executor with the code that copies files (``_hosts/mirror/``).
  ``parcels.py`` holds the outcomes of tasks until their files are back.
"""
