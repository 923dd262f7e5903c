"""Worker processes: a node passes encoded calls on to child processes, which run the usual dispatcher and handlers.

The route of one call::

    in the node                                            in the worker process
    forwarding.py   is the handler of the method
    supervisor.py   chooses a process of the pool
    process.py      sends the call   --- process_socket.py -->   serving.py   gives the call to the dispatcher

Begin with ``supervisor.py``, which also starts, restarts and replaces the processes. The program that a worker process
runs is in ``_assembly/worker_process.py``.
"""
