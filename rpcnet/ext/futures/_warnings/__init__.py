"""Notices where a script behaves differently than with a forked pool. Nothing in here changes a result."""
