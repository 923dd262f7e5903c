"""Run any function in worker processes, through ``concurrent.futures`` or joblib; needs the extra ``futures``.

``with ClusterExecutor() as pool: results = list(pool.map(function, items))``. Functions and values travel as pickles,
and only between a program and the workers that it has started.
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
from ._statistics import ExecutorStatistics as ExecutorStatistics

__all__ = ["ClusterExecutor", "ExecutorStatistics", "Host", "WorkerLost"]

ClusterExecutor.__module__ = ExecutorStatistics.__module__ = WorkerLost.__module__ = __name__
