"""The decisions that ``Caller`` (``caller.py``) leaves to its subclasses: which peer gets a call, and when.

There are two subclasses. ``OnePeerCaller`` always calls the same server, and uses most of the defaults in this file.
``ClusterCaller`` chooses among the workers of a cluster, and can let a call wait until a worker has capacity.

Terms:

* A *peer* is a node or a server that can be called. An *attempt* is one try of a call on one peer.
* A *target* describes the method that is called, together with the options of its stub.
* A *slot* is a worker's capacity to run one call of a method. A *job* is a call of a method that declares
  ``concurrency``, which is the number of its slots.
* A *loose* call could go to any worker, so it waits for a slot at its caller. Other calls wait at their node. A job is
  loose unless its stub names a node or it has a key. Some other calls are loose too; ``is_loose`` has the rules.
* A *request* has what all attempts of one call share, and a *body* is the encoded arguments of a call.

For a new call, ``Caller`` asks ``_select`` for a peer, and ``_place`` whether that peer has room. A call without a peer
waits in ``_start_in_turn`` or else in ``_wait_for_peer``. After a failed attempt, the call either queues again
(``_goes_back``), or waits in ``_back_off`` and is retried.
"""

from __future__ import annotations

from abc import ABC, abstractmethod

import trio

from rpcnet._core.balancing.resilience import RetryState
from rpcnet._core.calls.bodies import MethodEntry
from rpcnet._net.rpc.client_session import ClientSession
from rpcnet.errors import StatusError

from .attempt import Attempt
from .contracts import Incompatible
from .targets import Peer, Request, Target


class PeerChoice[P: Peer](ABC):
    """The methods that a subclass of ``Caller`` implements. The defaults suit a caller that has a single peer."""

    # --- choosing a peer

    @abstractmethod
    def _select(self, target: Target, body: bytes, state: RetryState | None = None) -> P | None:
        """Return the peer for a call with these encoded arguments; None if no peer is suitable.

        ``state`` is given for a further attempt, and says which peers the call has tried.
        """

    @abstractmethod
    async def _wait_for_peer(self, target: Target, body: bytes) -> P:
        """Wait for a suitable peer, for as long as the target allows.

        Raises:
            NoWorkers: no peer has appeared in that time.
        """

    async def _compatible_peer(self, request: Request, peer: P, refusal: Incompatible) -> P | None:
        """Return a replacement for a peer whose version is incompatible; None if the call cannot go elsewhere.

        Raises:
            NoWorkers: no peer has a compatible version.
        """
        return None

    def workers_of(self, target: Target) -> tuple[P, ...]:
        """Return the ready peers among which a call can choose."""
        return ()

    def connections(self, target: Target) -> list[ClientSession | None] | None:
        """Return the connection to each peer among which a call can choose; None if the call has no choice.

        The entry of a peer that is not connected is None.
        """
        return None

    async def _wait_for_connection(self, target: Target, *, is_early: bool) -> None:  # noqa: B027 - optional
        """Before an attempt, wait for a usable connection, dialling again if needed. By default, do not wait.

        ``is_early`` says whether a connection may be used before its handshake has ended (QUIC's 0-RTT).
        """

    # --- counting attempts

    @abstractmethod
    def _begin(self, peer: P) -> None:
        """Count the start of an attempt on a peer."""

    @abstractmethod
    def _end(self, peer: P, error: StatusError | None) -> None:
        """Count the end of an attempt, with its error or None for a result."""

    # --- slots

    def _place(self, attempt: Attempt[P], peer: P) -> P | None:
        """Return the chosen peer, or another peer if it is full; None if the call has been queued for a slot."""
        return peer

    def _take_slot(self, attempt: Attempt[P], session: ClientSession, method: MethodEntry) -> None:  # noqa: B027
        """Let a loose attempt take a slot just before it is sent. Raise ``Returned`` if the peer has no free slot."""

    def _goes_back(self, attempt: Attempt[P], peer: P, error: StatusError) -> bool:
        """Return whether an error only means that the peer was full or gone, so that the call queues for a slot again.

        Such an attempt does not count as a failure.
        """
        return False

    async def _start_in_turn(self, request: Request, preferred: P | None) -> Attempt[P] | None:
        """Wait for a slot, and start an attempt there; None if the call is not loose, or no peer can be reached.

        ``preferred`` is the peer to ask first.
        """
        return None

    def has_backlog(self, target: Target) -> bool:
        """Return whether calls of a method are waiting for a slot."""
        return False

    # --- after a failed attempt

    async def _back_off(self, request: Request, error: StatusError, peer: P, seconds: float) -> None:
        """Wait between an attempt that has failed on a peer and the next attempt. A checkpoint."""
        await trio.sleep(seconds)

    async def _retry_in_turn(self, request: Request, error: StatusError, peer: P) -> Attempt[P] | None:
        """Wait for a slot for a failed job, and start its next attempt; None if the call is not a job, or gets none."""
        return None

    def _is_cut_job(self, target: Target, peer: P, error: StatusError) -> bool:
        """Return whether a failed attempt was a running job that has only lost its connection.

        The first retry of such a job may go to the same peer, which a retry otherwise avoids.
        """
        return False

    def broken_connections(self, target: Target) -> set[ClientSession | None]:
        """Return the connections to the workers that keep failing the jobs of a method, and only get trial jobs."""
        return set()

    def waiting_retries(self, target: Target) -> int:
        """Return how many jobs of a method have failed, and wait for a slot or for their next outcome."""
        return 0
