"""The table of *custom types*: classes whose objects are converted to a supported type before they are sent, and back.

For example, an application may register ``complex`` to be sent as ``tuple[float, float]``.

``CUSTOM_TYPES`` gets its entries in two ways:

* The application calls ``register_type``; see ``registration.py``.
* An annotation names a *library type*, a class of another library for which rpcnet has its own conversion. That
  conversion is only imported then, by :func:`sent_as`. Data frames, tables, sparse matrices and the scalars of numpy
  and pandas are converted in ``_dataframes``, and protobuf messages in ``protobuf_messages.py``. pydantic's
  ``Secret[T]`` is added in the same way.
"""

from __future__ import annotations

import importlib
import sys
import typing
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import attrs
import msgspec

from .constraints import with_constraints
from .fields import Unsupported

if TYPE_CHECKING:
    from .protobuf_messages import MessageType

_SPARSE = [f"{form}_{kind}" for form in ("csr", "csc", "coo") for kind in ("array", "matrix")]
NUMPY_SCALARS = (
    *(f"{kind}{bits}" for kind in ("int", "uint") for bits in (8, 16, 32, 64)),
    *("float16", "float32", "float64", "bool", "bool_"),
)
_LIBRARIES = {
    "numpy": dict.fromkeys(NUMPY_SCALARS, "scalars"),
    "pandas": {"DataFrame": "pandas_frames", "Series": "pandas_frames", "Timestamp": "scalars", "Timedelta": "scalars"},
    "polars": dict.fromkeys(["DataFrame", "Series"], "polars_frames"),
    "pyarrow": {"Table": "arrow_tables"},
    "scipy.sparse": dict.fromkeys(_SPARSE, "sparse_matrices"),
}
"""For each library: its classes, each with its module in ``_dataframes``."""
WITH_JSON_FORM = ("pandas.DataFrame", "pandas.Series", "polars.DataFrame", "polars.Series")
"""The library types, apart from protobuf messages, that have a :class:`JsonForm`."""


class JsonForm(msgspec.Struct, frozen=True):
    """How JSON shows the objects of a class whose encoding people could not read.

    ``CustomType.decode`` accepts this form too, except for protobuf messages.
    """

    annotation: Any
    """The annotation of the values that ``write`` returns."""
    write: Callable[[Any], Any]
    """Returns the value that JSON shows for an object."""


class CustomType(msgspec.Struct, frozen=True):
    """How the objects of a class become values of a supported type, and back."""

    sent_as: Any
    """The annotation of the values that ``encode`` returns and ``decode`` takes."""
    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any]
    is_secret: bool = False
    """Whether its values must not appear in schemas and error messages."""
    json: JsonForm | None = None
    copy: Callable[[Any], Any] | None = None
    """Quickly copies an object, so that a thread can encode it later while the application modifies the original."""
    count_objects: Callable[[Any], int] = lambda _: 0
    """Returns how many objects ``encode`` would visit, so that the event loop does not begin a long conversion."""
    least_bytes: Callable[[Any], int] = lambda _: 0
    """Returns a lower bound of the encoded size, so that an object that is too large is refused before ``encode``.

    An object can be much smaller than its encoding: many rows may share one text, which is written out for each row.
    """
    stands_for: tuple[type, ...] = ()
    """For a scalar such as ``np.float64``: the other classes that ``encode`` accepts, such as ``float``."""
    has_public_errors: bool = False
    """Whether a caller may read why ``encode`` rejects a result. The application's own messages stay in its log."""
    library_name: str = ""
    """The full name of the class, such as ``pandas.Series``, if the conversion is rpcnet's own."""
    message: MessageType | None = None
    """Only for rpcnet's own conversion of a class of protobuf messages."""


CUSTOM_TYPES: dict[Any, CustomType] = {}
"""The conversion of each class. A codec that is compiled already keeps its entry, even if the table changes."""


def library_type(name: str) -> CustomType:
    """Return rpcnet's own conversion of a class such as ``pandas.Series``.

    Raises:
        Unsupported: a package is missing or too old.
    """
    library, _, short = name.rpartition(".")
    try:
        module = importlib.import_module(f"rpcnet._dataframes.{_LIBRARIES[library][short]}")
        conversion: CustomType = module.TYPES[short]
    except (ImportError, AttributeError) as error:
        extra = library.partition(".")[0].removeprefix("py")  # The extra for pyarrow is called "arrow".
        raise Unsupported(f"it needs the packages of rpcnet's extra '{extra}' ({error})") from None
    return msgspec.structs.replace(conversion, library_name=name, has_public_errors=True)


def _library_name(cls: type) -> str:
    """Return the full name of a class if it is listed in ``_LIBRARIES``; otherwise the empty string."""
    module = cls.__module__ or ""  # It is None for a class of protobuf messages that was created at run time.
    for library, names in _LIBRARIES.items():
        # Compare the names first, so that `getattr` only sees real candidates. A library may warn of other names.
        is_candidate = cls.__name__ in names and module.startswith(library)
        if is_candidate and getattr(sys.modules.get(library), cls.__name__, None) is cls:
            return f"{library}.{cls.__name__}"
    return ""


def _is_generated_message(cls: type) -> bool:
    """Return whether ``protoc`` has generated a class."""
    module = sys.modules.get("google.protobuf.message")  # Without it, no such class exists.
    # Without the module, the default is an empty tuple, for which `issubclass` is always false.
    return issubclass(cls, getattr(module, "Message", ())) and getattr(cls, "DESCRIPTOR", None) is not None


def is_message_type(annotation: Any) -> bool:
    """Return whether an annotation is a class of protobuf messages that the application has not registered."""
    if not isinstance(annotation, type):
        return False
    if annotation in CUSTOM_TYPES:
        return CUSTOM_TYPES[annotation].message is not None
    return _is_generated_message(annotation)


def protobuf_advice(annotation: Any) -> str:
    """Return what to do about protobuf's enums and the base class of its messages; empty for anything else."""
    if type(annotation).__name__ == "EnumTypeWrapper":
        return "; the values of a protobuf enum are numbers, so write int"
    if not isinstance(annotation, type):
        return ""
    if (annotation.__module__, annotation.__name__) == ("google.protobuf.message", "Message"):
        return "; write the class that protoc has generated, or a union of such classes"
    return ""


def is_library_type(annotation: Any) -> bool:
    """Return whether an annotation is a class of another library that rpcnet converts, and the application does not."""
    if not isinstance(annotation, type):
        return False
    if annotation in CUSTOM_TYPES:
        return bool(CUSTOM_TYPES[annotation].library_name)
    return bool(_library_name(annotation)) or _is_generated_message(annotation)


def is_library_scalar(annotation: Any) -> bool:
    """Return whether an annotation is a scalar of numpy or pandas that ``_dataframes`` converts."""
    if not is_library_type(annotation) or is_message_type(annotation):
        return False
    library, _, short = _library_name(annotation).rpartition(".")
    return _LIBRARIES[library][short] == "scalars"


def sent_as(annotation: Any) -> Any | None:
    """Return the annotation that a custom type is sent as; None if the annotation is not a custom type.

    A library type, or pydantic's ``Secret[T]``, is added to ``CUSTOM_TYPES`` when it is first seen here.
    """
    cls = typing.get_origin(annotation) or annotation
    if not isinstance(cls, type):
        return None
    # `setdefault` keeps the first entry if two threads add one at the same time.
    if any((base.__module__, base.__name__) == ("pydantic.types", "Secret") for base in cls.__mro__):
        if cls not in CUSTOM_TYPES:
            CUSTOM_TYPES.setdefault(cls, _secret(cls))
        # The T in `Secret[T]`, or else the type that a subclass has declared.
        return next(iter(typing.get_args(annotation)), CUSTOM_TYPES[cls].sent_as)
    if cls not in CUSTOM_TYPES and (name := _library_name(cls)):
        CUSTOM_TYPES.setdefault(cls, library_type(name))
    if cls not in CUSTOM_TYPES and _is_generated_message(cls):
        CUSTOM_TYPES.setdefault(cls, _message(cls))
    custom = CUSTOM_TYPES.get(cls)
    if custom is None:
        return None
    return custom.sent_as or type(None)  # A registration may have `sent_as=None`.


def _message(cls: type) -> CustomType:
    """Return the conversion of a class of protobuf messages, which are sent as bytes."""
    from .protobuf_messages import MessageType  # noqa: PLC0415 - it imports protobuf

    message = MessageType(cls)
    return CustomType(
        bytes,
        message.serialize,
        message.parse,
        json=JsonForm(Any, message.to_json),
        copy=message.copy,
        library_name=f"{cls.__module__}.{cls.__name__}",
        message=message,
    )


def _secret(cls: type) -> CustomType:
    """Return the conversion of pydantic's ``Secret`` or of a subclass, which is sent as the value that it conceals."""
    bases = getattr(cls, "__orig_bases__", ())  # as in `class Salary(Secret[PositiveFloat])`
    content = next((argument for base in bases for argument in typing.get_args(base)), Any)
    content = Any if isinstance(content, typing.TypeVar) else content
    # Keep the constraints of the content, such as "positive". The result is None if it has no constraints.
    checked = with_constraints(content, cls.__name__, converts=False, default=attrs.NOTHING)
    return CustomType(checked or content, lambda secret: secret.get_secret_value(), cls, is_secret=True)


def custom_type_of(value: object) -> CustomType | None:
    """Return the conversion for an object of a registered class or of a subclass; None for other objects.

    The result is None for the scalars of numpy and pandas too, because they are also valid where the annotation names
    the builtin that they stand for.
    """
    if not CUSTOM_TYPES:
        return None
    custom = next(filter(None, map(CUSTOM_TYPES.get, type(value).__mro__)), None)
    # That is the entry of the nearest class that has one. Only the scalars have `stands_for`.
    return None if custom is None or custom.stands_for else custom
