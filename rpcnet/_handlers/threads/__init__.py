"""Runs plain ``def`` handlers in threads."""
