"""Decides whether the cluster has split, and whether this node is *writable*: on the side that may continue.

Each node decides alone, from what it hears. There is no consensus, and there are two mechanisms:

* With every strategy, a node *halts* when its failure detector has lost too many voters. That is quick, but a late
  detector reports nothing. ``KeepMajority`` and ``KeepOldest`` have only this mechanism, so they are best effort. Their
  rules are frozen: stricter ones would halt clusters that run today.
* With ``StaticQuorum`` and ``LeaseQuorum``, a node also needs recent answers. That gives these two their guarantee.

A halted node keeps running, but is not writable. The two examples below introduce the words of this directory, in
italics, and name the file that implements each of them.

Five nodes with ``KeepMajority``
--------------------------------

The nodes a to e are the *voters*, whose majority counts. Each has been writable for a while, so it is *sure*: it trusts
its own count. At 0 s, the network is cut into the *sides* ``a b c`` and ``d e``. The times are approximate.

===== ================================================================================================================
5 s   The suspicions across the cut have not been refuted, so those voters are *lost* (``voters.py``). Three of five
      are a *quorum* (``sides.py``), so a, b and c stay writable. d and e halt, publish that, and are no longer sure.
      For them, a, b and c are now *away*: these may continue, so even their restart will not restore the quorum.
10 s  The lost voters are declared failed. The writable side begins a new *generation* of voters, ``a b c``
      (``generations.py``). During an *overlap*, it needs a quorum of both generations. A halted side begins none.
17 s  Nothing has changed for 7 s. At this *stable point*, both sides report the partition (``partition.py``).
30 s  A *new* node f joins d and e. It has lost nobody, but sees that they are halted, so it *follows* them and halts
      too (``halt_follower.py``).
70 s  The old generation *expires* (``renewal.py``), and a and b could now continue without c. If the event loop of a
      kept stalling, a would be *blind*: it might have missed another cut. It would then keep the old generation until
      a quorum of it had *confirmed* it by answering. Blind nodes share answers as *tallies* (``confirmations.py``).
99 s  The cut moves, to ``a b`` and ``c d e f``. d reaches three of its five voters, but asks the halted c for its
      *standing*: when it was last sure (``standings.py``). That was much later, so the voters of d are *outdated*,
      and d stays halted.
150 s The network is repaired. a is sure, and *vouches* for the others once they are in all of its generations. They
      *adopt* its voters, and are writable.
===== ================================================================================================================

Had c been told to leave at 20 s, it would have stayed a little, because the old generation needed its vote
(``departure.py``).

The same cut with ``StaticQuorum(3)``
-------------------------------------

There are no generations, and nobody follows. All five nodes are *witnesses*, whose answers count (``witnesses.py``).
At -2 s, a has asked the others, and two answers have given it a *proof*: a quorum was reachable at -2 s. The others
have adopted that proof from a, their *source* (``prover.py``, ``proof_messages.py``). It is valid for 20 s.

a, b and c keep renewing their proofs. d halts at 5 s, as above. Suppose that e is paused, and notices nothing. Its
proof still ends at 18 s, and it wakes up halted.

With ``LeaseQuorum``, all five witnesses must answer, so neither side can renew its proof. Each requests the outside
lease for its *claimant*, a or d, and one gets it (``lease_prover.py``). When f joins, d's answer names a, b and c, so f
needs the lease too.
"""
