"""An object that the initializer has stored sees the globals of the running task, or the task fails."""

import sys
from types import ModuleType

import pytest

from rpcnet.ext.futures import ClusterExecutor

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no worker processes")


@pytest.fixture
def script(monkeypatch):
    monkeypatch.setitem(sys.modules, "__main__", module := ModuleType("__main__"))
    module.run = lambda text: exec(text, vars(module))
    return module


@pytest.mark.slow
def test_an_assignment_that_a_function_of_the_initializer_misses_is_an_error(script, caplog):
    script.run("""
scale, offset, TABLE, HELD, notes = 1, 0, {"a": 1}, {}, []
class Model:
    def read(self):
        return offset
def load():
    global steps, model, shared
    steps, model, shared = [lambda: (scale, TABLE["a"], len(shared))], Model(), []
    model.table = HELD, notes.copy()
def harmless():
    global offset, HELD
    offset, HELD = 5, None
    shared.append(1), notes.append(1)
    return steps[0](), scale, TABLE["a"], Model.read(model)
def assign():
    global scale
    scale = 2
    return steps[0]()[0]
""")
    with ClusterExecutor(1, initializer=script.load) as pool:
        assert (pool.submit(script.harmless).result(), caplog.messages) == (((1, 1, 1), 1, 1, 5), [])
        with pytest.raises(RuntimeError, match="the global 'scale', but 'steps' from the initializer"):
            pool.submit(script.assign).result()


STORED = """
import functools, types
OPTIONS, PINNED, rows = {"model": {"factor": 1}, "offset": 0}, {"factor": 1}, [1]
class Node: ...
NODES = [Node()]
class Model:
    __slots__ = ("options",)
    def read(self):
        return self.options["factor"], OPTIONS["offset"]
def load():
    global model, alias, steps, scaled, index, order, ranks
    model, alias, index = Model(), OPTIONS, types.SimpleNamespace(rows=rows)
    model.options = OPTIONS["model"]
    steps = [(lambda options: lambda: options["offset"])(OPTIONS)]
    scaled = functools.partial(lambda options: options["factor"], PINNED)
    order, ranks = list(NODES), {NODES[0]: 7}
def trial(number):
    if number:
        OPTIONS["model"]["factor"] = OPTIONS["offset"] = number
    return *model.read(), alias["offset"], steps[0]()
def with_class():
    OPTIONS["offset"] = 9
    return Model.read(model)
def unchanged():
    return model.read(), ranks[order[0]], scaled()
def pinned(factor):
    PINNED["factor"] = factor
    return scaled(), ranks[order[0]], len(NODES)
"""


@pytest.mark.slow
@pytest.mark.parametrize("keep_globals", [False, True])
def test_the_objects_of_the_initializer_see_what_a_task_changes_in_its_globals(script, keep_globals):
    script.run(STORED)
    with ClusterExecutor(1, initializer=script.load, keep_globals=keep_globals) as pool:
        last = (3,) * 4 if keep_globals else (1, 0, 0, 0)
        assert list(pool.map(script.trial, [2, 3, 0])) == [(2,) * 4, (3,) * 4, last]
        assert pool.submit(script.with_class).result() == (1, 9)
        assert pool.submit(script.unchanged).result() == ((1, 0), 7, 1)
        assert pool.submit(script.pinned, 1).result() == (1, 7, 1)
        with pytest.raises(RuntimeError, match="the global 'PINNED', but 'scaled' from the initializer"):
            pool.submit(script.pinned, 2).result()
        script.run("rows = [2]\ndef both(): return index.rows, rows")
        assert pool.submit(script.both).result() == ([1], [2])
