"""What the tasks exchange over the bus: commands, routes of events, snapshots, and subscriptions."""
