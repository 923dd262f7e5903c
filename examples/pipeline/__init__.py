"""A pandas pipeline that runs on the cores of one machine, or on a cluster."""
