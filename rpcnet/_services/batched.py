"""``@batched``: a method that is written for lists of items, but that callers call with a single item.

Some work, such as running a model on a GPU, is much cheaper for many items together. For example::

    @rpcnet.rpc
    @rpcnet.batched(max_size=32)
    def embed(self, text: list[str]) -> list[Vector]: ...


    vector = await stub.embed("hello")

A server collects the waiting calls, passes their arguments to the method as lists, and gives each caller its element of
the result. ``_handlers/batcher.py`` does the collecting. This file has the decorator, derives the annotations for one
item, and splits the result.

The rules of this file:

* The decorator replaces the method with a *function for one item*, which runs a batch of one. Callers see the signature
  of that function, and a call on the service object itself runs it. A server finds the original method with
  :func:`batching_of`.
* No other decorator may stand between ``@rpc`` and ``@batched``. The server would skip that decorator, although it
  might check permissions.
"""

from __future__ import annotations

import collections.abc
import functools
import inspect
import sys
import types
import typing
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, Protocol, TypeAlias, TypeVar, overload

import msgspec

from rpcnet._types.annotations import describe, union_members
from rpcnet._types.arrays import read_array_type
from rpcnet._types.constraints import is_field_info
from rpcnet._types.custom_types import is_library_type, sent_as
from rpcnet._types.fields import Unsupported, evaluate_hints
from rpcnet._types.forms import Form
from rpcnet._types.levels import is_stream, show, strip
from rpcnet._util.checks import check_whole
from rpcnet._util.introspection import signature_of
from rpcnet.errors import ConfigError, Internal

R = TypeVar("R")
_Results: TypeAlias = Sequence[R | Exception]
_Async: TypeAlias = Coroutine[Any, Any, R]

_BATCHING = "__rpcnet_batched__"
"""The attribute of the function for one item that holds its :class:`Batching`."""
_RPC_MARK = "__rpcnet_rpc__"
"""The attribute that ``@rpc`` sets on a method."""
_LISTS = (list, collections.abc.Sequence)


class Batching(msgspec.Struct, frozen=True, eq=False):
    """What ``@batched`` has recorded about a method."""

    function: Callable[..., Any]
    """The method as its author wrote it, for lists."""
    for_one: Callable[..., Any]
    """The function for one item, which replaces the method in its class."""
    max_size: int
    """The most calls in a batch."""
    max_wait: float
    """Seconds that a call waits for others while the handler is free."""


class _Decorator(Protocol):
    """How ``@batched(...)`` changes the type of a method. Python's types lose the names of the parameters here."""

    @overload
    def __call__[S, A, R](
        self, method: Callable[[S, list[A]], _Async[_Results[R]]], /
    ) -> Callable[[S, A], _Async[R]]: ...
    @overload
    def __call__[S, A, R](self, method: Callable[[S, list[A]], _Results[R]], /) -> Callable[[S, A], R]: ...
    @overload
    def __call__[S, A, B, R](
        self, method: Callable[[S, list[A], list[B]], _Async[_Results[R]]], /
    ) -> Callable[[S, A, B], _Async[R]]: ...
    @overload
    def __call__[S, A, B, R](
        self, method: Callable[[S, list[A], list[B]], _Results[R]], /
    ) -> Callable[[S, A, B], R]: ...
    @overload
    def __call__(self, method: Callable[..., _Async[Any]], /) -> Callable[..., _Async[Any]]: ...
    @overload
    def __call__(self, method: Callable[..., Any], /) -> Callable[..., Any]: ...


def batched(method: None = None, /, *, max_size: int = 32, max_wait: float = 0.0) -> _Decorator:
    """Pass the calls that wait for a method to its handler together; put it directly below ``@rpc``.

    The handler gets a list for each parameter, and returns a list or an array with one result for each call. An
    exception in that list fails only its call. Each caller sends one item and gets one result, and the contract
    describes a method for one item. One batch of a method runs at a time.

    A default is written as a batch of one, as in ``top: Sequence[int] = (5,)``. The result may be a NumPy array, a
    pandas series or a PyTorch tensor, whose rows the callers get, but not a data frame. A shape in its annotation is
    that of a row. A wrong length fails all calls with ``Internal``. Each result is captured as the handler returns, so
    the handler may reuse its arrays. mypy and Pyright can check the calls of a batched method with up to two
    parameters, if you pass the arguments by position. A call on the service object itself runs a batch of one.

    ``Unavailable``, ``ResourceExhausted``, ``DeadlineExceeded``, ``Aborted`` and ``CallCancelled`` keep their status,
    but not their message, if the handler raises them. If a ``@loaded`` method fails whose only argument is the batch's
    key, all calls get its error. An invalid argument only fails its call. A running batch is cancelled when none of its
    calls is left, and its nested calls get the latest deadline of those calls.

    The call that has waited longest determines the key of the next batch, so a busy key cannot starve the others.
    ``max_wait`` ends early when the batch of any key is full. A call waits for others for at most half of the time to
    its deadline. With ``@loaded(interleave=True)``, another batch may run while a batch waits for its model. A plain
    ``def`` has a thread of its own, beside ``max_threads``. ``method_limits`` and ``max_running_handlers`` count single
    calls, not batches, and so also limit how many may wait. A limit below ``max_size`` raises ``ConfigError``, because
    no batch could fill up. ``statistics().batches`` shows the sizes of batches and the waiting times.

    Args:
        method: must not be given; the decorator is written with parentheses.
        max_size: the most calls in a batch.
        max_wait: seconds that a call waits for others while the handler is free. With 0, a batch is whatever waits when
            the handler becomes free.

    Raises:
        ConfigError: a setting is invalid, or the decorated object is not a method that can be batched.
    """
    if method is not None:
        raise ConfigError("batched: write @batched() or @batched(max_size=32), with parentheses")
    check_whole("batched: max_size", max_size, 1)
    if type(max_wait) not in (int, float) or not 0 <= max_wait < float("inf"):
        raise ConfigError(f"batched: max_wait = {max_wait!r}: must be a number of seconds from 0")

    def decorate(method: Any, /) -> Any:
        if not isinstance(method, types.FunctionType):
            raise ConfigError(f"batched: {method!r} is not a method written with def")
        if hasattr(method, _RPC_MARK) or hasattr(method, _BATCHING):
            raise ConfigError(f"{method.__qualname__}: put @batched directly below @rpc, and only once")
        for_one = _for_one(method)
        setattr(for_one, _BATCHING, Batching(method, for_one, max_size, max_wait))
        return for_one

    return decorate


def batching_of(function: Callable[..., Any]) -> Batching | None:
    """Return how a method is batched, given the function below ``@rpc``; None if the method is not batched.

    Raises:
        ConfigError: there is a decorator between ``@rpc`` and ``@batched``.
    """
    batching: Batching | None = getattr(function, _BATCHING, None)
    # `functools.wraps` copies the attribute, so the wrapper of another decorator has it too.
    if batching is not None and batching.for_one is not function:
        raise ConfigError(f"{function.__qualname__}: put @batched directly below @rpc, and other decorators below it")
    return batching


def _for_one(method: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that takes one item for each parameter, calls a method for lists, and returns one result."""
    name = method.__qualname__
    signature = signature_of(method)
    if inspect.isgeneratorfunction(inspect.unwrap(method)) or inspect.isasyncgenfunction(inspect.unwrap(method)):
        raise ConfigError(f"{name}: a batched method returns a list, and cannot be a generator")
    if len(signature.parameters) < 2:  # The first parameter is `self`.
        raise ConfigError(f"{name}: a batched method needs a parameter, whose list tells the size of the batch")
    parameters = [_with_default_of_one(parameter, name) for parameter in signature.parameters.values()]
    signature = signature.replace(parameters=parameters)

    def start(args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """Call the method, with each argument in a list of its own."""
        bound = signature.bind(*args, **kwargs)
        bound.apply_defaults()
        service, *values = bound.args
        return method(service, *([value] for value in values), **{key: [value] for key, value in bound.kwargs.items()})

    # The annotation is read at the first call, because it may name a class that is not defined yet.
    annotation = functools.cache(functools.partial(_result_annotation, method))

    def result_of(returned: object) -> Any:
        (result,) = split_results(returned, 1, name, annotation())
        if isinstance(result, Exception):
            raise result
        return result

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        return result_of(await start(args, kwargs))

    def call(*args: Any, **kwargs: Any) -> Any:
        return result_of(start(args, kwargs))

    # The method may be wrapped by other decorators. It counts as async if any of its layers is an `async def`.
    is_async = inspect.iscoroutinefunction(inspect.unwrap(method, stop=inspect.iscoroutinefunction))
    for_one: Any = functools.wraps(method)(call_async if is_async else call)
    for_one.__signature__ = signature
    return for_one  # type: ignore[no-any-return]


def _result_annotation(method: Callable[..., Any]) -> Any:
    """Return the annotation of one call's result; ``Any`` if the method has no annotation that can be read."""
    try:
        # The second argument is the method's name for error messages, which are not shown here.
        annotation = item_annotations({"return": evaluate_hints(method)["return"]}, "")["return"]
        describe(annotation)  # This raises for a type that cannot be sent.
    except KeyError, NameError, ConfigError, Unsupported:
        return Any
    return annotation


def _with_default_of_one(parameter: inspect.Parameter, method: str) -> inspect.Parameter:
    """Return a parameter as the function for one item has it: a default such as ``(5,)`` becomes ``5``."""
    default = parameter.default
    if default is parameter.empty:
        return parameter
    # `is_field_info` recognizes pydantic's `Field(...)`, which describes a value and is not a value itself.
    if type(default) not in (list, tuple) or len(default) != 1 or is_field_info(default[0]):
        raise ConfigError(
            f"{method}: parameter {parameter.name!r}: the default of a batched method is a batch of one value, "
            "as in `top: Sequence[int] = (5,)`"
        )
    return parameter.replace(default=default[0])


def split_results(returned: Any, size: int, method: str, result: Any) -> list[Any]:
    """Return the result or the exception of each call of a batch.

    Args:
        returned: what the handler has returned.
        size: the number of calls.
        method: the name of the method, for errors.
        result: the annotation of one call's result, which decides what the rows of an array become.

    Raises:
        Internal: the handler has not returned a list or an array of the batch's size.
    """
    dimensions = getattr(returned, "ndim", 0)  # 0 for anything but an array or a tensor.
    if hasattr(type(returned), "columns"):  # Iterating over a data frame would give the columns, or their names.
        raise Internal(
            f"{method} returned {type(returned).__name__} for a batch; it must return one of its columns, or its rows "
            "as a list or an array"
        )
    if not dimensions and not isinstance(returned, (list, tuple)):
        raise Internal(f"{method} returned {type(returned).__name__} for a batch; it must return a list or an array")
    if len(returned) != size:
        raise Internal(f"{method} returned {len(returned)} results for a batch of {size}")
    if (numpy := sys.modules.get("numpy")) is not None and isinstance(returned, numpy.matrix):
        returned = numpy.asarray(returned)  # Each row of a matrix would be a matrix again.
    return _rows(returned, result) if dimensions else list(returned)


def _rows(array: Any, annotation: Any) -> list[Any]:
    """Split an array or a tensor into rows, and convert each row to the type in ``annotation``, as far as possible.

    For example, an array of the shape (32, 3) becomes 32 lists for ``list[float]``, and 32 arrays for ``np.ndarray``.
    """
    # Find the types that callers accept, apart from None. The *form* of a type is its category: for example LIST, ARRAY
    # for NumPy arrays, or CUSTOM for a class with a registered conversion.
    described = describe(annotation)
    members = map(describe, union_members(described.type)) if described.form is Form.UNION else [described]
    wanted = [member for member in members if member.type is not type(None)]
    forms = {member.form for member in wanted}

    # Callers expect the array's own class. A tensor, which has `clone`, is copied, as the handler may fill it again.
    if any(member.form is Form.CUSTOM and isinstance(array, member.type) for member in wanted):
        return list(array.clone() if hasattr(array, "clone") else array)
    # The array has one dimension, so each caller gets a single Python object, such as a float. If callers only accept
    # NumPy arrays, the next case applies instead. But an array of Python objects (`hasobject`) is always split here.
    if array.ndim == 1 and (forms != {Form.ARRAY} or getattr(array.dtype, "hasobject", False)):
        return list(array.tolist())
    # Callers expect NumPy arrays, or accept anything. The rows are views of the array, and not copies.
    if forms & {Form.ARRAY, Form.ANY} and (numpy := sys.modules.get("numpy")) is not None:
        is_tensor = hasattr(array, "requires_grad")
        # With `force`, a tensor is detached from its gradients and copied from the GPU if necessary.
        numbers = numpy.asanyarray(array.numpy(force=True) if is_tensor else array)
        return [numbers[index, ...] for index in range(len(numbers))]  # With `...`, a single number stays an array.
    # Callers expect lists or tuples, which may be nested. A RUN is a tuple of any length, `tuple[T, ...]`. All elements
    # of an array have one type, so for a TUPLE such as `tuple[float, float]`, the first argument stands for all.
    for member in wanted:
        if member.form in (Form.LIST, Form.RUN, Form.TUPLE) and member.arguments:
            container = list if member.form is Form.LIST else tuple
            return [container(_rows(row, member.arguments[0])) for row in array]
    return list(array)  # No conversion is known, so the rows stay as they are.


def item_annotations(hints: Mapping[str, Any], method: str) -> dict[str, Any]:
    """Return the annotations for one item, given the annotations of a batched method: ``list[str]`` becomes ``str``.

    Raises:
        ConfigError: an annotation is not a list.
    """
    items = {}
    for name, hint in hints.items():
        if typing.get_origin(hint) is typing.Annotated:
            raise ConfigError(f"{method}: {name!r}: put Annotated inside the list, where it describes one item")
        # Two annotations stay as they are: that of `self`, and an array as the result, because each call gets one row
        # of that array, which is an array too.
        if name == "self" or (name == "return" and _is_array_class(strip(hint))):
            items[name] = hint
            continue
        type_arguments = typing.get_args(hint)
        item = type_arguments[0] if type_arguments else Any
        container = typing.get_origin(hint) or hint
        if container not in _LISTS or is_stream(item):
            place = "the result" if name == "return" else f"parameter {name!r}"
            raise ConfigError(f"{method}: {place}: {show(hint)} is not a list of values, one for each call of a batch")
        items[name] = _without_exceptions(item) if name == "return" else item
    return items


def _is_array_class(annotation: Any) -> bool:
    """Return whether an annotation is an array, or a registered class that behaves like an array, such as a tensor."""
    # A class with `ndim` only counts if the application has registered a conversion for it. That is so if it has a
    # conversion (`sent_as`), and that conversion is not one of rpcnet's own (`is_library_type`).
    is_array_like = hasattr(annotation, "ndim") and not is_library_type(annotation)
    return read_array_type(annotation) is not None or (is_array_like and sent_as(annotation) is not None)


def _without_exceptions(item: Any) -> Any:
    """Remove the exceptions from a union such as ``int | ValueError``. They are raised, and never are a result."""
    if typing.get_origin(item) not in (typing.Union, types.UnionType):
        return item
    kept = [
        member for member in typing.get_args(item) if not (isinstance(member, type) and issubclass(member, Exception))
    ]
    return typing.Union[tuple(kept or [None])]  # noqa: UP007 - computed
