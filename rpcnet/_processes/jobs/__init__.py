"""Jobs in a pool: which worker processes have room, and which of them gets a job."""
