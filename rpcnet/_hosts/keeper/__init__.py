"""The *keeper*: the program that a script starts on another machine, a *host*, to prepare it and to run a node there.

Its source is sent to the host, where rpcnet may be missing. So these modules import only the standard library and, with
relative imports, each other. Only the part that copies the files of ``mirror=`` comes from the host's rpcnet, once that
is there. Begin with ``main.py``.
"""
