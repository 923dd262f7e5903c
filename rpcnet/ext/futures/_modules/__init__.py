"""Repeats in the workers what the user's program (the *script*) has done to its own modules.

A worker imports a module from its file, and does not run the script. So by itself it would miss two things:

* A *setting* is a variable of a module that the script has changed, as in ``config.LIMIT = 5``.
* A *plugin* is a module or a class that no task names, but that adds to something which a task uses, such as a registry
  or the subclasses of a class.

Python keeps no record of who has set a variable. And sending all variables would be wrong, because a module may compute
a value for its own process or machine. So the source says which variables the script writes, and their present values
travel with the tasks that use them::

    source.py     what the statements of one file assign, change, call and import
    writes.py     which objects some code writes to, with the functions that it calls
    executed.py   which lines have run
    uses.py       which variables a task may use, and which of them are settings
    constants.py  which objects in a setting a worker has itself
    draws.py      which random generators a worker draws from only once
    sending.py    in the script: pickles the settings of a call
    adopting.py   in a worker: imports the plugins, and gives the variables their values
"""
