"""Instances to which their own class leads, so that they need its ``__hash__`` or ``__setstate__`` while it loads."""

import pickle
import sys

import pytest
import test_executor_globals
from test_executor_globals import WALLS

from rpcnet.ext.futures import ClusterExecutor

pytestmark = [pytest.mark.medium, pytest.mark.skipif(sys.platform != "linux", reason="only Linux has sealed files")]
isolating = test_executor_globals.isolating
keeping = test_executor_globals.keeping
pool = test_executor_globals.pool
script = test_executor_globals.script


@pytest.mark.parametrize("function", ["with_class", "without_class"])
@pytest.mark.parametrize("executor", ["isolating", "keeping"])
def test_the_first_task_finds_an_object_in_a_set_that_its_class_reads(request, script, executor, function):
    pool = request.getfixturevalue(executor)
    script.run(WALLS)
    assert list(pool.map(getattr(script, function), map(script.Cell, [0, 1, 0]))) == [True, False, True]
    script.run(WALLS)
    assert pool.submit(getattr(script, function), script.Cell(0)).result()


@pytest.mark.slow
def test_the_initializer_finds_an_object_in_a_set_that_its_class_reads(script):
    script.run(WALLS + "def read(): return found")
    with ClusterExecutor(1, initializer=script.prepare) as pool:
        assert pool.submit(script.read).result()


GRAPH = """
class Node:
    {body}
    def __init__(self, name):
        self.name = name
    def __hash__(self):
        return hash(self.name)
    def __eq__(self, other):
        return self.name == other.name
Node.all = [Node(name) for name in (-1, -2, "a", "b")]  # the first two have the same hash
for node in Node.all:
    node.near = {container}(other for other in Node.all if other is not node)
def neighbors(index):
    return [node in Node.all[index].near for node in Node.all]
"""


@pytest.mark.parametrize("body", ["pass", "name = None", "__slots__ = 'name', 'near'"])
@pytest.mark.parametrize("container", ["set", "frozenset", "dict.fromkeys"])
@pytest.mark.parametrize("executor", ["isolating", "keeping"])
def test_instances_of_a_class_attribute_are_found_in_each_others_sets(request, script, executor, container, body):
    pool = request.getfixturevalue(executor)
    script.run(GRAPH.format(body=body, container=container))
    expected = list(map(script.neighbors, range(4)))
    assert list(pool.map(script.neighbors, range(4))) == expected
    assert pool.submit(script.neighbors, 3).result() == expected[3]


def test_nodes_may_have_sets_of_edges_whose_class_names_theirs(keeping, script):
    script.run(GRAPH.format(body="pass", container="list"))
    script.run("""
import dataclasses
@dataclasses.dataclass(frozen=True)
class Edge:
    target: Node
for node in Node.all:
    node.near = set(map(Edge, node.near))
def leaves_first(edge):
    return edge in edge.target.all[0].near
""")
    edges = [script.Edge(script.Node(name)) for name in (-1, "a")]
    assert list(keeping.map(script.leaves_first, edges)) == [False, True]


def test_a_hash_that_does_not_travel_with_its_class_is_left_alone(isolating, script):
    script.run("""
class Key:
    def __hash__(self):
        return 1
    def __eq__(self, other):
        return True
def name_of_hash():
    return Key.__hash__.__name__
""")
    isolating.submit(script.name_of_hash).result()
    del script.Key.__hash__  # only the worker has one now, as when pydantic adds it to an empty class
    assert isolating.submit(script.name_of_hash).result() == "__hash__"


def test_an_instance_in_many_sets_is_hashed_once_and_checked_once(isolating, script):
    script.run("""
hashed = []
class Cell:
    def __hash__(self):
        hashed.append(1)
        return 1
cell = Cell()
Cell.groups = [{cell} for _ in range(50)]
hashed.clear()
def count_hashes():
    return len(Cell.groups), len(hashed)
""")
    assert isolating.submit(script.count_hashes).result() == (50, 2)


def test_a_graph_whose_hashes_differ_in_each_copy_fails_instead_of_missing_its_nodes(pool, script):
    script.run(GRAPH.format(body="pass", container="set").replace('"a"', "object()"))
    with pytest.raises(pickle.UnpicklingError, match="Node cannot be hashed"):
        pool.submit(script.neighbors, 0).result()


@pytest.mark.slow
def test_the_graph_of_the_initializer_survives_a_task_that_cannot_load_its_class(script):
    script.run(GRAPH.format(body="pass", container="set"))
    script.run("""
class Broken:
    def __reduce__(self):
        return int, ("broken",)
def prepare():
    os.nodes = Node.all
def read():
    return os.nodes[0] in os.nodes[3].near
""")
    with ClusterExecutor(1, initializer=script.prepare) as pool:
        script.Node.extra = script.Broken()
        with pytest.raises(ValueError, match="broken"):
            pool.submit(script.neighbors, 0).result()
        assert pool.submit(script.read).result()


@pytest.mark.parametrize(
    ("hook", "check"),
    [
        ("__hash__(self): return scaled(self)", "Size.unit in Size.known"),
        ("__setstate__(self, state): self.area = scaled(state['width'])", "Size.unit.area == SCALE"),
        ("__new__(cls): self = object.__new__(cls); self.area = scaled(1); return self", "Size.unit.area == SCALE"),
    ],
    ids=["hash", "setstate", "new"],
)
@pytest.mark.parametrize("executor", ["isolating", "keeping"])
def test_a_hook_may_call_a_function_that_names_its_class(request, script, executor, hook, check):
    pool = request.getfixturevalue(executor)
    script.run(f"""
class Size:
    def {hook}
def scaled(value):
    return SCALE * (value.width if isinstance(value, Size) else value)
def work(number):
    return scaled(number), {check}
""")
    for scale in 2, 3:
        script.run(f"SCALE = {scale}; Size.unit = Size(); Size.unit.width = 1; Size.known = set([Size.unit])")
        assert list(pool.map(script.work, [1, 2])) == [(scale, True), (2 * scale, True)]
        assert pool.submit(script.work, 1).result() == (scale, True)
