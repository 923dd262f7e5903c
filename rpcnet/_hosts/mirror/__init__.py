"""``mirror=``: keeps some paths of the project equal on the script's machine and on its hosts.

::

    the script                                        a host's keeper
    Mirror - Remote - Link ======== ssh ======== Link - Agent - Replica - Tree in a Slot of the cache
       +---- Tree of the project

``rounds.py`` says when files travel, and ``decisions.py`` which. ``collection.py`` brings changes back, and
``remote.py`` sends them out. ``tree.py`` reads and writes on both sides, and ``transfer.py`` streams between two trees.
The modules that a keeper imports (``agent.py``) load no other part of rpcnet, which would delay the start of a host.
"""
