"""Reads a service class: its methods, their signatures and their decorators. Also finds and imports applications.

``rpcnet/services.py`` has the decorators ``@service`` and ``@rpc``, which use most of these files:

* ``definitions.py`` describes a service as data, and ``signatures.py`` reads that description from a class.
* ``direct.py`` and ``thread_streams.py`` run the methods of a service object without a network.
* ``batched.py``, ``loaded.py``, ``stored.py``, ``alarms.py``, ``periodic.py`` and ``around.py`` each have one further
  decorator for methods.
* ``application.py``, ``scripts.py`` and ``inheritance.py`` let a command or a worker process load the application.
"""
