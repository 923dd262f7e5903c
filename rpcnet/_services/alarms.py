"""``@alarm``: a method that runs for a stored value when a time in that value has come.

For a node, an alarm is a periodic method with a key: callers cannot see it, and the node calls it itself. So the
decorator leaves a ``Schedule``, which names the stored values instead of an interval. ``_assembly/alarms.py`` makes the
calls, and ``_handlers/stored/alarms.py`` runs the method inside a block.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from datetime import datetime
from typing import Any

from rpcnet._util.checks import check_number
from rpcnet._util.introspection import signature_of
from rpcnet.errors import ConfigError

from .definitions import Schedule
from .periodic import LONGEST, SCHEDULE, SHORTEST, check_own_method
from .stored import StoredMethod

_TIME = "__rpcnet_alarm__"
"""The attribute of a method with ``@alarm`` that holds its function ``at``."""
AlarmTime = Callable[[Any], datetime | None]


def alarm[K, T, F: Callable[..., object]](
    values: StoredMethod[K, T], /, *, at: Callable[[T], datetime | None], timeout: float = 60.0
) -> Callable[[F], F]:
    """Run a method for each stored value at the time that the value gives: ``@alarm(room, at=lambda room: room.ends)``.

    The method takes the key and the value, and may be plain or async. It runs inside a block of the key, at the key's
    owner, and changes the value in place. It passes through middleware like a periodic run, and needs no quorum.

    An alarm runs at or after its time, whichever nodes have crashed or restarted meanwhile. Its changes are committed
    once for each time that ``at`` gives. So if a value has several deadlines, handle all that are due in one run. The
    method's other effects, such as calls, may be repeated. If the method raises, the failure is logged, and the alarm
    is tried again after 1, 2, 4 and so on seconds, up to 256.

    Args:
        values: a method with :func:`stored`. It can have one alarm.
        at: takes a value, and returns an aware ``datetime``, or None for no alarm. It is called at the end of each
            block, and must only depend on the value.
        timeout: seconds after which a run is cancelled, and counts as failed. A plain method is not interrupted.

    Raises:
        ConfigError: a setting is invalid, or the method cannot be called in this way; the message names it.
    """
    if not isinstance(values, StoredMethod):
        raise ConfigError("alarm: its first argument must be a method with @stored, as in @alarm(room, at=...)")

    def decorate(method: F, /) -> F:
        where = getattr(method, "__qualname__", "alarm")
        check_number(f"{where}: timeout", timeout, SHORTEST, LONGEST)
        schedule = Schedule(0.0, on_each=True, timeout=float(timeout), processes="one", alarm=values.name)
        check_own_method(method, schedule, where)
        if not _is_plain_function_of_one(at):
            raise ConfigError(f"{where}: at must be a plain function of the value, as in at=lambda room: room.ends_at")
        if _has_swapped_parameters(method, values):
            raise ConfigError(f"{where}: an alarm takes the key first, and then the value")
        if hasattr(method, SCHEDULE):
            raise ConfigError(f"{where}: @alarm must be its only decorator of rpcnet")
        setattr(method, SCHEDULE, schedule)
        setattr(method, _TIME, at)
        return method

    return decorate


def _has_swapped_parameters(method: Callable[..., object], values: StoredMethod[Any, Any]) -> bool:
    """Return whether the parameter for the key has the annotation of the stored value."""
    value_type = signature_of(values.function).return_annotation
    annotations = [parameter.annotation for parameter in signature_of(method).parameters.values()]
    return value_type is not inspect.Signature.empty and annotations[1:2] == [value_type]


def _is_plain_function_of_one(candidate: object) -> bool:
    """Return whether something can be called with one argument, and returns its result directly."""
    if not callable(candidate) or inspect.iscoroutinefunction(candidate):
        return False
    try:
        signature_of(candidate).bind(None)
    except TypeError:
        return False
    except ValueError:
        pass  # Some built-in functions, such as `min`, have no signature.
    return True


def time_function_of(cls: type, name: str) -> AlarmTime:
    """Return the function ``at`` of a method with ``@alarm``. An override without the decorator keeps that function."""
    members = (vars(base).get(name) for base in cls.__mro__)
    function: AlarmTime = next(getattr(member, _TIME) for member in members if hasattr(member, _TIME))
    return function
