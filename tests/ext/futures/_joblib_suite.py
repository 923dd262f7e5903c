"""A pytest plugin that runs joblib's tests of its process backend, "loky", on the backend of a ``ClusterExecutor``.

``--timed`` selects those that assert times or kill workers, which need a quiet machine. Without it, the others run.
"""

import joblib
import pytest

from rpcnet.ext.futures import ClusterExecutor
from rpcnet.ext.futures._joblib import ClusterBackend

_BY_CLASS = "expects the class LokyBackend"
_MEMMAP = "expects arrays in shared files, which other machines do not have"
_INITIALIZER = "starts workers with an initializer, which is an argument of the executor here"
_PROGRAM = "starts a program that knows only joblib's own backends"
EXCEPTIONS = {
    "test_backend_context_manager": _BY_CLASS,
    "test_nested_parallelism_limit": _BY_CLASS,
    "test_error_capture": "reads the private pool of the backend",
    "test_auto_memmap_on_arrays_from_generator": _MEMMAP,
    "test_memmapping_leaks": _MEMMAP,
    "test_initializer_context": _INITIALIZER,
    "test_initializer_parallel": _INITIALIZER,
    "test_parallel_with_interactively_defined_functions": _PROGRAM,
    "test_parallel_with_unpicklable_functions_in_args": _PROGRAM,
    "test_nested_parallel_warnings": "expects the warnings of loky itself, which cannot be nested in threads",
    "test_nested_loop[multiprocessing-loky]": "uses the backend in a forked process, where an executor refuses",
    "test_multiple_generator_call_separated_gc": "expects that dropping one generator breaks another Parallel",
}
"""The tests that are left out, with the reason."""
TIMED = ("timeout", "generator", "abort", "test_dispatch_multiprocessing", "test_batching_auto")
pool = ClusterExecutor(2)


class UnderLokysName(ClusterBackend):
    default_n_jobs = 1  # under this name, it is joblib's default backend

    def __init__(self, nesting_level=None, **_):
        super().__init__(submit=pool._submit, dispatcher=pool._dispatcher, nesting_level=nesting_level)


joblib.register_parallel_backend("loky", UnderLokysName)


def pytest_addoption(parser):
    parser.addoption("--timed", action="store_true")


def pytest_collection_modifyitems(config, items):
    def is_about_loky(item):
        values = item.callspec.params.values() if hasattr(item, "callspec") else ()
        return any(isinstance(each, UnderLokysName) or (isinstance(each, str) and each == "loky") for each in values)

    def is_timed(item):
        return any(word in item.originalname for word in TIMED)

    items[:] = [item for item in items if is_about_loky(item) and is_timed(item) == config.getoption("timed")]
    for item in items:
        if reason := EXCEPTIONS.get(item.name, EXCEPTIONS.get(item.originalname)):
            item.add_marker(pytest.mark.skip(reason))
