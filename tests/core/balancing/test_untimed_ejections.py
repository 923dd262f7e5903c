"""The judge of jobs grants the trials of its own ejections."""

import math

from rpcnet._core.balancing.ejections import Ejection, Ejections, Reason
from rpcnet.events import NodeInfo, NodeState

A, B = NODES = tuple(NodeInfo(name, name, "host:1", 1, 0, NodeState.ALIVE) for name in "ab")
METHOD = "Farm.job"


def test_a_trial_is_used_up_by_one_call_and_restores_nothing():
    table = Ejections(1, 0.5)
    table.add(ejection := Ejection(A, METHOD, Reason.ERRORS, 0, math.inf))
    table.has_changed = False
    table.set_trials(ejection, 0)
    assert (table.usable(METHOD, NODES), table.has_changed) == ((B,), False)
    table.set_trials(ejection, 1)
    assert (table.usable(METHOD, NODES), table.has_changed) == (NODES, True)
    table.begin(A, METHOD, 1)
    assert (table.usable(METHOD, NODES), table.due()) == ((B,), math.inf)
