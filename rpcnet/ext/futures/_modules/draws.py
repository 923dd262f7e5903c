"""Finds the random generators from which a worker draws only once, to keep the result.

Each task seeds the generators anew with a stream of its own (``streams.py``). But suppose that a cached function draws
the salts of a hash from ``rng = Random(0)``. Each worker would then keep the salts of whichever task it has run first,
and the workers would disagree. A *site* is such code that keeps its result: a cached function, or a block such as
``if TABLE is None:`` that fills a global. The first row that applies decides::

    the generator is                                                    it gets
    only used by sites that an import or the initializer has run        streams, which come too late to matter
    also used outside sites, passed on, or used by a site for each key  an error, because only the author knows
    used by sites                                                       no streams, so all workers draw alike

The global generators of ``random`` and numpy always get streams, because libraries draw from them unseen.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from types import BuiltinMethodType, FunctionType, MethodType
from typing import Any, NamedTuple

from rpcnet.ext.futures._script import generators, program, streams
from rpcnet.ext.futures._script.caches import CachedFunction
from rpcnet.ext.futures._script.scopes import MAIN

from .source import MUTATORS, Action, Body, Effect, LazyBlock, Source
from .writes import MAX_WRAPPERS, Sources, Visit, Writes, without_alias

_VARIABLE_ARGUMENTS = 0x04 | 0x08
"""The flags of a code object with ``*args`` or ``**kwargs``."""


class Site(NamedTuple):
    """Code that keeps what it has computed."""

    label: str
    is_keyed: bool
    """Whether it runs again for each new key or argument."""
    function: str = ""
    """The qualified name of the cached function, if it is one."""


class Draws(Writes):
    """Collects which sites use which generators. The context of a visit is its site, if it has one."""

    def __init__(self, sources: Sources, *, follows_references: bool = True) -> None:
        super().__init__(sources, follows_references=follows_references)
        self.sites: defaultdict[int, set[Site | None]] = defaultdict(set)
        """The users of each generator, by its ``id``. None stands for code that may run in each task."""
        self.passed_on: set[int] = set()
        """The ``id`` of each generator that is used as a value, and so may be drawn from anywhere."""
        self.generators: dict[int, object] = {}
        self.bodies_in_sites: set[Body] = set()

    def _admit(self, visit: Visit, effect: Effect, owner: object, value: Any) -> bool:
        site = visit.context if isinstance(visit.context, Site) else None
        if site is not None:
            self.bodies_in_sites.add(visit.body)
        source = self._sources[visit.module]
        is_outermost = site is None or visit.body in source.functions.get(site.function, ())
        if is_outermost and effect.line in visit.body.deferred_lines:
            site = None  # What is kept is code, such as `lambda: rng.random()`, which draws anew in each task.
        else:
            site = site or _site_around(effect, visit, source)
        self._context = site
        if type(value) in (BuiltinMethodType, MethodType):  # as after `uniform = rng.random`
            owner = value.__self__
        is_passed_on = effect.action is Action.READS and streams.is_generator(type(value))
        generator = value if is_passed_on else owner
        if streams.is_generator(type(generator)) and not generators.has_global_generator([generator]):
            self.generators[id(generator)] = generator
            self.sites[id(generator)].add(site)
            if is_passed_on:
                self.passed_on.add(id(generator))
        return True

    def _note_function(self, function: Any, receiver: object, line: int | None) -> None:
        context = self._context
        self._context = context or _site_of(function)
        super()._note_function(function, receiver, line)
        self._context = context


class Verdict(NamedTuple):
    """What the sites of some tasks mean for their generators."""

    drawn_once: list[tuple[str, str]] = []  # noqa: RUF012 - it is never changed
    """The module and the name of each global whose generator gets no streams."""
    error: str = ""


def judge(sources: Sources, tasks: Draws, initializer: Draws, modules: Iterable[str]) -> Verdict:
    """Apply the table at the top of this file to the generators of some tasks, which use the own ``modules``."""
    modules = [*sorted(modules), MAIN]
    imports = Draws(sources, follows_references=False)
    top_levels = Draws(sources)
    for module in modules:
        top_levels.add(module, sources[module].top_level, follows_calls=False)
        if module != MAIN:  # Workers do not run the script.
            imports.add(module, sources[module].top_level)
    drawn_once = []
    for address, generator in tasks.generators.items():
        users = tasks.sites[address]
        sites = {site for site in users if site} - imports.sites[address] - initializer.sites[address]
        if not sites or initializer.changes(generator):  # A generator that the initializer seeds gets no streams.
            continue
        names = [
            (module, name)
            for module in modules
            for name, value in program.variables_of(module).copy().items()
            if value is generator
        ]
        is_passed_on = not names or address in tasks.passed_on | top_levels.passed_on
        if None in users or is_passed_on or any(site.is_keyed for site in sites):
            return Verdict(error=_error(min(sites), names))
        drawn_once += names
    return Verdict(drawn_once)


def _error(site: Site, names: list[tuple[str, str]]) -> str:
    generator = ".".join(names[0]).removeprefix(f"{MAIN}.") if names else "a random generator"
    return (
        f"{site.label} keeps what it draws from {generator}, from which other tasks may draw too. Each task gets its "
        "own random numbers, so the workers would keep different values. Give that code a generator of its own, as in "
        "`rng = random.Random(0)` or `rng = random.Random(key)` inside it, or compute its value at the top level"
    )


def _site_of(function: Any) -> Site | None:
    """Return a function as a site if it is cached, even below other decorators."""
    is_cached = False
    for _ in range(MAX_WRAPPERS):
        if type(function) not in (FunctionType, CachedFunction) or "__wrapped__" not in vars(function):
            break
        is_cached |= type(function) is CachedFunction
        function = function.__wrapped__
    if not is_cached or type(function) is not FunctionType:
        return None
    code = function.__code__
    has_parameters = bool(code.co_argcount or code.co_kwonlyargcount or code.co_flags & _VARIABLE_ARGUMENTS)
    return Site(f"the cached function {function.__qualname__}()", has_parameters, code.co_qualname)


def _site_around(effect: Effect, visit: Visit, source: Source) -> Site | None:
    """Return the block around an effect that fills a global on first use, if there is one."""
    for block in visit.body.lazy_blocks:
        if effect.line in block.lines and _is_only_writer(block, source):
            return Site(f"the code that fills {visit.module}.{block.name}".replace(f"{MAIN}.", ""), block.is_keyed)
    return None


def _is_only_writer(block: LazyBlock, source: Source) -> bool:
    """Return whether a block fills its global, and no function empties it again, as with a buffer of numbers."""
    bodies = (body for bodies in source.functions.values() for body in bodies)
    writes = ((effect, body) for body in bodies for effect in body.effects if _is_write(effect))
    lines = [effect.line for effect, body in writes if without_alias(effect, body)[0] == block.name]
    return bool(lines) and all(line in block.lines for line in lines)


def _is_write(effect: Effect) -> bool:
    if effect.action is Action.CALLS:
        return effect.chain[-1] in MUTATORS or effect.chain[-1] == "popleft"
    return effect.action in (Action.ASSIGNS, Action.CHANGES)
