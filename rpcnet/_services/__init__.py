"""Reads a service class: its methods, their signatures, and local calls."""
