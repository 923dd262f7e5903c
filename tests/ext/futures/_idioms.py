"""Small scripts in the idioms of programs that use process pools. ``run(function, items)`` returns the results."""

from typing import NamedTuple

SEEDS, KEEP, MODULE, RETURN = "pass a different seed", "keep_globals=True", "move it into a module", "return the values"
MODULES = {
    "settings": "FACTOR = 1",
    "framework": """
class Declared(type):
    def __init__(cls, name, bases, body):
        cls.options = globals()[name + "Options"] = type(name + "Options", (), body.get("options", {}))
class Rule(metaclass=Declared): ...
""",
    "tools": """
import settings
_squares = {}
def scale(n):
    return n * settings.FACTOR
def square(n):
    return _squares.setdefault(n, n * n)
""",
}


class Idiom(NamedTuple):
    text: str
    remedy: str | None = None
    """What the message says that the script may get. It must get it if its result differs."""
    kept_remedy: str | None = None
    """The same with ``keep_globals``."""
    is_right: bool = False
    """Whether the result must be the same despite a message."""
    starts_executor: bool = False
    needs: str = "numpy"
    python: tuple[int, int] = (3, 14)


IDIOMS = {}


def add(name, **options):
    return lambda text: IDIOMS.setdefault(name, Idiom(text, **options))


add("monte_carlo_with_imported_functions")("""
from random import gauss, random, uniform
def sample(_):
    return gauss(0, 1), random(), uniform(0, 1)
print([len(set(column)) for column in zip(*run(sample, range(30)))])
""")

add("numpy_seeded_in_each_task")("""
import numpy as np
from numpy.random import normal
def sample(seed):
    np.random.seed(seed)
    return normal(size=2).tolist()
print(run(sample, range(6)))
""")

add("frozen_distribution", needs="scipy")("""
import numpy as np
from scipy.stats import norm
noise = norm(0, 2)
def sample(seed):
    np.random.seed(seed)
    return float(noise.rvs()), float(norm.rvs())
print(run(sample, range(4)))
""")

add("global_generator")("""
import numpy as np
rng = np.random.default_rng(42)
def walk(steps):
    return rng.normal(size=steps + 1)[0]
print(len(set(run(walk, range(12)))) > 2)
""")

add("generator_in_an_object")("""
import random
class Dice:
    source = random.Random(1)
def roll(count):
    return [Dice.source.random() for _ in range(count + 1)][0]
print(len(set(run(roll, range(12)))) > 2)
""")

add("one_generator_as_the_argument_of_all_tasks", remedy=SEEDS, kept_remedy=SEEDS, is_right=True)("""
import numpy as np
def sample(rng):
    return rng.random()
print(run(sample, [np.random.default_rng(1)] * 12)[0])
""")

add("global_generators_seeded_in_each_task")("""
import random
import numpy as np
one, other = random.Random(), np.random.RandomState()
def sample(seed):
    one.seed(seed)
    other.seed(seed)
    return one.random(), other.rand()
print(run(sample, [0, 0, 1, 1, 2, 2]))
""")

add("a_generator_for_each_item")("""
import numpy as np
def sample(rng):
    return rng.random()
print(run(sample, (np.random.default_rng(n % 2) for n in range(12))))
""")

add("memoized_recursion")("""
from functools import lru_cache
@lru_cache(maxsize=None)
def fibonacci(n):
    return n if n < 2 else fibonacci(n - 1) + fibonacci(n - 2)
print(run(fibonacci, range(0, 300, 30)))
""")

add("cache_and_a_changed_global")("""
from functools import cache
@cache
def price(count):
    return count * RATES["tea"]
def total(count):
    return price(count) + price(1)
for rate in 2, 3, 2:
    RATES = {"tea": rate}
    print(run(total, range(6)))
""")

add("closures_with_a_common_variable")("""
def make_tally():
    total = 0
    def add(count):
        nonlocal total
        total += count
    def take():
        nonlocal total
        taken, total = total, 0
        return taken
    return add, take
(add, take), (add_other, take_other) = make_tally(), make_tally()
def work(count):
    add(count), add_other(2 * count)
    return take(), take_other()
print(run(work, range(4)))
""")

add("cached_loader")("""
import functools, os
OPTIONS = {"size": 8}
class Model:
    def __init__(self, options):
        self.weights = os.urandom(options["size"])
@functools.lru_cache(1)
def model():
    return Model(OPTIONS)
def predict(_):
    return model().weights
print(len(set(run(predict, range(20)))) <= 2)
""")

add("cached_lookups_and_factories", remedy=KEEP, is_right=True)("""
from functools import cache
class Node: ...
NODES, scale = [Node(), Node()], 0
GOALS = {NODES[1]}
@cache
def find(n):
    return NODES[n]
@cache
def reader():
    return lambda: scale
def work(n):
    global scale
    scale = n
    return find(1) in GOALS, reader()()
print(run(work, [0, 0, 0, 0, 1, 2]))
""")

add("cached_functions_that_read_a_global_indirectly", remedy=KEEP, is_right=True)("""
from functools import cache, singledispatch, wraps
scale, SETTINGS, kind = 0, {"scale": 0}, int
def scaled(n):
    return scale + scaled(n - 1) if n else 0
def logged(function):
    return wraps(function)(lambda n: function(n))
def local_class():
    class Reader:
        def __call__(self, n):
            return scale
    return Reader()
def closure():
    settings = SETTINGS
    return lambda n: settings["scale"]
scaled.factor, settings = 0, cache(lambda: SETTINGS)
decorated, dispatched = logged(scaled), singledispatch(scaled)
FACTORIES = [cache(each) for each in (
    lambda: lambda n: sum(scale for _ in range(n)),
    lambda: lambda n: scaled(n),
    lambda: lambda n: decorated(n),
    lambda: lambda n: dispatched(n),
    lambda: lambda n, helper=scaled: helper(n),
    lambda: lambda n: kind(n),
    lambda: lambda n: eval("scale * n"),
    lambda: lambda n: globals()["scale"],
    lambda: lambda n: settings()["scale"],
    lambda: lambda n: scaled.factor,
    lambda: logged(scaled),
    local_class,
    closure,
)]
def work(n):
    global scale, kind
    scale = SETTINGS["scale"] = scaled.factor = n
    kind = str if n else int
    return [make()(3) for make in FACTORIES]
print(run(work, [0, 0, 0, 0, 1, 2]))
""")

add("cached_loader_of_a_function", remedy=KEEP)("""
import functools, os, time
from math import sqrt
from numpy import log1p
def norm(values):
    return sum(log1p(sqrt(each)) for each in values)
@functools.cache
def model():
    time.sleep(0.06)
    weights = os.urandom(8)
    return lambda: (weights, norm(weights), os.sep)
def predict(_):
    return model()()
print(len(set(run(predict, range(20)))) <= 2)
""")

add("cached_part_of_a_global", remedy=KEEP, is_right=True)("""
from functools import cache
SETTINGS = {"model": {"rate": 0}}
@cache
def section(name):
    return SETTINGS[name[0:5]]
def work(n):
    SETTINGS["model"]["rate"] = n
    return section("model")["rate"], section.__wrapped__.__code__.co_filename
print(run(work, [0, 0, 0, 0, 1, 2]))
""")

add("cached_setup_with_side_effects", remedy=KEEP, is_right=True)("""
from functools import cache
import numpy as np
TABLE = np.zeros(3)
@cache
def setup():
    TABLE[:] = 7
def work(n):
    setup()
    return int(TABLE[0]) + n
print(run(work, range(20)))
""")

add("cached_methods_and_properties")("""
from functools import cached_property, lru_cache
class Circle:
    def __init__(self, radius):
        self.radius = radius
    @cached_property
    def area(self):
        return 3 * self.power(2)
    @lru_cache
    def power(self, n):
        return self.radius**n
def area(circle):
    return circle.area
print(run(area, map(Circle, range(5))))
""")

add("lazy_global", remedy=KEEP, is_right=True)("""
model = None
def predict(n):
    global model
    if model is None:
        model = {"bias": 1}
    return n + model["bias"]
print(run(predict, range(20)))
""")

add("global_as_a_variable_of_the_task")("""
rate = None
class Loan:
    def __init__(self, rate):
        self.new_rate = rate
    def interest(self):
        return 100 * rate
def scenario(loan):
    global rate
    rate = loan.new_rate
    return loan.interest()
print(run(scenario, map(Loan, range(20))))
""")

add("function_and_items_share_objects")("""
class Town: ...
towns = [Town(), Town()]
by_name = dict(zip("ab", towns))
MISSING = object()
class Trip:
    def goal(self, name=MISSING):
        return by_name["b" if name is MISSING else name]
def index(trip, extra=MISSING):
    return towns.index(trip.goal()), extra is MISSING
print(run(index, [Trip(), Trip()]))
""")

add("functions_as_items")("""
steps = []
def clean():
    steps.append("clean")
def count(into=steps):
    into.append(len(steps))
def apply(step):
    steps.clear()
    step()
    return list(steps)
print(run(apply, [clean, count, clean]))
""")

add("single_dispatch")("""
from functools import singledispatch, singledispatchmethod
@singledispatch
def show(value):
    return repr(value)
@show.register
def _(value: list):
    return "+".join(map(show, value))
class Printer:
    @singledispatchmethod
    def show(self, value):
        return show(value)
    @show.register
    def _(self, value: int):
        return "a number"
def both(value):
    return Printer().show(value)
print(run(show, [1, [2, ["x"]]]), run(both, [1, [2]]))
""")

add("dataclasses_with_slots")("""
from dataclasses import asdict, dataclass, field, replace
@dataclass(slots=True)
class Score:
    value: int
    tags: list = field(default_factory=list)
@dataclass(slots=True, frozen=True, weakref_slot=True)
class Run:
    score: Score
    name: str = "a"
def improve(old):
    return replace(old, score=Score(old.score.value + 1)), asdict(old)
print(run(improve, [Run(Score(n)) for n in range(3)]))
""")

add("private_and_inherited_slots")("""
class Base:
    __slots__ = ("__secret",)
    def __init__(self, n):
        self.__secret = self.shown = n
    def __repr__(self):
        return f"{self.__secret} {self.shown} {hasattr(self, '__dict__')}"
class Child(Base):
    __slots__ = "shown"
class Open(Base): ...
print(run(Child, range(2)), run(repr, [Child(3), Open(4)]))
""")

add("attrs_classes")("""
import attrs
@attrs.define
class Point:
    x: int = attrs.field(validator=attrs.validators.ge(0))
def moved(point):
    return attrs.evolve(point, x=point.x + 1)
print(run(moved, map(Point, range(3))))
""")

add("pydantic_models")("""
import pydantic
class Order(pydantic.BaseModel):
    count: int
    @pydantic.field_validator("count")
    @classmethod
    def doubled(cls, count):
        return 2 * count
class Refund(Order):
    order: Order
def parse(text):
    refund = Refund(count=5, order=Order.model_validate_json(text))
    return refund, refund.model_dump_json(), Refund.model_rebuild()
print(run(parse, ['{"count": 1}', '{"count": 2}']))
""")

add("classes_inside_a_task")("""
import dataclasses, threading
from decimal import Decimal
RATE, lock = 3, threading.Lock()
def locked():
    return lock
def train(n):
    @dataclasses.dataclass
    class Options:
        price: Decimal = n
        class Model:
            if n:
                RATE = n
            RATE = RATE
            guard = (lock, locked) if n < 0 else None
    return Options.Model.RATE, Options().price, dataclasses.fields(Options)[0].type
print(run(train, range(3)))
""")

add("replaced_builtin_in_a_class_inside_a_task")("""
import threading
from math import pow
lock = threading.Lock()
def size():
    return lock
def work(n):
    class Table:
        size = pow(2, n)
        cells = 2 * size
    return Table.cells
print(run(work, range(3)))
""")

add("named_tuples")("""
import collections, typing
Pair = collections.namedtuple("Pair", "left right", defaults=[0])
class Row(typing.NamedTuple):
    pair: Pair
    def swapped(self):
        return self._replace(pair=Pair(*reversed(self.pair)))
print(run(Row.swapped, [Row(Pair(n)) for n in range(3)]))
""")

add("enum_with_attributes")("""
import enum
class Planet(enum.Enum):
    EARTH = 6, 2
    MARS = 1, 4
    HOME = 6, 2
    def __init__(self, mass, radius):
        self.mass, self.radius = mass, radius
    @property
    def gravity(self):
        return self.mass / self.radius**2
def weigh(planet):
    return planet, planet.gravity, planet is Planet["HOME"]
print(run(weigh, Planet))
""")

add("enums_with_constructors_and_flags")("""
import enum
class Status(str, enum.Enum):
    def __new__(cls, code, text):
        member = str.__new__(cls, text)
        member._value_, member.length = code, len(text)
        return member
    OK = 200, "fine"
class Access(enum.Flag):
    NONE, READ, WRITE, ALL = 0, 1, 2, 3
class Level(enum.IntEnum):
    LOW = enum.auto()
def describe(access):
    return Status(200).upper(), Status.OK.length, Status.OK.value, ~access, access is Access.ALL, Level.LOW + 1
print(run(describe, [Access.NONE, Access.READ, Access.ALL]))
""")

add("abstract_and_generic_classes")("""
import abc, typing
T, Id = typing.TypeVar("T"), typing.NewType("Id", int)
class Sized(typing.Protocol):
    def size(self) -> int: ...
class Options(typing.TypedDict):
    id: Id
class Shape(abc.ABC, typing.Generic[T]):
    @abc.abstractmethod
    def size(self) -> int:
        return 1
class Square(Shape[int]):
    def size(self):
        return super().size() + 1
def measure(shape: Sized) -> Options:
    return Options(id=Id(shape.size()))
print(run(measure, [Square()] * 2))
""")

add("registry_of_subclasses")("""
class Plugin:
    known = []
    def __init_subclass__(cls):
        Plugin.known.append(cls)
class Upper(Plugin):
    name = "upper"
class Lower(Plugin):
    name = "lower"
def names(plugin):
    return [each.name for each in plugin.known]
print(run(names, [Upper(), Lower(), Upper()]))
""")

add("subclass_with_keywords", remedy=MODULE, kept_remedy=MODULE)("""
class Plugin:
    def __init_subclass__(cls, name):
        cls.name = name
class Upper(Plugin, name="upper"): ...
def name(_):
    return Upper.name
print(run(name, range(2)))
""")

add("decorators_and_context_managers")("""
import contextlib, functools, logging, re
log, WORD = logging.getLogger(__name__), re.compile("[a-z]+")
@contextlib.contextmanager
def logged():
    yield log.debug("started")
def retried(function):
    @functools.wraps(function)
    def wrapper(*args):
        with logged():
            return function(*args)
    return wrapper
@retried
def words(text):
    return WORD.findall(text)
print(run(words, ["a b", "c"]))
""")

add("bound_method_in_rounds")("""
import numpy as np
class Model:
    def __init__(self):
        self.weights = np.zeros(50_000)
    def predict(self, n):
        return int(self.weights[n])
model = Model()
for _ in range(3):
    model.weights += 1
    print(run(model.predict, range(4)))
""")

add("partial_in_rounds")("""
from functools import partial
import numpy as np
def gradient(weights, n, scale=1):
    return float(weights[n] * scale)
weights = np.ones(50_000)
step = partial(gradient, weights, scale=2)
for _ in range(3):
    weights += sum(run(step, range(3)))
print(weights[0])
""")

add("large_globals_assigned_in_rounds")("""
class Settings:
    offset = 0
class Index:
    words = {str(n): n for n in range(20_000)}
    def find(self, word):
        return self.words[word] * factor + Settings.offset
index = Index()
def find(word):
    return index.find(word)
for factor, Settings.offset in (1, 0), (2, 0), (2, 5):
    print(run(find, "123"))
""")

add("word_count")("""
from collections import Counter, defaultdict
STOP = frozenset({"a", "of"})
def nested():
    return defaultdict(int)
def count(line):
    pairs = defaultdict(nested)
    pairs[line[0]][len(line)] += 1
    return Counter(word for word in line.split() if word not in STOP), pairs
print([(words, dict(pairs["a"]), dict(pairs["new"])) for words, pairs in run(count, ["a cup of tea", "tea tea"])])
""")

add("groups_of_a_global_frame", needs="pandas")("""
import pandas as pd
frame = pd.DataFrame({"key": list("abab"), "value": range(4)})
def total(key):
    return frame[frame.key == key].assign(double=lambda rows: rows.value * 2)
print(pd.concat(run(total, "ab")))
""")

add("own_exception")("""
class BadRow(ValueError): ...
def check(n):
    raise BadRow(n)
try:
    run(check, [3])
except BadRow as error:
    print(repr(error))
""")

add("checkpoints")("""
import copy, pickle
from pathlib import Path
import joblib
class Model:
    class Layer:
        size = 3
    def __init__(self):
        self.layer, self.activation = self.Layer(), relu
def relu(x):
    return max(x, 0)
def train(n):
    joblib.dump(pickle.loads(pickle.dumps(copy.deepcopy(Model()))), path := Path(f"model{n}.pickle").resolve())
    return path
print([(type(model), model.layer.size, model.activation(-1)) for model in map(joblib.load, run(train, range(2)))])
""")

add("checkpoint_of_an_unnamed_class", remedy=MODULE, kept_remedy=MODULE)("""
import pickle
class Saved:
    size = 3
def size(data):
    return pickle.loads(data).size
print(run(size, [pickle.dumps(Saved())]))
""")

add("dispatch_through_globals", remedy=MODULE, kept_remedy=MODULE)("""
def first():
    return 1
def dispatch(name):
    return globals()[name]()
print(run(dispatch, ["first"]))
""")

add("formula_with_eval", remedy=MODULE, kept_remedy=MODULE)("""
from math import sqrt
def evaluate(formula):
    return eval(formula)
print(run(evaluate, ["sqrt(4)"]))
""")

add("global_connection", remedy="'database' cannot be pickled; move", kept_remedy=MODULE)("""
import sqlite3
database = sqlite3.connect(":memory:")
def query(n):
    return database.execute("select ?", [n]).fetchone()
try:
    print(run(query, range(2)))
finally:
    database.close()
""")

add("shared_counter", remedy="Manager()", kept_remedy="Manager()")("""
import multiprocessing
done = multiprocessing.get_context("fork").Value("i")
def work(_):
    with done.get_lock():
        done.value += 1
run(work, range(4))
print(done.value)
""")

add("output_in_a_shared_array", remedy=RETURN, kept_remedy=RETURN)("""
import multiprocessing
import numpy as np
out = np.frombuffer(multiprocessing.RawArray("d", 4))
def work(n):
    out[n] = n + 1
run(work, range(4))
print(out)
""")

add("output_in_a_memmap", remedy=RETURN, kept_remedy=RETURN)("""
import numpy as np
out = np.memmap("out.bin", float, "w+", shape=4)
def work(n):
    out[n] = n + 1
run(work, range(4))
print(out)
""")

add("input_in_a_memmap")("""
import numpy as np
np.save("rows.npy", np.arange(120_000).reshape(4, -1))
rows = np.load("rows.npy", mmap_mode="r")
def total(part):
    return int(rows[1, 7]), part.shape, int(part.flat[1]), int(part.sum())
print(run(total, [rows[2], rows[::-1], rows.T, rows[:, ::2], rows[0, :5]]))
""")

add("arguments_of_the_command_line")("""
import argparse
parser = argparse.ArgumentParser()
parser.add_argument("--factor", type=int)
def scale(n):
    return n * options.factor
if __name__ == "__main__":
    options = parser.parse_args(["--factor", "3"])
    print(run(scale, range(3)))
""")

add("setting_in_a_module")("""
import settings, tools
settings.FACTOR = 5
print(run(tools.scale, range(3)))
""")

add("module_with_a_cache_and_an_unused_setting")("""
import settings, tools
settings.FACTOR = 5
def work(n):
    return tools.square(n)
print(work(1), run(work, range(3)))
""")

add("threads_inside_a_task")("""
from concurrent.futures import ThreadPoolExecutor
def inner(n):
    return n + 1
def outer(count):
    with ThreadPoolExecutor(2) as threads:
        return list(threads.map(inner, range(count)))
print(run(outer, range(3)))
""")

add("settings_of_the_interpreter", starts_executor=True)("""
import sys
from decimal import Decimal, getcontext
getcontext().prec = 50
sys.setrecursionlimit(5000)
def depth(n):
    return n and 1 + depth(n - 1)
def term(n):
    return Decimal(1) / depth(n)
print(run(term, [3, 3000]))
""")

add("initializer_sets_everything", starts_executor=True)("""
import functools, os, sqlite3
import settings, tools
state, threshold = {}, 0.5
class Options:
    factor, names = 1, []
class Prediction:
    def is_positive(self):
        return 0.7 > threshold
class Model:
    def predict(self):
        return Prediction()
@functools.cache
def token():
    return os.urandom(8)
def prepare(factor):
    global model
    model, state["database"], state["token"] = Model(), sqlite3.connect(":memory:"), token()
    Options.factor = work.factor = settings.FACTOR = factor
    Options.names.append("a")
def work(n):
    return model.predict(), Options.factor, Options.names, work.factor, tools.scale(n), state["token"] == token()
settings.FACTOR = 10
results = run(work, range(3), initializer=prepare, initargs=(10,))
threshold = 0.9
print([(prediction.is_positive(), rest) for prediction, *rest in results])
""")

add("arrays_whose_base_is_its_own_base", needs="scipy")("""
import numpy as np
from scipy.spatial.transform import Rotation
print(run(np.shape, [Rotation.identity(count).as_matrix() for count in (1, 20_000)]))
""")

add("generator_seeded_as_it_was_created")("""
import random
rng = random.Random(0)
def trial(scale):
    rng.seed(0)
    return scale * rng.random()
print(run(trial, range(12)))
""")
