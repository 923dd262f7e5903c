"""The ``check_*`` functions, which test services and a user's own implementations of rpcnet's interfaces."""
