"""Worker processes on every machine that ssh, or another command, can reach.

::

    the script                                    a host
    client - TunnelPort - Pipe ====== ssh ==== keeper - loopback UDP - node - worker processes

The script starts one command for each host (``launcher.py``), and sends it the source of the keeper (``keeper/``),
which needs only Python. The keeper stores the program's code (``code.py``), installs packages (``packages.py``), and
starts a node (``node.py``). From then on it forwards QUIC's datagrams (``tunnel.py``), so calls work as in any cluster.
``session.py`` follows one such command from its start to its end, and ``client.py`` all hosts of a client.
"""
