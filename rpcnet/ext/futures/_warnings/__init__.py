"""Warns where the user's script behaves differently with the executor than with a pool of forked processes.

Nothing in this directory changes a result.
"""
