"""Contracts as data: their descriptions, hashes and differences."""
