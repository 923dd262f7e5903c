"""Summarizes the source of the script or of a module: what its statements assign, change, call and import.

This file only looks at text. ``writes.py`` finds the objects behind the names.
"""

from __future__ import annotations

import ast
import enum
import warnings
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from typing import NamedTuple, TypeAlias

import attrs

from rpcnet.ext.futures._script import program
from rpcnet.ext.futures._script.scopes import MAIN

Chain: TypeAlias = tuple[str, ...]
"""A dotted name: ``config.paths.output`` is ``("config", "paths", "output")``."""
_Function: TypeAlias = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda
_MAX_LITERAL_LINES = 100
"""A longer value is data rather than a default, and comparing it for each call would take too long."""


class Action(enum.Enum):
    ASSIGNS = "a.b = value"
    CHANGES = "a[key] = value, or a[key].method()"
    SETS_ANY_ATTRIBUTE = "setattr(a, name, value), or vars(a).update(values)"
    CALLS = "a.b(), or @a.b"
    DERIVES = "class B(a)"
    READS = "a.b"


class Effect(NamedTuple):
    action: Action
    chain: Chain
    line: int
    last_line: int


class LazyBlock(NamedTuple):
    """The lines of a function that only run while a global is empty, as after ``if TABLE is None:``."""

    name: str
    lines: range
    is_keyed: bool
    """Whether they run while the global lacks a key, as after ``if key not in TABLE:``."""


@attrs.define(eq=False)
class Body:
    """The statements at the top level of a file, or those of a function with the functions inside it."""

    effects: list[Effect] = attrs.field(factory=list)
    locals: set[str] = attrs.field(factory=set)
    """The names that do not refer to globals."""
    aliases: dict[str, Chain] = attrs.field(factory=dict)
    """The variables that are only assigned once, and a dotted name, as in ``options = config.OPTIONS``."""
    first_parameter: str | None = None
    """In a method, this is ``self`` or ``cls``."""
    imports: dict[str, tuple[str, Chain]] = attrs.field(factory=dict)
    """For each imported name: its module, which may be relative, and the attributes that lead on from there."""
    imported_modules: list[tuple[str, int]] = attrs.field(factory=list)
    """All that its statements may import, each with the line."""
    lazy_blocks: list[LazyBlock] = attrs.field(factory=list)
    deferred_lines: set[int] = attrs.field(factory=set)
    """The lines of code that it returns or stores in a global without running it, as in ``return lambda: x``."""


class Source(NamedTuple):
    top_level: Body
    functions: dict[str, list[Body]]
    """By qualified name. Several functions may have the same name, as lambdas do."""
    literals: dict[str, object]
    """The variables to which the top level assigns exactly once, and a literal."""


def source_of(module: str) -> Source:
    """Return the summary of the script or of an own module. It is empty if the source is not available."""
    return _summary(tuple(program.sources_of(module)), is_script=module == MAIN)


def source_of_unloaded(path: str) -> Source:
    """Return the summary of an own module that has not been imported."""
    return _summary(tuple(program.read_source(path)), is_script=False)


@lru_cache(maxsize=256)
def _summary(texts: tuple[bytes, ...], *, is_script: bool) -> Source:
    source = Source(Body(), {}, {})
    lines = 0  # The cells of a notebook count as one file.
    for text in texts:
        with suppress(SyntaxError, ValueError, RecursionError):
            tree = _parsed(text)
            tree.body = [statement for statement in tree.body if is_script or not _is_main_guard(statement)]
            _read(tree.body, source.top_level, lines, is_top_level=True)
            for name, function in _functions(tree, ""):
                source.functions.setdefault(name, []).append(_body_of(function, lines))
            source.literals.update(_literals(tree, source.top_level))
        lines += text.count(b"\n") + 1
    return source


def _parsed(text: bytes) -> ast.Module:
    with warnings.catch_warnings(action="ignore"):  # Python has already warned of this source.
        return ast.parse(text)


def _is_main_guard(statement: ast.stmt) -> bool:
    is_plain_if = isinstance(statement, ast.If) and not statement.orelse
    return is_plain_if and ast.unparse(statement).startswith("if __name__ == '__main__':")


def _functions(node: ast.AST, prefix: str) -> Iterator[tuple[str, _Function]]:
    """Yield all functions below a node, with their qualified names."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, _Function):
            name = prefix + getattr(child, "name", "<lambda>")
            yield name, child
            yield from _functions(child, f"{name}.<locals>.")
        else:
            yield from _functions(child, f"{prefix}{child.name}." if isinstance(child, ast.ClassDef) else prefix)


def _body_of(function: _Function, first_line: int) -> Body:
    parameters = [*function.args.posonlyargs, *function.args.args]
    body = Body(first_parameter=parameters[0].arg if parameters else None)
    declared_globals: set[str] = set()
    bindings = Counter[str]()
    aliases: dict[str, Chain] = {}
    blocks: list[LazyBlock] = []
    for node in ast.walk(function):
        if isinstance(node, ast.arg):
            bindings[node.arg] += 1
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            bindings[node.id] += 1
        elif isinstance(node, ast.Global):
            declared_globals.update(node.names)
        elif isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Name):
            aliases[node.targets[0].id] = _chain(node.value)
        elif isinstance(node, ast.If) and (block := _lazy_block(node, function, first_line)):
            blocks.append(block)
    body.locals = bindings.keys() - declared_globals
    body.lazy_blocks = [block for block in blocks if block.name not in body.locals]
    body.deferred_lines = {first_line + line for line in _deferred_lines(function, declared_globals)}
    body.aliases = {name: aliases[name] for name in body.locals if aliases.get(name) and bindings[name] == 1}
    _read(function.body if isinstance(function.body, list) else [function.body], body, first_line, is_top_level=False)
    return body


def _deferred_lines(function: _Function, declared_globals: set[str]) -> Iterator[int]:
    """Yield the lines of the functions, methods and generator expressions that a function hands out."""
    nodes = [node for node in ast.walk(function) if isinstance(node, (ast.FunctionDef, ast.Return, ast.Assign))]
    inner = {node.name: node for node in nodes if isinstance(node, ast.FunctionDef) and node is not function}
    of_inner = {node for definition in inner.values() for node in ast.walk(definition)}
    for node in set(nodes) - of_inner:
        match node:
            case ast.Return(value):
                pass
            case ast.Assign([ast.Name(name)], value) if name in declared_globals:
                pass
            case _:
                continue
        for part in _members(value):
            code = inner.get(part.id, part) if isinstance(part, ast.Name) else part
            is_method = part is value and _chain(part)
            if isinstance(code, (ast.FunctionDef, ast.Lambda, ast.GeneratorExp)) or is_method:
                yield from range(code.lineno, (code.end_lineno or 0) + 1)


def _members(value: ast.expr | None) -> Iterator[ast.expr]:
    """Yield an expression, or the elements of the containers that it writes out."""
    match value:
        case ast.Tuple(parts) | ast.List(parts) | ast.Dict(_, parts):
            for part in parts:
                yield from _members(part)
        case ast.DictComp(_, part) | ast.ListComp(part):
            yield from _members(part)
        case ast.expr():
            yield value


def _lazy_block(statement: ast.If, function: _Function, first_line: int) -> LazyBlock | None:
    """If a statement tests whether a variable is filled, return the lines that only run while it is not."""
    match statement.test:
        case ast.Compare(ast.Name(name), [ast.Is() | ast.IsNot() as operator], [ast.Constant(None)]):
            tests_for_empty = isinstance(operator, ast.Is)
            is_keyed = False
        case ast.Compare(_, [ast.In() | ast.NotIn() as operator], [ast.Name(name)]):
            tests_for_empty = isinstance(operator, ast.NotIn)
            is_keyed = True
        case ast.UnaryOp(ast.Not(), ast.Name(name)) | ast.Name(name):
            tests_for_empty = isinstance(statement.test, ast.UnaryOp)
            is_keyed = False
        case _:
            return None
    after_body = first_line + (statement.body[-1].end_lineno or 0) + 1
    if tests_for_empty:
        return LazyBlock(name, range(first_line + statement.body[0].lineno, after_body), is_keyed)
    if isinstance(statement.body[-1], ast.Return):
        return LazyBlock(name, range(after_body, first_line + (function.end_lineno or 0) + 1), is_keyed)
    return None


def _read(nodes: Iterable[ast.AST], body: Body, first_line: int, *, is_top_level: bool) -> None:
    """Add the effects and the imports of some statements to a body."""
    unread = list(nodes)
    while unread:
        node = unread.pop()
        line = first_line + getattr(node, "lineno", 0)
        if isinstance(node, (ast.Import, ast.ImportFrom)):
            _add_import(node, body, line)
        last_line = first_line + getattr(node, "end_lineno", 0)
        body.effects += [Effect(action, chain, line, last_line) for action, chain in _effects(node) if chain]
        if is_top_level and isinstance(node, _Function):
            unread += [*getattr(node, "decorator_list", ()), node.args]  # The function's body does not run yet.
        elif not (isinstance(node, ast.Attribute) and _chain(node)):
            unread += ast.iter_child_nodes(node)


def _add_import(node: ast.Import | ast.ImportFrom, body: Body, line: int) -> None:
    for alias in node.names:
        if isinstance(node, ast.Import):
            module = alias.name if alias.asname else alias.name.partition(".")[0]
            body.imports[alias.asname or module] = module, ()
            body.imported_modules.append((alias.name, line))
        else:
            module = "." * node.level + (node.module or "")
            body.imports[alias.asname or alias.name] = module, (alias.name,)
            submodule = f"{module}.{alias.name}" if node.module else module + alias.name
            body.imported_modules += (module, line), (submodule, line)


def _effects(node: ast.AST) -> Iterator[tuple[Action, Chain]]:
    """Yield what one node does, without the nodes inside it. A chain is empty if its object has no name."""
    match node:
        case ast.Name(ctx=ast.Load()):
            yield Action.READS, _chain(node)
        case ast.Attribute(ctx=ast.Load()):
            yield Action.READS, _chain(node)
        case ast.Name() | ast.Attribute() if _chain(node):
            yield Action.ASSIGNS, _chain(node)
        case ast.Attribute(ctx=ast.Store() | ast.Del()) | ast.Subscript(ctx=ast.Store() | ast.Del()):
            yield _change(node.value)
        case ast.AugAssign():
            yield Action.CHANGES, _chain(node.target)  # `+=` changes a list in place.
        case ast.Call(func=ast.Name(id="setattr"), args=[target, name, _]):
            if isinstance(name, ast.Constant) and isinstance(name.value, str) and _chain(target):
                yield Action.ASSIGNS, (*_chain(target), name.value)
            else:
                yield Action.SETS_ANY_ATTRIBUTE, _chain(target)
        case ast.Call(func=ast.Attribute(value=target, attr=method)) if method in MUTATORS and _needs_change(target):
            yield _change(target)
        case ast.Call():
            yield Action.CALLS, _chain(node.func)
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
            yield from ((Action.CALLS, _chain(decorator)) for decorator in node.decorator_list)
            for base in getattr(node, "bases", ()):
                yield Action.DERIVES, _chain(base.value if isinstance(base, ast.Subscript) else base)


MUTATORS = frozenset(
    {"add", "append", "appendleft", "clear", "discard", "extend", "fill", "insert", "pop", "popitem", "remove"}
    | {"reverse", "setdefault", "sort", "update", "difference_update", "intersection_update"}
)
"""The methods that change a built-in container or an array."""


def _needs_change(target: ast.AST) -> bool:
    """Return whether a method is called on something that ``writes.py`` cannot look up, such as ``table[key]``."""
    chain = _chain(target)
    return not chain or chain[-1] == "__dict__"


def _change(target: ast.AST) -> tuple[Action, Chain]:
    """Return the effect of changing an object in place. Changing an item counts as changing its container."""
    match target:
        case ast.Call(func=ast.Name(id="vars"), args=[owner]) | ast.Attribute(attr="__dict__", value=owner):
            return Action.SETS_ANY_ATTRIBUTE, _chain(owner)
        case ast.Call(func=ast.Name(id="globals")):
            return Action.SETS_ANY_ATTRIBUTE, ("globals",)
        case ast.Subscript(value=inner) | ast.Call(func=ast.Attribute(value=inner, attr="get" | "setdefault")):
            return _change(inner)
        case ast.Attribute(value=inner) if not _chain(target):
            return _change(inner)
    return Action.CHANGES, _chain(target)


def _chain(node: ast.AST) -> Chain:
    """Return the dotted name that an expression consists of; empty for any other expression."""
    if isinstance(node, ast.Name):
        return (node.id,)
    if isinstance(node, ast.Attribute) and (start := _chain(node.value)):
        return *start, node.attr
    return ()


def _literals(tree: ast.Module, top_level: Body) -> dict[str, object]:
    assignments = Counter(effect.chain for effect in top_level.effects if effect.action is Action.ASSIGNS)
    literals: dict[str, object] = {}
    for statement in tree.body:
        if not isinstance(statement, (ast.Assign, ast.AnnAssign)) or statement.value is None:
            continue
        if (statement.end_lineno or 0) - statement.lineno >= _MAX_LITERAL_LINES:
            continue
        for target in statement.targets if isinstance(statement, ast.Assign) else [statement.target]:
            if isinstance(target, ast.Name) and assignments[_chain(target)] == 1:
                with suppress(ValueError, TypeError):  # The value is not a literal.
                    literals[target.id] = ast.literal_eval(statement.value)
    return literals
