"""Keys in a pool: which worker process owns a key, and how keys and their values move between processes."""
