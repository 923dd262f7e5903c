"""Traces of simulated runs: recording, files and pictures."""
