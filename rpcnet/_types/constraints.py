"""Turns the constraints in annotations into functions that check values.

A *constraint* is metadata that restricts the values of a type, as in ``PositiveInt``, ``Annotated[int, Field(ge=1)]``
or ``EmailStr``. When a service is declared, :func:`with_constraints` rewrites each annotation::

    list[Annotated[int, Field(ge=1), "a note"]]    becomes    list[Annotated[int, Constraint(...)]]

The rules of this file:

* The constraints on one type become a single :class:`Constraint`, and all other metadata is removed. The codec only
  checks ``Constraint`` objects.
* The fields of pydantic and msgspec classes are not rewritten, because their own library checks them.
* pydantic or msgspec does the checking, at the receiver. pydantic is only imported if an annotation has constraints.
* A constraint that cannot be checked, for example because its library is missing, makes the annotation unsupported.
* A constraint on a union applies to each member except None.
* A validator may return another value than it got, for example a stripped string. For an argument, the handler gets
  that value, as in FastAPI. Results and the fields of finished objects are only checked, and arrive as they were sent.
* Metadata that describes how to parse JSON, such as ``Base64Bytes``, is ignored, because values arrive in their own
  types.

rpcnet concludes that a validator only takes strings in three cases:

* The validator is ``json.loads``, ``bytes.fromhex`` or ``bytearray.fromhex``.
* It fails because the value lacks a method of ``str``.
* It raises a ``TypeError`` such as "must be str" for a single value, such as a number.

Any other error of the validator rejects the value. If the annotation is ``Any``, every error rejects the value.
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
import types
import typing
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Annotated, Any

import attrs

from rpcnet._util.introspection import signature_of
from rpcnet._util.late_regex import compile_later

from .aliases import MAX_NESTING, QUALIFIERS, alias_value, is_alias
from .fields import Unsupported
from .frozen_dicts import FrozenDict
from .models import without_pydantic

DEPENDS_DOES_NOT_RUN = (
    "Depends() does not run, so the caller would choose the value. Remove the parameter, and call the dependency in "
    "the handler or in middleware"
)
_PARSERS = frozenset({"BeforeValidator", "PlainValidator"})
"""The validators of pydantic that get the input before pydantic has converted it."""
_NEEDS_TEXT = compile_later(r"(must be|expected) (a )?str|convert non-string|'str' object cannot be interpreted")
"""Matches the errors with which the standard library says that a function only takes text."""
_CHECKS = _PARSERS | {
    *("BaseMetadata", "GroupedMetadata", "AllowInfNan", "UuidVersion", "PathType", "UrlConstraints"),
    *("AfterValidator", "WrapValidator"),
}
"""The names of the classes of metadata that pydantic checks. The first two are the bases in ``annotated_types``."""
_CHECKED_AS: dict[Any, type] = {
    **dict.fromkeys((list, collections.abc.Sequence, collections.abc.MutableSequence), list),
    **dict.fromkeys((dict, collections.abc.Mapping, collections.abc.MutableMapping), dict),
    **{kind: kind for kind in (tuple, set, frozenset, FrozenDict, bool, int, float, str, bytes)},
}
"""For each builtin or abstract class: the class that the checking library is told to expect."""
_MODULES = ("datetime", "decimal", "uuid", "pathlib", "pydantic")
"""The classes from these modules are checked as themselves. A class that is in neither table is checked as ``Any``."""


@attrs.frozen(eq=False)
class Constraint:
    """What the values of a type must satisfy."""

    metadata: tuple[Any, ...]
    """The constraints as the annotation has them."""
    apply: Callable[[Any], Any]
    """Returns the value to use; raises the error of the library if the value is invalid."""
    convert: Callable[[Any], Any] = attrs.field(default=attrs.Factory(lambda self: self.apply, takes_self=True))
    """Like ``apply``, but always returns what the validators return. This is for raw input, as from a gateway."""

    def __repr__(self) -> str:
        return ", ".join(map(repr, self.metadata))


class _Skip(enum.Enum):
    """Which constraints a rewrite leaves out. Each member is named after the constraints that it drops.

    An alias that contains itself, such as ``type Tree = PositiveInt | list[Tree]``, cannot have constraints, because
    rewriting it would never end. Such a rewrite raises ``Unsupported``. But it succeeds if all constraints inside the
    alias are left out, so :func:`with_constraints` makes up to three attempts, and uses the first that succeeds:

    1. ``NONE`` keeps all constraints. Nearly every annotation needs only this attempt.
    2. ``BESIDE_ANY`` leaves out the constraints in a union with ``Any``, as in ``PositiveInt | Any``. Nothing is lost,
       because ``Any`` accepts every value.
    3. ``WITH_MODE`` instead leaves out the constraints on the members of such a union if it also has
       ``Field(union_mode=...)``. It differs from the second attempt in that ``field_hints.py`` allows it; see there.

    The third attempt drops its constraints by provoking an error of pydantic on purpose:

    a. ``_checks`` yields the ``union_mode`` as if it were a check.
    b. ``_Rewriter._each_member`` passes the checks of the union, and so the mode, to each member.
    c. ``_Rewriter._constraint`` asks pydantic to compile the checks of a member. pydantic raises, because the member is
       not a union. Beside ``Any``, the member then gets no ``Constraint``.
    """

    NONE = enum.auto()
    WITH_MODE = enum.auto()
    BESIDE_ANY = enum.auto()


def constraints_of(annotation: Any) -> list[Constraint]:
    """Return the constraints on the outermost level of an annotation."""
    return [item for item in getattr(annotation, "__metadata__", ()) if isinstance(item, Constraint)]


def has_constraints(annotation: Any) -> bool:
    """Return whether an annotation has a constraint on any level, outside of the fields of classes."""
    return bool(constraints_of(annotation)) or any(map(has_constraints, typing.get_args(annotation)))


def has_input_validator(annotation: Any) -> bool:
    """Return whether the outermost level of an annotation has a validator that expects the unconverted input."""
    checks = (check for constraint in constraints_of(annotation) for check in constraint.metadata)
    return any(type(check).__name__ in (*_PARSERS, "WrapValidator") for check in checks)


def for_pydantic(annotation: Any) -> Any:
    """Undo :func:`with_constraints`: replace each :class:`Constraint` by metadata that pydantic understands."""
    origin = typing.get_origin(annotation)
    arguments = typing.get_args(annotation)
    if origin is Annotated:
        checks = (_for_parsed_values(check) for held in constraints_of(annotation) for check in held.metadata)
        # The None keeps `Annotated` valid if there are no checks.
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
    """Return the names of a value's class and of its bases, as far as they belong to one of these libraries."""
    # The module is None for a class of protobuf messages that was created at run time.
    bases = type(value).__mro__
    return frozenset(cls.__name__ for cls in bases if (cls.__module__ or "").partition(".")[0] in libraries)


def with_constraints(
    annotation: Any, where: str, *, converts: bool, default: Any, beside_any: bool = False
) -> Any | None:
    """Return an annotation with its constraints ready for use; None if it has none.

    Args:
        annotation: the annotation with all its metadata.
        where: the place, for errors.
        converts: whether a value is replaced by what its validators return.
        default: the default of the parameter or field. It is accepted even if it breaks the constraints, because
            senders cannot always leave it out.
        beside_any: whether the constraints in a union with ``Any`` must be kept. True therefore rules out the attempt
            that drops them, ``_Skip.BESIDE_ANY``. ``field_hints.py`` passes True first, to learn whether a field needs
            that attempt.

    Raises:
        Unsupported: a constraint cannot be checked, or an alias is invalid, or has constraints and contains itself.
    """

    def rewritten(skip: _Skip) -> Any | None:
        """Make one attempt. The rewrite starts without checks or aliases around it, and then allows the default."""
        result = _Rewriter(where, skip, converts=converts).rewrite(annotation, (), ())
        return None if result is None else _union(_or_default(member, default) for member in _members(result))

    # Leave out as few constraints as possible. Only the error of the first attempt is raised.
    try:
        return rewritten(_Skip.NONE)
    except Unsupported:
        for skip in (_Skip.WITH_MODE,) if beside_any else (_Skip.BESIDE_ANY, _Skip.WITH_MODE):
            with contextlib.suppress(Unsupported):
                return rewritten(skip)
        raise


def _members(annotation: Any) -> Sequence[Any]:
    """Return the members of a union, or the annotation alone."""
    return typing.get_args(annotation) if typing.get_origin(annotation) is typing.Union else (annotation,)


def _union(members: Iterable[Any]) -> Any:
    return typing.Union[tuple(members)]  # noqa: UP007 - computed


def _or_default(annotation: Any, default: Any) -> Any:
    """Return an annotation whose constraint also accepts a default, such as 0 in ``limit: PositiveInt = 0``.

    That is only done for defaults of builtin and other well-known classes.
    """
    if not constraints_of(annotation) or type(default).__module__ not in ("builtins", *_MODULES):
        return annotation
    (constraint,) = constraints_of(annotation)  # The rewrite has merged the constraints of each type into one.

    def unless_default(check: Callable[[Any], Any], value: Any) -> Any:
        # The types must match, because `False == 0`. But a parameter such as `float = 0` gets its default as 0.0.
        is_alike = type(value) is type(default) or (type(value), type(default)) == (float, int)
        return value if is_alike and value == default else check(value)

    apply = functools.partial(unless_default, constraint.apply)
    convert = functools.partial(unless_default, constraint.convert)
    bare_type = annotation.__origin__
    return Annotated[bare_type, Constraint(constraint.metadata, apply, convert)]


def _plain(annotation: Any) -> Any:
    """Return an annotation without any metadata."""
    # `get_type_hints` strips `Annotated` at every level, but only takes objects that have annotations.
    return typing.get_type_hints(types.SimpleNamespace(__annotations__={"it": annotation}))["it"]


def _checks(metadata: Iterable[Any], skip: _Skip) -> Iterator[Any]:
    """Yield the *checks*: the metadata that restricts values. Values are never coerced, so ``Strict`` is omitted."""
    for item in metadata:
        names = _class_names(item, "pydantic", "annotated_types")
        if is_field_info(item):
            yield from _checks(item.metadata, skip)
        elif "_PydanticGeneralMetadata" in names and "union_mode" in vars(item):  # from `Field(union_mode=...)`
            # The mode itself has no effect here, because the sender chooses the member. So it is normally removed.
            if skip is _Skip.WITH_MODE:
                yield item  # This makes `_constraint` fail on purpose for each member of the union; see `_Skip`.
            elif other_options := {name: value for name, value in vars(item).items() if name != "union_mode"}:
                yield from importlib.import_module("pydantic").Field(**other_options).metadata
        elif (names & _CHECKS and names.isdisjoint(("Strict", "Unit"))) or _is_meta(item):
            yield item


def _is_meta(value: object) -> bool:
    """Return whether a value is msgspec's kind of constraint, ``msgspec.Meta(...)``."""
    return "Meta" in _class_names(value, "msgspec")


class _Rewriter:
    """Rewrites one annotation for :func:`with_constraints`. Its methods return None for a part without constraints."""

    def __init__(self, where: str, skip: _Skip, *, converts: bool) -> None:
        self._skip = skip
        self._may_drop = False
        """Whether a constraint that cannot be checked is left out, instead of being an error."""
        self._where = where
        self._converts = converts
        self._recursive: list[Any] = []
        """The aliases that were found inside themselves."""

    def rewrite(self, annotation: Any, checks: tuple[Any, ...], aliases: tuple[Any, ...]) -> Any | None:
        """Rewrite a part of the annotation.

        Args:
            annotation: the part.
            checks: the metadata from each ``Annotated`` directly around the part.
            aliases: the aliases inside whose values the part is.
        """
        origin = typing.get_origin(annotation)
        arguments = typing.get_args(annotation)
        if origin is Annotated:
            if self._converts and any(map(is_dependency, arguments[1:])):  # Only arguments are converted.
                raise Unsupported(DEPENDS_DOES_NOT_RUN)
            return self.rewrite(arguments[0], (*_checks(arguments[1:], self._skip), *checks), aliases)
        if getattr(origin, "_name", None) in QUALIFIERS:  # `Required[...]`, `Final[...]` and the like
            return self.rewrite(arguments[0], checks, aliases)
        if isinstance(annotation, typing.NewType):
            return self.rewrite(annotation.__supertype__, checks, aliases)
        if is_alias(annotation):
            return self._alias(annotation, checks, aliases)
        if origin in (typing.Union, types.UnionType):
            return self._each_member(arguments, checks, aliases)

        # First rewrite the type arguments of a container, then add the constraints of this level.
        inner = [self.rewrite(argument, (), aliases) for argument in arguments] if isinstance(origin, type) else []
        rebuilt = origin[tuple(map(_or_plain, inner, arguments))] if any(inner) else None
        if annotation in (None, type(None)):
            return rebuilt  # The constraints on a union do not apply to its member None.
        # `without_pydantic` returns another type only for a type that is itself a constraint, such as str for EmailStr.
        if not checks and without_pydantic(annotation) is annotation:
            return rebuilt
        constraint = self._constraint(origin or annotation, checks)
        return rebuilt if constraint is None else Annotated[_or_plain(rebuilt, annotation), constraint]

    def _alias(self, alias: Any, checks: tuple[Any, ...], aliases: tuple[Any, ...]) -> Any | None:
        """Rewrite the value of an alias. The arguments are those of :meth:`rewrite`."""
        if alias in aliases or len(aliases) > MAX_NESTING:  # The alias is inside itself.
            self._recursive.append(alias)
            return None
        value = alias_value(alias, include_extras=True)
        # An alias that contains itself may have checks around it, but no constraints inside it. So first rewrite the
        # value without the surrounding `checks`. Afterwards:
        # * The result is None unless the alias has constraints inside it.
        # * `_recursive` has the alias if the rewrite has met the alias again, in the `if` above.
        with_inner_constraints = self.rewrite(value, (), (*aliases, alias))
        if with_inner_constraints is not None and alias in self._recursive:
            raise Unsupported("an alias that contains itself cannot have constraints; use a model")
        return self.rewrite(value, checks, (*aliases, alias)) if checks else with_inner_constraints

    def _each_member(self, members: Sequence[Any], checks: tuple[Any, ...], aliases: tuple[Any, ...]) -> Any | None:
        """Rewrite a union, given its members. The checks on the union apply to each member."""
        if self._skip is _Skip.BESIDE_ANY and Any in members and not checks:
            return None  # Drop all constraints inside this union.
        may_drop_outside = self._may_drop
        if self._skip is _Skip.WITH_MODE and Any in members:
            self._may_drop = True  # A union with `Any` accepts every value anyway.
        rewritten = [self.rewrite(member, checks, aliases) for member in members]
        self._may_drop = may_drop_outside
        if not any(rewritten):
            return None

        # The codec selects a member by the type of the value, so members of the same type must be joined.
        by_type: dict[Any, list[Any]] = {}
        for member in _members(_union(map(_or_plain, rewritten, members))):
            by_type.setdefault(_plain(member), []).append(member)
        for plain, alike in by_type.items():
            # Joining keeps only the outermost constraints of the members, and so loses the inner constraints, as in
            # `list[PositiveInt] | list[NegativeInt]`. The error needs all three conditions:
            # 1. There are several members. A single member stays as it is.
            # 2. No member is unconstrained. `list[PositiveInt] | list[int]` accepts every list of integers anyway.
            # 3. Some member has inner constraints. `PositiveInt | NegativeInt` has none to lose.
            without_outermost = {member.__origin__ if constraints_of(member) else member for member in alike}
            if len(alike) > 1 and plain not in alike and without_outermost != {plain}:
                raise Unsupported(
                    f"the constraints of {self._where} cannot be checked, because its union has members that only "
                    "differ in the constraints inside them; move the union inside, as in list[A | B]"
                )
        return _union(_either(plain, alike) for plain, alike in by_type.items())

    def _constraint(self, kind: Any, checks: tuple[Any, ...]) -> Constraint | None:
        """Compile the checks for the values of a class; None if they cannot be applied, and may be left out.

        Raises:
            Unsupported: they cannot be applied.
        """
        is_known = (getattr(kind, "__module__", None) or "").partition(".")[0] in _MODULES
        # pydantic cannot check a generic class without its type arguments, such as a bare `Secret`.
        is_known = is_known and not getattr(kind, "__parameters__", ())
        checked_as = _CHECKED_AS.get(kind, kind if is_known else Any)
        # msgspec checks its own kind of metadata, and pydantic the rest. `_for_parsed_values` makes a validator that
        # only works on text skip other values. A validator on `Any` is left as it is.
        pydantic_checks = [
            check if kind is Any else _for_parsed_values(check) for check in checks if not _is_meta(check)
        ]
        try:
            steps = [_msgspec_check(checked_as, check) for check in checks if _is_meta(check)]
            if pydantic_checks or not checks:  # Without any checks, the class itself is one, such as EmailStr.
                steps.append(_pydantic_check(checked_as, pydantic_checks))
        except Exception as error:  # noqa: BLE001 - a missing library, or a constraint that it cannot apply
            # The attempt `_Skip.WITH_MODE` gets here on purpose: pydantic refuses a `union_mode` on a single member.
            if self._may_drop:
                return None
            remedy = "install the library that checks them" if isinstance(error, ImportError) else "correct them"
            raise Unsupported(f"the constraints of {self._where} cannot be checked ({error}); {remedy}") from None

        def convert(value: Any) -> Any:
            for step in steps:
                value = step(value)
            return value

        def only_check(value: Any) -> Any:
            convert(value)
            return value

        return Constraint(checks, convert if self._converts else only_check, convert)


def _or_plain(rewritten: Any | None, annotation: Any) -> Any:
    """Return the rewritten form of an annotation, or the annotation without metadata if it has no constraints."""
    if rewritten is not None:
        return rewritten
    return annotation if annotation is Ellipsis else _plain(annotation)


def _either(plain: Any, members: list[Any]) -> Any:
    """Join the members of a union that only differ in their constraints, as in ``PositiveInt | NegativeInt``.

    The result is the type ``plain``, with one constraint that accepts a value if any of the members does.
    """
    if len(members) == 1:
        return members[0]
    constraints = [constraint for member in members for constraint in constraints_of(member)]
    if len(constraints) < len(members):
        return plain  # One of the members accepts every value of the type.

    def first_accepting(checks: list[Callable[[Any], Any]], value: Any) -> Any:
        for check in checks[:-1]:
            try:
                return check(value)
            except Exception:  # noqa: BLE001, S112 - the next may accept it
                continue
        return checks[-1](value)

    metadata = tuple(item for constraint in constraints for item in constraint.metadata)
    apply = functools.partial(first_accepting, [constraint.apply for constraint in constraints])
    convert = functools.partial(first_accepting, [constraint.convert for constraint in constraints])
    return Annotated[plain, Constraint(metadata, apply, convert)]


def _msgspec_check(kind: Any, meta: Any) -> Callable[[Any], Any]:
    """Return a function that lets msgspec check a value against a ``msgspec.Meta``."""
    msgspec: Any = importlib.import_module("msgspec")
    annotation = Annotated[kind, meta]
    msgspec.inspect.type_info(annotation)  # raises if it cannot be applied
    return functools.partial(msgspec.convert, type=annotation)


def _pydantic_check(kind: Any, checks: Sequence[Any]) -> Callable[[Any], Any]:
    """Return a function that lets pydantic check a value against some metadata."""
    pydantic: Any = importlib.import_module("pydantic")
    # The None keeps `Annotated` valid if there are no checks.
    return pydantic.TypeAdapter(Annotated[kind, None, *checks]).validate_python  # type: ignore[no-any-return]


def _for_parsed_values(check: Any) -> Any:
    """Wrap a validator that may only work on text, so that it leaves other values alone.

    A FastAPI application may have a ``BeforeValidator`` that splits ``"a,b"`` into a list. Over RPC, the value is a
    list already, and the validator would fail. Checks that are not such validators are returned unchanged.
    """
    if type(check).__name__ not in _PARSERS:
        return check

    parses_hex = check.func in (bytes.fromhex, bytearray.fromhex)

    def parse(value: Any, otherwise: Callable[[Any], Any], *info: Any) -> Any:
        """Run the validator. If it fails only because the value is not text, return ``otherwise(value)``."""
        if parses_hex and isinstance(value, (bytes, bytearray, memoryview)):  # `fromhex` would decode them again.
            return otherwise(value)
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
    # pydantic runs a PlainValidator instead of its own validation of the type and the earlier checks. If the validator
    # is skipped, those must run after all. It therefore becomes a WrapValidator, whose `handler` runs them.
    wrap = importlib.import_module("pydantic").WrapValidator
    if _takes_info(check.func):
        return wrap(lambda value, handler, info: parse(value, handler, info))  # noqa: PLW0108 - for the signature
    return wrap(lambda value, handler: parse(value, handler))  # noqa: PLW0108 - for the signature


def _takes_info(function: Callable[..., Any]) -> bool:
    """Return whether a validator has a second required argument, for which pydantic passes its ``ValidationInfo``."""
    try:
        parameters = list(signature_of(function).parameters.values())
    except TypeError, ValueError:  # some builtins have no signature
        return False
    kinds = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
    return any(parameter.kind in kinds and parameter.default is parameter.empty for parameter in parameters[1:])


def _needs_text(error: Exception, value: Any) -> bool:
    """Return whether an error of a validator only says that the value is not text.

    The test is narrow, because a peer could otherwise provoke some other error in order to skip the validator. So a
    ``TypeError`` never counts for a container or an object with fields: it might be about one element or field.
    """
    if isinstance(error, AttributeError):
        return error.obj is value and error.name in dir(str)  # such as `value.split` on a list
    is_container = isinstance(value, Iterable) and not isinstance(value, bytes)
    has_parts = is_container or dataclasses.is_dataclass(value) or attrs.has(type(value))
    return not has_parts and _NEEDS_TEXT.search(str(error)) is not None
