"""Tasks see what the script has done to its own modules, as they would in a loop."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.skipif(sys.platform == "win32", reason="Windows has no worker processes"),
    pytest.mark.untraced,
    pytest.mark.slow,
]
KEEP = {"keep_globals": True}


@pytest.mark.parametrize(
    ("options", "form", "seeds"),
    [
        ({}, "map", [0, 1, 2]),
        (KEEP, "submit", [3, 4, 5]),
        pytest.param({}, "joblib", [*range(6, 20)], marks=pytest.mark.release),
        pytest.param({}, "submit", [*range(20, 40)], marks=pytest.mark.release),
        pytest.param(KEEP | {"hosts": ["localhost"]}, "map", [*range(40, 50)], marks=pytest.mark.release),
    ],
)
def test_scripts_with_settings_plugins_and_generators_have_the_output_of_a_loop(options, form, seeds, tmp_path):
    command = [sys.executable, Path(__file__).with_name("_setting_programs.py"), json.dumps([options, form, seeds])]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    outputs = json.loads(done.stdout)
    assert "config.LIMIT, which the script has set to a value that cannot be pickled" in outputs.pop("unpicklable")[1]
    assert "config.mode, but tasks see the value from the module's file" in outputs.pop("shared writer")[1]
    for name, (expected, _) in outputs.items():
        assert expected, name
        assert "Traceback" not in expected, expected
    differences = [
        f"{name}: {expected}but {actual}" for name, (expected, actual) in outputs.items() if actual != expected
    ]
    assert not differences, "\n".join(differences)


OUT_OF_ORDER = """
import os, time
import config
from rpcnet.ext.futures import ClusterExecutor

def read(crashes):
    if crashes and not os.path.exists("crashed"):
        while not os.path.exists("go"):
            time.sleep(0.01)
        open("crashed", "w").close()
        os._exit(1)
    return config.LIMIT, dict(config.OPTIONS)

with ClusterExecutor(2, idempotent=True) as pool:
    first = pool.submit(read, True)
    config.LIMIT = config.OPTIONS["size"] = 5
    second = pool.submit(read, False).result()
    open("go", "w").close()
    print(first.result(), second)
    config.LIMIT = 0
    config.OPTIONS.clear()
    print(*{str(result) for result in pool.map(read, [False] * 8)})
"""


def test_a_task_that_runs_again_has_the_settings_of_its_submission(tmp_path):
    (tmp_path / "config.py").write_text("LIMIT = 0\nOPTIONS = {}\n")
    (tmp_path / "script.py").write_text(OUT_OF_ORDER)
    output = subprocess.check_output([sys.executable, "script.py"], cwd=tmp_path, text=True)
    assert output.splitlines() == ["(0, {}) (5, {'size': 5})", "(0, {})"]


WITH_ITS_POOL = """
from rpcnet.ext.futures import ClusterExecutor

pool = None

def start():
    global pool
    pool = ClusterExecutor(1)

class Job:
    def work(self):
        return 5

    def run(self):
        return pool.submit(self.work).result()
"""


def test_the_executor_in_a_variable_of_a_module_is_no_setting(tmp_path):
    (tmp_path / "app.py").write_text(WITH_ITS_POOL)
    (tmp_path / "script.py").write_text("import app\napp.start()\nprint(app.Job().run())\napp.pool.shutdown()\n")
    done = subprocess.run([sys.executable, "script.py"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.stdout, done.stderr) == ("5\n", "")


WITH_MEMMAP = """
import joblib, numpy
import config
from rpcnet.ext.futures import ClusterExecutor

def write(index):
    config.OUTPUT[index] = 1

config.OUTPUT = numpy.memmap("output", int, "w+", shape=3)
with ClusterExecutor(1) as pool:
    joblib.Parallel(2, pool.joblib_backend())(joblib.delayed(write)(index) for index in range(2))
    pool.submit(write, 2).result()
print(config.OUTPUT)
"""


def test_only_the_jobs_of_joblib_write_to_a_memmap_in_a_setting(tmp_path):
    (tmp_path / "config.py").write_text("OUTPUT = None\n")
    (tmp_path / "script.py").write_text(WITH_MEMMAP)
    assert subprocess.check_output([sys.executable, "script.py"], cwd=tmp_path, text=True) == "[1 1 0]\n"


def output_of(directory, **files):
    for name, text in files.items():
        (directory / f"{name}.py").write_text(text)
    return subprocess.check_output([sys.executable, "script.py"], cwd=directory, text=True).splitlines()


OWN_VALUES = """
import os
DIRECT = CALLED = NESTED = IMPORTED = EARLY = LATE = os.getenv("GPU")
OPTIONS = dict(gpu=DIRECT)

def use_cpu():
    global CALLED
    CALLED = None

def configure(cpu):
    global NESTED
    if cpu:
        NESTED = None

def prepare(cpu):
    global EARLY
    if cpu:
        EARLY = None

def read():
    return DIRECT, CALLED, NESTED, OPTIONS["gpu"], IMPORTED, EARLY, LATE
"""
WITH_OPTIONS = """
import config
config.prepare(True)
from rpcnet.ext.futures import ClusterExecutor
import options

def apply(cpu):
    if cpu:
        config.DIRECT = None
        config.use_cpu()
        config.OPTIONS["gpu"] = None
    config.configure(cpu)
    config.prepare(False)

with ClusterExecutor(env={"GPU": ["0"]}) as pool:
    for cpu in False, True:
        apply(cpu)
        print(*pool.submit(config.read).result())
    (
        config
    ).LATE = None
    print(*pool.submit(config.read).result())
"""


def test_only_the_assignments_that_have_run_override_the_values_of_a_worker(tmp_path):
    options = "import sys, config\nif '--cpu' in sys.argv:\n    config.IMPORTED = None\n"
    output = output_of(tmp_path, config=OWN_VALUES, options=options, script=WITH_OPTIONS)
    assert output == ["0 0 0 0 0 None 0", "None None None None 0 None 0", "None None None None 0 None None"]


EDITED = """
from pathlib import Path
from rpcnet.ext.futures import ClusterExecutor
import config
config.DIRECT = None
Path(__file__).write_text(20 * "\\n" + Path(__file__).read_text())
with ClusterExecutor(env={"GPU": ["0"]}) as pool:
    print(pool.submit(config.read).result()[0])
"""


def test_an_assignment_still_counts_after_an_edit_has_moved_its_line(tmp_path):
    assert output_of(tmp_path, config=OWN_VALUES, script=EDITED) == ["None"]


UNITS = """
import dataclasses

class System:
    def __init__(self, name):
        self.name = name

@dataclasses.dataclass
class Paper:
    width: int

Paper.A4 = Paper(210)
METRIC, IMPERIAL, CUSTOM = System("metric"), System("imperial"), System("custom")
AUTO, OFF = object(), object()
UNITS, MODE, PAPER = METRIC, OFF, None
ORDER = []
LENGTHS = {METRIC: "km", IMPERIAL: "miles"}

def read():
    return LENGTHS.get(UNITS, UNITS.name), [LENGTHS[system] for system in ORDER], MODE is AUTO, PAPER is Paper.A4
"""
WITH_CONSTANTS = """
from rpcnet.ext.futures import ClusterExecutor
import units

def rename(system, name):
    system.name = name

def compare():
    print(pool.submit(units.read).result() == units.read() or units.read())

with ClusterExecutor(1) as pool:
    units.UNITS, units.MODE, units.PAPER = units.IMPERIAL, units.AUTO, units.Paper.A4
    units.ORDER.extend([units.IMPERIAL, units.METRIC])
    compare()
    units.UNITS, units.MODE = units.CUSTOM, units.OFF
    for name in "custom", "nautical":
        rename(units.CUSTOM, name)
        compare()
"""


def test_a_setting_is_the_constant_of_its_worker_unless_the_script_has_changed_that_constant(tmp_path):
    assert output_of(tmp_path, units=UNITS, script=WITH_CONSTANTS) == ["True"] * 3


ROUTES = """
import collections, types
import config

def inner():
    return config.INNER

def proxied():
    return config.PROXIED

TABLE = {"group": [("name", inner)]}
PROXY = types.MappingProxyType({"name": proxied})

def read():
    import unloaded
    return TABLE["group"][0][1](), PROXY["name"](), unloaded.read()
"""
LAZY_ROUTES = """
lazy import config
lazy import unloaded
lazy from config import INNER

def proxied():
    return config.PROXIED

TABLE = frozendict(name=proxied)

def read():
    return INNER, TABLE["name"](), unloaded.read()
"""
WITH_ROUTES = """
import sys
import config, routes
from rpcnet.ext.futures import ClusterExecutor
config.INNER, config.PROXIED, config.UNLOADED = 1, 2, 3
with ClusterExecutor(1) as pool:
    print(*pool.submit(routes.read).result(), "unloaded" in sys.modules)
"""
needs_lazy_imports = pytest.mark.skipif(sys.version_info < (3, 15), reason="needs lazy imports and frozendict")


@pytest.mark.parametrize("routes", [ROUTES, pytest.param(LAZY_ROUTES, marks=needs_lazy_imports)], ids=["plain", "lazy"])
def test_settings_are_found_behind_containers_and_behind_modules_that_the_script_never_loads(tmp_path, routes):
    config = "INNER = PROXIED = UNLOADED = 0\n"
    unloaded = "from config import UNLOADED\ndef read():\n    return UNLOADED\n"
    assert output_of(tmp_path, config=config, unloaded=unloaded, routes=routes, script=WITH_ROUTES) == ["1 2 3 False"]


TREE = """
import enum

class Kind(enum.Enum):
    PLAIN = 1

class Node:
    def __init__(self, parent=None):
        self.parent, self.children, self.kind = parent, [], Kind.PLAIN
        if parent:
            parent.children.append(self)

ROOT, OTHER = Node(), Node()
Node(ROOT)
CHOSEN = None

def read():
    leaf, other = CHOSEN
    return leaf in leaf.parent.children, other is OTHER
"""
WITH_LEAF = """
from rpcnet.ext.futures import ClusterExecutor
import tree
tree.CHOSEN = tree.ROOT.children[0], tree.OTHER
with ClusterExecutor(1) as pool:
    print(*pool.submit(tree.read).result())
"""


def test_a_setting_with_a_part_of_a_constant_has_that_part_only_once(tmp_path):
    assert output_of(tmp_path, tree=TREE, script=WITH_LEAF) == ["True True"]
