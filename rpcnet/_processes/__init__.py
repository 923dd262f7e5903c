"""Worker processes: a node passes encoded calls on to children, which run the usual dispatcher and handlers."""
