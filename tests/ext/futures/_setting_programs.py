"""Scripts that change their modules, and a program that runs each of them in a loop and on an executor.

``run(function, items)`` returns the results. Each script runs as ``__main__``, in a package of modules of its own, so
that all can share one executor. ``PKG`` in a text stands for that package.
"""

import importlib
import io
import json
import logging
import random
import sys
import textwrap
import traceback
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path
from types import ModuleType

import joblib

from rpcnet.ext.futures import ClusterExecutor

MODULES = {
    "__init__": "",
    "config": """
import dataclasses, os, random, threading
from pathlib import Path
LIMIT = 0
OUTPUT = Path("out")
OPTIONS = dict(scale=1)
NAMES = []
PID = os.getpid()
LOCK = threading.Lock()
OWN = None
mode = "slow"
rng = random.Random(1)
@dataclasses.dataclass(slots=True)
class Settings:
    debug: bool = False
    def update(self, **values):
        for name, value in values.items():
            setattr(self, name, value)
class Flags:
    verbose = False
class Client:
    pid = None
    def connect(self):
        self.pid = self.pid or os.getpid()
        return self.pid
settings = Settings()
client = Client()
def configure(output):
    global OUTPUT
    OUTPUT = Path(output)
def set_mode(name):
    global mode
    mode = name
def reset():
    global LOCK
    LOCK = threading.Lock()
def _start():
    global OWN
    OWN = os.getpid()
_start()
if __name__ == "__main__":
    LIMIT = -1
""",
    "tools": """
import os
from . import config
from .config import OPTIONS

_lazy = None
def read(_=None):
    values = config.LIMIT, str(config.OUTPUT), OPTIONS, config.NAMES, config.settings.debug, config.Flags.verbose
    return repr(values), helper()
def helper():
    return "original"
def is_own_process(_):
    with config.LOCK:
        return config.PID == config.OWN == os.getpid()
def lazy(_):
    global _lazy
    if _lazy is None:
        _lazy = os.getpid()
    return _lazy == os.getpid()
def draw(_):
    return config.rng.random()
""",
    "derived": "from .config import LIMIT\ndef double(_, limit=LIMIT): return 2 * limit",
    "steps": """
import functools
REGISTRY = {}
def register(name):
    def add(function):
        REGISTRY[name] = function
        return function
    return add
register("upper")(str.upper)
class Step: ...
class Named:
    known = []
    def __init_subclass__(cls):
        cls.known.append(cls)
@functools.singledispatch
def show(value):
    return "object"
def registered(text):
    return [function(text) for function in REGISTRY.values()]
def subclasses(text):
    return [step.apply(text) for step in Step.__subclasses__()]
def named(_):
    return [cls.__name__ for cls in Named.known]
""",
    "plugin": """
import threading
from .steps import Named, Step, register, show
lock = threading.Lock()
@register("locked")
def locked(text):
    return lock.locked()
class Reverse(Step):
    apply = staticmethod(lambda text: text[::-1])
class Csv(Named): ...
@show.register
def _(value: int):
    return "int"
""",
    "log_setup": """
from . import config, tools
with open(__file__ + ".imports", "a") as file:
    file.write("x")
config.LIMIT = 8
config.NAMES.append("log")
tools.lazy(0)
""",
}
CHANGES = {
    "literal": "config.LIMIT = 5",
    "computed default": "config.OUTPUT = config.OUTPUT / 'run'",
    "item": "config.OPTIONS['scale'] = 3",
    "imported container": "from PKG.config import NAMES\nNAMES.append('a')",
    "attribute": "config.settings.debug = True",
    "method": "config.settings.update(debug=7)",
    "class": "config.Flags.verbose = True",
    "function": "config.configure('elsewhere')",
    "loop": "for name, value in {'LIMIT': 2, 'OUTPUT': 'x'}.items():\n    setattr(config, name, value)",
    "local name": "def change(module):\n    module.LIMIT += 1\nchange(config)",
    "alias": "def main():\n    options = config.settings\n    options.debug = 3\nmain()",
    "local import": "def main():\n    import PKG.config as c\n    c.OUTPUT = 'main'\nmain()",
    "patch": "SUFFIX = '!'\ntools.helper = lambda: 'patched' + SUFFIX",
    "large": "config.NAMES.extend(range(60_000))",
}
ADDITIONS = {
    "plugin": "import PKG.plugin",
    "decorator": "@steps.register('twice')\ndef twice(text):\n    return 2 * text",
    "subclass": "class Title(steps.Step):\n    apply = staticmethod(str.title)",
    "hook": "class Json(steps.Named): ...",
    "dispatch": "@steps.show.register\ndef _(value: float):\n    return 'float'",
}
START = "from PKG import config, steps, tools\n"
READ = "print(hash(tuple(run(tools.read, range(2)))))\n"
LIST = "print([run(f, ['tea']) for f in (steps.registered, steps.subclasses, steps.named)], run(steps.show, [1, .5]))\n"
SCRIPTS = {
    **{name: f"{START}{READ}{change}\n{READ}" for name, change in CHANGES.items()},
    **{name: f"{START}{addition}\n{LIST}" for name, addition in ADDITIONS.items()},
    "lazy value behind an alias": f"""{START}import os
def work(_):
    client = config.client
    return client.connect() == os.getpid()
config.client.connect()
print(run(work, [0]))""",
    "emptied registry": f"{START}steps.REGISTRY.clear()\n{LIST}",
    "rounds": f"{START}for config.LIMIT in 1, 2, 0:\n    {READ}",
    "set before the import": f"{START}config.LIMIT = 4\nimport PKG.derived\nprint(run(PKG.derived.double, [0]))",
    "set after the import": f"{START}import PKG.derived\nconfig.LIMIT = 4\nprint(run(PKG.derived.double, [0]))",
    "import in the task": f"""{START}config.NEW = 3
def work(_):
    from PKG.config import NEW
    return NEW
print(run(work, [0]))""",
    "computed name": f"{START}config.LIMIT = 6\nprint(run(lambda name: getattr(config, name), ['LIMIT']))",
    "values of the process": f"{START}print(run(tools.is_own_process, [0]), tools.lazy(0), run(tools.lazy, [0]))\n"
    "config.reset()",
    "module with other effects": f"{START}from PKG import log_setup\n{READ}"
    "print(run(tools.lazy, [0]), open(log_setup.__file__ + '.imports').read())",
    "generator of a module": f"{START}print(len({{*run(tools.draw, range(8)), *run(tools.draw, range(8))}}))",
    "base class in the script": """
class Rule: ...
class First(Rule): ...
class Second(Rule): ...
print(run(lambda _: [Second.__name__] + [rule.__name__ for rule in Rule.__subclasses__()], [0]))""",
    "setting of the initializer": f"""{START}
def prepare():
    global seen
    seen = config.LIMIT
    config.OPTIONS["worker"] = True
config.LIMIT = config.OPTIONS["scale"] = 2
print(run(lambda _: (seen, tools.read()), [0], initializer=prepare))""",
}
ERRORS = {
    "unpicklable": f"{START}config.LIMIT = config.LOCK\n{READ}",
    "shared writer": f"""{START}config.set_mode("fast")
def work(name):
    if name:
        config.set_mode(name)
    return config.mode
print(run(work, [None]))""",
}


def random_script(seed):
    """Return a script that mixes settings, plugins and generators, and submits tasks in between."""
    rng = random.Random(seed)
    generators = ["random.Random(1)", "np.random.default_rng(1)", "np.random.RandomState(1)", "random", "config.rng"]
    draws = [
        f"source = [{generator}]\ndrawn += run(lambda _: source[0].random(), range(5))\n" for generator in generators
    ]
    changes = [text for name, text in CHANGES.items() if name not in ("large", "loop", "local import")]
    additions = ["import PKG.plugin", *rng.sample([*ADDITIONS.values()][1:], 2)]
    lines = [*rng.sample(changes, 5), *rng.sample(draws, 3), READ, LIST]
    rng.shuffle(lines)
    lines = [additions[0], *lines[:4], *additions[1:], *lines[4:], READ, LIST, "print(len(set(drawn)))"]
    return f"import random\nimport numpy as np\n{START}random.seed(5)\ndrawn = []\n" + "\n".join(lines)


def in_a_loop(function, items, initializer=int):
    initializer()
    return list(map(function, items))


def on_executor(pool, form, options, function, items, initializer=None):
    if initializer is not None:
        with ClusterExecutor(1, initializer=initializer, **options) as own_pool:
            return on_executor(own_pool, form, options, function, items)
    if form == "map":
        return list(pool.map(function, items))
    if form == "submit":
        return [future.result() for future in [pool.submit(function, item) for item in items]]
    return joblib.Parallel(-1, pool.joblib_backend())(map(joblib.delayed(function), items))


def write(package, text):
    Path(package).mkdir()
    for name, source in MODULES.items():
        Path(package, f"{name}.py").write_text(source)
    Path(f"{package}_script.py").write_text(textwrap.dedent(text).replace("PKG", package))


def output_of(package, run):
    script = sys.modules["__main__"] = ModuleType("__main__")
    path = Path(f"{package}_script.py").resolve()
    vars(script).update(run=run, __file__=str(path))
    output = io.StringIO()
    logging.basicConfig(stream=output, force=True)
    with redirect_stdout(output):
        try:
            exec(compile(path.read_text(), path, "exec"), vars(script))
        except Exception:  # noqa: BLE001 - it is the outcome
            print(traceback.format_exc())
    return output.getvalue()


def main(options, form, seeds):
    """Return the output of each script in a loop, and on the executor."""
    scripts = SCRIPTS | ERRORS | {f"random {seed}": random_script(seed) for seed in seeds}
    for number, text in enumerate(scripts.values()):
        write(f"loop{number}", text)
        write(f"pool{number}", text)
    sys.path[0] = str(Path.cwd())
    importlib.invalidate_caches()
    outputs = {}
    with ClusterExecutor(2, **options) as pool:
        for number, name in enumerate(scripts):
            on_pool = partial(on_executor, pool, form, options)
            outputs[name] = output_of(f"loop{number}", in_a_loop), output_of(f"pool{number}", on_pool)
    return outputs


if __name__ == "__main__":
    json.dump(main(*json.loads(sys.argv[1])), sys.stdout)
