"""Arrays of numbers and of text: ``numpy.ndarray``, and ``array.array`` from the standard library.

The first part of this file reads annotations, such as ``NDArray[np.float32]``, into an :class:`ArrayType`. The second
part *packs* an array into a :class:`TypedArray`, which is its raw memory with its element type and shape, and creates
an array from that again. ``codec/typed_arrays.py`` writes a ``TypedArray`` as CBOR.

The rules of this file:

* numpy is optional, and nothing here imports it. An annotation can only name its classes if the program has imported
  it, and a peer must not be able to cause an import.
* A packed array refers to the memory of the original. It is only copied if that memory is not contiguous.
* An array that arrives uses the memory in which it was received, if that memory is writable and aligned.
* Elements keep their type and byte order. An array of objects is rejected, unless they are all ``str``.
"""

from __future__ import annotations

import array
import itertools
import operator
import sys
import types
import typing
from collections.abc import Iterator
from typing import Any

import attrs
import msgspec

from rpcnet._util.json_budget import spend_on_json
from rpcnet._util.late_regex import compile_later

from .aliases import MAX_NESTING, without_alias
from .fields import Unsupported

ELEMENTS = {
    **{f"uint{8 * size}": f"u{size}" for size in (1, 2, 4, 8)},
    **{f"int{8 * size}": f"i{size}" for size in (1, 2, 4, 8)},
    **{f"float{8 * size}": f"f{size}" for size in (2, 4, 8)},
    "bool": "u1",
    "complex64": "f4",
    "complex128": "f8",
    "datetime64": "i8",
    "timedelta64": "i8",
}
"""For each type of element: the numbers that are sent for it, as numpy's code of kind and size in bytes.

For example, ``f4`` is a float of four bytes. A ``complex64`` is sent as two of these, and a ``bool`` as one byte.
"""
TEXT_ELEMENTS = {"str": "u4", "bytes": "u1", "object": "u1", "string": "u1"}
"""For each type of text element: the numbers that are sent for it.

``str`` and ``bytes`` have a fixed width, as in ``str[5]``. The elements of ``object`` and of ``string`` (numpy's
``StringDType``) are sent as UTF-8, each followed by ``_END``.
"""
ALL_ELEMENTS = ELEMENTS | TEXT_ELEMENTS
_NAMES = {f"{order}{code}": name for name, code in ELEMENTS.items() if name[0] in "uif" for order in "<>|"}
"""The names of the integer and float types by ``dtype.str``, such as ``float32`` for ``<f4``."""
_END = b"\xff"
"""Ends each string in an array of strings of varying length. This byte never occurs in UTF-8."""
_WITH_WIDTH = compile_later(r"(?:str|bytes)\[([1-9][0-9]{0,6})\]")
"""Matches the name of a type of text element with a fixed width, such as ``str[5]``."""

_IS_LITTLE = sys.byteorder == "little"


def _element_of(typecode: str) -> str:
    """Return the type of the elements of an ``array.array``."""
    integer_kind = "int" if typecode.islower() else "uint"
    kind = "float" if typecode in "fd" else integer_kind
    return f"{kind}{8 * array.array(typecode).itemsize}"


_TYPECODES = {_element_of(code): code for code in "QqLlIiHhBbfd"}
"""The type code of ``array.array`` for each type of element that it supports.

If two codes have the same size on this machine, as ``q`` and ``l`` may, the code that is later in the string wins.
"""
_ADVICE = "; only numbers, bool, datetime64, timedelta64 and text can be sent"


@attrs.frozen
class TypedArray:
    """An array as it is sent."""

    element: str
    """One of ``ALL_ELEMENTS``; datetime64 and timedelta64 with their unit, as in ``datetime64[ns]``."""
    data: bytes | bytearray | memoryview = attrs.field(eq=False, repr=False)
    """The memory of the elements."""
    shape: tuple[int, ...]
    by_column: bool = False
    """Whether the first index changes fastest in memory, as in Fortran."""
    is_little: bool = True
    """Whether numbers begin with their lowest byte."""


@attrs.frozen
class EncodedArray(TypedArray):
    """Stands in for an ndarray on a node without numpy, which only passes the array on to a worker process.

    The middleware of that node gets this object among the arguments.
    """

    data: bytes = attrs.field(repr=False, kw_only=True)
    """The elements. They count in comparisons, because arguments may be the key of a cache."""


class ArrayType(msgspec.Struct, frozen=True):
    """What an annotation demands of an array."""

    elements: tuple[str, ...] = ()
    """The accepted types of elements; empty if all are."""
    shape: tuple[int | None, ...] | None = None
    """The size of each dimension, None for any size; None if the annotation does not specify the dimensions."""

    @property
    def has_text(self) -> bool:
        """Whether the annotation names one of the ``TEXT_ELEMENTS``."""
        return any(name in TEXT_ELEMENTS for name in self.elements)

    def check(self, element: str, shape: tuple[int, ...]) -> None:
        """Check the element type and the shape of an array.

        Raises:
            ValueError: the array does not match the annotation; the message says what was expected.
        """
        if self.elements and element.partition("[")[0] not in self.elements:
            advice = f"; pass value.astype('{self.elements[0]}')" if len(self.elements) == 1 else ""
            raise ValueError(f"expected an array of {' or '.join(self.elements)}, got one of {element}{advice}")
        if self.shape is None:
            return
        pairs = zip(self.shape, shape, strict=False)
        if len(shape) != len(self.shape) or any(size not in (None, actual) for size, actual in pairs):
            raise ValueError(f"expected an array of shape {show_shape(self.shape)}, got one of {show_shape(shape)}")


def show_shape(shape: tuple[int | None, ...]) -> str:
    """Return a shape as text, with ``*`` for any size."""
    return f"({', '.join('*' if size is None else str(size) for size in shape)})"


# --- annotations


def read_array_type(annotation: Any) -> tuple[type, ArrayType] | None:
    """Return the class of an annotation and its details; None if it is not an array.

    Raises:
        Unsupported: such arrays cannot be sent.
    """
    origin = typing.get_origin(annotation) or annotation
    arguments = typing.get_args(annotation)
    if origin is array.array:
        return array.array, ArrayType(_plain_elements(*arguments), (None,))  # It has one dimension of any size.
    numpy = sys.modules.get("numpy")
    if numpy is None or origin is not numpy.ndarray:
        return None
    shape, dtype = map(without_alias, (*arguments, Any, Any)[:2])  # A missing argument means Any.
    return numpy.ndarray, ArrayType(_elements_of(numpy, dtype), _shape_of(shape))


def _plain_elements(kind: Any = Any) -> tuple[str, ...]:
    """Return the types of elements that ``array.array[kind]`` accepts."""
    if kind not in (Any, int, float):
        raise Unsupported("an array can only contain int or float")
    supported = [name for name in ELEMENTS if name in _TYPECODES]
    if kind is Any:
        return tuple(supported)
    wants_floats = kind is float
    return tuple(name for name in supported if name.startswith("float") == wants_floats)


def _shape_of(annotation: Any) -> tuple[int | None, ...] | None:
    """Return ``ArrayType.shape`` for numpy's annotation of a shape, such as ``tuple[int, Literal[3]]``."""
    sizes = typing.get_args(annotation)
    if typing.get_origin(annotation) is not tuple or Ellipsis in sizes:
        return None
    return tuple(_size_of(without_alias(size)) for size in sizes)


def _size_of(annotation: Any) -> int | None:
    """Return the size of one dimension, such as 3 for ``Literal[3]``; None if any size is allowed."""
    if typing.get_origin(annotation) is not typing.Literal:
        return None
    values = typing.get_args(annotation)
    if len(values) != 1 or type(values[0]) is not int:
        raise Unsupported("the size of a dimension must be int, or a Literal with one number")
    return values[0]


def _elements_of(numpy: Any, dtype: Any) -> tuple[str, ...]:
    """Return the types of elements that ``numpy.dtype[...]`` accepts; empty for all."""
    (scalar,) = typing.get_args(dtype) or (Any,)
    accepted: dict[str, None] = {}
    for kind in _kinds_of(scalar):
        cls = typing.get_origin(kind) or kind
        if not isinstance(cls, type) or cls in (Any, numpy.generic):
            return ()  # One member of the union accepts everything, as `Any` or a type variable does.
        names = list(_names_of(numpy, cls))
        if not names:
            raise Unsupported(f"arrays of {cls.__name__} cannot be sent{_ADVICE}")
        accepted |= dict.fromkeys(names)
    return tuple(name for name in ALL_ELEMENTS if name in accepted)


def _kinds_of(scalar: Any, depth: int = MAX_NESTING) -> list[Any]:
    """Return the members of a union, or the annotation alone."""
    scalar = without_alias(scalar)
    if typing.get_origin(scalar) not in (typing.Union, types.UnionType):
        return [scalar]
    if not depth:
        raise Unsupported("the type of its elements contains itself")
    return [kind for member in typing.get_args(scalar) for kind in _kinds_of(member, depth - 1)]


def _names_of(numpy: Any, cls: type) -> Iterator[str]:
    """Yield the types of elements that a scalar class of numpy covers, such as all floats for ``np.floating``."""
    for name in ALL_ELEMENTS:
        if name != "string" and issubclass(numpy.dtype(name).type, cls):
            yield name
    if cls in (numpy.longlong, numpy.ulonglong):  # where they are not the same class as int64 and uint64
        yield numpy.dtype(cls).name


# --- values


def is_array(value: object) -> bool:
    """Return whether a value is one of the supported arrays."""
    numpy = sys.modules.get("numpy")
    return isinstance(value, array.array) or (numpy is not None and isinstance(value, numpy.ndarray))


def nested_lists(value: Any) -> Any:
    """Return ``value.tolist()`` for JSON.

    An array without elements can claim any number of rows, as with the shape ``(10**9, 0)``, and each row becomes an
    empty list. So these lists are charged to the size limit of the JSON before they are created.
    """
    if not getattr(value, "size", 1):
        spend_on_json(values=sum(itertools.accumulate(value.shape, operator.mul)))
    return value.tolist()


def python_number(value: Any) -> Any:
    """Convert a number of numpy to the equal bool, int or float. Any other value is returned as it is."""
    numpy = sys.modules.get("numpy")
    is_number = numpy is not None and isinstance(value, numpy.generic) and value.dtype.kind in "biuf"
    # A long double is not converted, because it would lose digits. An object of a subclass would lose its own data.
    return value.item() if is_number and value.itemsize <= 8 and type(value) is value.dtype.type else value


def data_advice(cls: type) -> str:
    """Return advice for an error message about a frame, a sparse matrix or a trained model; empty for other classes."""
    if hasattr(cls, "tocsr"):
        return "; annotate its class, such as csr_array, and convert with csr_array(value) or value.toarray()"
    if cls.__name__ == "LazyFrame":
        return "; send the DataFrame from collect()"
    if hasattr(cls, "columns") and hasattr(cls, "shape"):
        return "; a frame or a table needs its class in the annotation"
    if hasattr(cls, "fit") or hasattr(cls, "get_params"):
        return "; send a model's parameters or its path, or bytes in a format without code, such as ONNX"
    return ""


def pack_array(value: Any) -> TypedArray:
    """Return an array as it is sent, without a copy if it is contiguous.

    Raises:
        ValueError: it cannot be sent.
    """
    if isinstance(value, array.array):
        if value.typecode in "uw":
            raise ValueError("an array of characters cannot be sent; pass a str")
        return TypedArray(_element_of(value.typecode), memoryview(value).cast("B"), (len(value),), is_little=_IS_LITTLE)
    numpy = sys.modules["numpy"]
    if type(value) not in (numpy.ndarray, numpy.memmap):
        name = type(value).__name__
        raise ValueError(
            f"expected ndarray, got its subclass {name}, whose own data would be lost; convert it to an ndarray"
        )
    element = _element_name(value.dtype)
    by_column = value.flags.f_contiguous and not value.flags.c_contiguous
    # The transpose of an array in Fortran's order is contiguous, so flattening it makes no copy.
    flat = (value.T if by_column else numpy.ascontiguousarray(value)).reshape(-1)
    is_little = value.dtype.str[0] != ">"
    data = _joined_text(flat.tolist()) if element in ("object", "string") else flat.view(numpy.uint8).data
    return TypedArray(element, data, value.shape, by_column=by_column, is_little=is_little)


def name_of(dtype: Any) -> str:
    """Return ``dtype.name``, which numpy takes several microseconds to compute."""
    return _NAMES.get(dtype.str) or dtype.name


def _element_name(dtype: Any) -> str:
    """Return ``TypedArray.element`` for a dtype, or raise ``ValueError`` if its arrays cannot be sent."""
    name = name_of(dtype)
    if dtype.kind in "US":
        # numpy's kind "U" is text with four bytes for each character, and "S" is bytes.
        name = f"str[{dtype.itemsize // 4}]" if dtype.kind == "U" else f"bytes[{dtype.itemsize}]"
    elif dtype.kind == "T" and dtype == type(dtype)():  # a StringDType with default settings, so without missing values
        name = "string"
    if name.partition("[")[0] not in ELEMENTS and name not in ("object", "string") and not _WITH_WIDTH.fullmatch(name):
        raise ValueError(f"an array of {name} cannot be sent{_ADVICE}")
    return name


def _joined_text(texts: list[Any]) -> bytes:
    """Return strings as UTF-8, each followed by ``_END``."""
    if not {str}.issuperset(map(type, texts)):
        raise ValueError(f"an array of object cannot be sent unless all are str{_ADVICE}")
    return _END.join([*map(str.encode, texts), b""])


def count_texts(element: str, numbers: TypedArray) -> int:
    """Return how many strings a flat array of numbers holds, if it is read as text with this type of element.

    Raises:
        ValueError: the numbers are not a whole number of such strings.
    """
    if with_width := _WITH_WIDTH.fullmatch(element):
        count, remainder = divmod(numbers.shape[0], int(with_width[1]))
        if not remainder:
            return count
    # Strings of varying length: unless the data is empty, it must end with the terminator of its last string.
    if element in ("object", "string") and bytes(numbers.data[-1:]) in (b"", _END):
        return bytes(numbers.data).count(_END)
    raise ValueError("not a typed array with the name of its elements")


def make_array(cls: type | None, typed: TypedArray) -> Any:
    """Create an array.

    Args:
        cls: ``numpy.ndarray`` or ``array.array``; None for an ndarray, if the program has imported numpy.
        typed: the array as it arrived.

    Raises:
        ValueError: its parts contradict each other, or numpy is missing.
    """
    if cls is array.array:
        return _make_plain(typed)
    numpy = sys.modules.get("numpy")
    if numpy is None:
        raise ValueError("got an array, which needs numpy: install and import it")
    if typed.element in ("object", "string"):
        texts = list(map(bytes.decode, bytes(typed.data).split(_END)[:-1]))
        flat = numpy.array(texts, "O" if typed.element == "object" else "T")
    else:
        flat = _from_memory(numpy, typed)
    return flat.reshape(typed.shape, order="F" if typed.by_column else "C")


def _from_memory(numpy: Any, typed: TypedArray) -> Any:
    """Return a flat ndarray that uses the memory of a typed array, or a copy of it if necessary."""
    order = "<" if typed.is_little else ">"
    name, _, width = typed.element.partition("[")  # For "str[5]", these are "str" and "5]".
    dtype = numpy.dtype((name, int(width[:-1])) if name in TEXT_ELEMENTS else typed.element)
    if typed.is_little is not _IS_LITTLE:
        dtype = dtype.newbyteorder(order)
    flat = numpy.frombuffer(typed.data, dtype) if len(typed.data) else numpy.empty(0, dtype)
    if not flat.flags.writeable or not flat.flags.aligned:
        flat = flat.copy()
    # A bool must be the byte 0 or 1, but a peer may send any byte.
    if typed.element == "bool" and flat.view(numpy.uint8).max(initial=0) > 1:
        flat = flat.view(numpy.uint8) != 0  # Not in place, because a data frame may map the message's bytes again.
    if name == "str" and flat.view(f"{order}u4").max(initial=0) > sys.maxunicode:
        raise ValueError("its text is not Unicode")
    return flat


def make_or_keep_array(typed: TypedArray) -> Any:
    """Create an ndarray if the program has imported numpy, and an :class:`EncodedArray` otherwise."""
    if sys.modules.get("numpy") is not None:
        return make_array(None, typed)
    return EncodedArray(typed.element, typed.shape, typed.by_column, typed.is_little, data=bytes(typed.data))


def _make_plain(typed: TypedArray) -> array.array[Any]:
    """Create an ``array.array``, in the byte order of this machine."""
    result: array.array[Any] = array.array(_TYPECODES[typed.element])
    result.frombytes(typed.data)
    if typed.is_little is not _IS_LITTLE:
        result.byteswap()
    return result
