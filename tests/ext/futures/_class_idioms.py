"""Adds scripts to ``_idioms.py`` whose classes are hard to pickle: with annotations, constants or shared functions."""

from _idioms import MODULE, add

add("methods_that_read_instances_of_their_class")("""
from dataclasses import dataclass
@dataclass(frozen=True)
class Cell:
    x: int
    def describe(self):
        return self in WALLS, COSTS.get((self, "up")), self in self.corners
class Door(Cell): ...
WALLS, COSTS, Cell.corners = {Cell(0), Door(1)}, {(Cell(0), "up"): 5}, frozenset([Cell(0)])
class Unit:
    def __getstate__(self):
        return {"text": "3"}
    def __setstate__(self, state):
        self.size = int(state["text"])
    def describe(self):
        return DEFAULT.size
DEFAULT = Unit()
DEFAULT.size = 3
def describe(value):
    return value.describe()
print(run(Cell.describe, [Cell(0), Door(1), Cell(2)]), run(describe, [Unit(), Cell(0)]))
""")

add("named_tuple_in_a_set_that_its_method_reads")("""
from typing import NamedTuple
class Cell(NamedTuple):
    x: int
    y: int
    def is_wall(self):
        return self in WALLS
WALLS = {Cell(0, 0)}
def is_blocked(cell: Cell):
    return cell.is_wall()
print(run(is_blocked, [Cell(0, 0), Cell(0, 1)]))
""")

add("typed_decorator")("""
from typing import Callable, Concatenate, Generic, ParamSpec, TypeVarTuple
P, Shape = ParamSpec("P"), TypeVarTuple("Shape")
class Job(Generic[P]): ...
def retry(function: Callable[Concatenate[int, P], tuple[*Shape]], *args: P.args, **kwargs: P.kwargs) -> Job[P]:
    return function(*args, **kwargs)
def work(n):
    return retry(abs, n), str(retry.__annotations__["args"])
print(run(work, [-1]))
""")

add("annotations_that_cannot_be_pickled")("""
import dataclasses, threading
class Database:
    lock = threading.Lock()
@dataclasses.dataclass
class Row:
    size: int
    source: Database | None = None
def typed(row: Row, database: Database = None):
    return row, typed.__annotations__["row"] is Row, dataclasses.fields(row)[0].type
print(run(typed, [Row(1)]), run(repr, [Row(2), Row(3)]))
""")

add("annotations_of_a_plain_class")("""
import typing
class Options:
    size: int = 1
def hints(_):
    return typing.get_type_hints(Options)
print(run(hints, [0]))
""")

add("type_statements")("""
import pydantic
type Tree = int | list[Tree]
type Pair[T] = tuple[T, T]
type Nested[T] = T | list[Nested[T]]
type Unknown = Missing
class Box[T, *Shape, **P]:
    content: Pair[T]
def parse[T](text: T, box: Box = None) -> Tree:
    return pydantic.TypeAdapter(Pair[Tree]).validate_json(text), Tree.__name__
class Bounded[T: Missing]: ...
def unread(n):
    def inner(n: Nested[int]) -> Unknown:
        return n
    return Bounded() and inner(n)
print(run(parse, ['["1", [["2"]]]']), run(unread, [1]))
""")

add("deferred_annotations")("""
import dataclasses, functools, typing
if typing.TYPE_CHECKING:
    from decimal import Decimal
@dataclasses.dataclass
class Link:
    value: Decimal
    rest: Link | None = None
class Row(typing.NamedTuple):
    price: list[Decimal]
class Options(typing.TypedDict):
    price: Decimal
@functools.cache
def cached(n: Decimal):
    return n
@functools.singledispatch
def dispatched(n: Decimal):
    return n
def work(n: Decimal, *, more: int = 1) -> Link:
    return Link(cached(n), Link(dispatched(more))), Row(n), Options(price=n)
print(run(work, range(2)))
""")

add("lazy_imports", python=(3, 15))("""
lazy import colorsys, no_such_module
lazy import xml.dom.minidom
lazy from fractions import Fraction
def work(n):
    if n < 0:
        no_such_module.plot()
    return colorsys.ONE_THIRD, Fraction(n, 2), xml.dom.minidom.parseString("<a/>").firstChild.tagName
print(run(work, range(2)))
""")

add("metaclass_that_reads_the_body", remedy=MODULE, kept_remedy=MODULE)("""
from framework import Rule
class Average(Rule):
    options = {"window": 30}
def window(rule):
    return rule.options.window
print(run(window, [Average]))
""")

add("classes_with_slots_in_a_set_that_their_method_reads")("""
import attrs, dataclasses
for decorate in attrs.frozen, dataclasses.dataclass(frozen=True, slots=True):
    @decorate
    class Cell:
        x: int
        def is_wall(self):
            return self in WALLS
    WALLS = {Cell(0)}
    def is_blocked(cell: Cell):
        return cell.is_wall()
    print(run(is_blocked, [Cell(0), Cell(1)]))
""")

add("hash_that_reads_a_changed_global")("""
class Cell(int):
    def __hash__(self):
        return self * WIDTH
    def is_wall(self):
        return self in WALLS
def is_blocked(cell: Cell):
    return cell.is_wall()
for WIDTH in 3, 5, 7:
    WALLS = {Cell(1)}
    print(run(is_blocked, [Cell(1)] * 4))
""")

add("constructor_that_reads_an_instance_of_its_class")("""
class Missing:
    __slots__ = ()
    _instance = None
    def __new__(cls):
        if cls._instance is None:
            cls._instance = super().__new__(cls)
        return cls._instance
MISSING = Missing()
def is_missing(value):
    return value is MISSING
print(run(is_missing, [MISSING, 0, MISSING]))
""")

add("function_in_an_item_and_in_its_class")("""
from dataclasses import dataclass
def relu(x): ...
def linear(x): ...
SLOPES = {relu: 1, linear: 2}
@dataclass
class Layer:
    activation: object
    def run(self, other):
        return SLOPES[self.activation], SLOPES[other]
@dataclass
class Plain:
    activation: object = relu
    def run(self, other):
        return self.activation is relu, other is relu
def apply(pair):
    return pair[1].run(pair[0])
print(run(apply, [(linear, Layer(relu)), (relu, Layer(linear))]), run(apply, [(relu, Plain()), (linear, Plain())]))
""")

add("function_in_two_classes_of_an_item")("""
def fast(): ...
COSTS = {fast: 1}
class Options:
    def solver(self):
        return fast
class Model:
    def cost(self, options):
        return COSTS[options.solver()]
def apply(parts):
    return parts[1].cost(parts[0]) if parts[1:] else parts[0].solver().__name__
print(run(apply, [[Options()], [Options(), Model()], [Options()]]))
""")

add("subclasses_in_a_set_that_their_method_reads")("""
import attrs, dataclasses
for decorate in attrs.frozen, dataclasses.dataclass:
    @decorate
    class Point:
        x: int
    @decorate
    class Cell(Point):
        def __hash__(self):
            return self.x
        def is_wall(self):
            return self in WALLS
    WALLS = {Cell(0)}
    print(run(Cell.is_wall, [Cell(0), Cell(1)]))
""")

add("constant_that_its_constructor_restores")("""
class Queue(list):
    def __init__(self, name):
        self.name = name
    def __reduce__(self):
        return Queue, (self.name,)
Queue.DEFAULT = Queue("main")
def waiting(_):
    return list(Queue.DEFAULT)
print(run(waiting, range(2)))
""")

add("defaults_of_a_dataclass")("""
from dataclasses import KW_ONLY, MISSING, asdict, dataclass, field, fields
@dataclass
class Options:
    name: str
    size: int = 1
    tags: list = field(default_factory=list)
def work(name):
    @dataclass
    class Extended(Options):
        _: KW_ONLY
        depth: int = 2
    required = [each.name for each in fields(Options) if each.default is each.default_factory is MISSING]
    return required, asdict(Extended(name))
print(run(work, ["a"]))
""")

add("defaults_of_a_dataclass_for_a_library", needs="pydantic")("""
import dataclasses, pydantic
@dataclasses.dataclass
class Options:
    name: str
    size: int = 1
def work(data):
    return pydantic.TypeAdapter(Options).validate_python(data)
print(run(work, [{"name": "a"}]))
""")
