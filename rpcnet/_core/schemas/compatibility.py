"""Checks whether a client and a server with different versions of a contract are compatible.

Both sides describe the method (see ``schema.py``), and the two descriptions are compared once in each direction. In
each direction, one side is the *writer* and the other the *reader*: the server reads the arguments and the items of a
request stream, and the client reads results and errors. A difference is either a *problem*, which prevents calls, or a
*warning*. ``wire_forms.py`` says how each type looks on the wire.

The rules of this file:

* The reader must accept everything that the writer may send, by the rules of ``codec/method_codec.py`` and
  ``codec/conversion.py``. It may accept more. Types are compared by their encoding: a date or an enum can be read as
  ``str``, and an int as a float.
* Arguments have positions on the wire, not names. So a position must have the same name on both sides: a renamed
  parameter cannot be told from a replaced one.
* A parameter that only one side knows must be optional on that side. A server that does not know a parameter rejects
  the calls that use it.
* A field that only the reader knows must be optional. A field that only the writer knows is ignored, unless the
  reader's class forbids unknown fields.
* The members of some unions are sent as ``[name, value]``. Such a union does not match one of its members alone.
* Two protobuf messages must have the same full name. Their fields are not compared, because protobuf has its own rules
  for changing them. A message also matches ``bytes``, because the other side may have registered its class as bytes.
* An enum member is sent as its value. So a name that both sides know must have the same value on both, and a value
  that both sides know must have a name in common.
* Some changes are allowed, but may change what a value means: a field that the reader ignores, another default, another
  type with the same encoding. Each gives a warning.
* An error that only one side declares is compatible, because the client still gets its status. If both sides declare an
  error, the client must be able to read its fields.
* A description comes from a peer, so the work only grows with its length, and at most ``MAX_PROBLEMS`` are reported.

Two problems are not found here, and only show when a call sends such a value: an int that is too large for the
reader's float, and a dict with keys other than text inside an ``Any`` that the reader ignores.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from .scalar_types import SCALARS
from .schema import ABSENT, FieldSchema, TypeSchema, read_description
from .wire_forms import KINDS, Side, alternatives, flatten, mask_of, show, tag_of

MAX_PROBLEMS = 20
"""How many differences are reported per direction; contracts that differ more have little in common."""

_MAX_SHOWN = 200
"""How many characters of a type are shown in a message."""

_MAX_WARNING = 1000
"""How many characters a warning has at most; it is logged, and contains names from a peer."""

_PLAIN_DATA = (
    *(name for name, scalar in SCALARS.items() if scalar.parse is None),
    *("array", "literal", "list", "set", "tuple", "dict", "union"),
)
"""The types whose values the reader does not parse. A value means the same, whichever of these types accepts it."""


class Changes(msgspec.Struct, frozen=True):
    """How two versions of a method differ. Each sentence names the method, the place and both sides."""

    problems: list[str]
    """The differences that prevent calls."""
    warnings: list[str]
    """The differences that allow calls, but may change what a value means; empty if there are problems."""


def differences(client: Mapping[str, Any], server: Mapping[str, Any]) -> list[str]:
    """Return the differences that prevent a client with one description of a method from calling a server with another.

    Raises:
        ValueError: one of them is not the description of a method.
    """
    return changes(client, server).problems


def changes(client: Mapping[str, Any], server: Mapping[str, Any]) -> Changes:
    """Compare a client's description of a method with a server's.

    Args:
        client: the result of ``describe_method`` at the client.
        server: the result at the server.

    Raises:
        ValueError: one of them is not the description of a method.
    """
    client_side = Side("client", read_description(client))
    server_side = Side("server", read_description(server))
    called = client_side.method.shape
    served = server_side.method.shape
    if called != served:
        name = client_side.method.full_name
        return Changes([f"{name}: the client calls it as {called}, the server serves it as {served}"], [])
    try:
        return _compare(client_side, server_side)
    except RecursionError:
        raise ValueError("not the descriptions of methods: they nest too deep") from None


def _compare(client: Side, server: Side) -> Changes:
    """Compare the arguments and requests in one direction, and the result and the errors in the other."""
    to_server = Comparison(client, server, client.method.full_name)
    to_server.parameters()
    sent = client.method.requests
    taken = server.method.requests
    if sent is not None and taken is not None:
        to_server.compare(f"the items of {client.method.requests_name!r}", sent, taken)
    to_client = Comparison(server, client, client.method.full_name)
    to_client.compare("the result", server.method.result, client.method.result)
    for name, error in client.method.errors.items():
        if name in server.method.errors:
            to_client.fields(f"error {name}", name, server.method.errors[name].fields, error.fields)
    problems = to_server.problems + to_client.problems
    return Changes(problems, [] if problems else to_server.warnings + to_client.warnings)


def _is_plain_data(schema: TypeSchema) -> bool:
    """Return whether a type and all its parts are sent as they are, without any conversion."""
    return all(not part.tags and not part.message and part.exact_type in _PLAIN_DATA for part in flatten(schema))


def _has_at_most_one_item(schema: TypeSchema) -> bool:
    return schema.type == "tuple" and len(schema.items) <= 1


def _is_array_compatible(written: TypeSchema, read: TypeSchema) -> bool:
    """Return whether the reader accepts each dtype and each shape that the writer's array may have."""
    # Empty `elements` stand for any dtype, a shape of None for any shape, and a size of None for any size.
    accepts_dtypes = not read.elements or (bool(written.elements) and set(written.elements) <= set(read.elements))
    if read.shape is None or written.shape is None:
        return accepts_dtypes and read.shape is None
    sizes = zip(written.shape, read.shape, strict=False)
    accepts_sizes = all(read_size in (None, written_size) for written_size, read_size in sizes)
    return accepts_dtypes and len(written.shape) == len(read.shape) and accepts_sizes


class Comparison:
    """Compares what one side writes with what the other reads, and collects the differences.

    In its methods, ``written`` is a type of the writer, ``read`` is the reader's type at the same place, and ``path``
    names that place for the messages, as in ``parameter 'order', field Order.items, each element``.

    A type's ``type`` is a name such as ``"int"`` or ``"class"``. Some newer types are described as ``"str"`` with a
    format, so ``exact_type`` has the real name. ``items`` are the types inside a container, and ``tags`` are the names
    of a union whose members are sent as ``[name, value]``.

    The writer and the reader are ``Side`` objects, which answer questions about their own types:

    * ``named(type)`` returns the fields of a class, or the values of an enum.
    * ``finite(type)`` returns all values of a type such as a bool, a literal or an enum; None for other types.
    * ``kinds(type)`` returns the kinds of CBOR items that it is sent as, such as ``"int"`` or ``"map"``.
    * ``readers(type, kind)`` returns the members of a union, or the type itself, if they can read that kind.
    * ``takes(type, value)`` returns whether a type accepts one scalar value.
    * ``is_flag(type)`` returns whether a type is an ``enum.Flag``, which is sent as an int.

    The comparison of two types descends like this. Whatever has parts calls ``compare`` again for each part::

        compare                  splits the writer's union into its members
          _compare_alternative   chooses the member of the reader's union that would get the value
            _values              the writer has a finite list of values: the reader must accept each of them
            _compare_same_kind   any other type: compares it with the chosen member
              _lists             lists, sets and tuples
              _maps              dicts and classes, with _classes, _dict_as_class and fields

    A scalar that the reader accepts ends in ``_meaning``, which checks that it also means the same on both sides.
    The methods that return a bool leave it to ``_compare_alternative`` to report a False as a problem.
    """

    def __init__(self, writer: Side, reader: Side, name: str) -> None:
        self.problems: list[str] = []
        self.warnings: list[str] = []
        self._writer = writer
        self._reader = reader
        self._name = name
        self._reads_other_keys = reader.reads_other_keys()
        """Whether the reader accepts map keys other than text and bytes.

        A codec only accepts such keys if a type of its method needs them. Otherwise it rejects the whole message, even
        if the map is in a field that the reader would ignore.
        """
        self._classes_with_keys = writer.classes_with_other_keys()
        """The names of the writer's classes that may contain such maps."""
        self._has_warned_of_extra = False
        """Whether the warning about ignored extra fields has been given."""
        self._seen: dict[tuple[str, str], None] = {}
        """The names of the pairs of classes and enums that have been compared. This ends the recursion."""

    def parameters(self) -> None:
        """Compare the arguments that a client sends with those that a server accepts."""
        sent = self._writer.method.parameters
        taken = self._reader.method.parameters
        positions = {parameter.name: index for index, parameter in enumerate(taken)}
        for index, parameter in enumerate(sent):
            path = f"parameter {parameter.name!r}"
            if positions.get(parameter.name, index) != index:  # The server has this name at another position.
                there = positions[parameter.name] + 1
                self._add_problem(f"{path} is number {index + 1} at the client and number {there} at the server")
            elif index >= len(taken):  # The server lacks it. Calls that leave an optional parameter out still work.
                if parameter.required:
                    self._add_problem(f"{path} is sent by the client, the server does not know it")
            else:
                if taken[index].required and not parameter.required:
                    self._add_problem(f"{path} may be left out by the client, the server requires it")
                if taken[index].name != parameter.name:
                    self._add_problem(f"{path} would arrive as {taken[index].name!r} at the server")
                if not parameter.required:
                    self._defaults(path, parameter, taken[index])
                self.compare(path, parameter.type, taken[index].type)
        for parameter in taken[len(sent) :]:
            if parameter.required:
                self._add_problem(
                    f"parameter {parameter.name!r} is required by the server, the client does not know it"
                )

    def compare(self, path: str, written: TypeSchema, read: TypeSchema) -> None:
        """Compare the writer's type with the reader's type at one place."""
        if len(self.problems) >= MAX_PROBLEMS:
            return
        # In two cases, the reader may accept the data but get other values than were sent. A reader of `Any` converts
        # nothing, so it gets text for a date. And if only one side's union uses [name, value], the other side takes
        # such a pair for an ordinary list.
        stays_unconverted = read.type == "any" and not _is_plain_data(written)
        only_one_has_names = bool(written.tags) is not bool(read.tags)
        if stays_unconverted or only_one_has_names:
            self._warn_of_types(path, written, read)
        if read.type != "any":
            for alternative in alternatives(written):
                self._compare_alternative(path, alternative, read)

    def _compare_alternative(self, path: str, written: TypeSchema, read: TypeSchema) -> None:
        """Check that the reader accepts one member of the writer's union, or a type that is no union."""
        values = self._writer.finite(written)
        if values is not None:
            self._values(path, written, read, values)
            return
        # Find the member of the reader's type that would get such a value: the first with the same kind of CBOR item.
        (kind,) = self._writer.kinds(written)  # Only a type with a finite list of values has several kinds.
        members = self._reader.readers(read, kind)
        if read.tags and kind == "list":  # Each member is a list [name, value], so the name selects one.
            members = [member for member in members if tag_of(member) == tag_of(written)]
        is_accepted = bool(members) and self._compare_same_kind(path, written, members[0])
        if not is_accepted:
            # Ordinary enums were handled by `_values`, so only a flag can have unknown members here.
            unknown = self._unknown_members(written, read) if self._writer.is_flag(written) else ""
            self._add_problem(f"{path}: {self._sides(written, read)}{unknown}")

    def _values(self, path: str, written: TypeSchema, read: TypeSchema, values: tuple[Any, ...]) -> None:
        """Check that the reader accepts each of the ``values`` of a type such as a literal or an enum."""
        if not all(self._reader.takes(read, value) for value in values):
            self._add_problem(f"{path}: {self._sides(written, read)}{self._unknown_members(written, read)}")
            return
        # All values are accepted. For each kind among them, check what it means to the member that reads that kind.
        for kind in dict.fromkeys(self._writer.kinds(written)):
            self._meaning(path, written, self._reader.readers(read, kind)[0])

    def _unknown_members(self, written: TypeSchema, read: TypeSchema) -> str:
        """Return the end of a sentence that names the members which the reader's enum lacks."""
        if written.type != "enum" or all(member.type != "enum" for member in alternatives(read)):
            return ""
        members = self._writer.named(written).values.items()
        unknown = [f"{name} = {value!r}" for name, value in members if not self._reader.takes(read, value)]
        return f", which does not have {', '.join(unknown)[:_MAX_SHOWN]}" if unknown else ""

    def _compare_same_kind(self, path: str, written: TypeSchema, read: TypeSchema) -> bool:
        """Compare two types that are sent as the same kind of CBOR item. Neither is a union.

        Returns:
            False if the two types do not match, which the caller reports. Differences between their parts, such as the
            fields of two classes, are reported here, and do not make the result False.
        """
        kind = KINDS.get(read.exact_type)
        if kind == "list":
            return self._lists(path, written, read)
        if kind == "map":
            return self._maps(path, written, read)
        if kind == "array":  # a typed array, as of NumPy
            return _is_array_compatible(written, read)
        if written.message and read.message:  # Both are protobuf messages, and these are their full names.
            return written.message == read.message
        if self._reader.is_flag(read):  # An `open` flag accepts any number. Any other flag only accepts its own bits.
            fits = self._reader.named(read).open or (
                self._writer.is_flag(written) and self._is_flag_compatible(written, read)
            )
        else:
            written_type = "int" if self._writer.is_flag(written) else written.exact_type
            scalar = SCALARS.get(read.exact_type)
            fits = scalar is not None and written_type in (read.exact_type, *scalar.reads)  # A float reads an int.
        if fits:
            self._meaning(path, written, read)
        return fits

    def _is_flag_compatible(self, written: TypeSchema, read: TypeSchema) -> bool:
        """Return whether the reader's flag defines every bit that the writer's flag may have."""
        flag = self._writer.named(written)
        unknown_bits = mask_of(flag) & ~mask_of(self._reader.named(read))
        return not flag.open and not unknown_bits

    def _meaning(self, path: str, written: TypeSchema, read: TypeSchema) -> None:
        """Report if a scalar means something else to the reader. The reader is known to accept its encoding."""
        if written.type == read.type == "enum":
            self._members(path, written, read)
            return
        is_same_type = written.exact_type == read.exact_type and written.message == read.message
        means_the_same = is_same_type or (_is_plain_data(written) and _is_plain_data(read))
        if not means_the_same:
            self._warn_of_types(path, written, read)

    def _members(self, path: str, written: TypeSchema, read: TypeSchema) -> None:
        """Compare the members of two enums by their names."""
        if (written.name, read.name) in self._seen:
            return
        self._seen[written.name, read.name] = None
        known = self._reader.named(read).values
        writer = self._writer.who
        reader = self._reader.who
        names = {value: name for name, value in reversed(known.items())}  # If a value has several names, the first.
        sent = self._writer.named(written).values
        # A renamed member keeps its meaning if one side has both names for it, as with `NEW = OLD = 1`.
        agreed = {value for name, value in sent.items() if name in known}
        for name, value in sent.items():
            member = f"{path}: {written.name}.{name}"
            if known.get(name, value) != value:  # The reader has this name with another value.
                self._add_problem(f"{member} is {value!r:.60} at the {writer} and {known[name]!r:.60} at the {reader}")
            elif value in agreed:
                continue
            elif value in names:
                self._add_problem(f"{member} would arrive as {read.name}.{names[value]} at the {reader}")
            else:
                self._warn(f"{member} arrives as {value!r:.60}, without a name, at the {reader}")

    def _lists(self, path: str, written: TypeSchema, read: TypeSchema) -> bool:
        """Do the work of ``_compare_same_kind`` for lists, sets and tuples."""
        if written.type == "tuple" and read.type == "tuple":
            if len(written.items) != len(read.items):
                return False
            tag = tag_of(read)  # The tuple may stand for the [name, value] of a member of a union.
            for number, (written_item, read_item) in enumerate(zip(written.items, read.items, strict=True), 1):
                step = f"as {tag}" if tag is not None and number == 2 else f"element {number}"
                self.compare(f"{path}, {step}", written_item, read_item)
            return True
        # The reader's tuple would reject a list or a set of another length. The reader's set would reject a duplicate
        # element, which the writer's list or tuple may have.
        may_repeat = written.type != "set" and not _has_at_most_one_item(written)
        if read.type == "tuple" or (read.type == "set" and may_repeat):
            return False
        for number, written_item in enumerate(written.items, 1):
            step = f"element {number}" if written.type == "tuple" else "each element"
            self.compare(f"{path}, {step}", written_item, read.items[0])
        return True

    def _maps(self, path: str, written: TypeSchema, read: TypeSchema) -> bool:
        """Do the work of ``_compare_same_kind`` for classes and dicts. An object is sent as a map of its fields."""
        if written.type == "class" and read.type == "class":
            pair = written.name, read.name
            if pair not in self._seen:
                self._seen[pair] = None
                self._classes(path, written, read)
            return True
        if read.type == "dict":
            key_type, value_type = read.items
            if written.type == "dict":
                self.compare(f"{path}, each key", written.items[0], key_type)
                self.compare(f"{path}, each value", written.items[1], value_type)
                return True
            # The writer has a class, and the reader a dict.
            fields = self._writer.named(written).fields
            for field in fields:
                self.compare(f"{path}, field {written.name}.{field.name}", field.type, value_type)
            self._warn_of_types(path, written, read)
            return all(self._reader.takes(key_type, field.name) for field in fields)
        return self._dict_as_class(path, written, read)  # The writer has a dict, and the reader a class.

    def _classes(self, path: str, written: TypeSchema, read: TypeSchema) -> None:
        """Compare the fields of two classes, including the extra fields that a class keeps without declaring them."""
        sent = self._writer.named(written)
        taken = self._reader.named(read)
        self.fields(path, read.name, sent.fields, taken.fields, keeps_others=taken.extra is not None)
        if sent.extra is not None and taken.extra is not None:
            self.compare(f"{path}, each extra field of {read.name}", sent.extra, taken.extra)
        elif sent.extra is not None and not self._has_warned_of_extra:
            # One warning is enough: the SDK of a web API has hundreds of such classes.
            self._has_warned_of_extra = True
            self._warn(f"{path}: the {self._reader.who} ignores extra fields, such as those of {read.name}")

    def _dict_as_class(self, path: str, written: TypeSchema, read: TypeSchema) -> bool:
        """Compare the writer's dict with the reader's class.

        The dict may lack any field, and may have any field whose name is one of its valid keys.
        """
        fields = self._reader.named(read).fields
        if any(field.required for field in fields) or self._has_unreadable_keys(written):
            return False
        loss = "" if self._reader.named(read).extra else ", and ignores keys that are not its fields"
        self._warn(f"{path}: {self._sides(written, read)}{loss}")
        for field in fields:
            if self._writer.takes(written.items[0], field.name):
                self.compare(f"{path}, field {read.name}.{field.name}", written.items[1], field.type)
        return True

    def _has_unreadable_keys(self, written: TypeSchema) -> bool:
        """Return whether a value may contain a map whose keys the reader refuses, even in data that it ignores."""
        return not self._reads_other_keys and self._writer.has_other_keys(written, self._classes_with_keys)

    def fields(
        self,
        path: str,
        name: str,
        written: tuple[FieldSchema, ...],
        read: tuple[FieldSchema, ...],
        *,
        keeps_others: bool = False,
    ) -> None:
        """Compare the fields of the class or error ``name``. ``keeps_others`` says that the reader has extra fields."""
        sent = {field.name: field for field in written}
        for field in read:
            step = f"{path}, field {name}.{field.name}"
            if field.name in sent:
                sent_field = sent.pop(field.name)
                self.compare(step, sent_field.type, field.type)
                if sent_field.may_be_absent:
                    self._defaults(step, sent_field, field)
                if sent_field.may_be_absent and field.required:
                    self._add_problem(
                        f"{step} may be left out by the {self._writer.who}, the {self._reader.who} requires it"
                    )
            elif field.required:
                self._add_problem(
                    f"{step} is required by the {self._reader.who}, the {self._writer.who} does not know it"
                )
        # What is left in `sent` are the fields that only the writer has.
        for field_name, unknown in sent.items():
            step = f"{path}, field {name}.{field_name} is not known to the {self._reader.who}"
            if self._has_unreadable_keys(unknown.type):
                self._add_problem(f"{step}, which reads no dict with such keys")
            elif keeps_others:
                self._warn(f"{step}, which keeps it as an extra field")
            else:  # A description does not say whether a class forbids unknown fields.
                self._warn(f"{step}, which ignores its value, or refuses it if the class forbids unknown fields")

    def _defaults(self, path: str, written: FieldSchema, read: FieldSchema) -> None:
        """Compare the defaults of a value that the writer may leave out."""
        if not read.required and repr(written.default) != repr(read.default):
            at_writer = _shown_default(written)
            at_reader = _shown_default(read)
            sides = f"{at_writer} at the {self._writer.who} and {at_reader} at the {self._reader.who}"
            self._warn(f"{path}: its default is {sides}, whose default applies")

    def _warn_of_types(self, path: str, written: TypeSchema, read: TypeSchema) -> None:
        self._warn(f"{path}: {self._sides(written, read)}")

    def _sides(self, written: TypeSchema, read: TypeSchema) -> str:
        """Return a text such as ``the client sends int, the server reads str``."""
        sent = show(written, as_sent=True)[:_MAX_SHOWN]
        taken = show(read, as_sent=True)[:_MAX_SHOWN]
        return f"the {self._writer.who} sends {sent}, the {self._reader.who} reads {taken}"

    def _add_problem(self, problem: str) -> None:
        if len(self.problems) < MAX_PROBLEMS:
            self.problems.append(f"{self._name}: {problem}")

    def _warn(self, change: str) -> None:
        text = f"{self._name}: {change}"[:_MAX_WARNING]
        if len(self.warnings) < MAX_PROBLEMS and text not in self.warnings:
            self.warnings.append(text)


def _shown_default(field: FieldSchema) -> str:
    return "unknown" if field.default is ABSENT else f"{field.default!r:.60}"
