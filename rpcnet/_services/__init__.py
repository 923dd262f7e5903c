"""Reads a service class: annotations, signatures and local calls."""
