"""``keep_globals``, the memory of waiting tasks, large arrays and memmaps, and the warnings about them."""

import contextvars
import copy
import decimal
import gc
import importlib
import itertools
import os
import pickle
import platform
import random
import subprocess
import sys
import time
import tracemalloc
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from types import ModuleType

import joblib
import numpy as np
import pytest

from rpcnet.ext.futures import ClusterExecutor, WorkerLost, _pickles
from rpcnet.ext.futures._dispatcher import Dispatcher
from rpcnet.ext.futures._script import functions
from rpcnet.ext.futures._script.kept import MAX_FUNCTIONS, MAX_KEPT_BYTES, Kept
from rpcnet.ext.futures._script.picklers import Contents
from rpcnet.ext.futures._warnings import advisor

pytestmark = [pytest.mark.medium, pytest.mark.skipif(sys.platform != "linux", reason="only Linux has sealed files")]
SCRIPT = """
import os, time
import numpy as np

class Counted:
    def __reduce__(self):
        pickled.append(1)
        return os.urandom, (8,)

class Item:
    def read(self):
        return calls, len(words)

pickled, token, calls, words = [], Counted(), 0, {str(n): n for n in range(20_000)}

def count(*_):
    global calls
    calls += 1
    return calls, token, len(words)

def hold(path):
    while not path.exists():
        time.sleep(0.01)
"""


@pytest.fixture(scope="module")
def isolating():
    with ClusterExecutor(1) as executor:
        yield executor


@pytest.fixture(scope="module")
def keeping():
    with ClusterExecutor(1, keep_globals=True) as executor:
        yield executor


@pytest.fixture
def script(monkeypatch, request):
    """A module ``__main__``, whose functions no worker has kept."""
    monkeypatch.setitem(sys.modules, "__main__", module := ModuleType("__main__"))
    module.run = lambda text: exec(compile(text, request.node.name, "exec"), vars(module))
    module.run(SCRIPT)
    return module


@pytest.fixture
def pool(isolating):
    isolating._dispatcher.advisor = advisor.Advisor(keeps_globals=False)
    return isolating


@pytest.fixture
def release(pool, script, tmp_path):
    """Occupy the worker, and the place behind it, until this function is called."""
    held = [pool.submit(script.hold, tmp_path / "go") for _ in range(2)]
    yield (tmp_path / "go").touch
    (tmp_path / "go").touch()
    wait(held)


@pytest.fixture
def function_bytes(monkeypatch):
    """What each call has carried of its function."""
    sizes, parts_of = [], Dispatcher._function_parts

    def noting(self, chunk):
        sizes.append(sum(map(len, parts := parts_of(self, chunk))))
        return parts

    monkeypatch.setattr(Dispatcher, "_function_parts", noting)
    return sizes


# --- keep_globals


def test_maps_and_submits_share_a_function_until_a_global_is_assigned(keeping, script):
    results = [*keeping.map(script.count, range(3)), *keeping.map(script.count, range(3))]
    results += [keeping.submit(script.count).result() for _ in range(3)]
    assert sorted(results) == [(n, results[0][1], 20_000) for n in range(1, 10)]
    assert len(script.pickled) == 3
    script.words = {}
    assert keeping.submit(script.count).result()[::2] == (1, 0)


def test_map_and_joblib_see_a_change_in_place_and_submit_does_afterwards(keeping, script):
    keeping.submit(script.count)
    script.words["new"] = 0
    assert keeping.submit(script.count).result()[2] == 20_000
    assert next(keeping.map(script.count, [0]))[2] == keeping.submit(script.count).result()[2] == 20_001
    for size in 20_002, 20_003:
        script.words[size] = 0
        results = joblib.Parallel(-1, keeping.joblib_backend())(map(joblib.delayed(script.count), range(30)))
        assert sorted(results) == [(n, results[0][1], size) for n in range(1, 31)]


def test_closures_and_fixed_arguments_are_kept_and_items_are_copies(keeping):
    seen, fixed, large = [], [], np.zeros(50_000)

    def note(fixed, item):
        for each in seen, fixed, item:
            each.append(0)
        return len(seen), len(fixed), len(item), large[0]

    assert [keeping.submit(partial(note, fixed), item=[]).result() for _ in range(2)] == [(1, 1, 1, 0), (2, 2, 1, 0)]
    large = np.ones(50_000)
    assert keeping.submit(partial(note, fixed), []).result() == (1, 1, 1, 1)


def test_equal_objects_do_not_share_their_state(keeping):
    class Account:
        total = 0

        def add(self, amount):
            self.total += amount
            return self.total

    assert [keeping.submit(Account().add, 10).result() for _ in range(3)] == [10] * 3
    assert joblib.Parallel(-1, keeping.joblib_backend())(joblib.delayed(Account().add)(1) for _ in range(9)) == [1] * 9


def test_submit_recovers_from_a_missing_global_and_from_an_argument_that_cannot_be_loaded(keeping, script):
    script.run("""
def late(*_):
    return len(words) * factor + getattr(Item, "extra", 0)
class Import:
    def __reduce__(self):
        return __import__, ("no_such_module",)
class Unloadable:
    needs = Import()
""")
    assert type(keeping.submit(script.late).exception()) is NameError
    script.factor = 0
    assert keeping.submit(script.late).result() == 0
    script.Item.extra = 1
    assert keeping.submit(script.late).result() == 1
    assert type(keeping.submit(script.late, script.Unloadable).exception()) is ModuleNotFoundError
    assert keeping.submit(script.late).result() == 1


def test_by_default_a_function_in_an_item_has_the_globals_of_that_moment(pool, script):
    script.run("""
options = {}
nested = [options]
def job():
    nested[0]["done"] = True
    return nested[0]["rate"]
def apply(job):
    return job(), len(options)
""")
    jobs = (script.options.update(rate=n) or script.job for n in range(3))
    assert list(pool.map(script.apply, jobs)) == [(0, 2), (1, 2), (2, 2)]


def test_a_function_in_an_item_that_shares_nothing_leaves_the_mapped_one_alone(pool, script):
    script.run("names = ['a']\ndef job(): return names\ndef apply(job): return job(), count()[0]")
    assert (list(pool.map(script.apply, [script.job] * 3)), script.pickled) == ([(["a"], 1)] * 3, [1])


@pytest.mark.slow
def test_beside_a_connection_of_the_initializer_only_caches_without_effects_last(script):
    script.run("""
import functools, sqlite3
table = {}
def connect():
    global database
    database = sqlite3.connect(":memory:")
setup = functools.cache(lambda: table.update(database.execute("select 1, 2")))
draw = functools.cache(lambda: database.execute("select random()").fetchone())
def work(_):
    return setup() or table.get(1), draw()
""")
    with ClusterExecutor(1, initializer=script.connect) as pool:
        assert [each[0] for each in set(pool.map(script.work, range(4)))] == [2]


CACHED_FUNCTION = """
import functools, os
kind = int
load = functools.cache(lambda: (os.urandom(8), lambda: kind(1)))
def read():
    return load()[0], load()[1]()
def switch(other):
    global kind
    kind = other
    return read()
def switch_by_key(other):
    globals()["kind"] = other
    return read()
def switch_by_text(other):
    exec("global kind; kind = other")
    return read()
"""


@pytest.mark.parametrize("switch", ["switch", "switch_by_key", "switch_by_text"])
def test_a_function_in_a_cache_sees_what_a_task_of_another_function_assigns(pool, script, switch):
    script.run(CACHED_FUNCTION)
    assert pool.submit(script.read).result()[1] == 1
    assert pool.submit(getattr(script, switch), str).result()[1] == "1"
    assert pool.submit(script.read).result()[1] == 1


@pytest.mark.parametrize("expression", ["eval('scale')", "globals()['scale']", "eval('scale', globals())"])
def test_a_function_in_a_cache_that_computes_a_name_reads_the_globals_of_the_current_task(pool, script, expression):
    script.run(f"""
import functools
scale = 0
load = functools.cache(lambda: lambda: {expression})
def work(_):
    return scale, load()()
""")
    for number in range(3):
        script.run(f"scale = {number}")
        assert pool.submit(script.work, None).result() == (number, number)


def test_a_function_in_a_cache_has_the_closure_of_the_current_task(pool, script):
    script.run("""
import functools
def make():
    scale = 1
    load = functools.cache(lambda: lambda: scale)
    def work(number):
        nonlocal scale
        scale = number
        return load()()
    return work
""")
    assert list(pool.map(script.make(), [1, 2, 3])) == [1, 2, 3]


def test_closures_in_an_item_or_a_result_share_their_variables(pool, script):
    script.run("""
def make_tally(total):
    def add(count):
        nonlocal total
        total += count
    return add, lambda: total
def work(tally):
    tally[0](10)
    return tally[1](), tally
""")
    for number, (total, (add, read)) in enumerate(pool.map(script.work, map(script.make_tally, range(3)))):
        add(100)
        assert (total, read()) == (number + 10, number + 110)


@pytest.mark.slow
@pytest.mark.parametrize("keep_globals", [False, True])
def test_entries_of_the_initializer_last(script, caplog, keep_globals):
    script.run("""
import argparse, functools
OPTIONS, LIMITS = argparse.Namespace(rate=0), {"size": 0}
load_model = functools.cache(lambda: {"options": OPTIONS})
load_steps = functools.cache(lambda: [lambda: LIMITS["size"]])
def warm_up():
    load_model()["is_fitted"] = True
    load_steps()
def work(number):
    if number:
        OPTIONS.rate = LIMITS["size"] = np.float64(number)
    return load_model()["is_fitted"], len(load_steps())
""")
    with ClusterExecutor(1, initializer=script.warm_up, keep_globals=keep_globals) as pool:
        assert (list(pool.map(script.work, [0, 0])), caplog.messages) == ([(True, 1)] * 2, [])
        assert list(pool.map(script.work, [1, 2])) == [(True, 1)] * 2


@pytest.mark.slow
@pytest.mark.parametrize("filling", ["table = dict(rows)", "table.update(rows)", "table[0] = dict(rows)"])
def test_the_table_of_an_initializer_needs_no_further_memory(script, filling):
    script.run(f"""
import tracemalloc
table = dict([(0, None), (7, (7, "a"))])
def load():
    global table
    import numpy.random  # The worker would import it later, if an earlier test has seeded it.
    rows = ((n, (n, "a")) for n in range(200_000))
    {filling}
    tracemalloc.start()
def look_up(key):
    return table[key], tracemalloc.get_traced_memory()[1]
""")
    with ClusterExecutor(1, initializer=script.load) as pool:
        row, peak = pool.submit(script.look_up, 7).result()
    assert row == (7, "a")
    assert peak < 1_000_000


def test_a_global_does_not_travel_because_a_class_in_a_task_has_a_property_of_its_name(pool, script):
    script.run("""
def work(is_large):
    class Session:
        size = 2 if is_large else 1
        @property
        def token(self):
            return self.size
        @token.setter
        def token(self, value): ...
    return Session().token
""")
    assert (pool.submit(script.work, is_large=True).result(), script.pickled) == (2, [])


def test_with_kept_globals_an_assignment_empties_no_cache(keeping, script):
    script.run(CACHED_FUNCTION)
    tokens, values = zip(*keeping.map(script.switch, [int, int, str]), strict=True)
    assert (len(set(tokens)), values) == (1, (1, 1, "1"))


def test_a_cache_stops_lasting_when_only_a_later_entry_has_an_effect_or_an_object_of_its_task(script):
    script.run("""
import functools
rates = {"usd": 1, "eur": 2}
ensure = functools.cache(lambda name: rates.setdefault(name, 7))
def work(name):
    return ensure(name) and rates.get(name)
MISSING = object()
find = functools.cache(lambda name: rates.get(name, MISSING))
def lacks(name):
    return find(name) is MISSING
""")
    with ClusterExecutor(1) as pool:
        assert list(pool.map(script.work, ["usd", "eur", "chf", "chf"])) == [1, 2, 7, 7]
        assert list(pool.map(script.lacks, ["usd", "eur", "chf", "chf"])) == [False, False, True, True]


def test_the_class_of_an_item_has_the_globals_of_whichever_function_gets_it(keeping, script):
    script.run("def once(item): return count() and item.read()\ndef twice(item): return count() and once(item)")
    results = [keeping.submit(function, script.Item()).result()[0] for function in [script.once, script.twice] * 3]
    assert results == [1, 2, 2, 4, 3, 6]


def test_a_kept_function_travels_again_only_to_a_worker_that_lacks_it(keeping, script, function_bytes, monkeypatch):
    monkeypatch.setattr(keeping._dispatcher, "uses_files", False)
    assert [next(keeping.map(script.count, [0]))[0] for _ in range(2)] == [1, 2]
    assert list(map(bool, function_bytes)) == [True, False]
    assert type(keeping.submit(os._exit, 1).exception()) is WorkerLost
    assert sorted(each[0] for each in keeping.map(script.count, range(9), chunksize=3)) == [*range(1, 10)]


def test_the_number_and_the_size_of_kept_functions_are_limited(keeping, script):
    for others, expected in (0, 1), (MAX_FUNCTIONS - 1, 2), (MAX_FUNCTIONS, 1):
        wait([keeping.submit(partial(abs, number)) for number in range(others)])
        assert keeping.submit(script.count).result()[0] == expected
    kept = Kept()
    assert [kept.put(b"%d" % size, size, size) for size in (1, 2, MAX_KEPT_BYTES - 2)] == [0, 0, 1]
    assert (kept.put(b"huge", "huge", 2 * MAX_KEPT_BYTES), kept.get(b"huge")) == (MAX_KEPT_BYTES, "huge")


@pytest.mark.slow
def test_threads_share_a_host_whose_workers_crash_and_forget_functions(script, tmp_path):
    script.run("""
def work(factor, directory, item, n):
    if n == 7 and factor % 16 == 0 and not (directory / str(factor)).exists():
        (directory / str(factor)).touch()
        os._exit(1)
    return factor * words[str(n)] + item.read()[0]
""")

    def batch(factor):
        function, items = partial(script.work, factor, tmp_path), [script.Item()] * 9
        futures = [pool.submit(function, items[0], n) for n in range(2)]
        return [*pool.map(function, items, range(2, 9), chunksize=3), *(each.result() for each in futures)]

    factors = [*range(1, MAX_FUNCTIONS + 4), 1, 2]
    options = {"hosts": ["localhost"], "keep_globals": True, "idempotent": True}
    with ClusterExecutor(2, **options) as pool, ThreadPoolExecutor(4) as threads:
        assert [*map(sorted, threads.map(batch, factors))] == [[each * n for n in range(9)] for each in factors]


# --- memory


MODELS = {
    "small arrays": lambda: [np.full(1000, n) for n in range(250)],
    "dict": lambda: {n: f"{n:1000}" for n in range(2000)},
    "slice": lambda: np.arange(500_000)[::2],
    "sparse bytes": lambda: [bytearray(n) + b"1" + bytes(200_000 - n) for n in range(1, 11)],
}


@pytest.mark.parametrize("form", ["closure", "last argument", "item"])
@pytest.mark.parametrize("kind", [pytest.param(each, marks=[pytest.mark.slow] * (each != "dict")) for each in MODELS])
def test_waiting_tasks_share_the_equal_parts_of_their_pickles(pool, release, kind, form):
    model, names = MODELS[kind](), [[f"name{n}" for n in range(count)] for count in range(20)]
    tracemalloc.start()
    try:
        if form == "item":
            results = pool.map(lambda item: (item[0], len(item[1])), [(each, model) for each in names])
        elif form == "closure":
            futures = [pool.submit(lambda name: (name, len(model)), each) for each in names]
        else:
            futures = [pool.submit(lambda name, model: (name, len(model)), each, model=model) for each in names]
        size = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    release()
    assert size < 8_000_000  # each has 2 MB
    assert list(results if form == "item" else (each.result() for each in futures)) == [(n, len(model)) for n in names]


def test_streams_that_differ_in_one_byte_are_not_confused(pool, release):
    model, futures = [np.zeros(1000, "u1") for _ in range(300)], []
    for number in range(10):
        model[100][number] = 1
        futures.append(pool.submit(np.sum, model))
    release()
    assert [each.result() for each in futures] == [*range(1, 11)]


THOUSAND_SUBMITS = """
import resource, sys, time, os
import numpy as np
from rpcnet.ext.futures import ClusterExecutor

model = [np.full(6250, n) for n in range(1000)]
with ClusterExecutor(1, hosts=sys.argv[1:] or None) as pool:
    pool.submit(lambda: list(iter(lambda: time.sleep(0.1) or os.path.exists("go"), True)))
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    futures = [pool.submit(lambda n: model[n][0], n) for n in range(1000)]
    print((resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) * 1024 // 10**6)
    assert all([each.cancel() for each in futures[2:-1]])
    open("go", "w").close()
assert futures[-1].result() == 999
"""


@pytest.mark.release
@pytest.mark.parametrize("hosts", [[], ["localhost"]])
def test_a_thousand_submits_with_a_model_of_50_mb_take_less_than_300_mb(hosts, tmp_path):
    megabytes = int(subprocess.check_output([sys.executable, "-c", THOUSAND_SUBMITS, *hosts], cwd=tmp_path))
    print(megabytes, "MB")
    assert megabytes < 300


def test_only_copies_that_are_not_shared_lead_to_a_warning(pool, release, monkeypatch, caplog):
    monkeypatch.setattr(advisor, "WAITING_BYTES", 2_000_000)
    pool._dispatcher.advisor = advisor.Advisor(keeps_globals=False)
    pool.map(len, [np.ones(20_000)] * 30)
    assert not caplog.text
    pool.map(len, [np.full(20_000, n) for n in range(40)])
    assert caplog.text.count("use map() with buffersize=") == 1


@pytest.mark.parametrize("uses_files", [True, False])
def test_a_large_array_is_private_to_each_task_of_a_long_chunk(pool, uses_files, function_bytes, monkeypatch):
    monkeypatch.setattr(pool._dispatcher, "uses_files", uses_files)
    table = np.zeros(2_500_000)

    def change(number):
        table[-1] += number
        vars(sys).setdefault("rows", []).append((number, table[-1:]))
        return table[-1], all(row[0] == n for n, row in sys.rows[:100:9])

    assert list(pool.map(change, range(300))) == [(n, True) for n in range(300)]
    assert len(function_bytes) < 60
    pool.submit(delattr, sys, "rows").result()


def test_the_script_may_rewrite_the_file_of_a_small_memmap(pool, release, tmp_path):
    futures = []
    for number in range(3):
        np.save(tmp_path / "rows.npy", np.full(20_000, number))
        futures.append(pool.submit(np.max, np.load(tmp_path / "rows.npy", mmap_mode="r")))
    release()
    assert [each.result() for each in futures] == [0, 1, 2]


@pytest.fixture
def huge(tmp_path):
    """A memmap above the limit of a pickle, on a sparse file."""
    layout = {"dtype": "i8", "offset": 5000, "shape": (_pickles.MAX_BYTES // 100_000, 30_000)}
    np.memmap(tmp_path / "huge", mode="w+", **layout)[-3:, 2] = 1, 2, 3
    return np.memmap(tmp_path / "huge", mode="r", **layout)


@pytest.mark.parametrize("uses_files", [True, False])
def test_a_huge_memmap_is_not_copied_and_survives_its_name(pool, release, huge, uses_files, monkeypatch, caplog):
    monkeypatch.setattr(pool._dispatcher, "uses_files", uses_files)
    rows = pool.map(lambda row: row.__iadd__(1)[2], np.asarray(huge)[-3:])
    whole = pool.submit(lambda turned: (huge[-1, 2], turned[1, 1]), huge[::-1, ::2])
    os.unlink(huge.filename)  # noqa: PTH108
    release()
    assert [*rows, pool.submit(np.max, huge[-1]).result()] == [2, 3, 4, 3]
    assert whole.result() == (3, 2) if uses_files else "the limit is" in str(whole.exception())
    assert not caplog.text


def test_a_change_to_a_huge_memmap_fails_its_tasks(pool, release, huge):
    future = pool.submit(np.max, np.asarray(huge)[-1])
    os.utime(huge.filename, (0, 0))
    release()
    with pytest.raises(OSError, match="huge has changed while a task was using its memmap"):
        future.result()


# --- warnings


@pytest.mark.parametrize("form", ["map", "submit"])
def test_copies_that_cost_more_than_their_tasks_lead_to_keep_globals(pool, script, form, caplog):
    pool._dispatcher.advisor._patience = 0.005
    pool.submit(len, script.words).result()
    assert not caplog.text
    list(pool.map(script.count, range(40))) if form == "map" else wait([pool.submit(script.count) for _ in range(20)])
    [message] = caplog.messages
    assert "the largest global is 'words', with 0.2 MB; ClusterExecutor(keep_globals=True)" in message


def test_only_an_edited_module_that_tasks_use_is_reported_after_its_reload(pool, tmp_path, monkeypatch, caplog):
    monkeypatch.syspath_prepend(tmp_path)
    pool.submit(lambda: sys.path.append(str(tmp_path))).result()
    texts = {"inner": "def one(): return 1", "outer": "from inner import one\ndef two(): return one() + 1", "plots": ""}
    for name, text in texts.items():
        (tmp_path / f"{name}.py").write_text(text)
    inner, outer, plots = map(importlib.import_module, texts)
    try:
        assert pool.submit(outer.two).result() == 2
        for module, is_edited in (inner, False), (plots, True), (inner, True):
            assert not caplog.text
            os.utime(module.__file__, (0, is_edited * (time.time() + 1)))
            importlib.reload(module)
            assert list(pool.map(lambda _: outer.two(), [0])) == [2]
    finally:
        for name in texts:
            del sys.modules[name]
    assert "the module inner has changed" in caplog.text


@pytest.mark.slow
def test_failures_are_reported_once_nobody_can_read_them(caplog):
    with ClusterExecutor(1) as pool:
        pool.map(int, "x" * 3)
        pool.submit(int, "y")
        late, forgotten, results = pool.submit(int, "z"), pool.submit(divmod, 1, 0), pool.map(int, "ab")
        wait([late, forgotten])
        gc.collect()
    [message] = caplog.messages
    assert message.startswith("4 of the executor's tasks failed on ")
    assert "the first error was ValueError: invalid literal" in message
    for read in late.result, partial(list, results):
        with pytest.raises(ValueError, match="invalid literal"):
            read()
    pool._dispatcher._unread.report(is_final=True)
    assert caplog.messages[1].startswith("1 of the executor's")
    assert "ZeroDivisionError" in caplog.messages[1]


def test_the_script_may_overwrite_a_submitted_slice_of_a_huge_memmap(pool, release, huge, caplog):
    future = pool.submit(np.max, huge[-1])
    np.memmap(huge.filename, mode="r+")[-100:] = 1
    release()
    assert (future.result(), caplog.text) == (3, "")


DECORATED = """
class Options(dict):
    def __get__(self, *_):
        return self

options = Options()
configure, configured = lambda: options.update(factor=5), lambda: options.get("factor")
"""


@pytest.mark.slow
def test_each_task_starts_from_the_settings_of_the_script_and_of_the_initializer(script):
    def more_digits(_):
        decimal.getcontext().prec += 2
        return decimal.getcontext().prec

    exec(DECORATED, vars(script))
    with decimal.localcontext(prec=12), ClusterExecutor(1, initializer=script.configure) as pool:
        assert list(pool.map(more_digits, range(4), chunksize=2)) == [14] * 4
        assert pool.submit(script.configured).result() == 5


@pytest.mark.slow
def test_a_decimal_context_in_another_variable_does_not_apply_to_tasks():
    def configure():
        contextvars.ContextVar("money").set(decimal.Context(prec=4))

    with ClusterExecutor(1, initializer=configure) as pool:
        assert pool.submit(lambda: decimal.getcontext().prec).result() == 28


def test_a_long_stream_is_loaded_without_another_copy():
    stream = pickle.dumps(rows := [os.urandom(size) for size in [1000] * 2000 + [500_000]], 5)
    pickled = _pickles.Pickle([stream[at : at + 300_001] for at in range(0, len(stream), 300_001)], (), len(stream))
    tracemalloc.start()
    try:
        assert pickled.load() == rows
        assert tracemalloc.get_traced_memory()[1] < 1.5 * len(stream)
    finally:
        tracemalloc.stop()


IN_A_CYCLE = """
import gc, sys, weakref
text = bytes(25 << 20)

def freed(_):
    vars(sys).setdefault("copies", []).append(weakref.ref(freed))
    return text and sum(each() is None for each in sys.copies)
"""


@pytest.mark.slow
def test_large_globals_of_earlier_tasks_do_not_wait_for_the_usual_collections(script):
    exec(IN_A_CYCLE, vars(script))
    with ClusterExecutor(1, initializer=gc.set_threshold, initargs=[10**9]) as pool:
        assert max(pool.map(script.freed, range(4))) >= 2


LARGE_GLOBALS = """
import gc
from pathlib import Path
table = np.zeros(1_000_000)
def megabytes():
    return int(Path("/proc/self/status").read_text().split("RssAnon:")[1].split()[0]) // 1000
def assign(number):
    global grid
    grid = np.full(1_000_000, number)
    return megabytes()
def overwrite(number):
    table[:] = number
    return megabytes()
def grow_old(number):
    gc.collect(1)
    return assign(number)
class Simulation:
    def __call__(self, number):
        vars(os)["simulation"] = self
        return assign(number)
stored = Simulation()
"""


@pytest.mark.slow
@pytest.mark.parametrize(("task", "limit"), [("assign", 50), ("overwrite", 50), ("grow_old", 200), ("stored", 200)])
def test_what_tasks_store_in_their_globals_does_not_pile_up(pool, script, task, limit):
    script.run(LARGE_GLOBALS)
    function = getattr(script, task)
    sizes = [*pool.map(function, range(60)), *(pool.submit(function, number).result() for number in range(30))]
    assert max(sizes) - sizes[0] < limit


def test_a_function_that_outlasts_its_task_keeps_its_globals(pool, script):
    script.run(LARGE_GLOBALS + "def leave(): assign(7); os.left = lambda: grid[0]")
    pool.submit(script.leave).result()
    list(pool.map(script.assign, range(8)))
    assert pool.submit(lambda name: vars(os).pop(name)(), "left").result() == 7


SINGLETON = """
class Model:
    pass
def predict():
    if not hasattr(Model, "weights"):
        Model.weights = os.urandom(8)
    return Model.weights
"""


def test_what_a_task_stores_on_a_class_outlasts_a_garbage_collection(pool, script):
    script.run(SINGLETON)
    weights = pool.submit(script.predict).result()
    pool.submit(gc.collect).result()
    assert pool.submit(script.predict).result() == weights


TEMPORARY_MEMORY = """
import resource
def page_faults():
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt
def shrink(_):
    before = page_faults()
    b"x" * 24_000_000
    time.sleep(0.01)  # A worker checks its size at most every 5 ms.
    return page_faults() - before
"""


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other allocators return large blocks immediately")
def test_tasks_reuse_the_memory_that_earlier_ones_have_freed(script):
    script.run(TEMPORARY_MEMORY)
    with ClusterExecutor(1) as pool:
        assert sorted(pool.map(script.shrink, range(20)))[10] < 100


ENUM_WITH_TABLE = """
import enum
class Index:
    def __reduce__(self):
        return tempfile.mkdtemp, (None, None, loads)
class Colour(enum.Enum):
    RED = 1
    def label(self):
        return labels[self]
index = Index()
labels = {Colour.RED: "red"}
def describe(number):
    return index and Colour(number).label()
"""


def test_an_enum_with_a_table_of_its_members_does_not_load_the_globals_again(keeping, script, tmp_path):
    script.run(f"import tempfile; loads = {str(tmp_path)!r}{ENUM_WITH_TABLE}")
    assert list(keeping.map(script.describe, [1, 1])) == ["red", "red"]
    assert len(list(tmp_path.iterdir())) == 1


ENUM_WITH_HASH = """
import enum
class Suit(enum.Enum):
    CLUBS, DIAMONDS, HEARTS, SPADES = range(4)
    __hash__ = {own_hash}
    def is_known(self):
        return self in known
known = set(Suit)
def count_known():
    return sum(suit.is_known() for suit in Suit)
"""


@pytest.mark.parametrize("own_hash", ["object.__hash__", "lambda self: self.value"])
def test_an_enum_with_its_own_hash_finds_its_members_in_a_global_set(pool, script, own_hash):
    script.run(ENUM_WITH_HASH.format(own_hash=own_hash))
    assert pool.submit(script.count_known).result() == 4


MIXED_CLASSES = """
table, steps = [Counted()], []
alias = steps
class Lookup:
    def run(self):
        alias.append(len(table))
class Sum:
    def run(self):
        steps.append("table" in globals())
def apply(jobs):
    return [job.run() for job in jobs] and steps
"""


def test_a_task_loads_only_the_classes_of_its_own_item_and_each_set_is_pickled_once(pool, script):
    script.run(MIXED_CLASSES)
    items = [[script.Lookup()], [script.Sum()], [script.Sum(), script.Lookup()]]
    assert list(pool.map(script.apply, items * 5)) == [[1], [False], [True, 1]] * 5
    assert len(script.pickled) == 2


@pytest.mark.parametrize("limit", ["_MAX_PICKLES", "_MAX_SUPPLEMENT_BYTES"])
def test_items_beyond_the_room_for_supplements_still_share_their_globals(pool, script, monkeypatch, limit):
    monkeypatch.setattr(functions, limit, 1)
    script.run(MIXED_CLASSES)
    items = [[script.Sum()], [script.Lookup()], [script.Sum(), script.Lookup()]]
    assert list(pool.map(script.apply, items * 2)) == [[False], [1], [True, 1]] * 2


@pytest.mark.parametrize("module", [random, np.random], ids=["random", "numpy"])
@pytest.mark.parametrize("executor", ["isolating", "keeping"])
def test_a_global_generator_that_is_an_argument_arrives_with_its_state(request, executor, module):
    def draw(generator, _=None):
        return generator.random()

    pool = request.getfixturevalue(executor)
    generator = module.uniform.__self__
    numbers = [
        pool.submit(draw, generator).result(),
        pool.submit(draw, generator=generator).result(),
        *pool.map(draw, [generator]),
        *pool.map(partial(draw, generator), [0]),
        *joblib.Parallel(-1, pool.joblib_backend())([joblib.delayed(draw)(generator)]),
    ]
    assert numbers == [copy.deepcopy(generator).random()] * 5


@pytest.mark.slow
def test_only_a_global_that_is_loaded_lazily_leads_to_keep_globals(pool, script, caplog):
    script.run("""
best = model = None
def search(start):
    global best, model
    if model is None:
        model = time.sleep(0.06) or abs
    best = None
    for value in map(model, range(start, start + 5)):
        if best is None or value < best:
            best = value
    return best
""")
    assert list(pool.map(script.search, range(8), chunksize=1)) == [*range(8)]
    [message] = caplog.messages
    assert "each task fills the global 'model' again" in message


def test_the_warning_about_copies_pickles_nothing(pool, script, caplog):
    pool._dispatcher.advisor._patience = 0.005
    list(pool.map(script.count, range(40)))
    assert (len(caplog.messages), len(script.pickled)) == (1, 1)


def test_many_combinations_of_classes_and_a_function_in_each_item_leave_the_mapped_function_alone(pool, script):
    script.run("""
options, names = {"step": 1}, ["loss"]
steps = [type("Step", (), {"run": lambda self: options["step"]})() for _ in range(8)]
def metric():
    return names[0]
def evaluate(steps, metric):
    return token and sum(step.run() for step in steps), metric()
""")
    subsets = list(itertools.combinations(script.steps, 4))
    assert list(pool.map(script.evaluate, subsets, itertools.repeat(script.metric))) == [(4, "loss")] * 70
    assert len(script.pickled) == 1


WALLS = """
import dataclasses
@dataclasses.dataclass(frozen=True)
class Cell:
    x: int
    def is_wall(self):
        return self in WALLS
WALLS = {Cell(0)}
def with_class(cell: Cell):
    return cell.is_wall()
def without_class(cell):
    return cell.is_wall()
def prepare():
    global found
    found = Cell(0).is_wall()
"""


@pytest.mark.slow
def test_maps_of_several_threads_keep_their_supplements_when_workers_of_a_host_crash(script, tmp_path):
    script.run(MIXED_CLASSES + WALLS)
    script.run("""
def work(marker, jobs, cell):
    if len(jobs) == 2 and not marker.exists():
        marker.touch()
        os._exit(1)
    return apply(jobs), cell.is_wall()
""")
    items = [[script.Lookup()], [script.Sum(), script.Lookup()], [script.Sum()]] * 4

    def batch(name):
        return list(pool.map(partial(script.work, tmp_path / name), items, [script.Cell(0)] * 12, chunksize=5))

    with ClusterExecutor(2, hosts=["localhost"], idempotent=True) as pool, ThreadPoolExecutor(3) as threads:
        results = list(threads.map(batch, "abc"))
    assert results == [[([1], True), ([True, 1], True), ([False], True)] * 4] * 3


def test_classes_that_read_one_large_global_send_it_once_and_others_do_not_load_it(pool, script):
    script.run("""
table, other = list(range(200_000)), list(range(1, 200_001))
strategies = [type("Strategy", (), {"run": lambda self, n=n: table[n]})() for n in range(6)]
class Unrelated:
    def run(self):
        return other[0], "table" in globals()
def apply(job):
    return job.run()
""")
    items = [*script.strategies[:3], script.Unrelated(), *script.strategies[3:]]
    assert list(pool.map(script.apply, items)) == [0, 1, 2, (1, False), 3, 4, 5]
    function = functions.FunctionPickler(script.apply, Contents(), in_files=False)
    for item in items:
        functions.ItemPickler(function).item((item,))
    assert sum(pickled.size > 100_000 for pickled in function.result.pickles) == 2


@pytest.mark.parametrize("parameters", ["x, y", "*parts"])
def test_a_kept_constant_needs_no_constructor_that_pickle_can_call(keeping, script, parameters):
    script.run(f"""
class Vector(tuple):
    def __new__(cls, {parameters}):
        return super().__new__(cls, [{parameters}])
Vector.UP = Vector(0, 1)
def up():
    return tuple(Vector.UP)
""")
    assert keeping.submit(script.up).result() == (0, 1)


def test_functions_from_the_table_of_an_items_class_are_not_pickled_for_each_item(pool, script):
    script.run("""
table = [Counted()]
RULES = [lambda n=n: len(table) + n for n in range(20)]
class Job:
    def __init__(self, rule):
        self.rule = rule
    def run(self):
        return self.rule() - RULES.index(self.rule)
def apply(job):
    return job.run()
""")
    assert list(pool.map(script.apply, map(script.Job, script.RULES))) == [1] * 20
    assert len(script.pickled) <= 3
