"""Each task draws its own random numbers, which depend on the script's seeds, but not on workers or chunks."""

import copy
import os
import random
import subprocess
import sys
from types import ModuleType

import joblib
import numpy as np
import pytest

import rpcnet
from rpcnet.ext.futures import ClusterExecutor
from rpcnet.ext.futures._script import streams

pytestmark = [pytest.mark.medium, pytest.mark.skipif(sys.platform == "win32", reason="Windows has no worker processes")]
COUNT = 12
PLACES = {
    "global": "rng = np.random.default_rng(SEED)\ndef draw(_): return rng.random()",
    "spawned": "rng = np.random.default_rng(SEED)\ndef draw(_): return rng.spawn(1)[0].random()",
    "bit generator": "bits = np.random.Philox(SEED)\ndef draw(_): return np.random.Generator(bits).random()",
    "reserve": "rng = np.random.RandomState(SEED)\nrng.normal()\ndef draw(_): return rng.normal()",
    "other bits": "rng = np.random.RandomState(np.random.PCG64(SEED))\nrng.normal()\ndef draw(_): return rng.normal()",
    "container": "parts = {'dice': [random.Random(SEED)]}\ndef draw(_): return parts['dice'][0].random()",
    "object": "game = argparse.Namespace(rng=random.Random(SEED))\ndef draw(_): return game.rng.gauss()",
    "class": "class Dice:\n rng = random.Random(SEED)\ndef draw(_): return Dice.rng.random()",
    "subclass": "class Dice(random.Random): ...\ndice = Dice(SEED)\ndef draw(_): return dice.random()",
    "bound method": "uniform = random.Random(SEED).random\ndef draw(_): return uniform()",
    "closure": "draw = (lambda rng: lambda _: rng.random())(np.random.default_rng(SEED))",
    "default": "def draw(_, rng=random.Random(SEED)): return rng.random()",
}


def by_joblib(pool, function, items, **options):
    return joblib.Parallel(-1, pool.joblib_backend(), **options)(map(joblib.delayed(function), items))


def by_submit(pool, function, items):
    return [future.result() for future in [pool.submit(function, item) for item in items]]


def script_of(monkeypatch, text, seed=1):
    monkeypatch.setitem(sys.modules, "__main__", module := ModuleType("__main__"))
    exec(f"import argparse, functools, os, random\nimport numpy as np\nSEED = {seed}\n{text}", vars(module))
    return module


@pytest.fixture(scope="module")
def isolating():
    with ClusterExecutor(2) as executor:
        yield executor


@pytest.fixture(scope="module")
def keeping():
    with ClusterExecutor(1, keep_globals=True) as executor:
        yield executor


@pytest.mark.parametrize("place", PLACES)
def test_numbers_depend_on_the_seed_but_not_on_workers_or_chunks(isolating, keeping, monkeypatch, caplog, place):
    def new_function(seed=1):
        return script_of(monkeypatch, PLACES[place], seed).draw

    items = range(COUNT)
    numbers = list(isolating.map(new_function(), items, chunksize=1))
    assert len(set(numbers)) == COUNT
    assert list(isolating.map(new_function(), items, chunksize=5)) == numbers
    assert list(keeping.map(new_function(), items)) == numbers
    assert by_joblib(isolating, new_function(), items, batch_size=5) == numbers
    assert by_joblib(keeping, new_function(), items) == numbers
    assert by_submit(keeping, new_function(), range(3)) == by_submit(isolating, new_function(), range(3))
    assert set(numbers).isdisjoint(isolating.map(new_function(seed=2), items))
    assert not caplog.text


@pytest.mark.parametrize("most_known", [1, 1024])
def test_no_two_calls_and_no_two_executors_share_a_stream(isolating, keeping, monkeypatch, most_known):
    monkeypatch.setattr(streams, "_MAX_KNOWN", most_known)
    monkeypatch.setattr(streams, "_known", streams._KnownGenerators())
    script = script_of(monkeypatch, "rngs = [random.Random(n) for n in range(3)]\ndraw = lambda n: rngs[0].random()")
    numbers = []
    for pool in isolating, keeping, isolating:
        numbers += [*pool.map(script.draw, range(3)), *by_submit(pool, script.draw, range(3))]
        numbers += by_joblib(pool, script.draw, range(3))
    own_number = script.rngs[0].random()
    assert own_number == random.Random(0).random()
    assert len({*numbers, own_number}) == 28


@pytest.mark.parametrize("executor", ["isolating", "keeping"])
def test_the_classes_and_functions_of_items_get_streams(request, monkeypatch, executor):
    text = """
rng, other = random.Random(SEED), random.Random(SEED + 1)
class Job:
    def __call__(self):
        return rng.random()
jobs = [lambda: other.random(), Job()] * 4
"""
    script = script_of(monkeypatch, text)
    assert len(set(request.getfixturevalue(executor).map(lambda job: job(), script.jobs))) == 8


def test_a_generator_among_the_arguments_is_a_plain_copy(isolating, monkeypatch):
    script = script_of(monkeypatch, "table = [0]\nclass Game:\n def play(self): return table[0] + self.rng.random()")
    game = script.Game()
    game.rng = np.random.default_rng(5)
    numbers = [isolating.submit(game.play).result(), *isolating.map(script.Game.play, [game])]
    assert numbers == [copy.deepcopy(game).play()] * 2


def test_a_cache_lasts_if_its_function_only_refers_to_a_generator(keeping, monkeypatch):
    text = """
model = argparse.Namespace(rng=np.random.default_rng(SEED), size=8)
token = functools.cache(lambda name: os.urandom(model.size))
def work(name):
    return token(name)
"""
    assert len(set(keeping.map(script_of(monkeypatch, text).work, "abab"))) == 2


SEEDED = """
import random, sys
random.seed(7)
import numpy as np
from rpcnet.ext.futures import ClusterExecutor

np.random.seed(7)
rng = np.random.default_rng(7)

def load():
    global sources
    sources = (rng,)

def draw(_):
    return random.random(), np.random.rand(), sources[0].random()

with ClusterExecutor(int(sys.argv[1]), initializer=load) as pool:
    for _ in range(2):
        for numbers in pool.map(draw, range(10), chunksize=int(sys.argv[1])):
            print(*numbers)
print(random.random() == random.Random(7).random(), np.random.rand() == np.random.RandomState(7).rand())
"""


@pytest.mark.slow
def test_a_seeded_script_repeats_its_numbers_with_other_workers(tmp_path):
    (tmp_path / "script.py").write_text(SEEDED)
    outputs = [subprocess.check_output([sys.executable, "script.py", n], cwd=tmp_path, text=True) for n in "12"]
    assert outputs[0] == outputs[1]
    *numbers, is_random_untouched, is_numpy_untouched = outputs[0].split()
    assert len(set(numbers)) == 60
    assert is_random_untouched == is_numpy_untouched == "True"


@pytest.mark.slow
def test_a_global_generator_that_the_initializer_seeds_is_left_alone():
    random.random()
    with ClusterExecutor(1, initializer=random.seed, initargs=[3]) as pool:
        numbers = list(pool.map(lambda _: random.random(), range(3), chunksize=3))
    expected = random.Random(3)
    assert numbers == [expected.random() for _ in range(3)]


def test_a_script_without_generators_sends_no_seeds():
    program = """
import numpy.random
from rpcnet.ext.futures import ClusterExecutor
from rpcnet.ext.futures._script import streams
with ClusterExecutor(1) as pool:
    print(*pool.map(lambda _: streams.worker.task, range(2)), pool.submit(lambda: streams.worker.task).result())
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "None None None\n"


SALTS = {
    "cache": "@functools.cache\ndef salts():\n return helper()\ndef helper():\n return rng.random()",
    "global": "TABLE = None\ndef salts():\n global TABLE\n if TABLE is None:\n  TABLE = rng.random()\n return TABLE",
    "list": "TABLE = []\ndef salts():\n if TABLE:\n  return TABLE[0]\n TABLE.append(rng.random())\n return TABLE[0]",
}
TASKS = """
def sign(_): return salts()
def draw(_): return rng.random()
def both(_): return salts(), rng.random()
"""


@pytest.fixture(scope="module")
def modules(tmp_path_factory):
    """A directory on the path of the script and of the workers, and an executor."""
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(directory := tmp_path_factory.mktemp("modules"))
        with ClusterExecutor(2) as pool:
            yield directory, pool


@pytest.fixture
def load(modules, monkeypatch):
    def load(text, *, as_script=False):
        name = f"salted_{os.urandom(4).hex()}"
        (path := modules[0] / f"{name}.py").write_text(
            f"import functools, random\nrng = random.Random(0)\n{text}{TASKS}"
        )
        module = ModuleType("__main__" if as_script else name)
        module.__file__ = str(path)
        monkeypatch.setitem(sys.modules, module.__name__, module)
        exec(compile(path.read_text(), path, "exec"), vars(module))
        return module

    return load


@pytest.mark.parametrize("as_script", [False, True], ids=["module", "script"])
@pytest.mark.parametrize("form", SALTS)
def test_all_workers_keep_the_same_values_even_after_other_tasks_have_drawn(modules, load, form, as_script):
    module = load(SALTS[form], as_script=as_script)
    _, pool = modules
    assert len(set(pool.map(module.draw, range(6), chunksize=1))) == 6
    assert set(pool.map(module.sign, range(6), chunksize=1)) == {random.Random(0).random()}
    assert len(set(pool.map(module.draw, range(6), chunksize=1))) == 6
    with pytest.raises(rpcnet.ConfigError, match=r"keeps what it draws from .*rng, "):
        pool.submit(module.both, 0).result()


@pytest.mark.parametrize(
    "text",
    [
        "@functools.cache\ndef salts(key=0):\n return rng.random()",
        "@functools.cache\ndef salts():\n return [rng]",
        "TABLE = {}\ndef salts(key=0):\n if key not in TABLE:\n  TABLE[key] = rng.random()\n return TABLE[key]",
        f"def other(source=rng): ...\n{SALTS['cache']}",
    ],
)
def test_a_kept_value_is_refused_if_its_generator_may_be_drawn_from_again(modules, load, text):
    with pytest.raises(rpcnet.ConfigError, match="Give that code a generator of its own"):
        list(modules[1].map(load(text).sign, range(2)))


@pytest.mark.parametrize(
    "text",
    [
        f"{SALTS['cache']}\nsalts()",
        "SPARE = []\ndef salts():\n if not SPARE:\n  SPARE.append(rng.random())\n return SPARE.pop()",
        "@functools.cache\ndef salts():\n rng = random.Random(1)\n return rng.random()",
    ],
    ids=["drawn at the import", "emptied again", "own generator"],
)
def test_tasks_get_streams_if_no_kept_value_depends_on_them(modules, load, text):
    assert len({number for _, number in modules[1].map(load(text).both, range(6), chunksize=1)}) == 6


SAMPLER = "def salts():\n return sampler()()\n@functools.cache\ndef sampler():\n "
LAZY = "KEPT = None\ndef salts():\n global KEPT\n if not KEPT:\n  "
DRAWN_LATER = {
    "lambda": SAMPLER + "return lambda: rng.random()",
    "lambda in a dict": SAMPLER.replace("()()", "()['a']()") + "return {'a': lambda: rng.random()}",
    "method": SAMPLER + "return rng.random",
    "inner function": SAMPLER + "def sample():\n  return rng.random()\n return sample",
    "iterator": LAZY + "KEPT = (rng.random() for _ in range(9))\n return next(KEPT)",
    "buffer": LAZY + "KEPT = [rng.random()]\n spare = KEPT\n return spare.pop()",
}


@pytest.mark.parametrize("as_script", [False, True], ids=["module", "script"])
@pytest.mark.parametrize("form", DRAWN_LATER)
def test_code_that_is_kept_and_draws_in_each_task_gets_streams(modules, load, form, as_script):
    numbers = set(modules[1].map(load(DRAWN_LATER[form], as_script=as_script).sign, range(6), chunksize=1))
    assert (len(numbers), random.Random(0).random() in numbers) == (6, False)


@pytest.mark.parametrize(
    "text",
    [
        "@functools.cache\ndef salts():\n return sum(many())\ndef many():\n return (rng.random() for _ in 'a')",
        "@functools.cache\ndef salts():\n def one():\n  return rng.random()\n return one()",
    ],
)
def test_code_that_a_cached_function_runs_itself_gives_all_workers_the_same_value(modules, load, text):
    assert set(modules[1].map(load(text).sign, range(6), chunksize=1)) == {random.Random(0).random()}
