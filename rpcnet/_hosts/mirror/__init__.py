"""``mirror=``: keeps some paths of the project equal on the script's machine and on its hosts.

The contract:

1. When the script gets a result, it has the files that the task has written.
2. A task sees the files that the script had when it submitted that task, or newer ones.
3. Deleting, renaming, linking and changing a mode are changes like writing.
4. A lost task, a lost host or a cleaned cache does not destroy the last whole copy of a file.

For example, with ``mirror=["data"]``, the script first sends ``data/in.csv`` to each host. A task then writes
``data/out.csv`` on its host. Before the script gets the task's result, it asks that host for its changes, and fetches
the file.

The terms:

* The *script* is the user's program, with an executor. A *host* is another machine that runs its tasks, in groups
  called *chunks*. The *keeper* is the program that the script starts on a host.
* A *name* is the absolute path of a file on the script's machine. A host keeps its copies in a *tree*, under the same
  names below a prefix. A host that shares the script's disk has no tree, and works *in place*.
* A *stamp* is a summary of a file's ``stat``, and a *digest* is a hash of its content (``stamps.py``).
* The *base* of a name is the last version that a host has exchanged with the script.
* A *round* lasts from the first task of an idle executor to its last result. A transfer during a round is *early*.
* A *birth* is a name that a task has created since the last chunk ended on its host. No result needs it yet.
* The *bell* is a directory that a worker process touches, or *rings*, at the end of each chunk. What has changed since
  then belongs to tasks that still run.
* A *moment* is a number from one counter in the script. Moments order submissions, results and transfers.
* A *receipt* says that a transfer has covered all that happened before a moment. Each task and each result waits for a
  receipt that is later than its own moment.
* The *round lock* is held by a thread of the script to send files, to begin or end a round, or to add a host.

::

    the script                                              a host's keeper
    Mirror -+- Sender -----+- Remote - Link === ssh === Link - Agent -+- Replica - Tree and Feed, in a Workspace
            +- Collection -+                                          +- Marks of the worker processes
                   +- Ledger - Aside

``rounds.py`` says when files travel, and ``decisions.py`` which. ``collection.py`` brings changes back, and
``sending.py`` sends them out. ``ledger.py`` remembers what has come back, and holds what that has replaced. On both
sides, ``feed.py`` finds changes and ``tree.py`` reads and writes. ``messages.py`` and ``transfer.py`` are the protocol.
``births.py`` and ``in_place.py`` hold back scratch files, and ``appends.py`` sends only the end of a log.
``symlinks.py`` keeps the links of hosts within the mirror, and ``databases.py`` helps to copy an open database.
``renamed.py`` delivers a renamed directory whole.
The modules that a keeper imports (``agent.py``) load no other part of rpcnet, which would delay the start of a host.
"""
