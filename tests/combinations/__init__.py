"""The rules of calls, checked on every way that a call can take; see ``README.md``."""
