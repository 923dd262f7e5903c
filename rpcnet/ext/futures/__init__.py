"""Run any function in worker processes, through ``concurrent.futures`` or joblib; needs the extra ``futures``.

``with ClusterExecutor() as pool: results = list(pool.map(function, items))``. Functions and values travel as pickles,
and only between a program and the workers that it has started.

The *script* is the program that owns the executor, and a *task* is one call of its function. The manual has the common
rules. These are the rarer ones.

**Classes and functions of the script** are pickled with their code. Slots, enums, ``cached_property`` and
``singledispatch`` work. Inside a task, ``pickle`` and ``torch.save`` find these definitions under ``__main__``, if the
task or the initializer has brought them along.

* Each task resets the attributes of a class to the script's values. But an attribute that a task adds, such as a
  singleton, stays in that worker.
* Some classes cannot be pickled with their code, as when ``__init_subclass__`` needs keyword arguments. And a metaclass
  sees an empty body, because a worker sets the attributes afterwards. Define such classes in a module.
* If a class refers to its own instances, and defines ``__new__``, ``__hash__``, ``__reduce__`` or ``__setstate__``,
  unpickling may fail or be slow, and these methods may see another copy of the globals. Define it in a module too.
* If objects are in each other's sets, and their hash depends on their attributes, ``pickle`` fails or builds wrong
  sets. Use lists, or let the task reach the objects through their class, as in ``Node.all``.
* Define a ``sentinel`` of Python 3.15 in a module, because it is pickled by its name.
* If a pydantic model names a class that the script defines later, call ``model_rebuild()`` before you submit tasks.
* If a task defines a class, and only its body uses a global that cannot be pickled, reading that raises ``NameError``.
* A task of a ``map`` may get two copies of a function that only two classes of its item name. If the task compares such
  functions with ``is``, use ``submit``.

**Modules** are imported from the ``sys.path`` that the script had when it created the executor. Warning filters, the
recursion limit and the context of ``decimal`` are from that moment too.

* The executor sees which lines of your code have run since the script has imported it. It sends a variable that an
  earlier line, a notebook's cell or an edited file assigns, even if that assignment has not run.
* If your module has the name of a standard module, such as ``calendar.py``, rename it, because rpcnet may have imported
  the standard module first.
* If a setting refers to an object that another variable of a module or a class holds, as after ``UNITS = METRIC``, a
  worker uses its own ``METRIC``, unless that has other content. An object that only a container holds is copied,
  and so is ``METRIC`` if the setting also refers to an object inside it. Two constants that have other content in
  the script are copied separately, so they no longer share any object.
* A path that a module derives from its ``__file__`` stays the host's own path, until the script really changes it.
* A function of the script that is stored in a variable of a module has its own copy of the script's globals.

**The initializer** can also set attributes of the script's classes and functions. An object that it stores, as in
``model = Model(OPTIONS)``, refers to each task's copy of ``OPTIONS``.

* If the script has since assigned another object to ``OPTIONS``, the model keeps the old object. A copy that the
  initializer has made stays a copy.
* The search for such references covers 10,000 objects, and the first 1,000 items of each container.
* A task fails with ``RuntimeError`` if it assigns to a global that a stored function reads, or changes a global that a
  stored object holds in a tuple, in a set or as a key. Pass that value as an argument instead. This check skips globals
  above 64 KiB.

**A cache** of ``functools`` starts empty in each worker, which keeps at most 64 caches. A cache does not last if a task
has both added entries and changed the globals of the cached function.

**Random streams** depend on the state of the script's generator, on the task's position in its call, and on how many
earlier calls have used that state. The script's own generator does not advance. A task may still seed a generator
itself, and a ``SeedSequence`` is copied like any other value.

**With** ``keep_globals``, the same method of another object counts as another function. So does a function whose items
contain further classes or top-level functions of the script. If a worker has dropped a function, or was replaced, the
function starts again from the script's values.

**Memory.** Waiting tasks share the equal parts of their pickles. On Linux, a task maps the large arrays of its function
copy-on-write, and so pays only for the pages that it uses.

* A worker frees the globals of finished tasks when its memory has grown. Memory on a GPU does not count, so let the
  task ``del`` a global that holds GPU memory.
* A worker that ends deletes no ``SharedMemory``, so call ``unlink()`` on any shared memory that a task creates.
"""

try:
    import cloudpickle as _cloudpickle  # noqa: F401
except ModuleNotFoundError as _error:
    raise ModuleNotFoundError(
        f"{__name__} needs the package {_error.name}, which the extra 'futures' installs", name=_error.name
    ) from None

# The next two modules are imported for their side effects: `early_imports` before the script can change its import
# path, and `exit_handlers` before the script registers exit handlers of its own.
from rpcnet._hosts import early_imports as _early_imports  # noqa: F401 - see above
from rpcnet._hosts.host import Host as Host
from rpcnet._util import exit_handlers as _exit_handlers  # noqa: F401 - see above

from ._errors import WorkerLost as WorkerLost
from ._executor import ClusterExecutor as ClusterExecutor
from ._modules import executed as _executed
from ._statistics import ExecutorStatistics as ExecutorStatistics

__all__ = ["ClusterExecutor", "ExecutorStatistics", "Host", "WorkerLost"]

ClusterExecutor.__module__ = ExecutorStatistics.__module__ = WorkerLost.__module__ = __name__
_executed.begin()
