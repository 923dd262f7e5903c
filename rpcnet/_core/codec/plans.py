"""The *plans* that tell the native codec how to convert the values of an annotation.

The native codec is written in Rust, and knows nothing about annotations. ``planner.py`` translates each annotation into
a tree of the classes here, and ``engine/src/codec/plan.rs`` reads that tree. It finds the classes and their attributes
by name, so renaming one requires a change of the engine.

For example, ``list[int]`` becomes ``List(Plain(int), takes_list=True, takes_tuple=False)``.

The rules of this file:

* A plan only covers the usual values of its annotation. The native codec *declines* all other values, and the Python
  codec then converts them; see ``native.py``.
* A message may be declined halfway and converted again. So no function in a plan runs code of the application, or has a
  lasting effect. If such a function raises, the codec declines. ``Class.round_trip`` does run such code, but Python
  uses it after the codec has finished.

Two names of attributes occur in several classes:

* ``blank`` is a class whose objects the codec creates without calling the constructor, with ``object.__new__`` and
  ``object.__setattr__``. The codec ignores the attribute if the class has another ``__new__``.
* ``wire`` is a type of CBOR item, named by its Python type: None's type, ``bool``, ``int``, ``float``, ``str``,
  ``bytes``, ``list``, ``dict`` or ``TypedArray``.
"""

from __future__ import annotations

import datetime as dt
import uuid
from collections.abc import Callable
from typing import Any, Literal

import msgspec

Function = Callable[..., Any]


class Plan:
    """The base class of all plans."""

    __slots__ = ()


class Unsupported(Plan, msgspec.Struct, frozen=True):
    """Only the Python codec converts these values."""


class Forward(Plan, msgspec.Struct, eq=False):
    """Stands for a plan inside itself, as in a recursive class. ``target`` is set once that plan is complete."""

    target: Plan = msgspec.field(default_factory=Unsupported)

    def __repr__(self) -> str:
        return "Forward()"  # The target contains this plan.


class Plain(Plan, msgspec.Struct, frozen=True):
    """None, bool, int, float, str or bytes. An int is accepted as a float."""

    wire: type


class AnyData(Plan, msgspec.Struct, frozen=True):
    """Plain data of any shape."""


class AnyScalar(Plan, msgspec.Struct, frozen=True):
    """A value of any plain type."""


class Choice(Plan, msgspec.Struct, frozen=True):
    """An enum or a literal."""

    values: list[tuple[Any, bytes]]
    """Each value with its encoding."""


class Leaf(Plan, msgspec.Struct, frozen=True):
    """A value that functions convert to a scalar and back, such as a date."""

    classes: tuple[type, ...]
    """The classes of the values that the codec sends. If there are none, the codec only reads such values."""
    wire: type
    write: Function
    """Converts a value to a scalar of the type ``wire``."""
    read: Function
    """Converts such a scalar to a value."""


class Datetime(Plan, msgspec.Struct, frozen=True):
    """A datetime. The codec itself writes the text and the time zone; see ``zones.py``."""

    leaf: Leaf
    """The general conversion of a datetime to text and back."""
    key_of: Function
    """Returns the name of a ``tzinfo``, such as ``Europe/Paris``; None if it has none."""
    read_zoned: Callable[[str, tuple[str, int]], dt.datetime]
    """Creates a datetime from its text, and from the name of its zone with its ``fold``."""
    fixed_zones: list[type]
    """The classes of the time zones that have one offset and no key, such as ``datetime.timezone``."""
    utc: dt.tzinfo = dt.UTC


class Uuid(Plan, msgspec.Struct, frozen=True):
    """A UUID."""

    blank: type = uuid.UUID
    safety: uuid.SafeUUID = uuid.SafeUUID.unknown
    """The value of ``is_safe`` for each UUID that arrives."""


class Array(Plan, msgspec.Struct, frozen=True):
    """A short array of numbers; see ``array_plans.py``."""

    cls: type
    write: Callable[[Any], tuple[bytes, bytes]]
    """Returns the CBOR that precedes the array's elements (the head), and the bytes of the elements."""
    read: Callable[[bytes, bytes], Any]
    """Creates an array from its head and the bytes of its elements."""


class Checked(Plan, msgspec.Struct, frozen=True):
    """A value that the receiver passes through a function, such as the check of a constraint."""

    inner: Plan
    check: Function | None
    """Returns the value to use. It is None if the check would run code of the application; the codec then declines."""


class List(Plan, msgspec.Struct, frozen=True):
    """Any number of elements. They arrive as a list if a list can be sent, otherwise as a tuple."""

    element: Plan
    takes_list: bool
    """Whether the sender may pass a list."""
    takes_tuple: bool
    """Whether the sender may pass a tuple."""


class Set(Plan, msgspec.Struct, frozen=True):
    """A set or a frozenset."""

    element: Plan
    is_frozen: bool


class Tuple(Plan, msgspec.Struct, frozen=True):
    """A tuple of fixed length."""

    elements: list[Plan]


class Arguments(Plan, msgspec.Struct, frozen=True):
    """The arguments of a call, which are sent from a tuple and arrive as a list."""

    parameters: list[Plan]
    required: int
    """How many arguments there must be at least."""


class Dict(Plan, msgspec.Struct, frozen=True):
    """A dict."""

    key: Plan
    value: Plan


class Member(msgspec.Struct, frozen=True):
    """A member of a union."""

    plan: Plan
    classes: list[type]
    """The classes of the values that are sent as this member."""
    wire: list[type]
    """The types of CBOR items that are read as this member, unless it has a tag."""
    tag: str | None
    """The name that is sent with its values; None if the CBOR type identifies the member."""


class Union(Plan, msgspec.Struct, frozen=True):
    """A union."""

    members: list[Member]


class Field(msgspec.Struct, frozen=True):
    """A field of a class."""

    name: str
    plan: Plan
    default: Any
    """The value for ``if_missing="use default"``, and with which the sender compares a field that may be absent."""
    is_optional: bool
    """Whether a message without this field is valid."""
    may_be_absent: bool
    """Whether the sender leaves the field out if it has its default or, in a typed dict, if its key is missing."""
    if_missing: Literal["decline", "use default", "leave out"]
    """What the receiver does if the field was not sent. With "leave out", the class itself provides the value."""


class Attributes(msgspec.Struct, frozen=True):
    """The ``storage`` of a class whose fields are attributes of its objects, such as a dataclass.

    The receiver has up to three ways to create an object: ``blank``, ``constructor`` and ``build``. The first two are
    shortcuts for ``build``.
    """

    can_read: bool
    """Whether reading the attributes runs no code, so that the codec can send the objects."""
    build: Function | None = None
    """Creates an object from a dict of the fields that arrived; None if objects cannot be received."""
    blank: type | None = None
    """The class, if its constructor only stores the fields."""
    constructor: Function | None = None
    """Takes all fields as positional arguments, which is also faster than ``build``."""
    check: Function | None = None
    """Raises an error at the sender if an object would not arrive as it is."""


class Items(msgspec.Struct, frozen=True):
    """The ``storage`` of a typed dict, whose fields are its items."""


class Direct(msgspec.Struct, frozen=True):
    """Creates a pydantic model without validation."""

    blank: type
    defaults: dict[str, Any]
    """All fields in their order, with their defaults. The codec puts the fields that arrive into a copy."""
    names: set[str]
    """The names of all fields."""


class Validation(msgspec.Struct, frozen=True):
    """How the codec creates and checks the objects of a pydantic model that has no code of the application."""

    validate: Function
    """Creates an object from a dict of fields. The sender does so too, and declines unless it gets the same fields."""
    direct: Direct | None
    """Replaces ``validate`` on both sides if that only checks the types, which the codec has done already."""
    build: Function
    """Replaces ``validate`` at the receiver for an object with extra fields."""
    check: Function
    """Replaces ``validate`` at the sender for such an object, and if the model has a ``content``. Takes the object."""


class Model(msgspec.Struct, frozen=True):
    """The ``storage`` of a pydantic model, which knows which of its fields were set."""

    is_default: Function
    """Takes a value and a field's default, and returns whether the value is that default."""
    content: Function | None
    """Returns the dict of the fields to send; None if they are in the object's ``__dict__`` as they are sent."""
    validation: Validation | None
    """None if validation may run code of the application. Objects cannot be received then."""


class Class(Plan, msgspec.Struct, frozen=True):
    """An object that is sent as a map of its fields."""

    classes: tuple[type, ...]
    """The classes whose objects may be sent."""
    fields: list[Field]
    """The fields, in the order in which they are sent."""
    storage: Attributes | Items | Model
    """Where an object keeps its fields, and how one is created."""
    extra: Plan | None = None
    """The plan for the fields that the class does not declare; None if the codec declines them."""
    round_trip: object = None
    """The ``Rebuilder`` with which the sender must check each object, if that runs code of the application.

    The codec does not use it. It returns a list of *checks* with the bytes: this value, the object, and its fields.
    """


class Search:
    """Finds out whether a plan has a wanted part, at any depth. Each ``Forward`` must have its target already."""

    def __init__(self, is_wanted: Callable[[Any], bool]) -> None:
        self._is_wanted = is_wanted
        self._without: dict[int, object] = {}
        """The parts that are known to contain no wanted part, by their ids. Holding a part keeps its id unique."""

    def __call__(self, plan: Plan) -> bool:
        """Return whether a plan has such a part."""
        waiting: list[Any] = [plan]
        seen = {}
        while waiting:
            part = waiting.pop()
            if type(part) is list:
                waiting += part
            elif isinstance(part, _PARTS) and id(part) not in seen and id(part) not in self._without:
                # The plans may form cycles, so each part is only visited once.
                if self._is_wanted(part):
                    return True
                seen[id(part)] = part
                waiting += msgspec.structs.astuple(part)  # type: ignore[arg-type]
        # The search has found nothing, so no part in `seen` contains a wanted part. A search that returns early cannot
        # cache anything, because it has not finished looking into the parts that it has seen.
        self._without |= seen
        return False


_PARTS = (Plan, Member, Field, Attributes, Model)
"""The classes through which a ``Search`` goes."""


def stops_encoding(part: object) -> bool:
    """Return whether the codec cannot send the values of a part of a plan."""
    if isinstance(part, Leaf):
        return not part.classes
    return isinstance(part, Unsupported) or (isinstance(part, Attributes) and not part.can_read)


def stops_decoding(part: object) -> bool:
    """Return whether the codec cannot receive the values of a part of a plan."""
    if isinstance(part, Checked):
        return part.check is None
    if isinstance(part, Model):
        return part.validation is None
    return isinstance(part, Unsupported) or (isinstance(part, Attributes) and part.build is None)


class Layout(msgspec.Struct, frozen=True):
    """Where the objects of a class keep their data, for :class:`Copying`. Using these attributes runs no code."""

    cls: type
    names: list[str]
    """The fields that are sent."""
    slots: list[str]
    """The names of the objects' slots."""
    has_dict: bool
    """Whether the objects have a ``__dict__``."""
    is_in_dict: bool
    """Whether each field is in the ``__dict__`` of an object, unless it is missing or has an immutable default."""
    new: Function
    """Takes an object, and returns a new object of its class. It is not called if ``object.__new__`` can do that."""


class Copying(msgspec.Struct, frozen=True):
    """The plan for the *native copier*, which copies and compares values; see ``engine/src/codec/copies.rs``.

    Unlike in the other plans, these functions may run any code.
    """

    immutable: list[type]
    """The classes whose objects need no copy."""
    layouts: list[Layout]
    copied: Function
    """Copies the values of all classes that the copier does not know."""
    difference: Function
    """Compares the values of such classes."""
    checkpoint: Callable[[], None]
    """Is called at intervals during long work, and may raise to end it."""
