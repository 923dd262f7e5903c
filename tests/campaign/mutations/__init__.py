"""Deliberate bugs, each of which the campaign must detect."""
