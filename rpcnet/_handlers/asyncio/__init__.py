"""Runs the handlers of asyncio services. Trio programs import only ``hints.py``."""
