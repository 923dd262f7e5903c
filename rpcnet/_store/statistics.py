"""The counters of a store."""

import attrs

from rpcnet._util.by_fields import ByFields


@attrs.frozen(eq=False, repr=False)
class StoreStatistics(ByFields):
    """Counters of the store, for all methods with ``@stored`` in a node and its worker processes."""

    commits: int = 0
    """Transactions that have written rows. The blocks that end at about the same time share one."""
    rows_written: int = 0
    """Rows that these transactions have written or deleted."""
    bytes_written: int = 0
    """The size of the values in these rows."""
    commit_seconds: float = 0.0
    """The total time that these transactions have taken."""
    rows_read: int = 0
    """Rows that were read, or whose version was confirmed for a block that has changed nothing."""
    conflicts: int = 0
    """Writes and confirmations that the store has refused, because another process had changed the row."""
    failures: int = 0
    """Requests to the store that have failed or timed out."""
    alarms: int = 0
    """Alarms that have run, and whose changes were committed."""
    alarm_delay_seconds: float = 0.0
    """The total time by which these alarms have begun late."""
    failed_alarms: int = 0
    """Attempts to run an alarm that have raised an error, or were cancelled."""
