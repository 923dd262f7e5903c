"""``rpcnet.scatter``, which calls a method or a function for each of many items.

* ``scatter.py`` has the public function, and the task that takes the items and makes the calls.
* ``window.py`` limits the items that are in progress. Blocking programs use it too.
* ``farm.py`` follows the slots of the workers.
* ``function.py`` checks and retries a function of the application that is the job of a ``scatter``.
* ``code.py`` warns if the workers run different code.
"""
