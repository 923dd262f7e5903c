"""Finds out whether a process still holds anything of its calls. The garbage collector is off, so cycles stay."""

import gc
import itertools
import os
import threading
import types
import weakref
from collections import defaultdict, deque

from .ledger import shared

_JSON_BODY = b'{"value": '
_LARGE_BYTES = 400_000
"""Less than the message with a heavy value."""
_watched = weakref.WeakValueDictionary()
reused = {}
"""The objects that the test's own code keeps for later calls. A census drops them."""


def watch(value):
    """Return a value that must be freed when its call ends. Numbers, lists and dicts have no weak references."""
    if type(value).__weakrefoffset__:
        _watched[id(value)] = value
    return value


def answer_censuses():
    """Turn the garbage collector off, and report what is left whenever the test asks."""
    if gc.isenabled():
        gc.disable()
        gc.freeze()
        threading.Thread(target=_answer, daemon=True).start()


def _answer():
    for census in shared().follow("census", of=os.getpid()):
        shared().note("left", ticket=census.ticket, objects=describe_what_is_left(explains=census.explains))


def describe_what_is_left(*, explains=False, with_bodies=True):
    """Return the classes of the watched objects that are alive or, if it `explains`, what holds them."""
    reused.clear()
    left = [value for reference in _watched.valuerefs() if (value := reference()) is not None]
    if with_bodies:
        left += filter(_is_body, _all_bytes())
    if not explains:
        return [type(each).__name__ for each in left]
    referrers = defaultdict(list)
    for holder in gc.get_objects():
        for held in gc.get_referents(holder) if holder is not left else ():
            referrers[id(held)].append(holder)
    return sorted({_explain(referrers, each) for each in left[:20]})


def _all_bytes():
    """Search without running Python code: a thread that is building a tuple fails if anything else refers to it."""
    held = itertools.chain.from_iterable(itertools.starmap(gc.get_referents, map(gc.get_objects, [None])))
    return list(filter(bytes.__instancecheck__, held))


def _is_body(data):
    return len(data) > _LARGE_BYTES or (data.startswith(_JSON_BODY) and data != _JSON_BODY)


def _explain(referrers, value):
    """Return the shortest chain from an object to a cycle that holds it, or else to its most distant holder."""
    chain = [value]
    for chain in _chains(value, referrers):
        if cycle := next((each for each in _chains(chain[-1], referrers) if each[-1] is chain[-1]), None):
            return f"{_shown(chain)}\n    in the cycle {_shown(cycle)}"
    return _shown(chain)


def _chains(value, referrers):
    waiting, seen = deque([[value]]), set()
    while waiting:
        chain = waiting.popleft()
        for holder in referrers[id(chain[-1])]:
            if id(holder) not in seen:
                seen.add(id(holder))
                waiting.append([*chain, holder])
                yield waiting[-1]


def _shown(chain):
    names = [type(chain[0]).__name__]
    for held, holder in itertools.pairwise(chain):
        frame = holder.cr_frame if isinstance(holder, types.CoroutineType) else holder
        if isinstance(frame, types.FrameType):
            variables = [name for name, value in frame.f_locals.items() if value is held]
            names.append(f"{frame.f_code.co_qualname}({', '.join(variables)})")
        elif not isinstance(holder, types.TracebackType):
            names.append(type(holder).__name__)
    return " <- ".join(names)
