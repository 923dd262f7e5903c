"""Constraints in annotations, such as ``PositiveInt``, ``Annotated[int, Field(ge=1)]`` or ``EmailStr``.

The rules of this file:

* When a service is declared, the constraints of a type become one :class:`Constraint` in ``Annotated``, and all other
  metadata is removed. Conversions only look for these, so they leave the fields of models to their own library.
* pydantic or msgspec does the checking, at the receiver. Neither is imported unless an annotation has constraints.
* A constraint on a union applies to each member except None.
* An argument has not been validated before, so the handler gets what the validators return, as in FastAPI. Results and
  the fields of objects are only checked, and arrive as they were sent.
* Metadata that describes how to parse JSON, such as ``Base64Bytes``, does not apply: values arrive in their own types.
"""

from __future__ import annotations

import collections.abc
import contextlib
import dataclasses
import enum
import functools
import importlib
import inspect
import json
import logging
import re
import types
import typing
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Annotated, Any

import attrs

from .aliases import MAX_NESTING, QUALIFIERS, alias_value, is_alias
from .fields import Unsupported
from .models import without_pydantic

logger = logging.getLogger("rpcnet.rpc")

_PARSERS = frozenset({"BeforeValidator", "PlainValidator"})
_NEEDS_TEXT = re.compile(r"(must be|expected) (a )?str|convert non-string|'str' object cannot be interpreted")
"""How the standard library says that a function only takes text."""
_CHECKS = _PARSERS | {
    *("BaseMetadata", "GroupedMetadata", "AllowInfNan", "UuidVersion", "PathType", "UrlConstraints"),
    *("AfterValidator", "WrapValidator"),
}
"""The classes of metadata that pydantic checks; the first two are the bases of those in ``annotated_types``."""
_CHECKED_AS: dict[Any, type] = {
    **dict.fromkeys((list, collections.abc.Sequence, collections.abc.MutableSequence), list),
    **dict.fromkeys((dict, collections.abc.Mapping, collections.abc.MutableMapping), dict),
    **{kind: kind for kind in (tuple, set, frozenset, bool, int, float, str, bytes)},
}
_MODULES = ("datetime", "decimal", "uuid", "pathlib", "pydantic")
"""The modules with the other classes that are checked as themselves."""


@attrs.frozen(eq=False)
class Constraint:
    """What the values of a type must satisfy."""

    metadata: tuple[Any, ...]
    """The constraints as the annotation has them."""
    apply: Callable[[Any], Any]
    """Returns the value to use; raises the error of the library if the value is invalid."""

    def __repr__(self) -> str:
        return ", ".join(map(repr, self.metadata))


class _Skip(enum.Enum):
    """Which constraints are left out, so that an alias that contains itself has none."""

    NONE = enum.auto()
    WITH_MODE = enum.auto()
    """Those on the members of a union with a ``union_mode``, with a warning. Released programs rely on that."""
    BESIDE_ANY = enum.auto()
    """Those in a union with ``Any``, which accepts what the other members refuse."""


def constraints_of(annotation: Any) -> list[Constraint]:
    """Return the constraints on the outermost level of an annotation."""
    return [one for one in getattr(annotation, "__metadata__", ()) if isinstance(one, Constraint)]


def has_input_validator(annotation: Any) -> bool:
    """Return whether the outermost level of an annotation has a validator that pydantic would give its input."""
    checks = (check for one in constraints_of(annotation) for check in one.metadata)
    return any(type(check).__name__ in (*_PARSERS, "WrapValidator") for check in checks)


def for_pydantic(annotation: Any) -> Any:
    """Return an annotation in which each :class:`Constraint` is metadata for pydantic again."""
    origin = typing.get_origin(annotation)
    arguments = typing.get_args(annotation)
    if origin is Annotated:
        checks = (_for_parsed_values(check) for one in constraints_of(annotation) for check in one.metadata)
        return Annotated[for_pydantic(arguments[0]), None, *checks]
    if origin in (typing.Union, types.UnionType):
        return _union(map(for_pydantic, arguments))
    generic: Any = origin
    return generic[tuple(map(for_pydantic, arguments))] if arguments and isinstance(origin, type) else annotation


def is_field_info(value: object) -> bool:
    """Return whether a value comes from pydantic's ``Field``, or from FastAPI's ``Query``, ``Body`` and the like."""
    return "FieldInfo" in _class_names(value, "pydantic")


def is_dependency(value: object) -> bool:
    """Return whether a value comes from FastAPI's ``Depends``."""
    return "Depends" in _class_names(value, "fastapi")


def _class_names(value: object, *libraries: str) -> frozenset[str]:
    return frozenset(cls.__name__ for cls in type(value).__mro__ if cls.__module__.partition(".")[0] in libraries)


def with_constraints(
    annotation: Any, where: str, *, converts: bool, default: Any, beside_any: bool = False
) -> Any | None:
    """Return an annotation with its constraints ready for use; None if it has none.

    Args:
        annotation: the annotation with all its metadata.
        where: the place, for the log.
        converts: whether a value is replaced by what its validators return.
        default: the default, which need not satisfy the constraints; senders cannot always leave it out.
        beside_any: whether constraints in a union with ``Any`` also count for the error.

    Raises:
        Unsupported: an alias is invalid, or has constraints and contains itself.
    """

    def rewritten(skip: _Skip) -> Any | None:
        found = _Rewriter(where, skip, converts=converts).rewrite(annotation, (), ())
        return None if found is None else _union(_or_default(member, default) for member in _members(found))

    for skip in (_Skip.NONE,) if beside_any else (_Skip.NONE, _Skip.BESIDE_ANY):
        with contextlib.suppress(Unsupported):
            return rewritten(skip)
    return rewritten(_Skip.WITH_MODE)


def _members(annotation: Any) -> Sequence[Any]:
    return typing.get_args(annotation) if typing.get_origin(annotation) is typing.Union else (annotation,)


def _union(members: Iterable[Any]) -> Any:
    return typing.Union[tuple(members)]  # noqa: UP007 - computed


def _or_default(annotation: Any, default: Any) -> Any:
    """Return an annotation whose constraint also accepts a default."""
    if not constraints_of(annotation) or type(default).__module__ not in ("builtins", *_MODULES):
        return annotation
    (constraint,) = constraints_of(annotation)

    def apply(value: Any) -> Any:
        is_alike = type(value) is type(default) or (type(value), type(default)) == (float, int)
        return value if is_alike and value == default else constraint.apply(value)

    return Annotated[annotation.__origin__, Constraint(constraint.metadata, apply)]


def _plain(annotation: Any) -> Any:
    """Return an annotation without any metadata."""
    return typing.get_type_hints(types.SimpleNamespace(__annotations__={"it": annotation}))["it"]


def _checks(metadata: Iterable[Any], skip: _Skip) -> Iterator[Any]:
    """Yield the metadata that restricts values. ``Strict`` does not, because values are never coerced."""
    for one in metadata:
        names = _class_names(one, "pydantic", "annotated_types")
        if is_field_info(one):
            yield from _checks(one.metadata, skip)
        elif "_PydanticGeneralMetadata" in names and "union_mode" in vars(one):  # the sender chooses the member
            if skip is _Skip.WITH_MODE:
                yield one  # pydantic cannot apply it to a member
            elif others := {name: value for name, value in vars(one).items() if name != "union_mode"}:
                yield from importlib.import_module("pydantic").Field(**others).metadata
        elif (names & _CHECKS and names.isdisjoint(("Strict", "Unit"))) or _is_meta(one):
            yield one


def _is_meta(value: object) -> bool:
    return "Meta" in _class_names(value, "msgspec")


class _Rewriter:
    def __init__(self, where: str, skip: _Skip, *, converts: bool) -> None:
        self._skip = skip
        self._level = logging.WARNING
        self._where = where
        self._converts = converts
        self._recursive: list[Any] = []

    def rewrite(self, annotation: Any, checks: tuple[Any, ...], aliases: tuple[Any, ...]) -> Any | None:
        """Rewrite one level, given the constraints from the ``Annotated`` around it and the aliases that it is in."""
        origin = typing.get_origin(annotation)
        arguments = typing.get_args(annotation)
        if origin is Annotated:
            return self.rewrite(arguments[0], (*_checks(arguments[1:], self._skip), *checks), aliases)
        if getattr(origin, "_name", None) in QUALIFIERS:
            return self.rewrite(arguments[0], checks, aliases)
        if isinstance(annotation, typing.NewType):
            return self.rewrite(annotation.__supertype__, checks, aliases)
        if is_alias(annotation):
            return self._alias(annotation, checks, aliases)
        if origin in (typing.Union, types.UnionType):
            return self._each_member(arguments, checks, aliases)
        inner = [self.rewrite(one, (), aliases) for one in arguments] if isinstance(origin, type) else []
        rebuilt = origin[tuple(map(_or_plain, inner, arguments))] if any(inner) else None
        if annotation in (None, type(None)) or (not checks and without_pydantic(annotation) is annotation):
            return rebuilt
        constraint = self._constraint(origin or annotation, checks)
        return rebuilt if constraint is None else Annotated[_or_plain(rebuilt, annotation), constraint]

    def _alias(self, alias: Any, checks: tuple[Any, ...], aliases: tuple[Any, ...]) -> Any | None:
        if alias in aliases or len(aliases) > MAX_NESTING:
            self._recursive.append(alias)
            return None
        value = alias_value(alias, include_extras=True)
        found = self.rewrite(value, (), (*aliases, alias))
        if found is not None and alias in self._recursive:
            raise Unsupported("an alias that contains itself cannot have constraints; use a model")
        return self.rewrite(value, checks, (*aliases, alias)) if checks else found

    def _each_member(self, members: Sequence[Any], checks: tuple[Any, ...], aliases: tuple[Any, ...]) -> Any | None:
        if self._skip is _Skip.BESIDE_ANY and Any in members and not checks:
            return None
        level = self._level
        if self._skip is _Skip.WITH_MODE and Any in members:  # no check is lost
            self._level = logging.DEBUG
        found = [self.rewrite(member, checks, aliases) for member in members]
        self._level = level
        if not any(found):
            return None
        by_type: dict[Any, list[Any]] = {}
        for member in _members(_union(map(_or_plain, found, members))):
            by_type.setdefault(_plain(member), []).append(member)
        for plain, alike in by_type.items():
            inside = {one.__origin__ if constraints_of(one) else one for one in alike}
            if len(alike) > 1 and plain not in alike and inside != {plain}:
                problem = "its union has members that only differ in the constraints inside them"
                logger.warning("%s: its constraints are not checked: %s", self._where, problem)
        return _union(_either(*pair) for pair in by_type.items())

    def _constraint(self, kind: Any, checks: tuple[Any, ...]) -> Constraint | None:
        is_known = getattr(kind, "__module__", "").partition(".")[0] in _MODULES
        is_known = is_known and not getattr(kind, "__parameters__", ())  # pydantic cannot check a bare Secret
        checked_as = _CHECKED_AS.get(kind, kind if is_known else Any)
        own = [one if kind is Any else _for_parsed_values(one) for one in checks if not _is_meta(one)]
        try:
            steps = [_msgspec_check(checked_as, one) for one in checks if _is_meta(one)]
            steps += [_pydantic_check(checked_as, own)] if own or not checks else []
        except Exception as error:  # noqa: BLE001 - a missing library, or a constraint that it cannot apply
            logger.log(self._level, "%s: its constraints are not checked: %s", self._where, error)
            return None
        converts = self._converts

        def apply(value: Any) -> Any:
            validated = functools.reduce(lambda value, step: step(value), steps, value)
            return validated if converts else value

        return Constraint(checks, apply)


def _or_plain(rewritten: Any | None, annotation: Any) -> Any:
    if rewritten is not None:
        return rewritten
    return annotation if annotation is Ellipsis else _plain(annotation)


def _either(plain: Any, members: list[Any]) -> Any:
    """Join the members of a union that only differ in their constraints, as in ``PositiveInt | NegativeInt``."""
    if len(members) == 1:
        return members[0]
    found = [constraint for member in members for constraint in constraints_of(member)]
    if len(found) < len(members):
        return plain

    def apply(value: Any) -> Any:
        for constraint in found[:-1]:
            try:
                return constraint.apply(value)
            except Exception:  # noqa: BLE001, S112 - the next may accept it
                continue
        return found[-1].apply(value)

    return Annotated[plain, Constraint(tuple(one for each in found for one in each.metadata), apply)]


def _msgspec_check(kind: Any, meta: Any) -> Callable[[Any], Any]:
    msgspec: Any = importlib.import_module("msgspec")
    annotation = Annotated[kind, meta]
    msgspec.inspect.type_info(annotation)  # raises if it cannot be applied
    return functools.partial(msgspec.convert, type=annotation)


def _pydantic_check(kind: Any, checks: Sequence[Any]) -> Callable[[Any], Any]:
    pydantic: Any = importlib.import_module("pydantic")
    return pydantic.TypeAdapter(Annotated[kind, None, *checks]).validate_python  # type: ignore[no-any-return]


def _for_parsed_values(check: Any) -> Any:
    """Make a validator that only takes text, such as one that splits it, leave other values alone."""
    if type(check).__name__ not in _PARSERS:
        return check

    def parse(value: Any, otherwise: Callable[[Any], Any], *info: Any) -> Any:
        try:
            return check.func(value, *info)
        except (TypeError, AttributeError) as error:
            if isinstance(value, str) or not (check.func is json.loads or _needs_text(error, value)):
                raise
        return otherwise(value)

    @functools.wraps(check.func, updated=())  # pydantic reads the signature
    def before(value: Any, *info: Any) -> Any:
        return parse(value, lambda same: same, *info)

    if type(check).__name__ == "BeforeValidator":
        return dataclasses.replace(check, func=before)
    # A PlainValidator replaces the checks before it, so those must run if it is skipped.
    wrap = importlib.import_module("pydantic").WrapValidator
    if _takes_info(check.func):
        return wrap(lambda value, handler, info: parse(value, handler, info))  # noqa: PLW0108 - as above
    return wrap(lambda value, handler: parse(value, handler))  # noqa: PLW0108 - as above


def _takes_info(function: Callable[..., Any]) -> bool:
    """Return whether a validator has a second required argument, for which pydantic passes its ``ValidationInfo``."""
    try:
        parameters = list(inspect.signature(function).parameters.values())
    except (TypeError, ValueError):  # some builtins have no signature
        return False
    positional = [one for one in parameters[1:] if one.kind in (one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD)]
    return any(one.default is one.empty for one in positional)


def _needs_text(error: Exception, value: Any) -> bool:
    """Return whether an error only says that the value is not text; a peer could provoke others to skip a validator."""
    if isinstance(error, AttributeError):
        return error.obj is value and error.name in dir(str)
    is_container = isinstance(value, Iterable) and not isinstance(value, bytes)
    has_parts = is_container or dataclasses.is_dataclass(value) or attrs.has(type(value))
    return not has_parts and _NEEDS_TEXT.search(str(error)) is not None
