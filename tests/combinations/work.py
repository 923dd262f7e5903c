"""One run of a handler for one call: it follows the plan, and notes what it sees."""

import contextvars
import math
import threading

import rpcnet

from .ledger import shared
from .memory import watch
from .middleware import passed_through
from .plans import ITEMS, METADATA, plan_of

SECRET = "the text of an undeclared error"
"""Only those who may see a traceback may see this."""
_earlier_call = contextvars.ContextVar("earlier_call", default=None)


class Work:
    """A context manager around the body of a handler.

    Args:
        runtime: where the handler runs.
        kind: the kind of the first argument.
        argument: the first argument, which names the call.
        slot: the position in its batch; None if the handler is not batched.
    """

    reuses_results = True
    """False in a process whose handlers wait for a save or a commit between making a result and handing it over."""

    def __init__(self, runtime, kind, argument, slot=None):
        self.call = kind.read(argument)
        self.plan = plan_of(self.call // 1000) if self.call else None
        if self.plan is None or self.call not in self.plan.calls:
            shared().note("violation", text=f"a handler got an argument that nobody has passed: {self.call}")
            raise rpcnet.DataLoss("a wrong argument")
        kind.spoil(watch(argument))
        watch(self)  # a variable of the handler
        self._runtime, self._slot = runtime, slot
        self._steps = 0

    def __enter__(self):
        is_first = not self._slot  # the calls of a batch share a context
        context = {"earlier_call": _earlier_call.get() if is_first else None, "middleware": passed_through.get()}
        if self._slot is None:
            seen = rpcnet.current_call()
            watch(seen._incoming)  # which has the encoded arguments
            context |= {"metadata": seen.metadata.get(METADATA), "peer": seen.peer.name}
            context |= {"has_deadline": seen.deadline < math.inf, "time_remaining": seen.time_remaining()}
        self._note("start", is_batched=self._slot is not None, thread=threading.current_thread().name, **context)
        _earlier_call.set(self.call)
        return self

    def __exit__(self, kind, error, traceback):
        self._note("end", error=kind and kind.__name__)

    def _note(self, event, **fields):
        shared().note(event, self.plan.group, call=self.call, **fields)

    def step(self):
        """Wait if the plan says so. Called at the start, and after each item; an async handler awaits the result."""
        plan, step = self.plan, self._steps
        self._steps += 1
        if step == plan.stops_at:
            self._note("stopped")
        waits = step == (ITEMS if plan.sender_stops else plan.stops_at)
        return self._runtime.until(lambda: not waits or plan.is_released(), is_stubborn=plan.is_stubborn)

    def take(self, request):
        self._note("request", number=self.plan.value.read(request))
        self.plan.value.spoil(watch(request))

    def end_requests(self):
        self._note("requests_ended")

    def result(self, index=0):
        return object() if self.plan.returns_junk else self._hand_over(self.plan.results(self.call)[index])

    def error(self, declared):
        """Return the error of the plan, given the class of the declared one."""
        if self.plan.raises == "declared":
            return watch(declared(self._hand_over(self.plan.field(self.call))))
        if self.plan.raises == "exit":
            raise SystemExit(SECRET)  # which a batch cannot return
        return KeyError(SECRET)

    def _hand_over(self, number):
        if not self.reuses_results:
            return watch(self.plan.value.make(number))
        value = self.plan.value.reused(number, self._slot or 0)
        self._runtime.soon(self.plan.value.spoil, value)
        return value
