"""The two classes that a child process pickles for its parent. The code of worker processes is in ``_processes``.

A pickle names the module of its class. After an upgrade on disk, a parent of the last release starts children of
the new version, and it finds these classes only in the modules that it has already imported. So the modules, the
names and the fields of these classes must not change.
"""
