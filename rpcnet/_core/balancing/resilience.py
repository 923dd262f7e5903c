"""Retries: when a failed call is repeated, and how long it waits first.

:class:`RetryPolicy` has the user's settings, :class:`RetryBudget` limits the retries of a whole client, and
:class:`RetryState` decides for one call. For example, a call fails because its node is gone. The client passes the
error to :meth:`RetryState.on_failure`, sleeps for the returned time, and tries one of :meth:`RetryState.candidates`.

Which failures are retried:

* A call is repeated only if that is safe: it reached no handler (the error says ``never_ran``), or its method is
  idempotent.
* Only failures that may not recur are retried: a node that is gone or full. An error that the method declares is an
  answer. A message that is too large for one worker is too large for all, because they share one configuration.
* Some errors are *doubtful*: either the call or its node may have caused them (:func:`is_doubtful`). For these, the
  client compares the nodes, and passes its conclusion as a :class:`Prospect`.

How often, and when:

* Waits are exponential with full jitter ("Exponential Backoff and Jitter", AWS Architecture Blog, 2015), so that
  callers that failed together do not return together.
* All calls of a client share a budget, so retries stay a small part of the traffic when many calls fail at once (as in
  Finagle's RetryBudget and gRPC's retry throttling).

An *excused* attempt does not count towards ``max_attempts``, and its retry takes nothing from the budget. There are
four kinds:

1. Excused for good: the first refusal by each *draining* node, which is shutting down. The reason is that an autoscaler
   stops many nodes at the same time.
2. Excused while the call waits for workers to appear: an attempt on a node that is down but not yet declared failed.
   Such an attempt sends nothing, and connecting has a backoff of its own. At a failure after the wait, all attempts of
   this kind count after all.
3. Excused for good: an attempt that a node has ended because the call's key has moved, up to ``_MAX_MOVES`` times.
4. Excused for good: an attempt of a member that a node has refused because it has not heard of that member yet, up to
   ``_MAX_REFUSALS_AS_UNKNOWN`` times. Either side may have just joined.
"""

from __future__ import annotations

import enum
import math
from typing import TYPE_CHECKING, Protocol

import attrs

from rpcnet._util.checks import between
from rpcnet.errors import (
    ConfigError,
    Internal,
    PermissionDenied,
    ResourceExhausted,
    StatusError,
    Unauthenticated,
    Unavailable,
)
from rpcnet.events import NodeInfo

if TYPE_CHECKING:
    from random import Random

_DEFAULT_ATTEMPTS = 3
_NEWS_OF_MOVE = 1.0
"""Seconds that a retry waits after its key has moved. The former owner usually knows of the move before the caller."""
_MAX_MOVES = 10
"""How often a call follows its key for free. While the nodes disagree about the owner, one move takes several tries."""
UNKNOWN_CALLER = "is not a member whose tags this node knows"
"""The end of the message with which ``allow=`` refuses a caller whose tags it lacks."""
_NEWS_OF_MEMBER = 0.1
"""Seconds that a member waits after a node has refused it as unknown. Each further wait is longer by as much."""
_MAX_REFUSALS_AS_UNKNOWN = 14
"""The waits after this many refusals add up to about ten seconds, which is several times what gossip needs."""
_MAX_GROWTHS = 250
"""The wait stops growing after this many failures; a float would overflow not much later."""
OUTAGE_MEMORY = 60.0
"""Seconds for which a method counts as down after a call has ended with ``Unavailable``."""


@attrs.frozen(kw_only=True)
class RetryPolicy:
    """When a call is retried on another worker. ``RetryPolicy(max_attempts=1)`` disables retries.

    If the backoff before a retry would end after the deadline, the call fails without waiting. A message that is too
    large for one node is not sent to other nodes.

    If a handler fails because a service that it has called is ``Unavailable``, its own client has already retried that
    inner call. So once an outer call has failed like this in all its attempts, the outer client treats this error of
    the method like ``Internal`` for a minute. A job whose inner call has failed only gets the retries of an ordinary
    call.

    The retries of jobs take nothing from the budget, because the slots bound their load. ``budget_burst=0`` still turns
    them off. After an undeclared error, a job gets no more attempts than there are nodes or worker processes, unless
    ``max_attempts`` is above 3.
    """

    max_attempts: int = attrs.field(default=_DEFAULT_ATTEMPTS, validator=between(1, 100))
    """Attempts of one call, including the first."""
    initial_backoff: float = attrs.field(default=0.05, validator=between(0, 60))
    """The longest wait before the second attempt, in seconds. The actual wait is a random part of it."""
    max_backoff: float = attrs.field(default=2.0, validator=between(0, 600))
    """The longest wait before any attempt, in seconds; not below ``initial_backoff``."""
    multiplier: float = attrs.field(default=2.0, validator=between(1, 10))
    """The factor by which the longest wait grows from one attempt to the next."""
    budget_ratio: float = attrs.field(default=0.2, validator=between(0, 1))
    """Retries per call that the client may make in the long run, over all its calls."""
    budget_burst: int = attrs.field(default=1000, validator=between(0, 1_000_000))
    """Retries that the client may make in a burst, before the ratio applies: a lost worker's calls all fail at once."""

    def __attrs_post_init__(self) -> None:
        """Check the fields against each other."""
        if self.max_backoff < self.initial_backoff:
            raise ConfigError(
                f"RetryPolicy.max_backoff = {self.max_backoff}: must not be below "
                f"initial_backoff = {self.initial_backoff}"
            )

    def backoff(self, failures: int) -> float:
        """Return the longest wait in seconds after this many failed attempts of one call."""
        growth = self.multiplier ** min(failures - 1, _MAX_GROWTHS)
        return float(min(self.max_backoff, self.initial_backoff * growth))


def is_insistent(policy: RetryPolicy) -> bool:
    """Return whether a policy has more attempts than the default, and so was chosen to outlast an outage.

    This matters for *jobs*, the calls of methods that limit their ``concurrency``. After ``Internal``, the client
    usually retries a job once on each further node. With an insistent policy, it uses all attempts, even on the same
    nodes. The client passes that decision to this file as a :class:`Prospect`.
    """
    return policy.max_attempts > _DEFAULT_ATTEMPTS


class Budgeted(Protocol):
    """A policy that allows a bounded number of extra attempts."""

    @property
    def budget_ratio(self) -> float:
        """How many extra attempts each call allows in the long run."""

    @property
    def budget_burst(self) -> int:
        """How many extra attempts may be made in a burst."""


class RetryBudget:
    """A token bucket that all calls of a client share: calls fill it slowly, retries empty it."""

    def __init__(self, policy: Budgeted) -> None:
        self._ratio = policy.budget_ratio
        self._burst = float(policy.budget_burst)
        self._tokens = self._burst
        self.is_full: bool = True
        """Whether :meth:`deposit` would change nothing. The client does not call that method then."""

    @property
    def tokens(self) -> float:
        """How many retries are left."""
        return self._tokens

    def deposit(self) -> None:
        """Count a new call, whatever its outcome."""
        self._tokens = min(self._burst, self._tokens + self._ratio)
        self.is_full = self._tokens == self._burst

    def withdraw(self) -> bool:
        """Take one retry from the bucket; return False if it is empty."""
        if self._tokens < 1:
            return False
        self._tokens -= 1
        self.is_full = False
        return True


def may_retry(error: BaseException, *, idempotent: bool) -> bool:
    """Return whether it is useful and safe to repeat a call that ended with this error."""
    if isinstance(error, StatusError) and error.is_local:
        # The error has arisen in this process, so another node would make no difference.
        return False
    if isinstance(error, Unavailable):
        return error.never_ran or idempotent
    # The address may belong to another node by now: that is Unauthenticated, and no handler ran.
    return isinstance(error, (ResourceExhausted, Unauthenticated)) and error.never_ran


class Prospect(enum.Enum):
    """Whether another attempt can help after a *doubtful* error, which either the call or its node may have caused."""

    NONE = enum.auto()
    """Another attempt would fail too."""
    ONCE = enum.auto()
    """The method works on other nodes, so one retry is worthwhile."""
    GOOD = enum.auto()
    """The call is retried as if its node had been lost."""
    JOB = enum.auto()
    """Like ``GOOD``, for a job that has run (see :func:`is_insistent`). The concurrency limit already bounds these
    retries, so they take nothing from the budget, which bad inputs would otherwise use up."""


def is_doubtful(error: BaseException) -> bool:
    """Return whether only a comparison with other nodes can tell if a retry after this error is useful.

    * ``Internal`` may be caused by the call itself. So it is retried once, and only while the method works on other
      nodes.
    * A handler may fail with ``Unavailable`` because a service that it calls is down. That inner call was already
      retried. Once the retries of the outer call have failed too, this error is treated like ``Internal`` for a minute,
      so that retries do not multiply along a chain of services.
    """
    if isinstance(error, Internal):
        # Neither an error of this client, nor a declared error, which has fields.
        return not error.is_local and error.wire_fields is None
    # ``hops`` lists the nested calls that the error has come through. If there is one, the handler has made that call.
    return isinstance(error, Unavailable) and bool(error.hops)


def _is_from_drain(error: BaseException) -> bool:
    """Return whether a draining node has refused a call; in every version, only the message says so."""
    return isinstance(error, Unavailable) and error.never_ran and error.message.endswith(" is draining")


def _is_from_unknown_caller(error: BaseException) -> bool:
    """Return whether ``allow=`` has refused a call because the node lacks the caller's tags."""
    return isinstance(error, PermissionDenied) and error.never_ran and error.message.endswith(UNKNOWN_CALLER)


class RetryState:
    """The retry state of one call.

    Args:
        budget: shared by the client's calls.
        wait_for_worker: seconds from the first failure for which attempts that reached no node do not count.
        is_member: whether the caller is a member of the cluster, so that every node will learn its tags.
    """

    def __init__(
        self, policy: RetryPolicy, budget: RetryBudget, wait_for_worker: float = 0.0, *, is_member: bool = False
    ) -> None:
        self._policy = policy
        self._budget = budget
        self._wait_for_worker = wait_for_worker
        self._is_member = is_member
        self._waits_until = -math.inf
        """The end of the wait for workers."""
        self._excused_while_waiting = 0
        """How many attempts are excused only until ``_waits_until``."""
        self._avoided: list[str] = []
        """The id of the node of each attempt, in order."""
        self._draining: list[str] = []
        """The nodes that have refused this call because they are draining. Each excuses one attempt for good."""
        self.dead: list[tuple[str, int]] = []
        """The id and the boot id of each node whose process this call has found to be gone; the client adds them."""
        self._n_moves = 0
        """How many attempts are excused because the call's key has moved."""
        self._n_refusals_as_unknown = 0
        """How many attempts are excused because their node had not heard of the caller yet."""
        self._has_doubted = False
        """Whether an attempt has already failed with a doubtful error."""
        self.failures: int = 0
        """How many attempts have failed, including the attempts that do not count towards ``max_attempts``."""
        self.hedges = 0
        """How many attempts were started while another attempt still ran; ``_clients/hedging.py`` raises this number.

        A race of several attempts only adds 1 to ``failures``, so its further attempts are counted here.
        """

    def has_attempts_left(self) -> bool:
        """Return whether the policy and the budget allow an attempt after the current ones, such as a hedge.

        This method does not know the time. So it excuses all kinds of attempts, even after the wait for workers.
        """
        # The failed attempts that count, plus the hedges, plus 1 for the attempt that is still running.
        n_attempts = self._count_failures() - self._excused_while_waiting + self.hedges + 1
        return n_attempts < self._policy.max_attempts and self._budget.tokens >= 1

    def _count_failures(self) -> int:
        """Return the number of failed attempts, without the attempts that are excused for good."""
        return self.failures - len(self._draining) - self._n_moves - self._n_refusals_as_unknown

    # This method has three steps. It decides whether the failed attempt is excused, and counts the attempts that are
    # not. It then decides whether another attempt is allowed, and can help. Finally, it chooses the backoff, and pays
    # for the retry from the budget.
    def on_failure(
        self,
        error: BaseException,
        *,
        idempotent: bool,
        rng: Random,
        now: float,
        deadline: float = math.inf,
        prospect: Prospect = Prospect.NONE,
    ) -> float | None:
        """Decide what follows a failed attempt, on the node that was last passed to :meth:`avoid`.

        Args:
            error: the error with which the attempt ended.
            idempotent: whether the method may run twice.
            rng: the source of jitter.
            now: the time, on the clock of ``deadline``.
            deadline: when the caller stops waiting.
            prospect: how likely another attempt is to succeed, if the error is doubtful.

        Returns:
            Seconds to wait before the next attempt, or None to raise the error. If the wait would end after the
            deadline, the result is None and the budget is not charged.
        """
        if not self.failures:
            self._waits_until = now + self._wait_for_worker
        self.failures += 1
        if isinstance(error, Unavailable) and error.key_has_moved:
            # The retry must reach the key's owner, even if that node was tried before. For example, the key may have
            # moved to another process of the same node.
            self._avoided = list(self._draining)

        waits_for_workers = now < self._waits_until
        is_excused = self._excuse(error, waits_for_workers=waits_for_workers)
        awaits_gossip = is_excused and _is_from_unknown_caller(error)
        counted = self._count_failures()
        if waits_for_workers:
            counted -= self._excused_while_waiting

        policy = self._policy
        if is_doubtful(error):
            is_hopeless = prospect is Prospect.NONE or (prospect is Prospect.ONCE and self._has_doubted)
            is_useful = idempotent and not is_hopeless
            self._has_doubted = True
        else:
            is_useful = awaits_gossip or may_retry(error, idempotent=idempotent)
        is_exhausted = counted + self.hedges >= policy.max_attempts
        is_disabled = policy.max_attempts == 1  # This forbids a retry even after an excused attempt.
        if is_exhausted or is_disabled or not is_useful:
            return None

        delay = self._choose_delay(error, rng, time_left=deadline - now)
        # The retry of a job takes nothing from the budget, but ``budget_burst=0`` still turns such retries off.
        is_free = is_excused or (prospect is Prospect.JOB and policy.budget_burst > 0)
        if now + delay >= deadline or not (is_free or self._budget.withdraw()):
            return None
        return delay

    def _choose_delay(self, error: BaseException, rng: Random, *, time_left: float) -> float:
        """Return the seconds to wait after an error that is retried."""
        if _is_from_unknown_caller(error):
            return _NEWS_OF_MEMBER * self._n_refusals_as_unknown
        delay = rng.random() * self._policy.backoff(self.failures)
        if isinstance(error, Unavailable) and error.key_has_moved:
            return min(delay + _NEWS_OF_MOVE, time_left / 2)  # The new owner needs some of the time too.
        return delay

    def _excuse(self, error: BaseException, *, waits_for_workers: bool) -> bool:
        """Return whether a failed attempt does not count towards ``max_attempts``, and record why."""
        if _is_from_drain(error) and self._avoided and self._avoided[-1] not in self._draining:
            self._draining.append(self._avoided[-1])
            return True
        if isinstance(error, Unavailable) and error.key_has_moved and self._n_moves < _MAX_MOVES:
            self._n_moves += 1
            return True
        if (
            self._is_member
            and _is_from_unknown_caller(error)
            and self._n_refusals_as_unknown < _MAX_REFUSALS_AS_UNKNOWN
        ):
            self._n_refusals_as_unknown += 1
            return True
        reached_no_handler = isinstance(error, (Unavailable, Unauthenticated)) and error.never_ran
        if reached_no_handler and waits_for_workers:
            self._excused_while_waiting += 1
            return True
        return False

    def avoid(self, node_id: str) -> None:
        """Record an attempt on this node, which failed or is slow."""
        self._avoided.append(node_id)

    def forget(self, node_id: str) -> None:
        """Stop avoiding a node, because the attempt was not sent, or says nothing about the node."""
        self._avoided = [avoided for avoided in self._avoided if avoided != node_id]

    @property
    def avoided(self) -> tuple[str, ...]:
        """The ids of the nodes on which attempts were made."""
        return tuple(self._avoided)

    def avoids(self, node_id: str) -> bool:
        """Return whether an attempt was made on this node."""
        return node_id in self._avoided

    def has_found_draining(self, node_id: str) -> bool:
        """Return whether this node has refused the call because it is draining."""
        return node_id in self._draining

    def candidates(self, nodes: tuple[NodeInfo, ...]) -> tuple[NodeInfo, ...]:
        """Return the nodes that have not been tried yet; all of them if none is left."""
        if not self._avoided:
            return nodes
        return tuple([node for node in nodes if node.id not in self._avoided]) or nodes
