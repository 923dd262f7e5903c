"""Jobs at their caller: the queue in which they wait for a slot, and the choice of their nodes after failures."""
