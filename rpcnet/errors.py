"""The exceptions of rpcnet.

The rules of this file:

* :class:`RpcNetError` is the root of all exceptions that rpcnet raises itself.
* A call ends with a result or with one :class:`StatusError`. The status codes are those of gRPC. Each code has a class,
  and a handler raises the same classes that its caller catches.
* Each class documents when it is raised, whether a retry is safe, and whether anything can have changed.
* A service declares its own errors as subclasses of :class:`ApplicationError`. Their fields may have the same types as
  the parameters of a method, and are sent in the same way.
"""

# This file must not use `from __future__ import annotations`. The package sets the `__module__` of these classes to
# "rpcnet", and annotations that are strings could not be resolved in that module when a subclass inherits them.
import dis
import enum
import types
import typing
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, ClassVar, dataclass_transform

import attrs

from rpcnet._util.introspection import own_annotations, signature_of
from rpcnet._util.sizes import has_more_parts

__all__ = [
    "Aborted",
    "AlreadyExists",
    "ApplicationError",
    "CallCancelled",
    "ConfigError",
    "DataLoss",
    "DeadlineExceeded",
    "FailedPrecondition",
    "Hop",
    "Internal",
    "InvalidArgument",
    "JoinError",
    "NameConflict",
    "NoWorkers",
    "NodeCrashed",
    "NotFound",
    "OutOfRange",
    "PermissionDenied",
    "ProtocolError",
    "ResourceExhausted",
    "RpcNetError",
    "SecurityError",
    "Status",
    "StatusError",
    "Unauthenticated",
    "Unavailable",
    "Unimplemented",
    "Unknown",
    "VersionMismatch",
    "error_for_status",
]


class RpcNetError(Exception):
    """The base class of all exceptions that rpcnet raises itself."""


class Status(enum.IntEnum):
    """The outcome of a call, with the numbers of gRPC."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


@attrs.frozen
class Hop:
    """One node on the path of an error."""

    node: str
    """The name of the node."""
    method: str
    """The method that was called there, ``"service.method"``."""
    call_id: str | None = None
    """The id under which that node logged the failure, if it did."""


class StatusError(RpcNetError):
    """A call ended with a status other than OK.

    Args:
        message: a human-readable description of what happened.
        call_id: the id under which the server logged the failure, if it did.
        never_ran: True if no handler can have run, so that repeating the call is always safe.
        hops: the path of the error: first the node that was called, then the node that its handler called, and so on,
            up to the node where the error was raised. Empty for an error raised in this process, by a handler or before
            anything was sent.
        remote_traceback: the traceback from the node where the error was raised, if both sides enable this.
    """

    status: ClassVar[Status] = Status.UNKNOWN
    message: str
    call_id: str | None = None
    never_ran: bool = False
    hops: tuple[Hop, ...] = ()
    remote_traceback: str | None = None
    wire_fields: tuple[str, bytes] | None = None
    """For a received :class:`ApplicationError` that is not decoded yet: its class name and its serialized fields."""
    is_local: bool = False
    """Whether the caller's side rejected the call, so that the error says nothing about the node."""
    is_passed_on: bool = False
    """Whether the handler has only passed this error on: a call that it made was rejected before it could run.

    For example, a handler calls another service with an invalid argument, and does not catch the error. That rejected
    call has no entry in ``hops``, so the error would otherwise look like the handler's own.
    """
    key_has_moved: bool = False
    """Whether a node has ended the call because of ``end_if_moved``. That is not a fault of the node."""
    _is_peer_dead: bool = False
    """Whether the caller has closed the connection because the peer's port is closed, or the peer stays silent."""

    def __init__(
        self,
        message: str = "",
        *,
        call_id: str | None = None,
        never_ran: bool = False,
        hops: tuple[Hop, ...] = (),
        remote_traceback: str | None = None,
    ) -> None:
        super().__init__(message)
        self.message = message
        self.call_id = call_id
        self.never_ran = never_ran
        self.hops = hops
        self.remote_traceback = remote_traceback

    def __str__(self) -> str:
        """Return the message, the call id if there is one, and the path if it has more than one node."""
        text = f"{self.message} [call {self.call_id}]" if self.call_id else self.message
        if len(self.hops) > 1:
            text += f" (through {', '.join(f'{hop.node}: {hop.method}' for hop in self.hops)})"
        return text


class CallCancelled(StatusError):
    """The call was cancelled on the server. The handler may have run in part; retry if the method is idempotent."""

    status = Status.CANCELLED


class Unknown(StatusError):
    """The server answered with a status that this version does not know. The handler may have run."""

    status = Status.UNKNOWN


class InvalidArgument(StatusError):
    """An argument is invalid in any state of the system; the message names it. A retry fails again; nothing ran."""

    status = Status.INVALID_ARGUMENT


class DeadlineExceeded(StatusError):
    """The deadline passed before the call finished. The handler was cancelled and may have run in part."""

    status = Status.DEADLINE_EXCEEDED


class NotFound(StatusError):
    """Raised by a handler for something that does not exist. A retry fails until it has been created."""

    status = Status.NOT_FOUND


class AlreadyExists(StatusError):
    """Raised by a handler for something that already exists. A retry fails again; nothing changed."""

    status = Status.ALREADY_EXISTS


class PermissionDenied(StatusError):
    """The caller is authenticated but not allowed to do this. A retry fails again; nothing ran."""

    status = Status.PERMISSION_DENIED


class ResourceExhausted(StatusError):
    """A limit was reached; the message has the limit and the amount. Retry later.

    If the limit is rpcnet's own, nothing ran.
    """

    status = Status.RESOURCE_EXHAUSTED


class FailedPrecondition(StatusError):
    """Raised by a handler if the state of the system forbids the operation. Retry after the state has changed."""

    status = Status.FAILED_PRECONDITION


class Aborted(StatusError):
    """Raised by a handler that lost a race and changed nothing. Retry the whole read-modify-write cycle."""

    status = Status.ABORTED


class OutOfRange(StatusError):
    """Raised by a handler for a position past the end. A retry fails until there is more data."""

    status = Status.OUT_OF_RANGE


class Unimplemented(StatusError):
    """The server has no such service or method. A retry on the same node fails again; nothing ran."""

    status = Status.UNIMPLEMENTED


class Internal(StatusError):
    """A handler raised an undeclared exception, and ran in part. The server logs the traceback under ``call_id``."""

    status = Status.INTERNAL

    def __str__(self) -> str:
        """Also name the node whose log has the call id."""
        text = super().__str__()
        if self.call_id and len(self.hops) == 1:  # With more hops, the text already lists the nodes.
            text += f" (on {self.hops[0].node})"
        return text


class Unavailable(StatusError):
    """The node is unreachable or draining, the connection was lost during the call, or the call's key has moved.

    If ``never_ran`` is True, no handler can have run, and a retry on another node is always safe. Otherwise, retry only
    idempotent methods.
    """

    status = Status.UNAVAILABLE


class DataLoss(StatusError):
    """Raised by a handler for lost or damaged data. A retry fails again."""

    status = Status.DATA_LOSS


class Unauthenticated(StatusError):
    """One side did not prove its identity, or has another name than expected; the message says what was missing.

    Nothing ran. A retry on the same node fails again. A retry on another node may succeed, and is made automatically.
    """

    status = Status.UNAUTHENTICATED


# --- errors that a service declares
#
# A subclass of `ApplicationError` has one of two styles, and `__init_subclass__` makes both into attrs classes:
#
#                       declared fields only             a *custom* `__init__`, like an ordinary exception
#     example           `tray: int`                      `def __init__(self, tray): self.tray = tray; ...`
#     fields            the annotations                  the annotations, and the parameters that `__init__` stores
#     initialized by    `__attrs_init__`, from attrs     the custom `__init__`, and `_init_from_subclass` via `super()`
#     `message`         the repr, stored at creation     computed by `_Message` when it is read
#
# In both styles, a field that is called `message` is the message.

_RESERVED = frozenset({"args", "status", "call_id", "never_ran", "hops", "remote_traceback", "wire_fields"})
"""The attributes of ``StatusError`` that a field must not hide. A field may be called ``message``, though."""
_TEXT = "_text"
"""The attribute that stores the text which a custom ``__init__`` has passed to ``super().__init__``."""
_MAX_SHOWN_PARTS = 10_000
"""A field with more values than this is abbreviated in the repr of an error.

The repr of so many values takes a few milliseconds, and is already longer than the message that a caller gets.
"""
_Single = bool | int | float | str | bytes | None
_Plain = _Single | list[_Single] | dict[str, _Single]
"""The type of a field that comes from a parameter of a custom ``__init__`` without an annotation."""


class _Message:
    """Computes the ``message`` of an :class:`ApplicationError` with a custom ``__init__``.

    The message is the text that the custom ``__init__`` has passed to ``super().__init__``, or else the repr. This
    descriptor has no ``__set__``, so Python skips it for an error that has stored a ``message`` in its ``__dict__``.
    """

    def __get__(self, error: Any, kind: type) -> Any:
        # `error` is None if the attribute is read on the class. `kind` is the class of the error.
        text = None if error is None else vars(error).get(_TEXT)
        if text is None:
            return repr(error)
        # A custom __init__ may have passed the value of a field, as in `super().__init__(name)`. That is not a message.
        is_field = any(vars(error).get(field.name) is text for field in _fields(kind))
        return repr(error) if is_field else text


class _Unsent:
    """Explains why an error lacks a parameter that its ``__init__`` stores. Python skips it if the value is there."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, error: Any, kind: type) -> Any:
        raise _UnsentField(
            f"{kind.__name__}.{self._name} has no value. If a call has raised the error, the value could not be sent: "
            f"annotate {self._name!r} in __init__ with the type of the value that it stores"
        )


@dataclass_transform(field_specifiers=(attrs.field,))
class ApplicationError(StatusError):
    """The base class of errors that a service declares; subclasses are attrs classes, and callers catch the same class.

    ``class OutOfPaper(ApplicationError): tray: int`` is raised as ``OutOfPaper(3)`` or ``OutOfPaper(tray=3)``, by a
    method declared with ``@rpc(raises=[OutOfPaper])``. The caller catches ``OutOfPaper`` with its field. Fields may
    have the same annotations as parameters. Errors are equal if their class and fields are, wherever they were raised.

    A subclass may set ``status``. The default is ``FAILED_PRECONDITION``: a requirement of the operation is missing,
    and a retry helps only after that has changed. A caller whose contract does not declare the class gets the class of
    that status instead, with the message. The handler ran in part.

    The message is the repr, ``OutOfPaper(tray=3)``, unless there is a field called ``message``. A field with more
    than 10,000 values appears as ``<large list>``.

    A subclass may also define ``__init__``, like other exceptions: ``super().__init__(text)`` sets the message, and
    parameters that are stored in attributes of the same name are fields. Such a parameter needs an annotation, unless
    its value is a plain scalar, or a list or dict of those. If a value does not fit, the error arrives without it, and
    reading the attribute raises ``AttributeError``. The caller's copy is made without running ``__init__``.
    """

    status: ClassVar[Status] = Status.FAILED_PRECONDITION
    if not TYPE_CHECKING:  # for type checkers, it stays a str
        message = _Message()

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        if type(self) is ApplicationError:
            raise TypeError("ApplicationError is a base class: declare a subclass")
        has_custom_init = type(self).__init__ is not ApplicationError.__init__
        if has_custom_init:  # The custom `__init__` has called this method through `super()`.
            self._init_from_subclass(args, kwargs)
            return
        self.__attrs_init__(*args, **kwargs)  # type: ignore[attr-defined]
        # The error only has a `message` of its own at this point if the subclass declares a field of that name.
        super().__init__(self.__dict__["message"] if "message" in self.__dict__ else repr(self))

    def _init_from_subclass(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Handle ``super().__init__(...)`` in a custom ``__init__``, which passes the fields, a message or nothing.

        For a class with the field ``tray``::

            super().__init__(tray)                        the arguments are the fields
            super().__init__(f"tray {tray} is empty")     the argument is a message; the subclass sets `self.tray`
            super().__init__()                            the subclass sets `self.tray`

        A message looks like the value of a ``str`` field. So the arguments are always tried as fields, and a leading
        string is always kept as a possible message. ``_Message`` ignores that string if a field has it as its value.

        ``StatusError.__init__`` is not called here: ``_Message`` provides the message, and ``args`` keeps the arguments
        with which the error was created.
        """
        text = args[0] if args and isinstance(args[0], str) else None
        set_by_subclass = dict(self.__dict__)
        try:
            self.__attrs_init__(*args, **kwargs)  # type: ignore[attr-defined]
        except Exception:
            # The arguments do not fit the fields. That is only an error if they cannot be a message either.
            were_meant_as_fields = kwargs or (args and text is None)
            if were_meant_as_fields:
                raise
        # A message may have been mistaken for the first field above. So the attributes that the custom __init__ has
        # already set take precedence.
        self.__dict__.update(set_by_subclass)
        # A field that is still missing gets its default, if that is a plain value. `NOTHING` stands for no default.
        for field in _fields(type(self)):
            if field.name not in self.__dict__ and not isinstance(field.default, (attrs.Factory, type(attrs.NOTHING))):  # type: ignore[arg-type]
                self.__dict__[field.name] = field.default
        self.__dict__[_TEXT] = text

    def __init_subclass__(cls, **kwargs: Any) -> None:
        """Make the subclass an attrs class.

        Raises:
            ConfigError: a field would hide an attribute that every error has, or the status is not an error status.
        """
        super().__init_subclass__(**kwargs)
        status: object = cls.status
        if not isinstance(status, Status) or status is Status.OK:
            raise ConfigError(f"{cls.__name__}.status = {status!r}: must be a Status other than OK")
        mutable_cls: Any = cls  # Type checkers allow no changes to a class.
        # The parameters that a custom __init__ stores become fields, so that they are sent to the caller.
        stored = _stored_parameters(cls)
        for name, annotation in stored.items():
            mutable_cls.__annotations__ = {**own_annotations(cls), name: annotation}
            setattr(cls, name, attrs.field(init=False, default=None))
        has_own_repr = "__repr__" in vars(cls)
        # This changes the class in place. With `init=False`, attrs writes `__attrs_init__`, and leaves `__init__`
        # alone. Equality and pickling stay with the methods below.
        attrs.define(cls, slots=False, init=False, eq=False, auto_exc=False, getstate_setstate=False)
        for name in stored:
            setattr(cls, name, _Unsent(name))
        if not has_own_repr:
            mutable_cls.__repr__ = _without_large_fields(mutable_cls.__repr__)
        # The TypeError for wrong arguments should name the class, not `__attrs_init__`.
        mutable_cls.__attrs_init__.__qualname__ = cls.__qualname__
        for field in _fields(cls):
            if field.name in _RESERVED:
                raise ConfigError(f"{cls.__name__}.{field.name}: every error has an attribute of this name")

    def __eq__(self, other: object) -> bool:
        """Compare class and fields, but not the path of the error."""
        if type(other) is not type(self):
            return NotImplemented
        names = (field.name for field in _fields(type(self)) if field.eq)
        return all(getattr(self, name, attrs.NOTHING) == getattr(other, name, attrs.NOTHING) for name in names)

    def __hash__(self) -> int:
        """Hash only the class, because fields may be lists and may change."""
        return hash(type(self))

    def __reduce__(self) -> tuple[Any, ...]:
        """Copy and pickle the fields, whichever way they were set."""
        return _restore, (type(self), self.args, dict(self.__dict__))


def _fields(cls: Any) -> tuple[attrs.Attribute[Any], ...]:
    fields: tuple[attrs.Attribute[Any], ...] = attrs.fields(cls)
    return fields


def _without_large_fields(full_repr: Callable[[Any], str]) -> Callable[[ApplicationError], str]:
    """Wrap a ``__repr__`` so that it abbreviates large fields, and stays fast however many objects an error has."""

    def show(error: ApplicationError) -> str:
        shown = [(field, getattr(error, field.name, None)) for field in _fields(type(error)) if field.repr]
        if not any(has_more_parts(value, _MAX_SHOWN_PARTS) for _, value in shown):
            return full_repr(error)
        listed = ", ".join(f"{field.name}={_field_repr(field, value)}" for field, value in shown)
        return f"{type(error).__name__}({listed})"

    return show


def _field_repr(field: attrs.Attribute[Any], value: object) -> str:
    if callable(field.repr):
        return field.repr(value)
    return f"<large {type(value).__name__}>" if has_more_parts(value, _MAX_SHOWN_PARTS) else repr(value)


def _stored_parameters(cls: type) -> dict[str, Any]:
    """Return the annotation of each parameter that a custom ``__init__`` stores in an attribute of the same name.

    Parameters that are already fields, or attributes of every error, are left out.
    """
    function = vars(cls).get("__init__")
    if not isinstance(function, types.FunctionType):
        return {}
    # The bytecode shows which attributes the function assigns.
    stored = [step.argval for step in dis.get_instructions(function) if step.opname == "STORE_ATTR"]
    known = {"message", *_RESERVED}.union(*map(own_annotations, cls.__mro__))
    names = [name for name in signature_of(function).parameters if name in stored and name not in known]
    written = own_annotations(function)
    return {name: _evaluated(written[name], function) if name in written else _Plain for name in names}


def _evaluated(annotation: Any, function: types.FunctionType) -> Any:
    """Evaluate one annotation of a function, or return it as it is if that is not possible yet.

    It may name a class that is defined later. Like the annotation of a declared field, it is then evaluated when a
    service declares the error, which also reports a name that is still undefined.
    """
    holder = types.SimpleNamespace(__annotations__={"field": annotation}, __wrapped__=function)
    try:
        return typing.get_type_hints(holder)["field"]
    except NameError, AttributeError, TypeError:
        return annotation


def _restore(cls: type[ApplicationError], args: tuple[object, ...], state: Mapping[str, object]) -> ApplicationError:
    """Rebuild a copied or pickled error, without running its ``__init__``."""
    error = cls.__new__(cls)
    error.args = args
    error.__dict__.update(state)
    return error


# --- from a status number to its class

_BY_STATUS: dict[int, type[StatusError]] = {
    kind.status: kind
    for kind in (
        CallCancelled,
        Unknown,
        InvalidArgument,
        DeadlineExceeded,
        NotFound,
        AlreadyExists,
        PermissionDenied,
        ResourceExhausted,
        FailedPrecondition,
        Aborted,
        OutOfRange,
        Unimplemented,
        Internal,
        Unavailable,
        DataLoss,
        Unauthenticated,
    )
}


def error_for_status(
    status: int,
    message: str,
    *,
    call_id: str | None = None,
    never_ran: bool = False,
    hops: tuple[Hop, ...] = (),
    remote_traceback: str | None = None,
) -> StatusError:
    """Return an error of the class for a status number; :class:`Unknown` if there is none."""
    kind = _BY_STATUS.get(status)
    if kind is None:
        kind = Unknown
        message = f"status {status}: {message}"
    return kind(message, call_id=call_id, never_ran=never_ran, hops=hops, remote_traceback=remote_traceback)


# --- errors that are not the status of a call


class ConfigError(RpcNetError, ValueError):
    """A setting, an address or a selector is invalid; the message names field, value and rule. Nothing changed."""


class _UnsentField(ConfigError, AttributeError):
    """A mistake in the declaration of an error. As an ``AttributeError``, it lets ``repr`` and ``hasattr`` work."""


class SecurityError(RpcNetError):
    """The security settings do not permit this, or key material is unusable. Nothing was sent."""


class JoinError(RpcNetError):
    """No seed could be joined within ``join_timeout``; the message lists every seed with its answer.

    Attributes:
        answers: the answer of each seed, by seed.
    """

    def __init__(self, message: str, answers: dict[str, str] | None = None) -> None:
        super().__init__(message)
        self.answers: dict[str, str] = dict(answers or {})


class NameConflict(RpcNetError):
    """Another live node of the cluster has the same name. This node did not join; the other one is not affected."""


class NodeCrashed(RpcNetError):
    """A part of a node failed more often than its supervisor allows; the cause is the group of the exceptions.

    Calls in flight ended with :class:`Unavailable`, and the rest of the cluster was informed that the node left.
    """


class NoWorkers(RpcNetError):
    """No live node that matches the selector serves the method. Nothing was sent; retry when such a node has joined."""


class VersionMismatch(RpcNetError):
    """Two nodes have no common protocol version; the message has both ranges. The connection was closed."""


class ProtocolError(RpcNetError):
    """A peer violated the wire protocol; the message names the frame. Only the connection to that peer was closed."""
