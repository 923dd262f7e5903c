"""Takes the objects of pydantic's models and dataclasses apart, and creates them again through pydantic's validator.

The result for each class is a ``Model`` (see ``fields.py``). The sender calls its ``content``, which returns a dict of
the object's fields by name. The receiver passes that dict to ``build``, which validates it::

    User(name="Ada")  --content-->  {"name": "Ada"}  --build-->  User(name="Ada")

The difficulty is that a validator expects raw input, whereas rpcnet sends the values that an object has stored after
validation. These rules make the receiver's object equal to the sender's anyway:

* Some types take other input than they store (``Base64Bytes``, ``Json``), so the receiver encodes their values again
  before it validates them.
* rpcnet sends fields by name, but a validator that sees the raw input may look for an alias, and would then skip its
  check. So such a class may be validated twice, with names and with aliases; see ``spellings.py``.
* pydantic does not validate defaults, so they may be invalid. The validator therefore does not get a dataclass's field
  that has its default, or a model's field that has its default and was never set.
* A model remembers which fields were *set*. A field that was never set is also unset at the receiver; see ``_Models``.
* pydantic stores an ``Iterable`` as an iterator that can be read once. Both sides replace it by a list, in place; see
  ``iterables.py``.

Some words of this file:

* A *model* is a subclass of pydantic's ``BaseModel``. A ``Model`` is rpcnet's description of a class of any kind.
* An *extra* field is one that the class does not declare, but accepts because of ``extra="allow"``.
* A *delegated* field has a type that only pydantic can convert, so it arrives as JSON data; see ``delegation.py``. The
  parameter ``as_json`` has the names of these fields.
* A field *hides* data if pydantic's JSON leaves it out or masks it, as with ``exclude=True`` or a ``SecretStr``.
  rpcnet's HTTP gateway must not show such data in its responses.
* ``infos`` are the ``FieldInfo`` objects of a class, by the names of its fields.
* A *part* is one dict in pydantic's *core schema*, the tree that describes how it validates a class.
"""

from __future__ import annotations

import functools
import importlib
import logging
import sys
import typing
from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from types import SimpleNamespace
from typing import Any

import attrs
import msgspec

from rpcnet._util.introspection import own_annotations

from .adapters import Adapter, field_adapters
from .core_schemas import CoreSchema, class_parts, gets_input, has_iterators, is_foreign_validator
from .fields import EXTRA_KEY, UNSET_KEY, Field, Model, Unsupported, empty_object, is_default, is_sentinel
from .input_keys import InputKeys, copied_data, has_ambiguous_keys, input_keys
from .iterables import with_limited_lists, with_lists
from .pydantic_kinds import alias_keys, aliases_of, has_validator, reject_repeated
from .spellings import Spellings
from .union_work import with_work_limit
from .validator_runs import ABSENT, differences, isolated, outcome

logger = logging.getLogger("rpcnet.rpc")

HIDES_NOTHING = "before 2.13, pydantic hides nothing inside an Iterable; upgrade it, or annotate a list"
"""Why the gateway refuses to write an object that has both an ``Iterable`` and hidden data."""
_Fields = dict[str, Any]
_EMPTY = (list, dict, set)
"""The default factories whose result is known without calling them."""


def read_pydantic_model(cls: Any, as_json: Sequence[str] = ()) -> Model:
    """Return the ``Model`` of a subclass of ``BaseModel``. The fields in ``as_json`` arrive as JSON data.

    Raises:
        Unsupported: pydantic is too old, an annotation contains an undefined name, or a field imports modules.
    """
    version = importlib.import_module("pydantic").VERSION
    if not validates_by_name():
        raise Unsupported(f"pydantic {version} is installed, at least 2.12 is needed")
    if not cls.__pydantic_complete__ and not cls.model_rebuild(raise_errors=False):
        raise Unsupported(f"{cls.__name__} names something that is not defined at module level")
    _reject_imports(cls)
    models = _Models(cls, as_json)
    schema = cls.__pydantic_core_schema__
    if not as_json and _version() < (2, 13) and has_iterators(cls) and CoreSchema(schema).may_hide(schema):
        logger.warning("%s cannot be a response of the gateway: %s", cls.__name__, HIDES_NOTHING)
    return Model(
        models.fields,
        models.build,
        models.content,
        has_code=models.has_code,
        is_validated=True,
        knows_unset=True,  # `content` may add `UNSET_KEY`.
        # Private attributes are not sent. The sender uses this function to check that none of them would be lost.
        private=(lambda value: value.__pydantic_private__ or {}) if cls.__private_attributes__ else None,
        extra=_extra_annotation(cls) if cls.model_config.get("extra") == "allow" else None,
    )


def _extra_annotation(cls: Any) -> Any:
    """Return the annotation of a model's extra fields, which is the T in ``__pydantic_extra__: dict[str, T]``."""
    for base in cls.__mro__:
        if base.__module__ != "pydantic.main" and (hint := own_annotations(base).get(EXTRA_KEY)) is not None:
            # The annotation may be a string. `get_type_hints` needs an object that has it, to evaluate it.
            holder = SimpleNamespace(__annotations__={"it": hint})
            module_names = getattr(sys.modules.get(base.__module__), "__dict__", {})
            try:
                resolved = typing.get_type_hints(holder, module_names, include_extras=True)["it"]
                return typing.get_args(resolved)[1]
            except NameError, IndexError:
                break
    return Any


def _accepts_aliases(infos: Mapping[str, Any]) -> bool:
    """Return whether pydantic can safely read aliases besides names: no alias is the name of another field."""
    return all(key == name or key not in infos for name, info in infos.items() for key in alias_keys(info))


def read_pydantic_dataclass(cls: Any, plain: Model, as_json: Sequence[str] = ()) -> Model:
    """Return the ``Model`` of a pydantic dataclass.

    Args:
        cls: the class.
        plain: the ``Model`` that it would have as an ordinary dataclass.
        as_json: the names of the fields that arrive as JSON data.
    """
    pydantic = importlib.import_module("pydantic")
    pydantic.dataclasses.rebuild_dataclass(cls, raise_errors=False)
    _reject_imports(cls)
    args_kwargs = importlib.import_module("pydantic_core").ArgsKwargs
    new = empty_object(cls)  # creates an instance without calling its constructor
    infos = cls.__pydantic_fields__
    fields = plain.fields
    encoders = encoders_of(cls, as_json)
    enum_members = _adapters(infos, _member) if cls.__pydantic_config__.get("use_enum_values") else {}
    is_lazy = has_iterators(cls)  # whether objects may contain iterators
    by_alias = bool(as_json) and _accepts_aliases(infos)  # The JSON data of a delegated field may have aliases.
    has_code = bool(encoders) or is_lazy or runs_code(cls)

    def construct(arguments: _Fields, **options: Any) -> Any:
        """Do what the generated constructor does, but with options for the validator."""
        instance = new()
        validator_of(cls)(args_kwargs((), arguments), self_instance=instance, **options)
        return instance

    by_name = validates_by_name()  # Otherwise the keys must be the constructor's parameters, not the fields' names.
    validate = _named_validator(cls, construct, by_alias=by_alias) if by_name else construct

    def build(values: _Fields) -> Any:
        # Pass the fields that the constructor takes, except for those that have their defaults.
        # `argument` is the constructor's parameter for a field, which may be an alias; None if it takes no such field.
        arguments = {
            name if by_name else argument: value
            for name, value in _adapted(values, encoders).items()
            if (argument := fields[name].argument) is not None and not is_default(values[name], fields[name].default)
        }
        instance = validate(arguments)
        # Set the fields that the constructor does not take, unless the class's own code has computed them.
        for name, value in values.items():
            if fields[name].argument is None and not (has_code and hasattr(instance, name)):
                object.__setattr__(instance, name, value)
        return with_lists(instance) if is_lazy else instance

    def content(value: Any) -> _Fields:
        return _adapted(plain.content(with_limited_lists(value) if is_lazy else value), enum_members)

    # `can_restore` lets the receiver undo a change that the class repeats on every run, such as `self.price *= 100`.
    model = Model(fields, build, content, has_code=has_code, can_restore=True, is_validated=True)
    if cls.__pydantic_config__.get("extra") == "allow":
        # Extra attributes are not sent, so the sender must check that an object has none. Only the Python codec does
        # that, and `has_code` keeps the faster native codec away from the class.
        return msgspec.structs.replace(model, has_code=True, private=_extra_attributes)
    return model


def _extra_attributes(value: Any) -> _Fields:
    """Return the attributes of a dataclass that are not fields. Private ones, such as locks, get the value None."""
    cls = type(value)
    return {
        name: None if name.startswith("_") else inner
        for name, inner in getattr(value, "__dict__", {}).items()
        if name not in cls.__dataclass_fields__ and name != "__orig_class__"
        if not isinstance(getattr(cls, name, None), functools.cached_property)
    }


def validates_by_name() -> bool:
    """Return whether the installed pydantic can be told to take both names and aliases, and what to do with others."""
    return _version() >= (2, 12)


def _version() -> tuple[int, ...]:
    return tuple(map(int, importlib.import_module("pydantic").VERSION.split(".")[:2]))


class _Models:
    """Provides ``Model.content`` and ``Model.build`` for one subclass of ``BaseModel``.

    A model remembers which fields were set, as ``exclude_unset`` shows. A field that was never set should be unset at
    the receiver too, but the receiver cannot always know its value. So there are three cases::

        the field                                    `content`                  `build`
        was set, or is required                      sends it                   validates it
        is unset, and has its fixed default          leaves it out              lets pydantic fill in the default
        is unset, but its value was created by a     sends it, and lists its    validates it, and then marks it
        factory, or was modified in place            name under `UNSET_KEY`     as unset

    Extra fields are sent together, as a dict under ``EXTRA_KEY``. An extra field must not pass for a declared field by
    using that field's alias as its key. All the attributes about aliases, except ``_by_alias``, serve only this check;
    see :meth:`_with_extra`.
    """

    def __init__(self, cls: Any, as_json: Sequence[str]) -> None:
        infos = cls.model_fields
        self._cls = cls
        self._is_root = cls.__pydantic_root_model__
        self.fields = {name: _field(name, info, is_root=self._is_root) for name, info in infos.items()}
        self._optional = frozenset(name for name, field in self.fields.items() if field.is_optional)
        """The fields that have a default or a default factory."""
        self._with_sentinel = frozenset(name for name, field in self.fields.items() if is_sentinel(field.default))
        """The fields whose default is a sentinel, such as pydantic's ``MISSING``."""
        self._empty = {name: info.default_factory for name, info in infos.items() if info.default_factory in _EMPTY}
        """The fields whose default is an empty container. Other factories may count or read a clock, so rpcnet does
        not call them to find out their result."""
        self._encoders = encoders_of(cls, as_json)
        self._is_lazy = has_iterators(cls)
        """Whether objects may contain iterators."""
        self._is_open = cls.model_config.get("extra") == "allow"
        """Whether objects may have extra fields."""
        self._by_alias = bool(as_json) and _accepts_aliases(infos)
        """Whether pydantic is told to read aliases too, which the JSON data of a delegated field may have."""
        self._alias_keys = frozenset(key for info in infos.values() for key in alias_keys(info))
        """The keys with which the aliases of all fields begin."""
        self._read_aliases = self._alias_keys if self._by_alias or cls.__pydantic_custom_init__ else frozenset()
        """The aliases that pydantic would read as fields if they were in the input. Usually it is told to read only
        names, but that option does not reach the validation inside a class's own ``__init__``."""
        self._names_by_alias = {
            alias: name
            for name, info in infos.items()
            for alias in getattr(info.validation_alias, "choices", [info.validation_alias])
            if isinstance(alias, str) and cls.model_config.get("validate_by_alias", True)
        }
        """The name of the field for each alias that is a plain key."""
        self.has_code = bool(self._encoders) or self._is_lazy or runs_code(cls)
        """Whether building an object does more than pydantic's own validation."""
        self._adapts_input = bool(self._encoders) or any(map(gets_input, class_parts(cls)))
        """Whether the validator needs a dict of its own, because its values differ or the application may modify it."""
        decorators = cls.__pydantic_decorators__
        hooks = (cls.__pydantic_post_init__, cls.__pydantic_custom_init__)
        self._sees_unset = any((decorators.model_validators, decorators.root_validators, *hooks))
        """Whether the class has code that sees the whole model, and so can tell which fields are set."""
        self._members = _adapters(infos, _member) if cls.model_config.get("use_enum_values") else {}
        """For each field that stores only the values of an enum: the function that finds the members."""

    @functools.cached_property
    def _validate(self) -> Callable[..., Any]:
        return _named_validator(self._cls, validator_of(self._cls), by_alias=self._by_alias)

    @functools.cached_property
    def _hidden_aliases(self) -> frozenset[str]:
        """The aliases of the fields that may hide something in JSON. If that is not known, all aliases."""
        aliases = CoreSchema(self._cls.__pydantic_core_schema__).hidden_aliases()
        return aliases_of(self._cls.model_fields.values()) if aliases is None else aliases

    def content(self, value: Any) -> _Fields:
        """Return the fields of an object that are sent. ``UNSET_KEY`` lists the sent fields that were never set."""
        if self._is_lazy:
            with_limited_lists(value)  # This replaces the iterators in the object itself.
        stored = value.__dict__
        set_names = value.__pydantic_fields_set__
        values = {}
        unset = []
        for name, field in self.fields.items():
            if name in stored:
                if name in self._with_sentinel and stored[name] is field.default:
                    continue  # The sentinel says that the field is left out, even if it was set explicitly.
                if name in set_names or name not in self._optional:
                    values[name] = stored[name]
                # The test with `is` only saves a call. If the field has a factory, `field.default` is an
                # `attrs.Factory`, which equals no value, so the field is always sent.
                elif stored[name] is not field.default and not is_default(stored[name], field.default):
                    # The field was never set, but the receiver cannot know its value.
                    values[name] = stored[name]
                    unset.append(name)
            elif field.may_be_absent:  # The object lacks the field, as after `del`, but the field has a fixed default.
                raise ValueError(f"its field {name!r} has no value, and would arrive as its default; set it")
        if extra := value.__pydantic_extra__:
            if not self._is_open:
                raise ValueError(f'its extra field {next(iter(extra))!r:.40} would be lost; declare extra="allow"')
            values[EXTRA_KEY] = extra
        if unset:
            values[UNSET_KEY] = unset
        return _adapted(values, self._members) if self._members else values

    def build(self, values: _Fields) -> Any:
        """Return the object with these fields, as ``content`` has returned them.

        For example, ``id: UUID = Field(default_factory=uuid4)`` was never set. It arrives with the sender's value, and
        with its name under ``UNSET_KEY``. The new object gets that value, and ``id`` is then marked as unset.
        """
        if UNSET_KEY not in values:
            return self._validated(values)

        # Some fields were sent although they were never set. They are validated with the others, and then unmarked.
        inputs = values.copy()
        unset = {name: values[name] for name in inputs.pop(UNSET_KEY) if name in values and name in self._optional}
        for name, value in unset.items():
            if type(value) is self._empty.get(name) and not value:
                del inputs[name]  # The default factory creates the same value.
        try:
            instance = self._validated(inputs)
        except ValueError:
            # The cause may be an invalid default in an unset field, so try again without the unset fields. That object
            # is only accepted if the class has filled in the very values that were sent.
            instance = self._without(unset, inputs)
            if instance is None or not all(is_default(value, vars(instance)[name]) for name, value in unset.items()):
                raise
        else:
            # The object is valid, but its validators have seen the unset fields as set. Suppose that a validator
            # demands that `id` is set. A peer could send `id` and list it as unset, and the handler would get an object
            # that breaks this rule. So the fields are only unmarked if the model is also valid without them.
            if self._sees_unset and not inputs.keys().isdisjoint(unset) and self._without(unset, inputs) is None:
                return instance  # The validators demand these fields, so they stay marked as set.
        instance.__pydantic_fields_set__.difference_update(unset)
        return instance

    def _without(self, unset: _Fields, inputs: _Fields) -> Any:
        """Validate ``inputs`` without the fields in ``unset``. Return the object, or None if it is invalid."""
        try:
            return self._validated({name: value for name, value in inputs.items() if name not in unset})
        except ValueError:
            return None

    def _validated(self, values: _Fields) -> Any:
        """Turn fields into input for the validator, and return the object that it creates."""
        inputs: Any = _adapted(values, self._encoders) if self._adapts_input else values
        if self._is_root:
            inputs = inputs["root"]
        instance = self._with_extra(inputs) if self._is_open and EXTRA_KEY in values else self._validate(inputs)
        return with_lists(instance) if self._is_lazy else instance

    def _with_extra(self, values: _Fields) -> Any:
        """Validate fields among which there are extra fields. The key of an extra field may clash with an alias.

        Suppose that the field ``user_id`` has the alias ``userId``, and that an extra field ``userId`` arrives. That is
        allowed in general, because SDKs repeat fields in this way. It is refused in these cases:

        1. pydantic would read it as the declared field, because it reads the aliases of this class.
        2. ``user_id`` is missing, so the extra field would stand in for it without being validated or hidden.
        3. ``user_id`` hides data, which the extra field would show.
        4. The extra field would have to bypass the validation, although the class declares a type for extra fields.
        """
        inputs = values.copy()
        extra = inputs.pop(EXTRA_KEY)
        inputs.update(extra)

        # Cases 1 and 2.
        aliases_of_missing = (alias for alias, name in self._names_by_alias.items() if name not in values)
        if taken := self._read_aliases.union(aliases_of_missing).intersection(extra):
            raise ValueError(f"its extra field {min(taken)!r} is the alias of a field; use the name of that field")
        reject_repeated(self._hidden_aliases, extra)  # Case 3.
        # `_keys_of` is None if no validator sees the keys. The input is then never translated to aliases.
        if self._alias_keys.isdisjoint(extra) or _keys_of(self._cls) is None:
            return self._validate(inputs)

        # `spellings.py` will rename `user_id` to `userId`, which would clash with the extra field of that name. So such
        # extra fields bypass the validation, and are added afterwards. If they have a declared type, that is case 4.
        if _extra_annotation(self._cls) is not Any:
            reject_repeated(self._alias_keys, extra)
        repeated = {key: inputs.pop(key) for key in extra if key in self._alias_keys}
        instance = self._validate(inputs)
        instance.__pydantic_extra__.update(repeated)
        instance.__pydantic_fields_set__.update(repeated)
        return instance


def _field(name: str, info: Any, *, is_root: bool) -> Field:
    """Describe a field of a model. Only a field with a fixed default may be left out of a message."""
    # `argument` is the name under which the constructor takes the field.
    argument = info.validation_alias if isinstance(info.validation_alias, str) else name
    if is_root or info.is_required():
        return Field(name, info.annotation, argument, attrs.NOTHING)
    if info.default_factory is not None:
        return Field(name, info.annotation, argument, attrs.Factory(info.default_factory))
    return Field(name, info.annotation, argument, info.default, may_be_absent=True)


def _named_validator(cls: Any, validate: Callable[..., Any], *, by_alias: bool) -> Callable[..., Any]:
    """Wrap the validator of a class, so that it takes a dict with the names of fields.

    The application's own validators may look for an alias in that dict. So the wrapper uses the first way that applies:

    1. If no such validator could see an alias, it validates once, with names.
    2. If the class accepts names anyway, its validators should know them. It validates with names, and accepts the
       result if that has every value of the input.
    3. It validates with names and with aliases, and takes the result in which the validators have seen each field.
    """
    keys = _keys_of(cls)
    if keys is None:  # Way 1.
        return functools.partial(validate, by_name=True, by_alias=by_alias)
    parts = class_parts(cls)
    takes_names = not has_ambiguous_keys(parts) and all(map(_takes_names, parts))
    works_on_objects = any(map(_gets_objects, parts))

    def with_keys(inputs: Any) -> Any:
        # The input may be validated several times. If validators can modify the objects in it, each run needs copies.
        run = isolated(validate, inputs) if works_on_objects else validate
        if takes_names:  # Way 2.
            # If the run fails, `outcome` returns the error, which differs from the input and so leads to way 3.
            result = outcome(run, copied_data(inputs), by_name=True)
            # `difference.first` is the input's side. The result may only add fields, such as defaults.
            if all(difference.first is ABSENT for difference in differences(inputs, result)):
                return result
        return Spellings(keys, run, inputs, is_by_name=True).validated(prefers_names=takes_names)  # Way 3.

    return with_keys


@functools.lru_cache(maxsize=1024)
def _keys_of(cls: Any) -> InputKeys | None:
    """Return what renames the keys in the input of a class; None if no code of the application could see an alias."""
    return input_keys(CoreSchema(cls.__pydantic_core_schema__)) if any(map(gets_input, class_parts(cls))) else None


def _gets_objects(part: Mapping[str, Any]) -> bool:
    """Return whether a part of a core schema passes validated objects to code of the application."""
    is_late = part["type"] in ("function-after", "function-wrap") and is_foreign_validator(part["function"]["function"])
    return bool(is_late or part.get("post_init") or part.get("custom_init"))


def _takes_names(part: Mapping[str, Any]) -> bool:
    """Return whether a part of a core schema certainly accepts the names of fields.

    A class does if it has ``validate_by_name`` and no ``__init__`` of its own. Parts that are not classes always pass.
    """
    return "config" not in part or (part["config"].get("validate_by_name") and not part.get("custom_init"))


# --- iterators


# --- code of the application in a schema


@functools.lru_cache(maxsize=1024)
def validator_of(cls: Any) -> Callable[..., Any]:
    """Return the ``validate_python`` of a class, with the limit on its work from ``union_work.py``."""
    return with_work_limit(cls.__pydantic_validator__.validate_python, class_parts(cls))


def has_work_limit(cls: Any) -> bool:
    """Return whether a class is one of pydantic's, and some data would take its validator exponential time."""
    # `with_work_limit` returns its argument if no limit is needed.
    return has_validator(cls) and validator_of(cls) != cls.__pydantic_validator__.validate_python


def runs_code(cls: Any) -> bool:
    """Return whether validating an object runs functions that are not pydantic's own."""
    return any(
        part.get("post_init") or part.get("custom_init") or is_foreign_validator(part.get("function"))
        for part in class_parts(cls)
    )


def _reject_imports(cls: Any) -> None:
    if any(getattr(part.get("function"), "__name__", "") == "import_string" for part in class_parts(cls)):
        raise Unsupported("it has an ImportString, with which a peer could import any module")


# --- values that differ between the object, the validator and the message
#
# An *adapter* converts the value of a field. There are two kinds. The sender uses `_member` to turn the stored value of
# an enum into its member. The receiver uses `_encoder` to turn a stored value into input again, for example bytes into
# Base64. Both only know a single type, and `field_adapters` extends them to containers and unions of that type.


def _adapted(values: _Fields, adapters: Mapping[str, Adapter]) -> _Fields:
    """Return a copy of the fields in which the adapters have converted their values. Validators may modify it."""
    adapted = values.copy()
    for name, adapt in adapters.items():
        if name in values:
            adapted[name] = adapt(values[name])
    return adapted


def _adapters(infos: Mapping[str, Any], for_part: Callable[[Any], Adapter | None]) -> dict[str, Adapter]:
    """Call :func:`field_adapters` for pydantic's ``FieldInfo`` objects."""
    return field_adapters({name: info.rebuild_annotation() for name, info in infos.items()}, for_part)


def encoders_of(cls: Any, as_json: Sequence[str] = ()) -> dict[str, Adapter]:
    """Return an encoder for each field whose input pydantic decodes, apart from the fields in ``as_json``."""
    return _adapters({name: info for name, info in cls.__pydantic_fields__.items() if name not in as_json}, _encoder)


def _member(annotation: Any) -> Adapter | None:
    """Return a function that finds the member of an enum, of which ``use_enum_values`` has only stored the value."""
    if typing.get_origin(annotation) is typing.Literal:
        members = [literal for literal in typing.get_args(annotation) if isinstance(literal, Enum)]
        if not members:
            return None
        return lambda value: next((literal for literal in members if literal.value == value), value)
    if not isinstance(annotation, type) or not issubclass(annotation, Enum):
        return None

    def member(value: Any) -> Any:
        try:
            return annotation(value)
        except ValueError:
            return value

    return member


def _encoder(annotation: Any) -> Adapter | None:
    """Return a function that turns a stored value into input again, if the annotation decodes its input."""
    pydantic = importlib.import_module("pydantic")
    for mark in (annotation, *getattr(annotation, "__metadata__", ())):  # `Json` may be the type or its metadata.
        if mark is pydantic.Json or isinstance(mark, pydantic.Json):
            return functools.partial(importlib.import_module("pydantic_core").to_json, by_alias=False, round_trip=True)
        if isinstance(mark, pydantic.EncodedStr):
            return functools.partial(_encoded, str, mark.encode_str)
        if isinstance(mark, pydantic.EncodedBytes):
            return functools.partial(_encoded, bytes, mark.encode)
        is_parser = isinstance(mark, (pydantic.BeforeValidator, pydantic.PlainValidator))
        if is_parser and mark.func in (bytes.fromhex, bytearray.fromhex):
            return _as_hex
    return None


def _as_hex(value: Any) -> Any:
    return value.hex() if isinstance(value, (bytes, bytearray)) else value


def _encoded(kind: type, encode: Adapter, value: Any) -> Any:
    return encode(value) if isinstance(value, kind) else value
